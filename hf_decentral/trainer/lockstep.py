"""Keep workers in lockstep: if a callback asks one to stop, save, evaluate or log, all of them do.

The stock Trainer assumes that all workers decide alike. If one does not, the others hang in the next
exchange.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from transformers import EarlyStoppingCallback, Trainer, TrainerCallback
from transformers.trainer_callback import CallbackHandler, TrainerControl, TrainerState

from hf_decentral.errors import MismatchError, PeerLost
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.upstream import STOCK

if TYPE_CHECKING:
    from hf_decentral.plugin.followers import WeightCopyTracker

_CONTROL_FLAGS = ("should_training_stop", "should_epoch_stop", "should_save", "should_evaluate", "should_log")
_EVENTS_OF_A_STEP = (
    "on_step_begin",
    "on_pre_optimizer_step",
    "on_optimizer_step",
    "on_substep_end",
    "on_step_end",
)
# Each key is an event after which the workers synchronize their TrainerControl flags. They do so only if a
# callback handles one of the events in that key's value.
_SYNC_POINTS = {
    "on_train_begin": ("on_train_begin",),
    "on_epoch_begin": ("on_epoch_begin",),
    "on_step_end": _EVENTS_OF_A_STEP,
    "on_epoch_end": ("on_epoch_end",),
    "on_evaluate": ("on_evaluate",),
    "on_log": ("on_log",),
    "on_save": ("on_save",),
}
# A script may trigger these events on some workers only. So their flags are synchronized later, at a place
# that all workers reach.
_SYNCED_LATER = ("on_evaluate", "on_log", "on_save")


def make_desync_detecting_gather(plugin: DecentralizedPlugin, operation: str) -> Gather:
    """Return an all-gather function that detects workers which are in different Trainer operations.

    ``operation`` names what this worker is doing. If another worker names something else, the function raises
    MismatchError.

    If a worker does not answer, it raises PeerLost. For a method that the user calls, such as ``"train()"``,
    it raises MismatchError instead, since that worker may have skipped the call.
    """

    def gather(value: Any) -> list[Any]:
        cause = None
        try:
            gathered = plugin.handler.gather((operation, value))
            other_operations = sorted({name for name, _ in gathered if name != operation})
            if not other_operations:
                return [worker_value for _, worker_value in gathered]
            problem = f"others were in {', '.join(other_operations)}"
        except PeerLost as error:
            if not operation.endswith("()"):
                raise
            problem = str(error).splitlines()[0].rstrip(".")
            cause = error
        raise MismatchError(
            f"worker {plugin.accelerator.process_index} called {operation}, "
            f"and not every worker did ({problem})",
            "a call on every worker, at the same step: the mean of all replicas needs each of them",
            f"check the other workers' logs for an error; if there is none, call {operation} "
            "outside of `if trainer.is_world_process_zero():`; only worker 0 writes anyway",
        ) from cause

    return gather


class SyncedCallbackHandler(CallbackHandler):
    """A callback handler that makes all workers stop, save, evaluate or log if one's callback asks to.

    This needs communication only after events handled by a user's callback or by early stopping. The other
    callbacks of transformers make the same decision on every worker.

    Args:
        use_averaged_weights: returns a context in which the model holds the averaged weights; None if all
            workers' weights are equal. ``on_save`` callbacks run in it, so that they see the saved weights.
        before_optimizer_step: is called right before the optimizer's step.
        plugin: with it, a callback's copy of the weights, such as an EMA, is averaged under gossip.
    """

    def __init__(
        self,
        handler: CallbackHandler,
        gather: Gather,
        use_averaged_weights: Callable[[], AbstractContextManager[None]] | None,
        before_optimizer_step: Callable[[], None] | None,
        plugin: DecentralizedPlugin | None,
    ) -> None:
        super().__init__(
            handler.callbacks,
            handler.model,
            handler.processing_class,
            handler.optimizer,
            handler.lr_scheduler,
        )
        self._gather = gather
        self._use_averaged_weights = use_averaged_weights
        self._before_optimizer_step = before_optimizer_step
        self._plugin = plugin
        self._may_copy_weights = False
        self._weight_copies: WeightCopyTracker | None = None
        self._events_to_sync: frozenset[str] = frozenset()
        self._deferred_flags: set[str] = set()
        # All workers have saved this step together. Only then may on_save average the weights, which is a
        # collective.
        self._jointly_saved_step: int | None = None

    def note_step_saved_by_all_workers(self, step: int) -> None:
        """Note that all workers have saved this step, so that its ``on_save`` may communicate."""
        self._jointly_saved_step = step

    def sync_flags_if_callback_handles(self, control: TrainerControl, *events: str) -> None:
        """Set each flag that any worker has set, if a callback handles one of these events. Collective."""
        if not self._events_to_sync.intersection(events):
            return
        flags = {flag for flag in _CONTROL_FLAGS if getattr(control, flag)} | self._deferred_flags
        self._deferred_flags = set()
        for flag in set().union(*self._gather(flags)):
            setattr(control, flag, True)

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Call the callbacks, then synchronize the control flags if this event may have changed them."""
        if event == "on_train_begin":
            gathered = self._gather((self._list_events_to_sync(), self._has_custom_step_callback()))
            self._events_to_sync = frozenset().union(*(events for events, _ in gathered))
            self._may_copy_weights = all(has_callback for _, has_callback in gathered)
            self._deferred_flags = set()
            self._weight_copies = None
        if event == "on_train_end":
            self._average_weight_copies(is_final=True)

        with self._use_averaged_weights_for_on_save(state) if event == "on_save" else nullcontext():
            control = super().call_event(event, args, state, control, **kwargs)

        if event == "on_pre_optimizer_step" and self._before_optimizer_step:
            self._before_optimizer_step()
        if event == "on_epoch_end" and state.global_step >= state.max_steps:
            # Stop at max_steps here: on an iterable dataset, the stock Trainer would not stop a run that was
            # resumed from its last step.
            control.should_training_stop = True
        if event == "on_substep_end" and "on_step_end" in self._events_to_sync:
            # Flags set between micro-batches are held back until the step ends. A worker that stopped earlier
            # would leave the others waiting in the step's exchange.
            self._deferred_flags |= {flag for flag in _CONTROL_FLAGS if getattr(control, flag)}
            for flag in self._deferred_flags:
                setattr(control, flag, False)
        if event not in _SYNCED_LATER:
            self.sync_flags_if_callback_handles(control, event)
        if event == "on_step_end" and self._may_copy_weights and self._weight_copies is None:
            self._search_for_weight_copies()
        if event in ("on_step_end", "on_epoch_end") and (control.should_evaluate or control.should_save):
            self._average_weight_copies(is_final=False)
        return control

    def _has_custom_step_callback(self) -> bool:
        classes = (type(callback) for callback in self.callbacks)
        custom = (kind for kind in classes if not kind.__module__.startswith(STOCK))
        return any(_handles_event(kind, event) for kind in custom for event in _EVENTS_OF_A_STEP)

    def _search_for_weight_copies(self) -> None:
        """Search after the first step of gossip, in which a callback may create its moving average."""
        plugin = self._plugin
        if plugin is None or plugin.elastic or not plugin.handler.replicas_differ:
            return
        if (
            plugin.workers == 1
            or not plugin.backend.has_full_weights
            or not plugin.exchanges_parameters(self.model)
        ):
            return
        from hf_decentral.plugin.followers import WeightCopyTracker  # only gossip needs it

        self._weight_copies = WeightCopyTracker()
        self._weight_copies.find_and_record_copies(self.model, plugin.accelerator._models)

    def _average_weight_copies(self, is_final: bool) -> None:
        """Average a callback's moving average; on a stream's slow link, only at the end. Collective."""
        plugin = self._plugin
        if plugin is None or self._weight_copies is None:
            return
        is_link_slow = any(handle.stream is not None for handle in plugin.handles)
        if is_final or not is_link_slow:
            transport = plugin.handler.messages.transport
            self._weight_copies.average_copies(
                self.model, plugin.accelerator._models, transport, is_link_slow
            )

    def _use_averaged_weights_for_on_save(self, state: TrainerState) -> AbstractContextManager[None]:
        """Return a context with the weights that were saved, if an ``on_save`` callback can see them."""
        follows_save = self._jointly_saved_step == state.global_step
        self._jointly_saved_step = None
        # Averaging costs an All-Reduce of the weights, so it is skipped unless some worker has a callback.
        if self._use_averaged_weights and follows_save and any(self._gather(self._has_save_callback())):
            return self._use_averaged_weights()
        return nullcontext()

    def _has_save_callback(self) -> bool:
        methods = (getattr(callback.on_save, "__func__", None) for callback in self.callbacks)
        return any(method is not TrainerCallback.on_save for method in methods)

    def _list_events_to_sync(self) -> set[str]:
        """Return the events after which this worker's callbacks may disagree with the other workers'."""
        events_to_sync = set()
        for callback_class in map(type, self.callbacks):
            if _acts_same_on_all_workers(callback_class):
                continue
            for sync_point, events in _SYNC_POINTS.items():
                if any(_handles_event(callback_class, event) for event in events):
                    events_to_sync.add(sync_point)
        return events_to_sync


def sync_control_flags_after(trainer: Trainer, *events: str) -> None:
    """Make all workers follow what a callback has decided in these events. Collective, unless plain DDP."""
    if isinstance(trainer.callback_handler, SyncedCallbackHandler):
        trainer.callback_handler.sync_flags_if_callback_handles(trainer.control, *events)


def _handles_event(callback_class: type, event: str) -> bool:
    return getattr(callback_class, event) is not getattr(TrainerCallback, event)


def _acts_same_on_all_workers(callback_class: type) -> bool:
    """Return whether a callback class sets the same control flags on all workers.

    A class can declare this with the attribute ``decides_alike``.
    """
    if hasattr(callback_class, "decides_alike"):
        return bool(callback_class.decides_alike)
    is_from_library = callback_class.__module__.startswith(STOCK)
    return is_from_library and callback_class is not EarlyStoppingCallback
