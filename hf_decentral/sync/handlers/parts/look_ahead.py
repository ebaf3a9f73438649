"""Switch a run's models between the extrapolated weights of training and the optimizers' real weights.

Formats below 4 bits compute gradients at weights that lie a fraction of a step ahead, as
``sync/allreduce/look_ahead.py`` explains. The difference from the real weights is a parameter's *offset*.

Between two steps the model holds the real weights. A pass without gradients at that time may be an
evaluation, or PPO's record of old probabilities, and neither the model's mode nor anything else tells which.
So it sees the real weights, and the step that follows does not look ahead. That is right for both.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet, ref

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce import look_ahead
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, resolve_look_ahead_setting
from hf_decentral.sync.replicas.module_hooks import EagerModuleHook

_REPEATED_STEPS = 2  # one step that follows a pass without gradients may follow the first evaluation


class _Handler(look_ahead.SyncHandlerProtocol, Protocol):
    optimizers: list[Optimizer]


class LookAheadOffsets:
    """Adds the look-ahead's offsets to a model's weights for training, and subtracts them for anything else.

    Without a look-ahead, as under gossip, its methods do nothing. Under ZeRO, changing the weights is
    collective inside the node.

    Attributes:
        keeps_offsets_between_steps: whether a step leaves the offsets in the weights. That saves work, and is
            safe if only a Trainer reads the weights between two steps.
        weight_edit_context: returns the context in which the weights are changed outside a step.
    """

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler
        self.keeps_offsets_between_steps = False
        self.weight_edit_context: Callable[[], AbstractContextManager[object]] = nullcontext
        self._optimizers_with_offsets: list[Optimizer] = []
        self._watched_models: WeakSet[nn.Module] = WeakSet()
        self._hook_handles: list[RemovableHandle] = []
        self._pass_hooks: list[RemovableHandle] = []
        self._is_idle = False  # whether the last step's formats leave no offsets
        self._is_evaluating = False
        self._step_begins_without_gradients: bool | None = None  # None until the step's first pass
        self._steps_begun_without_gradients = 0  # in a row

    @property
    def is_used(self) -> bool:
        """Whether the run's settings make any optimizer look ahead."""
        return bool(self._optimizers_with_offsets)

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> RemovableHandle:
        """Make an optimizer look ahead if the settings ask for it; return a hook to remove on release."""
        cleanup_hook = look_ahead.configure_look_ahead(optimizer, models, self.handler)
        if look_ahead.can_shift_weights_between_steps(optimizer):
            self._optimizers_with_offsets.append(optimizer)
            self._hook_handles.append(optimizer.register_step_post_hook(self._count_step))
        self.handler.state.can_look_ahead = self.handler.config.look_ahead != 0
        return cleanup_hook

    def release_optimizers(self) -> None:
        """Drop the references to the optimizers, and remove the hooks."""
        self._optimizers_with_offsets = []
        self._unwatch_passes()
        while self._hook_handles:
            self._hook_handles.pop().remove()

    def _unwatch_passes(self) -> None:
        self._watched_models.clear()
        while self._pass_hooks:
            self._pass_hooks.pop().remove()

    def stop(self, models: Sequence[nn.Module]) -> None:
        """Give the models their real weights, and make the optimizers stop looking ahead."""
        for model in models:
            self.remove_offsets(model)
        for optimizer in self._optimizers_with_offsets:
            look_ahead.remove_look_ahead(optimizer)
        self.release_optimizers()

    def watch_passes(self) -> None:
        """Hook into the trained models, unless the run will never look ahead."""
        self._is_idle = False
        if not self.is_used:
            return
        # The import is local, since only runs that look ahead need this module.
        from hf_decentral.sync.allreduce.low_bit_rule import trains_language_model

        config = self.handler.config
        hook = EagerModuleHook(self._record_pass)
        for model in set(self.handler.state.trained_models).difference(self._watched_models):
            formats = config.averaging, *self.handler.state.chosen_formats
            looks_ahead = any(resolve_look_ahead_setting(name, config.look_ahead) for name in formats)
            if looks_ahead or (config.averaging == AUTO_FORMAT and trains_language_model(model)):
                self._watched_models.add(model)
                before_save = EagerModuleHook(partial(self._remove_offsets_before_save, ref(model)))
                for module in _iterate_outer_modules(model):
                    self._pass_hooks.append(module.register_state_dict_pre_hook(before_save))  # type: ignore[no-untyped-call]
                    self._pass_hooks.append(module.register_forward_pre_hook(hook))

    def _remove_offsets_before_save(
        self, model_ref: ref[nn.Module], _: nn.Module, prefix: str, keep_vars: bool
    ) -> None:
        """Give a ``state_dict()`` the real weights, though a pass has come after the last step."""
        model = model_ref()
        if model is None or prefix or keep_vars or threading.current_thread() is not threading.main_thread():
            return
        for optimizer in self._optimizers_with_offsets:
            # ZeRO moves its weights collectively, and one process may save alone.
            if not hasattr(optimizer, "edit_master_weights"):
                look_ahead.shift_model_weights(
                    optimizer, model, False, self.keeps_offsets_between_steps, self.weight_edit_context
                )

    @contextmanager
    def mark_evaluation(self) -> Iterator[None]:
        """Return a context whose passes are known to be an evaluation, so the next step may look ahead."""
        was_evaluating = self._is_evaluating
        self._is_evaluating = True
        try:
            yield
        finally:
            self._is_evaluating = was_evaluating

    def _record_pass(self, *_: Any) -> None:
        if self._is_evaluating:
            return
        if self._step_begins_without_gradients is None:
            self._step_begins_without_gradients = not torch.is_grad_enabled()
            self.handler.state.began_without_gradients = self._step_begins_without_gradients
        if not torch.is_grad_enabled():
            for optimizer in self._optimizers_with_offsets:
                look_ahead.zero_pending_offsets(optimizer)

    @_disable_dynamo
    def _count_step(self, *_: Any) -> None:
        """Tell ``auto`` whether the script's steps regularly begin with a pass without gradients.

        Once the run has formats that do not look ahead, its passes are left alone.
        """
        config = self.handler.config
        formats = look_ahead.list_formats(self.handler)
        looks_ahead = any(resolve_look_ahead_setting(name, config.look_ahead) for name in formats)
        choice = self.handler.state.choice
        is_trying = config.averaging == AUTO_FORMAT and not (choice and choice.is_final)
        if not looks_ahead and not is_trying:
            self._is_idle = True
            self._unwatch_passes()
            return
        if self._is_idle:  # auto chooses again
            self.watch_passes()

        if self._step_begins_without_gradients:
            self._steps_begun_without_gradients += 1
        else:
            self._steps_begun_without_gradients = 0
        self._step_begins_without_gradients = None
        self.handler.state.can_look_ahead = self._steps_begun_without_gradients < _REPEATED_STEPS

    @contextmanager
    def use_real_weights(self) -> Iterator[None]:
        """Return a context in which the optimizers' parameters lack their offsets, to compare replicas.

        Offsets may differ between workers, since one of them may have run an evaluation alone.
        """
        with ExitStack() as stack:
            for optimizer in self._optimizers_with_offsets:
                stack.enter_context(look_ahead.use_real_weights(optimizer))
            yield

    def apply_offsets(self, model: nn.Module) -> None:
        """Give a model the extrapolated weights, before a forward pass that trains."""
        self._shift_weights(model, ahead=True)

    def remove_offsets(self, model: nn.Module) -> None:
        """Give a model its optimizer's real weights, before an evaluation or a save."""
        self._shift_weights(model, ahead=False)

    def zero_offsets(self, params: list[Tensor]) -> bool:
        """Zero the offsets of parameters that were overwritten, and return whether they had any."""
        return look_ahead.zero_look_ahead_offsets(self.handler.optimizers, params)

    def _shift_weights(self, model: nn.Module, ahead: bool) -> None:
        if self._is_idle:
            return
        for optimizer in self._optimizers_with_offsets:
            look_ahead.shift_model_weights(
                optimizer, model, ahead, self.keeps_offsets_between_steps, self.weight_edit_context
            )


def _iterate_outer_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the parts of a model that a script may call, which leaves out the lists of repeated layers."""
    if isinstance(module, torch.jit.ScriptModule):  # it takes no hooks
        return
    yield module
    for child in module.children():
        if not isinstance(child, nn.ModuleList):
            yield from _iterate_outer_modules(child)
