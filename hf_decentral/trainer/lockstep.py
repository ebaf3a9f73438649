"""What a callback wants on one worker, all workers do.

A stock Trainer takes it for granted that every worker decides alike. Where one does not, the others wait for
it in the next exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_callback import CallbackHandler

from hf_decentral.checkpoint.disks import Gather
from hf_decentral.errors import MismatchError, PeerLost
from hf_decentral.plugin.plugin import DecentralizedPlugin

_FLAGS = ("should_training_stop", "should_epoch_stop", "should_save", "should_evaluate", "should_log")
_STEP = ("on_step_begin", "on_pre_optimizer_step", "on_optimizer_step", "on_substep_end", "on_step_end")
# The events at which workers agree, and those since the last agreement that may have set a flag.
_AGREED_AT = {
    "on_train_begin": ("on_train_begin",),
    "on_epoch_begin": ("on_epoch_begin",),
    "on_step_end": _STEP,
    "on_epoch_end": ("on_epoch_end",),
    "on_evaluate": ("on_evaluate",),
    "on_log": ("on_log",),
    "on_save": ("on_save",),
}
# Events that a user may also cause on one worker alone, outside of training.
_ONLY_WHILE_TOGETHER = ("on_evaluate", "on_log", "on_save")


def gather_for(plugin: DecentralizedPlugin, what: str) -> Gather:
    """A function that gathers the value of every worker, all of which must come for the same ``what``.

    It raises MismatchError where another worker came for something else or, if ``what`` is a call, did not
    come in time; else PeerLost where a worker was lost.
    """

    def gather(value: Any) -> list[Any]:
        cause = None
        try:
            every = plugin.handler.gather((what, value))
            others = sorted({name for name, _ in every if name != what})
            if not others:
                return [other for _, other in every]
            problem = f"others came for {', '.join(others)}"
        except PeerLost as error:
            if not what.endswith("()"):
                raise
            problem, cause = str(error).splitlines()[0].rstrip("."), error
        raise MismatchError(
            f"worker {plugin.accelerator.process_index} called {what}, and not every worker did ({problem})",
            "a call on every worker, at the same step: the mean of all replicas needs each of them",
            f"look at the log of the others for an error of their own; where there is none, call {what} "
            "outside of `if trainer.is_world_process_zero():`; only worker 0 writes anyway",
        ) from cause

    return gather


class AgreedCallbacks(CallbackHandler):
    """The callbacks of a Trainer; what one of them wants on one worker, all workers do.

    Workers talk only after events that a callback of the user's handles: transformers' own decide alike
    everywhere (except for early stopping, which may look at a worker's own metrics). In the context
    ``consensus`` the model holds what was saved.
    """

    def __init__(
        self, handler: CallbackHandler, gather: Gather, consensus: Callable[[], AbstractContextManager[None]]
    ) -> None:
        super().__init__(
            handler.callbacks,
            handler.model,
            handler.processing_class,
            handler.optimizer,
            handler.lr_scheduler,
        )
        self._gather = gather
        self._consensus = consensus
        self._events: frozenset[str] = frozenset()
        self._held: set[str] = set()
        self._meeting = False

    @contextmanager
    def together(self) -> Iterator[None]:
        """Every worker logs, evaluates or saves now."""
        before, self._meeting = self._meeting, True
        try:
            yield
        finally:
            self._meeting = before

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """As in transformers, and then agree where this is such an event."""
        if event == "on_train_begin":
            self._events = frozenset().union(*self._gather(self._own_events()))
            self._held = set()
        # The mean costs an All-Reduce of the weights, so it is taken only for a callback that can see it.
        shows_mean = event == "on_save" and self._meeting and any(self._gather(self._handles_saves()))
        with self._consensus() if shows_mean else nullcontext():
            control = super().call_event(event, args, state, control, **kwargs)
        if event == "on_epoch_end" and state.global_step >= state.max_steps:
            control.should_training_stop = True  # a finished run was resumed, on a stream: no step is left
        if event == "on_substep_end" and "on_step_end" in self._events:
            # A worker that left the window of micro-batches now would miss the exchange at its end.
            self._held |= {flag for flag in _FLAGS if getattr(control, flag)}
            for flag in self._held:
                setattr(control, flag, False)
        if event in self._events and (self._meeting or event not in _ONLY_WHILE_TOGETHER):
            self._agree(control)
        return control

    def _handles_saves(self) -> bool:
        methods = (getattr(callback.on_save, "__func__", None) for callback in self.callbacks)
        return any(method is not TrainerCallback.on_save for method in methods)

    def _agree(self, control: Any) -> None:
        wishes = {flag for flag in _FLAGS if getattr(control, flag)} | self._held
        self._held = set()
        for flag in set().union(*self._gather(wishes)):
            setattr(control, flag, True)

    def _own_events(self) -> set[str]:
        """The events at which this worker's callbacks may want something that others do not."""
        free = [kind for kind in map(type, self.callbacks) if not _decides_alike(kind)]
        return {
            at
            for at, events in _AGREED_AT.items()
            if any(getattr(kind, e) is not getattr(TrainerCallback, e) for kind in free for e in events)
        }


def _decides_alike(kind: type) -> bool:
    """Whether callbacks of this class do the same on every worker: a user's own may say so."""
    if hasattr(kind, "decides_alike"):
        return bool(kind.decides_alike)
    own = kind.__module__.startswith(("transformers.", "hf_decentral."))
    return own and kind is not EarlyStoppingCallback
