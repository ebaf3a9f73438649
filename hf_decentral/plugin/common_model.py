"""Give a loop's model equal weights on all workers, wherever a script for DDP expects them.

Plain gossip takes the workers' mean there. Streamed gossip swaps in its shared model, which sends no weights,
and the local weights return with the next training pass. The end of a training catches up.

Many loops do not declare their end. So a call that may follow the last step gets a preview: a copy of the
shared model that has caught up. That costs traffic, but does not change the training if it continues. A
save or copy that follows an evaluation gets no preview, since the script expects the model that it evaluated.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch
from accelerate import Accelerator
from torch import nn
from torch._compile import _disable_dynamo
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.plugin.call_intervals import CallIntervals
from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.skipped_steps import skipped_steps
from hf_decentral.sync.replicas.step_listeners import add_step_listener
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.method_wrappers import AcceleratorLayer, Method, install_wrappers, wraps_method
from hf_decentral.utils.patching import temporarily_set_attributes


class CommonModel:
    """Gives an Accelerator's models the weights common to all workers, for an evaluation or a save.

    It also tells the handler when their training ends.

    Args:
        average_parameters: permanently replaces each worker's weights by the common ones.

    Attributes:
        trains_in_eval_mode: whether the last step ran in eval mode, as without ``model.train()``.
        is_evaluating: whether the script reads a prepared loader for an evaluation.
    """

    def __init__(
        self, accelerator: Accelerator, handler: SyncHandler, average_parameters: Callable[[], None]
    ) -> None:
        self._accelerator = accelerator
        self._handler = handler
        self._average_parameters = average_parameters
        self.trains_in_eval_mode = False
        self.is_evaluating = False

        # These attributes help to guess whether a call comes after the last step of training.
        self._call_intervals = CallIntervals()
        self._completed_epochs = 0
        self._first_validation_step: int | None = None
        self._is_swap_periodic = True

        # While the shared model is swapped in, this hook waits for the next forward pass that trains.
        self._forward_hook: RemovableHandle | None = None
        self._training_loader_id = id(None)  # the id tells which prepared loader the last step read

        # These steps and counts decide which warnings are printed.
        self._last_evaluation_step: int | None = None
        self._step_of_lagging_use: dict[str, int] = {}  # the keys are "evaluation" and "save"
        self._no_grad_pass_step: int | None = None
        self._no_grad_restore_step: int | None = None
        self._backward_passes_on_shared_model = 0

    def install(self) -> None:
        """Wrap the Accelerator's methods, and listen to the optimizers' steps."""
        self._handler.streams.has_training_ended = self._has_loop_ended
        install_wrappers(self._accelerator, self._wait_for_everyone, self._check_backward_pass, self._no_sync)
        add_step_listener(self)

    def swap_in_after_epoch(self) -> None:
        """Give the models equal weights after a training loader's last batch. Collective."""
        skipped_steps.catch_up_before_collective()
        self._completed_epochs += 1
        self._swap_in_common_weights(may_be_final_model=False)

    def swap_in_for_evaluation(self, is_inside_epoch: bool) -> None:
        """Give the models equal weights for an evaluation. Collective."""
        if self._completed_epochs <= 1 and not self._first_validation_step and not is_inside_epoch:
            self._first_validation_step = self._step
        is_periodic = is_inside_epoch or self._call_intervals.record_call("evaluation", self._step)
        self._swap_in_common_weights(
            may_be_final_model=not (is_periodic or self._step == self._first_validation_step)
        )
        self.record_evaluation_or_save("evaluation")

    def catch_up_before_save(self, kind: str) -> None:
        """Catch up streamed gossip's shared model before a save, if training has ended. Collective.

        If that is unknown, catch up a copy of it, except after an evaluation, or for a periodic save
        inside an epoch.
        """
        skipped_steps.catch_up_before_collective()
        is_periodic = self._call_intervals.record_call(kind, self._step)
        keeps_model = self.is_model_evaluated()
        may_be_final_model = not is_periodic or self._is_between_epochs
        self._handler.streams.catch_up_if_ended(may_be_final_model=may_be_final_model and not keeps_model)
        if not keeps_model:  # a save of the evaluated model was recorded with that evaluation
            self.record_evaluation_or_save("save")

    def is_model_evaluated(self) -> bool:
        """Return whether any worker has evaluated the shared model since the last step. Collective."""
        if not self._handler.streams.lag_steps:
            return False
        return any(self._handler.gather(self._last_evaluation_step == self._step))

    def record_evaluation_or_save(self, kind: Literal["evaluation", "save"]) -> None:
        """Record the step if this evaluation or save uses a shared model that lags far behind the worker."""
        if kind == "evaluation":
            self._last_evaluation_step = self._step
        if self._does_shared_model_lag():
            self._step_of_lagging_use[kind] = self._step
        elif kind == "evaluation":
            # A new evaluation replaces the last one, whereas a new save may write another file.
            self._step_of_lagging_use.pop(kind, None)

    def warn_if_result_lags(self) -> None:
        """Warn if the script's final evaluation, save or weights were those of a lagging shared model."""
        kinds = [kind for kind, step in self._step_of_lagging_use.items() if step == self._step]
        if kinds or (self._forward_hook is not None and self._does_shared_model_lag()):
            what = f"last {' and '.join(kinds)} used" if kinds else "model has ended as"
            lag = self._handler.streams.lag_steps
            warn_once(
                f"The script's {what} the shared model of streamed gossip, which lags by about {lag} steps. "
                "For the final model, evaluate or save after an accelerator.wait_for_everyone() that follows "
                "the training loop. hf-decentral export recovers it from a checkpoint."
            )

    def warn_if_evaluated_in_training_mode(self) -> None:
        """Warn, at a loader's end, if passes without gradients ran on the local weights, but no step did."""
        if self._no_grad_restore_step == self._step:
            warn_once(
                "Forward passes in training mode under no_grad used one worker's weights, as training does. "
                "To evaluate the shared model of streamed gossip, call model.eval() first."
            )

    def _does_shared_model_lag(self) -> bool:
        if self._is_inside_averaged:
            return False
        return self._handler.streams.lacks_progress()

    @property
    def is_periodic_wait_due(self) -> bool:
        """Whether a call of ``wait_for_everyone()`` would now be a periodic one inside an epoch."""
        return self._call_intervals.is_periodic("wait", self._step) and not self._is_between_epochs

    @property
    def _is_between_epochs(self) -> bool:
        state = self._accelerator.gradient_state
        return bool(state.end_of_dataloader or (self._accelerator._dataloaders and not state.in_dataloader))

    @property
    def _step(self) -> int:
        return max((handle.step for handle in self._handler.handles), default=0)

    def _swap_in_common_weights(self, may_be_final_model: bool) -> None:
        """Give the prepared models equal weights, at least until their training continues."""
        if self._is_inside_averaged:
            self._average_parameters()  # this averages the models that averaged() does not cover
            return
        is_swapped_in = self._handler.streams.try_swap_in_until_step(may_be_final_model)
        self._remove_forward_hook()
        if is_swapped_in:
            self._average_untrained_tensors()
            self._is_swap_periodic = not may_be_final_model
            self._install_forward_hook()
        else:
            self._average_parameters()

    def _average_untrained_tensors(self) -> None:
        """Average the buffers of the trained models. Other models would take too long to send."""
        handler = self._handler
        trained = nn.ModuleList(filter(handler.exchanges_parameters, handler.models))
        trained_ids = {id(tensor) for tensor in (*trained.parameters(), *trained.buffers())}
        transport = handler.handles[0].transport_for_unsliced_tensors
        with torch.inference_mode(False), torch.no_grad():
            for tensor in handler.find_diverged_tensors(nn.ModuleList(handler.models)):
                if id(tensor) in trained_ids:
                    consensus.average_over_workers_(tensor, transport)
                else:
                    warn_once(consensus.COPY_STAYS_LOCAL)

    @wraps_method(AcceleratorLayer.PLUGIN, "wait_for_everyone")
    def _wait_for_everyone(self, original: Method) -> None:
        """Wait for all workers and give them equal weights, since scripts usually save the model next."""
        original()
        skipped_steps.catch_up_before_collective()
        is_periodic = self._call_intervals.record_call("wait", self._step)
        self._swap_in_common_weights(may_be_final_model=not is_periodic)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Record that training continues, and whether the models are in evaluation mode at this step."""
        if optimizer in self._handler.optimizers:
            self._call_intervals.record_step(self._step)
            self._training_loader_id = id(self._accelerator.gradient_state.active_dataloader)
            self.trains_in_eval_mode = not any(model.training for model in self._handler.models)
            self._remove_forward_hook()

    @wraps_method(AcceleratorLayer.PLUGIN, "backward")
    @_disable_dynamo
    def _check_backward_pass(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Warn if forward passes keep running on the shared model, since training would hardly advance."""
        if self._forward_hook is None:
            self._backward_passes_on_shared_model = 0
        else:
            self._backward_passes_on_shared_model += 1
        if self._backward_passes_on_shared_model > 1:
            warn_once(
                "The gradients are those of streamed gossip's shared model, which lags behind, since a "
                "compiled forward pass follows each accelerator.wait_for_everyone(). Call that less often."
            )
        self._remove_forward_hook()
        original(*args, **kwargs)

    @wraps_method(AcceleratorLayer.PLUGIN, "no_sync")
    @contextmanager
    def _no_sync(self, original: Method, *args: Any, **kwargs: Any) -> Iterator[None]:
        """Mark the backward passes inside as this worker's own, which others need not run."""
        with original(*args, **kwargs), temporarily_set_attributes(skipped_steps, is_local=True):
            yield

    @property
    def _is_inside_averaged(self) -> bool:
        return any(handle.is_suspended for handle in self._handler.handles)

    def _has_loop_ended(self) -> bool | None:
        """Return whether the learning rate is zero, or the planned steps are done; None if unknown."""
        groups = [group for handle in self._handler.handles for group in handle.optimizer.param_groups]
        planned = self._handler.state.planned_steps
        if all(group.get("lr") == 0 for group in groups) or 0 < planned == self._step:
            return True
        return False if self._step < planned else None

    def _install_forward_hook(self) -> None:
        """Install a hook that restores the local weights before the next forward pass that trains."""
        trained = filter(self._handler.exchanges_parameters, self._handler.models)
        module_ids = {id(module) for model in trained for module in model.modules()}
        restore_ref = weakref.WeakMethod(self._restore_local_weights_if_training)

        def before_forward(module: nn.Module, _: Any) -> None:
            if not torch.compiler.is_compiling() and id(module) in module_ids:
                restore = restore_ref()
                if restore is not None:
                    restore(module)

        # The hook is global, since a hook on the model would be copied, pickled and scripted with it.
        self._forward_hook = register_module_forward_pre_hook(before_forward)

    def _restore_local_weights_if_training(self, module: nn.Module) -> None:
        if self._is_inside_averaged:
            return
        if torch.is_grad_enabled():
            if module.training or self.trains_in_eval_mode:
                self._warn_if_passes_used_different_weights()
                self._restore_local_weights()
        elif module.training and not self.is_evaluating:
            if self._may_be_inside_step:
                # PPO and gradient caching compare this pass with the one that trains.
                self._no_grad_restore_step = self._step
                self._restore_local_weights()
            else:
                self._no_grad_pass_step = self._step

    @property
    def _may_be_inside_step(self) -> bool:
        """Whether a pass may belong to a step, unlike one on another loader or after the training loop."""
        loader = self._accelerator.gradient_state.active_dataloader
        return id(loader) == self._training_loader_id and (loader is not None or self._is_swap_periodic)

    def _warn_if_passes_used_different_weights(self) -> None:
        if self._no_grad_pass_step == self._step:
            warn_once(
                "A forward pass in training mode under no_grad used the shared model of streamed gossip, but "
                "the next training pass uses this worker's weights. If it was an evaluation, call "
                "model.eval() first. If the loss compares the two, as in PPO, run both inside the loop over "
                "the prepared training DataLoader."
            )

    def _restore_local_weights(self) -> None:
        self._remove_forward_hook()
        self._handler.streams.restore_local_weights()

    def _remove_forward_hook(self) -> None:
        if self._forward_hook is not None:
            self._forward_hook.remove()
            self._forward_hook = None

    def __del__(self) -> None:
        self._remove_forward_hook()
