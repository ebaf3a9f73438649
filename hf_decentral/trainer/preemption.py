"""Save a Trainer's checkpoint and exit after SIGTERM or Ctrl-C."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from transformers import Trainer
from transformers.trainer_jit_checkpoint import JITCheckpointCallback

from hf_decentral.checkpoint.directory import (
    TRAINER_PREFIX,
    CheckpointDir,
)
from hf_decentral.checkpoint.folder import JIT_MARKER, RESCUED, read_manifest, remove_stale_manifest
from hf_decentral.checkpoint.preemption import StopSignalCoordinator
from hf_decentral.checkpoint.replicas import has_multiple_gossip_workers
from hf_decentral.checkpoint.rescue import RescueFolder
from hf_decentral.checkpoint.workers import can_resume_exactly
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer import resuming
from hf_decentral.trainer.consensus import StepTimer
from hf_decentral.trainer.upstream import TrainerMixin

logger = logging.getLogger(__name__)
_train_calls = count(1)
_NEED_MEAN = ("should_evaluate", "should_save")


def disable_model_save_and_push(trainer: Trainer) -> AbstractContextManager[None]:
    """Make the Trainer save checkpoints without model files or a push to the Hub, inside this context."""
    return _disable_methods(trainer, "save_model", "_save", "_push_from_checkpoint")


@contextmanager
def _disable_methods(trainer: Trainer, *names: str) -> Iterator[None]:
    """Make the Trainer's methods with these ``names`` do nothing inside the context."""
    own = vars(trainer)
    before = {name: own[name] for name in names if name in own}
    own.update(dict.fromkeys(names, lambda *args, **kwargs: None))
    try:
        yield
    finally:
        for name in names:
            del own[name]
        own.update(before)


class SaveOnSignalMixin(TrainerMixin):
    """A Trainer mixin that saves a checkpoint and exits after SIGTERM or Ctrl-C.

    A callback cannot do this: its stop would end ``train()`` as if the run had finished.

    Under gossip, a regular evaluation or checkpoint first averages the model over the network, which is too
    slow after a signal. If one is due, it runs at the start of the resumed run instead.
    """

    plugin: DecentralizedPlugin
    _stopping = _was_resume_requested = False
    _postponed: frozenset[str] = frozenset()  # flags of TrainerControl
    _preemption: StopSignalCoordinator | None = None
    _seen_step = _saved_step = -1

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # The callback of enable_jit_checkpoint saves without asking the other workers.
        stock: Any = self.pop_callback(JITCheckpointCallback)
        if stock is not None and stock.jit_manager is not None:
            signal.signal(signal.SIGTERM, stock.jit_manager._original_sigterm_handler or signal.SIG_DFL)

    def _install_stop_signal_hooks(self) -> None:
        """Patch this Trainer to check for stop signals after each step, and run postponed work on resume."""
        end_step = self._maybe_log_save_evaluate
        self._maybe_log_save_evaluate = partial(self._finish_step_and_exit_if_signalled, end_step)  # type: ignore[method-assign]
        resume = partial(self._load_rng_and_run_postponed_actions, self._load_rng_state, end_step)
        self._load_rng_state = resume  # type: ignore[method-assign]

    def _resolve_checkpoint(self, resume_from: Any, is_plain_ddp: bool) -> str | None:
        """Return the checkpoint that the environment or else the script selects, if any. Collective."""
        self._call, output = next(_train_calls), str(self.args.output_dir)
        requested = resuming.read_resume_request(self.plugin, output, self._call)
        self._was_resume_requested = requested is not None
        return self._locate_checkpoint(requested or resume_from, is_plain_ddp)

    def _locate_checkpoint(self, resume_from: Any, is_plain_ddp: bool) -> str | None:
        """Return the folder for a value of ``resume_from_checkpoint``, if any. Collective."""
        return resuming.resolve_checkpoint(self.plugin, str(self.args.output_dir), resume_from, is_plain_ddp)

    def _watch_for_lost_workers(self, checkpoint: str | None, trial: Any) -> AbstractContextManager[None]:
        """Return a context in which ``hf-decentral launch`` can have the last complete step saved."""
        if trial is not None or (folder := RescueFolder.find()) is None:
            return nullcontext()
        from hf_decentral.trainer.rescue import LastStepRescuer

        return LastStepRescuer(self, folder, checkpoint, self._call).watch()

    def _run_epoch(self, *args: Any, **loop: Any) -> None:
        """Train an epoch, unless the run had failed after its last step: the Trainer would take one more."""
        checkpoint = self.state.global_step >= self.state.max_steps and loop.get("resume_from_checkpoint")
        if checkpoint and (self._was_resume_requested or RESCUED in read_manifest(Path(checkpoint))):
            self._load_rng_state(checkpoint)
            self.control.should_training_stop = True
        else:
            super()._run_epoch(*args, **loop)

    @contextmanager
    def _save_on_interruption(
        self, checkpoint: str | None, trial: Any = None, ignore_keys_for_eval: Any = None, **_: Any
    ) -> Iterator[None]:
        """Watch for stop signals and lost workers during one ``train()``."""
        self._seen_step = self._saved_step = -1
        self._stopping, self._postponed = False, frozenset()
        self._train_arguments = trial, ignore_keys_for_eval
        preemption = StopSignalCoordinator([signal.SIGTERM] if self.args.enable_jit_checkpoint else [])
        self._preemption = preemption
        try:
            with self._watch_for_lost_workers(checkpoint, trial):
                yield
        finally:
            self._preemption = None
            preemption.close()
        if preemption.signals.received:
            preemption.defer_signal_to_next_training()
            logger.warning(
                "The signal came during the last step: training is complete, the script continues. "
                "A further training will save and stop after its first step."
            )

    def _finish_step_and_exit_if_signalled(
        self, original: Callable[..., None], tr_loss: Any, grad_norm: Any, model: Any, trial: Any, *args: Any,
        **kwargs: Any,
    ) -> None:  # fmt: skip
        """Log, evaluate and save as usual; then save a checkpoint and exit if a stop signal has arrived."""
        self._postpone_eval_and_save_on_signal()
        original(tr_loss, grad_norm, model, trial, *args, **kwargs)
        # After an epoch's last step a second call follows, with an evaluation that a resume would skip.
        epoch_ends = self.state.global_step != self._seen_step and float(self.state.epoch or 0).is_integer()
        self._seen_step = self.state.global_step
        if self._preemption is None or epoch_ends or self.control.should_training_stop:
            return
        if self._stopping or self._preemption.should_stop():
            self._preemption.save_and_exit(lambda: self._save_before_exit(model, trial))

    def _postpone_eval_and_save_on_signal(self) -> None:
        """After a stop signal, postpone a due evaluation or checkpoint, since averaging takes too long."""
        if self._preemption is None or not has_multiple_gossip_workers(self.plugin.handler):
            return
        due = self._postponed | {flag for flag in _NEED_MEAN if getattr(self.control, flag)}
        if self.control.should_training_stop:  # the run ends anyway
            self._stopping = False
        elif due and not self._stopping:
            self._stopping = self._preemption.should_stop()
        self._postponed = due if self._stopping else frozenset()
        for flag in due:
            setattr(self.control, flag, not self._stopping)

    def _load_rng_and_run_postponed_actions(
        self, load_rng_state: Callable[..., None], log_save_evaluate: Callable[..., None], checkpoint: Any
    ) -> None:
        """Load the saved random state, then run the evaluation or save that a stop signal had postponed."""
        load_rng_state(checkpoint)
        manifest = read_manifest(Path(checkpoint)) if checkpoint else {}
        if not (postponed := manifest.get("postponed")):
            return
        # Saving replaces this checkpoint, which is the only exact state of a run with other workers.
        may_save = can_resume_exactly(self.plugin, manifest)
        self.control.should_evaluate = "should_evaluate" in postponed
        self.control.should_save = "should_save" in postponed and may_save
        trial, ignore_keys = self._train_arguments
        # With save_strategy="best" the evaluation itself may ask for a checkpoint.
        with nullcontext() if may_save else _disable_methods(self, "_save_checkpoint"):
            log_save_evaluate(
                self._tr_loss, None, self.model_wrapped, trial, self.state.epoch, ignore_keys, time.time()
            )

    def _save_before_exit(self, model: Any, trial: Any) -> Path:
        """Save a resumable checkpoint of this step, unless there is one, and return its folder."""
        # Without the optimizer's state a resume would silently restart the schedule. Gossip has it in the
        # workers' files.
        model_only, handler = self.args.save_only_model, self.plugin.handler
        has_workers = has_multiple_gossip_workers(handler) and getattr(self.args, "save_workers", True)
        if self._saved_step != self.state.global_step or (model_only and not has_workers):
            self.control.should_save = True
            for callback in self.callback_handler.callbacks:
                if isinstance(callback, StepTimer):
                    callback.on_step_end(self.args, self.state, self.control)
            self.args.save_only_model = False
            try:
                self._save_checkpoint(model, trial)
            finally:
                self.args.save_only_model = model_only
            self.control = self.callback_handler.on_save(self.args, self.state, self.control)
        self._finish_current_push()
        return self._get_checkpoint_folder(trial)

    def _get_checkpoint_folder(self, trial: Any) -> Path:
        return CheckpointDir(self._get_output_dir(trial), TRAINER_PREFIX).get_checkpoint_path(
            self.state.global_step
        )

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        super()._save_checkpoint(model, trial)
        self._saved_step = self.state.global_step
        if self.args.should_save:  # an earlier save at this step may have left these
            remove_stale_manifest(self._get_checkpoint_folder(trial))
            (self._get_checkpoint_folder(trial) / JIT_MARKER).unlink(missing_ok=True)
