"""Fit streamed gossip around a Trainer's steps.

A fragment is sent when the next step begins, so that the messages of a log line or an evaluation find the
link idle. The Trainer waits for a due fragment before the optimizer's step instead of inside it, so that a
failed machine leaves the others with a complete step to save.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.patching import Method, TrainerLayer, install_wrappers, wraps_method


class StreamedGossipPatches:
    """Schedules the messages of one Trainer's streamed gossip. Under other gossip it does nothing."""

    def __init__(self, trainer: PluginTrainer) -> None:
        self._trainer = trainer
        self._postponed_exchanges = ExitStack()

    def wrap_step_start(self) -> None:
        """Wrap the methods that follow a step."""
        install_wrappers(self._trainer, self._send_postponed_fragments)

    def receive_fragments_and_postpone_send(self) -> None:
        """Wait for the fragments that the optimizer's step applies, and postpone sending the next one."""
        streams = self._trainer.plugin.handler.streams
        self._postponed_exchanges.enter_context(streams.receive_and_postpone_send())

    @wraps_method(TrainerLayer.STREAM_START, "training_step", "_finalize_training")
    def _send_postponed_fragments(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        self._postponed_exchanges.close()
        return original(*args, **kwargs)
