"""Fit streamed gossip around a Trainer's steps.

A fragment is sent when the next step begins, so that the messages of a log line or an evaluation find the
link idle. The Trainer waits for a due fragment before the optimizer's step instead of inside it, so that a
failed machine leaves the others with a complete step to save.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from math import ceil
from typing import Any

from transformers import EarlyStoppingCallback

from hf_decentral.sync.gossip.stream.streams import Streams
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, install_wrappers, wraps_method

# Streamed gossip's shared model lags behind the workers by `lag_steps`. Most of a step's effect shows in that
# model after _LAGS_UNTIL_VISIBLE * lag_steps steps.
_LAGS_UNTIL_VISIBLE = 2


class StreamedGossipPatches:
    """Schedules the messages of one Trainer's streamed gossip. Under other gossip it does nothing."""

    def __init__(self, trainer: PluginTrainer) -> None:
        self._trainer = trainer
        self._postponed_exchanges = ExitStack()

    def wrap_step_start_and_end(self) -> None:
        """Wrap the methods that begin and end a step."""
        install_wrappers(
            self._trainer, self._send_postponed_fragments, self._update_shared_model_after_last_step
        )

    def receive_fragments_and_postpone_send(self) -> None:
        """Wait for the fragments that the optimizer's step applies, and postpone sending the next one."""
        self._postponed_exchanges.enter_context(self._streams.receive_and_postpone_send())

    @wraps_method(TrainerLayer.STREAM_START, "training_step", "_finalize_training")
    def _send_postponed_fragments(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        self._postponed_exchanges.close()
        return original(*args, **kwargs)

    @wraps_method(TrainerLayer.STREAM_END, "_maybe_log_save_evaluate")
    def _update_shared_model_after_last_step(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Give the last evaluation and checkpoint the model with which training ends."""
        self._warn_if_early_stopping_is_impatient()
        if self._streams.lag_steps and self._has_training_ended():
            self._streams.catch_up_if_ended()
        return original(*args, **kwargs)

    @contextmanager
    def tell_handler_when_training_ends(self) -> Iterator[None]:
        """Return the context of one ``train()``, in which the Trainer's state says when training ends."""
        streams = self._streams
        streams.has_training_ended = self._has_training_ended
        try:
            yield
        finally:
            # Training counts as ended after an exception too, since the script may then save the model.
            streams.has_training_ended = lambda: True
        self._warn_if_best_model_lags()

    def _has_training_ended(self) -> bool:
        state = self._trainer.state
        return bool(self._trainer.control.should_training_stop or state.global_step >= state.max_steps)

    @property
    def _streams(self) -> Streams:
        return self._trainer.plugin.handler.streams

    def _warn_if_early_stopping_is_impatient(self) -> None:
        """Warn if early stopping may take the shared model's lag for a lack of progress."""
        trainer = self._trainer
        state = self._trainer.state
        lag = self._streams.lag_steps
        if not lag or not trainer.is_world_process_zero():
            return

        if trainer.args.eval_strategy == "steps":
            interval = state.eval_steps
        else:
            interval = state.max_steps // max(1, state.num_train_epochs)
        needed = ceil(_LAGS_UNTIL_VISIBLE * lag / max(1, interval))
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, EarlyStoppingCallback) and callback.early_stopping_patience < needed:
                warn_once(
                    f"Early stopping waits {callback.early_stopping_patience * interval} steps for progress, "
                    f"but evaluations use the shared model of streamed gossip, which lags by about {lag} "
                    f"steps. It may stop too early: set early_stopping_patience to {needed} or more."
                )

    def _warn_if_best_model_lags(self) -> None:
        """Warn if training has ended with so early a checkpoint that the lag is most of its steps."""
        trainer = self._trainer
        state = self._trainer.state
        lag = self._streams.lag_steps
        best_step = state.best_global_step if trainer.args.load_best_model_at_end else None
        is_too_early = best_step and best_step < min(state.global_step, _LAGS_UNTIL_VISIBLE * lag)
        if is_too_early and trainer.is_world_process_zero():
            warn_once(
                f"The best checkpoint, of step {best_step}, holds the shared model of streamed gossip, which "
                f"lags by about {lag} steps. hf-decentral export gives it the workers' progress."
            )
