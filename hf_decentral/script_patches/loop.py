"""The plugin that ``hf_decentral.run`` attaches to an Accelerate loop written for DDP.

Such a loop assumes equal replicas: it never calls ``plugin.averaged``, and may save from one process only.
So the replicas get equal weights where loops evaluate and save, and a warning reports what this misses. No
hooks are put on the model, which the script may copy, pickle or compile.

A worker that evaluates or saves waits for the others to do so from the same lines: until they are past that
call, or once for 30 s (at most a quarter of ``comm_timeout``).
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn

from hf_decentral.job.checkpoint.folder import MANIFEST
from hf_decentral.plugin.common_model import CommonModel
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.plugin.wrapping import call_with_replaced_method
from hf_decentral.script_patches.followers import WeightCopyTracker
from hf_decentral.script_patches.passes import LoaderIteration
from hf_decentral.script_patches.rendezvous import AllRanksCallDetector
from hf_decentral.sync.gossip.consensus import COPY_STAYS_LOCAL
from hf_decentral.sync.handlers.skipped_steps import END, GRACE_SECONDS, skipped_steps
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.method_wrappers import (
    AcceleratorLayer,
    Method,
    call_class_method,
    install_wrappers,
    wraps_method,
)
from hf_decentral.utils.patching import temporarily_set_attributes

_ADVICE = "Call accelerator.wait_for_everyone() on all workers first: it averages the replicas."
_LAGGING_SAVE = (
    "The script has saved or copied the shared model of streamed gossip, which lacks about one period's "
    "progress. It catches up for a save that all workers make between epochs, unless they have just "
    "evaluated it."
)
_Reason = Literal["state_dict", "get_state_dict", "save_state", "evaluation", "wait", "end"]
_MODEL_SAVES = {"state_dict", "get_state_dict"}
_Ref = weakref.ref["UnmodifiedScriptPlugin"]


class UnmodifiedScriptPlugin(DecentralizedPlugin):
    """Averages the replicas at the points where a script written for DDP expects them to be equal."""

    _attached = 0
    _rendezvous: AllRanksCallDetector | None = None
    _quiet_reads = False
    _copies_checked_at = 0
    # Optimizer steps at which the replicas were last equal, last saved as their mean, and put in eval mode.
    _equal_at: int | None = 0
    _saved_at: int | None = None
    _eval_at: int | None = None
    _superseded_at: int | None = None

    def attach(self, accelerator: Accelerator) -> DecentralizedPlugin:
        """Attach to an Accelerator, and wrap its saving methods so that they also work when only some
        processes call them.
        """
        super().attach(accelerator)
        self._passes: list[LoaderIteration] = []
        self._weight_copies = WeightCopyTracker()
        install_wrappers(accelerator, self._load_state, self._free_memory)
        if self.workers == 1:
            return self
        if self.backend.has_full_weights:  # else these calls are collective in stock Accelerate too
            UnmodifiedScriptPlugin._attached += 1
            grace = min(GRACE_SECONDS, self.settings.comm_timeout / 4)
            self._rendezvous = AllRanksCallDetector(f"loop {self._attached}", grace)
            self._rendezvous.track_collectives(accelerator, self.handler)
            # save_model() calls get_state_dict().
            install_wrappers(accelerator, self._get_state_dict)
        if self.axis is None:
            install_wrappers(accelerator, self._save_state)
        install_wrappers(accelerator, self._read_weights_quietly)
        if self.handler.replicas_differ:
            install_wrappers(accelerator, self._wait_for_everyone, self._end_training)
            self.report.remark = (
                "Besides gossip, all workers get equal weights after each epoch, before "
                "evaluation on a prepared DataLoader, and in accelerator.wait_for_everyone()."
            )
        return self

    @property
    def _total_optimizer_steps(self) -> int:
        return sum(handle.step for handle in self.handles)

    @property
    def _scripts_steps(self) -> int:
        return self._total_optimizer_steps - skipped_steps.empty_turns

    def _catch_up(self, call: str, may_wait: bool = True) -> None:
        """Take the turns of skipped steps, since the workers find each other's calls by their steps."""
        skipped_steps.catch_up(call, may_wait * min(GRACE_SECONDS, self.settings.comm_timeout / 4))

    @property
    def _needs_averaging(self) -> bool:
        return (
            bool(self.handles)
            and self.handles[0].workers > 1
            and self._total_optimizer_steps != self._equal_at
            and not self._holds_lagging_model
        )

    @property
    def _holds_lagging_model(self) -> bool:
        return self.handler.streams.is_swapped_in

    def _swap_in_common_model(self, swap_in: Callable[[CommonModel], None]) -> None:
        """Give the replicas equal weights, for an evaluation or a save that may follow. Collective."""
        if self._rendezvous is not None:
            self._rendezvous.record_collective()
        if self._common_model is not None:
            swap_in(self._common_model)
        self._note_equal_weights()

    def _swap_in_for_evaluation(self) -> None:
        is_inside_epoch = any(iteration.loop is not None for iteration in self._passes)
        self._swap_in_common_model(lambda common: common.swap_in_for_evaluation(is_inside_epoch))

    def _meet_over_lagging_model(self, reason: _Reason) -> None:
        """Give a worker that saves or evaluates the shared model the progress of all, if the others join.

        Often the main process saves alone. That is the script's result if the other workers end meanwhile.
        If they begin another step instead, the lagging model will do.
        """
        common = self._common_model
        rendezvous = self._rendezvous
        if common is None or rendezvous is None or not self._holds_lagging_model:
            return
        can_communicate = dist.is_initialized() and threading.current_thread() is threading.main_thread()
        if can_communicate and rendezvous.do_all_ranks_meet(self._total_optimizer_steps):
            reasons, are_intact = zip(
                *self.handler.gather((reason, self._holds_exchanged_params())), strict=True
            )
            if len(set(reasons)) > 1:
                rendezvous.end_meetings(self._total_optimizer_steps)  # the workers' next calls do not match
            if all(are_intact):
                self._act_on_meeting(common, set(reasons))
        if reason == "evaluation":
            common.record_evaluation_or_save("evaluation")
        elif reason in _MODEL_SAVES and self.handler.streams.lacks_progress():
            warn_once(_LAGGING_SAVE)  # at once, since the script may return to this model as its best

    def _act_on_meeting(self, common: CommonModel, reasons: set[_Reason]) -> None:
        if len(reasons) > 1:
            keeps_model = bool(reasons & {*_MODEL_SAVES, "save_state"}) and common.is_model_evaluated()
            self.handler.streams.catch_up_if_ended(may_be_final_model=not keeps_model)
            if "end" in reasons:
                self._average_weight_copies()
        elif reasons <= _MODEL_SAVES:
            common.catch_up_before_save("model")
        elif reasons == {"evaluation"}:
            self._swap_in_for_evaluation()

    def _holds_exchanged_params(self) -> bool:
        """Return whether the models still have their trained parameters, unlike after merging an adapter."""
        present = {id(p) for model in self.accelerator._models for p in model.parameters()}
        return all(handle.averages_any_of(present) for handle in self.handles)

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "wait_for_everyone")
    def _wait_for_everyone(self, original: Method) -> None:
        if self._common_model is not None and not self._common_model.is_periodic_wait_due:
            self._meet_over_lagging_model("wait")
        original()
        self._note_equal_weights()

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "end_training")
    def _end_training(self, original: Method) -> None:
        if sys.exc_info()[0] is None:
            self._meet_over_lagging_model("end")
        original()

    def _note_equal_weights(self) -> None:
        """Note that the weights are equal for the evaluation after this step's ``model.eval()``."""
        self._warn_if_evaluated_unaveraged()
        self._eval_at = None
        if self._holds_lagging_model:
            self._warn_of_local_copies()
        else:
            self._equal_at = self._total_optimizer_steps

    def _warn_of_local_copies(self) -> None:
        steps = self._total_optimizer_steps
        if steps <= 2 * self._copies_checked_at:  # the search is slow, and a loop may wait in every step
            return
        self._copies_checked_at = steps
        for model in self._list_gossiping_models():
            with self._suppress_state_dict_warning():
                if self._weight_copies.has_changed_copies(model, self.accelerator._models):
                    warn_once(COPY_STAYS_LOCAL)

    def _is_called_on_all_ranks(self, call_name: str) -> bool:
        if self._rendezvous is None:
            return True
        return dist.is_initialized() and self._rendezvous.do_all_ranks_reach_call(
            call_name, self._total_optimizer_steps
        )

    def average_parameters(self) -> None:
        """Average the replicas, and record that they are equal. Collective."""
        self._warn_if_evaluated_unaveraged()
        if self._rendezvous is not None:
            self._rendezvous.record_collective()
        super().average_parameters()
        self._average_weight_copies()
        self._equal_at = self._total_optimizer_steps
        self._eval_at = None

    def _list_gossiping_models(self) -> list[nn.Module]:
        whole = self.workers > 1 and self.axis is None
        return list(filter(self.exchanges_parameters, self.accelerator._models)) if whole else []

    def search_for_weight_copies(self) -> None:
        """Search for copies of the weights, such as an EMA, after a model's first optimizer step, before the
        script updates them.
        """
        if not self.handler.replicas_differ:
            return
        for model in self.handler.models:
            if (
                not self._weight_copies.has_searched_for_copies(model)
                and self._total_optimizer_steps
                and model in self._list_gossiping_models()
            ):
                with self._suppress_state_dict_warning():
                    self._weight_copies.find_and_record_copies(model, self.accelerator._models)

    def _average_weight_copies(self) -> None:
        is_link_slow = self.handler.streams.lag_steps > 0
        for model in self._list_gossiping_models():
            with self._suppress_state_dict_warning():
                averaged = self._weight_copies.average_copies(
                    model,
                    self.accelerator._models,
                    self.handles[0].transport_for_unsliced_tensors,
                    announces=is_link_slow,
                )
            if not averaged:
                warn_once(
                    "The script's copy of the weights, such as an EMA, follows one worker's replica, not the "
                    "mean of all workers. Keep one such copy and update it on every worker, or pass the "
                    "copies as models to accelerator.prepare()."
                )

    def mark_accelerator_superseded(self) -> None:
        """Record that the script has created another Accelerator; it may still train with this one."""
        self._superseded_at = self._total_optimizer_steps

    def iterate_loader_with_averaging(
        self, batches: Iterator[Any], other_plugins: Iterable[_Ref] = ()
    ) -> Iterator[Any]:
        """Yield a prepared loader's batches, and average the replicas before an evaluation loop and after a
        training epoch.

        Args:
            other_plugins: the plugins of the script's other Accelerators, whose models may train on these
                batches.
        """
        iteration = LoaderIteration.from_calling_generator()
        refs = weakref.ref(self), *other_plugins  # an epoch must not keep the earlier models of a sweep alive
        self._catch_up("loader")
        begun = list(self._begin_loader_iteration(iteration, refs))
        try:
            yield from batches
            # All workers read the same number of batches, so all get here.
            for ref, first_step in begun:
                if (plugin := ref()) is not None:
                    plugin._average_if_epoch_ended(iteration, first_step)
        finally:
            for plugin in filter(None, (ref() for ref, _ in begun)):
                plugin._passes.remove(iteration)
                plugin._set_evaluating(False)

    def _begin_loader_iteration(
        self, iteration: LoaderIteration, plugin_refs: Iterable[_Ref]
    ) -> Iterator[tuple[_Ref, int]]:
        """Tell each plugin that the script starts to iterate over a DataLoader.

        If a plugin's model is about to be evaluated, its replicas are averaged first. Yields each plugin's
        weak reference and current optimizer step.
        """
        for ref in plugin_refs:
            if (plugin := ref()) is None:
                continue
            # Some workers may have collected a plugin that is no longer in use, and others not.
            in_use = plugin is self or plugin._total_optimizer_steps != plugin._superseded_at
            if in_use and plugin._holds_lagging_model:
                if plugin._is_surely_evaluating():
                    plugin._meet_over_lagging_model("evaluation")
            elif in_use and plugin._needs_averaging and plugin._is_evaluating():
                if plugin._is_called_on_all_ranks("evaluation"):
                    plugin._swap_in_for_evaluation()
                else:
                    plugin._warn_of_unaveraged_weights("An evaluation that not all workers joined used")
            plugin._set_evaluating(not torch.is_grad_enabled())
            plugin._passes.append(iteration)
            yield ref, plugin._total_optimizer_steps

    def _set_evaluating(self, is_evaluating: bool) -> None:
        if self._common_model is not None:
            self._common_model.is_evaluating = is_evaluating

    def _average_if_epoch_ended(self, iteration: LoaderIteration, first_step: int) -> None:
        def has_trained() -> bool:
            differs = self._needs_averaging or self._holds_lagging_model
            return self._total_optimizer_steps != first_step and differs

        self._catch_up("epoch", may_wait=not has_trained())  # else it catches up in the collective below
        if has_trained() and iteration.ends_epoch(self._passes):
            self._swap_in_common_model(CommonModel.swap_in_after_epoch)
        elif self._common_model is not None:
            self._common_model.warn_if_evaluated_in_training_mode()

    def _is_evaluating(self) -> bool:
        trained = filter(self.exchanges_parameters, self.accelerator._models)
        return not torch.is_grad_enabled() or any(not model.training for model in trained)

    def _is_surely_evaluating(self) -> bool:
        if self._common_model is not None and self._common_model.trains_in_eval_mode:
            return not torch.is_grad_enabled()
        return self._is_evaluating()

    def record_eval_call(self, model: nn.Module) -> None:
        """Record a call of ``model.eval()``, to warn later if the script evaluated without averaging the
        replicas.
        """
        if any(model is prepared for prepared in self.accelerator._models) and self.exchanges_parameters(
            model
        ):
            self._warn_if_evaluated_unaveraged()
            self._eval_at = self._scripts_steps if self._needs_averaging else None

    def warn_if_state_dict_unaveraged(self, module: nn.Module) -> None:
        """Warn if the script calls ``state_dict()`` on a trained module while the workers' weights differ."""
        if not self._quiet_reads:
            self._meet_over_lagging_model("state_dict")
        if (
            self._quiet_reads
            or not self._needs_averaging
            or all(map(self.handler.keeps_replicas_equal, self.handler.optimizers))
        ):
            return
        if self.exchanges_parameters(module):
            self._warn_of_unaveraged_weights(
                "A state_dict(), save_pretrained(), torch.save() or copy of the model took"
            )

    @contextmanager
    def _suppress_state_dict_warning(self) -> Iterator[None]:
        """Disable, inside a ``with`` block, the warning that ``state_dict()`` returns one worker's unaveraged
        weights.

        The Accelerator's own methods average or warn by themselves.
        """
        before = self._quiet_reads
        self._quiet_reads = True
        try:
            yield
        finally:
            self._quiet_reads = before

    @wraps_method(AcceleratorLayer.QUIET_READS, "save_state", "load_state", "get_state_dict", "prepare")
    def _read_weights_quietly(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        with self._suppress_state_dict_warning():
            return original(*args, **kwargs)

    def _warn_if_evaluated_unaveraged(self) -> None:
        if self._eval_at not in (None, self._scripts_steps):
            self._warn_of_unaveraged_weights("An evaluation without a prepared DataLoader used")

    def warn_if_never_averaged(self) -> None:
        """Warn at the script's end if its final weights were never averaged over the workers."""
        self._catch_up(END)
        self._meet_over_lagging_model("end")
        if self._common_model is not None:
            self._common_model.warn_if_result_lags()
        self._warn_if_evaluated_unaveraged()
        if self._needs_averaging and (
            self._saved_at != self._total_optimizer_steps or self._eval_at == self._scripts_steps
        ):
            self._warn_of_unaveraged_weights(
                "What the script evaluated or saved by itself after the last step was"
            )

    def _warn_of_unaveraged_weights(self, message_start: str) -> None:
        warn_once(f"{message_start} one worker's replica, not the mean of all workers. {_ADVICE}")

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "free_memory")
    def _free_memory(self, original: Method, *objects: Any) -> Any:
        self._meet_over_lagging_model("end")
        released = original(*objects)
        # The next optimizer counts its steps from zero.
        self._equal_at = 0
        self._saved_at = None
        return released

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "get_state_dict")
    def _get_state_dict(self, original: Method, model: nn.Module, unwrap: bool = True) -> Any:
        self._catch_up("weights")
        self._meet_over_lagging_model("get_state_dict")
        if self._needs_averaging and self.exchanges_parameters(model):
            if self._is_called_on_all_ranks("weights"):
                self._saved_at = self._total_optimizer_steps
                return original(model, unwrap, average=True)
            self._warn_of_unaveraged_weights(
                "A save_model() or get_state_dict() that not all workers joined took"
            )
        return original(model, unwrap, average=False)

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "save_state")
    def _save_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._catch_up("state")
        self._meet_over_lagging_model("save_state")
        if self._is_called_on_all_ranks("state"):
            self._saved_at = self._total_optimizer_steps
            if self.handler.streams.catch_up_if_ended():
                self._warn_of_local_copies()
            else:
                self._average_weight_copies()
            return original(*args, **kwargs)
        if not all(map(self.handler.keeps_replicas_equal, self.handler.optimizers)):
            warn_once(
                "Not all workers joined save_state(), so the checkpoint holds one worker's weights and "
                "optimizer state, on that worker's disk only. Call it on all workers to resume exactly."
            )
        save = self._save_state_without_collectives
        return call_with_replaced_method(self.accelerator, "save_state", save, *args, **kwargs)

    def _save_state_without_collectives(self, *args: Any, **kwargs: Any) -> Any:
        accelerator = self.accelerator
        names = ("get_state_dict", "wait_for_everyone")  # ours are collective
        unwrapped = {name: partial(call_class_method, accelerator, name) for name in names}
        with temporarily_set_attributes(accelerator, **unwrapped):
            folder = Accelerator.save_state(accelerator, *args, **kwargs)
        # An older checkpoint's manifest would describe files that were just replaced.
        (Path(folder) / MANIFEST).unlink(missing_ok=True)
        return folder

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "load_state")
    def _load_state(self, original: Method, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        original(input_dir, *args, **kwargs)
        self._weight_copies.clear()
        self._equal_at = None
        self._saved_at = self._total_optimizer_steps
        self._eval_at = None
