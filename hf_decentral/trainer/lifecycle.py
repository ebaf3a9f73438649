"""The work around the stock Trainer's loop: before ``train()``, before the first step and after the last."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.workers import warn_if_replicas_differ
from hf_decentral.sync.handlers.state import OWN_LOOP
from hf_decentral.trainer import arguments, data, losses
from hf_decentral.trainer.checkpoints.read import states
from hf_decentral.trainer.checkpoints.read.train_calls import TrainCall
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import find_unknown_code
from hf_decentral.trainer.parts import TrainerParts
from hf_decentral.trainer.residuals import QuantizationResidualCache
from hf_decentral.utils.launched import declare_checkpoint_folder
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import Method


class TrainerLifecycle:
    """Takes one Trainer through each of its ``train()`` calls.

    ``original`` is the method of the class after the mixin: the stock one, or an override such as TRL's.

    It keeps no reference to the plugin, since each trial of a hyperparameter search attaches a new one.
    """

    def __init__(self, trainer: PluginTrainer, parts: TrainerParts) -> None:
        self._trainer = trainer
        self._parts = parts
        self._residuals = QuantizationResidualCache()
        self._has_compared_settings = False

    def train(self, original: Method, resume_from_checkpoint: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Check the run, choose its checkpoint, train, and add the final report's figures to the metrics."""
        trainer = self._trainer
        if not self._has_compared_settings:  # This comes first, since the settings choose later collectives.
            trainer.plugin.check_agreement()
            self._has_compared_settings = True
        if trainer._is_plain_ddp:
            gather: Gather = trainer.plugin.handler.gather
        else:
            gather = trainer._make_desync_detecting_gather("train()")
        data.check_has_samples_and_sync_output_dir(trainer.args, trainer.train_dataset, gather)
        declare_checkpoint_folder(str(trainer.args.output_dir), trainer.args.save_total_limit)
        trainer.plugin.report.output_dir = str(trainer.args.output_dir)
        if trainer.model_init is not None:
            trainer.plugin.handler.close()  # The stock Trainer will replace the model and the optimizer.

        try:
            self._record_unknown_code()  # It decides whether a checkpoint's stream is taken up.
            with self._parts.loader.resume(resume_from_checkpoint) as call:
                self._match_optimizer_to_checkpoint(call.checkpoint, gather)
                self._begin_train_call(call.checkpoint)
                with trainer.plugin.translate_errors(), self._watch_training(call, *args, **kwargs):
                    result = original(call.checkpoint, *args, **kwargs)
            report_metrics = trainer.plugin.report.finish(log=False)
        finally:
            trainer.plugin.report.discard_statistics()
            trainer.plugin.handler.state.unknown_code = OWN_LOOP

        # Our log() has added these figures too, but a subclass may have given it a copy of the metrics.
        getattr(result, "metrics", {}).update(report_metrics)
        return result

    def prepare_training(self, original: Method, max_steps: int, loader: Any, checkpoint: str | None) -> Any:
        """Prepare the model and the optimizer, print the startup message, and compare the machines' data."""
        # The import is local, since it loads AccumAdam.
        from hf_decentral.trainer.optimizer import (
            configure_and_announce_optimizer,
            tell_accumadam_total_steps,
        )

        trainer = self._trainer
        trainer._report_global_batch(loader)
        self._parts.batches.resume_iterable_dataset(loader, checkpoint)
        if trainer.accelerator.device.type == "cuda" and not trainer._is_plain_ddp:
            from hf_decentral.trainer.bucket_views import use_bucket_views_if_safe

            use_bucket_views_if_safe(trainer)

        trainer.plugin.handler.state.planned_steps = max_steps
        with configure_and_announce_optimizer(trainer, checkpoint):
            prepared = original(max_steps, loader, checkpoint)

        plugin = trainer.plugin
        self._record_unknown_code()  # The optimizer exists now, and a search has attached a new plugin.
        tell_accumadam_total_steps(trainer.optimizer, max_steps)
        # accelerator.prepare() would start the run too, but a second train() does not call it.
        plugin.lifecycle.start(trainer.model, trainer.accelerator.device)
        data.check_machines_train_alike(trainer, loader)
        losses.watch_loss_factor(trainer)
        self._residuals.restore(plugin.handler, trainer.model)
        trainer._worker_metrics.reset_counters(plugin)
        self._parts.saver.record_layout_and_check_disk_space()
        return prepared

    def finalize_training(self, original: Method, /, *args: Any, **kwargs: Any) -> Any:
        """Finish training, leaving the averaged weights (or the best checkpoint) in every worker's model."""
        trainer = self._trainer
        # The first epoch finishes a resumed step, but a resumed run may have had no epoch left.
        self._parts.resumed_step.finish()
        self._parts.loader.share_best_checkpoint()
        if not trainer._is_plain_ddp:
            if trainer.plugin.handler.replicas_differ:
                losses.correct_unlogged_loss(trainer)
            warn_if_replicas_differ(trainer.plugin, "At the end of training")
            trainer.plugin.average_parameters()

        # With save_total_limit=1 the stock method deletes a checkpoint, which has to happen on each disk.
        with self._parts.saver.set_should_save_on_writer_ranks():
            return original(*args, **kwargs)

    def _record_unknown_code(self) -> None:
        """Tell ``method=auto`` whether it knows the whole loop."""
        state = self._trainer.plugin.handler.state
        state.unknown_code = find_unknown_code(self._trainer)
        if state.unknown_code and state.choice and state.choice.needs_known_loop:
            warn_once(
                f"method=auto chose gossip in an earlier train(), and keeps it, but {state.unknown_code} is "
                "new and may rely on equal weights on all machines. If it does, make a new Trainer."
            )

    def _match_optimizer_to_checkpoint(self, checkpoint: str | None, gather: Gather) -> None:
        """Use the default AdamW again if ``--algorithm`` replaced it, but the checkpoint has its state."""
        args = self._trainer.args
        has_optimizer = self._trainer.optimizer is not None
        if not checkpoint or has_optimizer:
            return
        if not arguments.was_default_optimizer_replaced(args):
            return
        if any(gather(states.must_keep_adam(Path(checkpoint), args.optim))):
            arguments.revert_to_default_optimizer(args)

    def _begin_train_call(self, checkpoint: str | None) -> None:
        """Set up the state of one ``train()``, the first included.

        What an earlier training or evaluation has left is dropped, so that the model is wrapped again.
        """
        trainer = self._trainer
        if trainer._is_plain_ddp:
            # The stock Trainer would train a model that an evaluation has compiled as it is, without DDP.
            if getattr(trainer.model_wrapped, "_orig_mod", None) is trainer.model:
                trainer.model_wrapped = trainer.model
            return
        self._residuals.store(trainer.plugin.handler, None if checkpoint else trainer.optimizer)
        self._parts.batches.forget_end_of_data()
        trainer.model_wrapped = trainer.model

    @contextmanager
    def _watch_training(
        self, call: TrainCall, trial: Any = None, ignore_keys_for_eval: Any = None, **_: Any
    ) -> Iterator[None]:
        """Tell the parts that ``train()`` runs in this context. It passes its own arguments on."""
        with (
            self._parts.resumed_step.watch(call.checkpoint, ignore_keys_for_eval),
            self._parts.save_triggers.watch_signals_and_lost_machines(call, trial),
        ):
            yield
