"""Save a Trainer's checkpoint and exit after SIGTERM or Ctrl-C."""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from transformers import Trainer
from transformers.trainer_jit_checkpoint import JITCheckpointCallback

from hf_decentral.checkpoint.folder import JIT_MARKER
from hf_decentral.checkpoint.preemption import Preemption
from hf_decentral.trainer.consensus import StepTimer

logger = logging.getLogger(__name__)
if TYPE_CHECKING:
    _Base = Trainer
else:
    _Base = object


class Preemptible(_Base):
    """A Trainer mixin. Not a callback: a callback's stop ends ``train()`` as if the run were finished."""

    _preemption: Preemption | None = None
    _seen_step = _saved_step = -1

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # The callback of enable_jit_checkpoint saves without asking the other workers.
        stock: Any = self.pop_callback(JITCheckpointCallback)
        if stock is not None and stock.jit_manager is not None:
            signal.signal(signal.SIGTERM, stock.jit_manager._original_sigterm_handler or signal.SIG_DFL)

    @contextmanager
    def _saving_on_signal(self) -> Iterator[None]:
        self._seen_step = self._saved_step = -1
        preemption = Preemption([signal.SIGTERM] if self.args.enable_jit_checkpoint else [])
        self._preemption = preemption
        try:
            yield
        finally:
            self._preemption = None
            preemption.close()
        if preemption.signals.received:
            preemption.postpone_signal()
            logger.warning(
                "The signal came during the last step: training is complete, the script continues. "
                "A further training will save and stop after its first step."
            )

    def _maybe_log_save_evaluate(
        self, tr_loss: Any, grad_norm: Any, model: Any, trial: Any, *args: Any, **kwargs: Any
    ) -> None:
        super()._maybe_log_save_evaluate(tr_loss, grad_norm, model, trial, *args, **kwargs)
        # After an epoch's last step a second call follows, with an evaluation that a resume would skip.
        epoch_ends = self.state.global_step != self._seen_step and float(self.state.epoch or 0).is_integer()
        self._seen_step = self.state.global_step
        if self._preemption is None or epoch_ends or self.control.should_training_stop:
            return
        if self._preemption.should_stop():
            self._preemption.save_and_exit(lambda: self._save_last(model, trial))

    def _save_last(self, model: Any, trial: Any) -> Path:
        if self._saved_step != self.state.global_step:
            self.control.should_save = True
            for callback in self.callback_handler.callbacks:
                if isinstance(callback, StepTimer):
                    callback.on_step_end(self.args, self.state, self.control)
            self._save_checkpoint(model, trial)
            self.control = self.callback_handler.on_save(self.args, self.state, self.control)
        self._finish_current_push()
        return self._checkpoint_folder(trial)

    def _checkpoint_folder(self, trial: Any) -> Path:
        return Path(self._get_output_dir(trial)) / f"checkpoint-{self.state.global_step}"

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        super()._save_checkpoint(model, trial)
        self._saved_step = self.state.global_step
        if self.args.should_save:  # an earlier attempt at this step may have left it
            (self._checkpoint_folder(trial) / JIT_MARKER).unlink(missing_ok=True)
