"""Fit streamed gossip around a Trainer's steps.

A fragment leaves when the next passes begin, so that the messages of a log line or an evaluation find the
link idle. The Trainer waits for a due fragment before the optimizer's step instead of inside it, so that a
failed machine leaves the others with a complete step to save.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, install_wrappers, wraps_method

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip


class StreamedSteps:
    """Times the messages of one Trainer's streamed gossip. Under any other method it does nothing."""

    def __init__(self, trainer: PluginTrainer) -> None:
        self._trainer = trainer
        self._postponed = ExitStack()
        install_wrappers(trainer, self._send_postponed, self._catch_up_after_last_step)

    def _list_streaming_handles(self) -> list[Gossip]:
        return [handle for handle in self._trainer.plugin.handles if handle.exchange.waits_before_step]

    def prepare_update(self) -> None:
        """Wait for the fragments that the optimizer's step applies, and hold back the one that it makes."""
        for handle in self._list_streaming_handles():
            handle.exchange.wait_until_step_can_run()
            self._postponed.enter_context(handle.postpone_exchange())

    @wraps_method(TrainerLayer.STREAM_START, "training_step", "_finalize_training")
    def _send_postponed(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        self._postponed.close()
        return original(*args, **kwargs)

    @wraps_method(TrainerLayer.STREAM_END, "_maybe_log_save_evaluate")
    def _catch_up_after_last_step(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Give the last evaluation and checkpoint the model with which training ends."""
        state = self._trainer.state
        if state.global_step >= state.max_steps:
            for handle in self._list_streaming_handles():
                handle.catch_up()
        return original(*args, **kwargs)
