"""Trainers of transformers whose workers are synchronized by the plugin's handler.

Each override calls the module that owns its job. parts.py lists the wrappers that a run sets on the
instance besides. With plain All-Reduce, or one worker, training is that of the stock Trainer.

After a machine failure, features/rescue/last_step.py copies the Trainer and replaces only its
``_checkpoint_saver``. So the overrides that write files must use that one: ``_decentral_parts`` would
still belong to the original Trainer.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, cast

import torch
from transformers import Seq2SeqTrainer, Trainer, TrainingArguments

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.source import Source
from hf_decentral.optimizers import table
from hf_decentral.plugin.launch import check_accelerate_prepares_model
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer import arguments, data, lockstep, parts, upstream
from hf_decentral.trainer.averaged_weights import use_averaged_weights
from hf_decentral.trainer.batches import BatchLockstep
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.consensus import WorkerMetrics
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.label_count import LossFactor
from hf_decentral.trainer.lifecycle import TrainerLifecycle
from hf_decentral.trainer.plugin_setup import attach_plugin
from hf_decentral.trainer.reporting import add_metrics_to_log
from hf_decentral.utils.launched import declare_output_folder
from hf_decentral.utils.patch_list import check_patched_names

if TYPE_CHECKING:
    from hf_decentral.features.trl.metrics import DeferredMetrics


def _skip_override_under_plain_ddp[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a Trainer override to call the base method under plain All-Reduce or with one worker."""

    @wraps(method)
    def call(self: DecentralizedTrainerMixin, *args: Any, **kwargs: Any) -> Any:
        if self._is_plain_ddp:
            return getattr(super(DecentralizedTrainerMixin, self), method.__name__)(*args, **kwargs)
        return method(self, *args, **kwargs)

    return cast(Method, call)


class DecentralizedTrainerMixin(upstream.TrainerMixin):
    """The mixin that makes a Trainer decentralized; list it before the Trainer among the bases.

    Attributes:
        plugin: the :class:`~hf_decentral.DecentralizedPlugin` that is attached to the Trainer's Accelerator.
    """

    plugin: DecentralizedPlugin
    callback_handler: Any
    model: Any
    args: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        trainer = cast(PluginTrainer, self)
        # These attributes come first, since a base class's constructor may call the overrides that use them.
        self._worker_metrics = WorkerMetrics()
        self._loss_factor = LossFactor()
        self._deferred_metrics: DeferredMetrics | None = None
        self._decentral_batches = BatchLockstep(trainer)
        self._checkpoint_saver = TrainerCheckpoints(trainer)
        parts.install_before_init(trainer)

        super().__init__(*args, **kwargs)
        if not self._is_plain_ddp:
            check_accelerate_prepares_model(self.model)
        upstream.warn_if_loss_is_divided_twice(self)

        installed = parts.install_parts(trainer, self._decentral_batches, self._checkpoint_saver)
        self._decentral_parts = installed
        self._decentral_lifecycle = TrainerLifecycle(trainer, installed)

    def create_accelerator_and_postprocess(self) -> None:
        """Create the Accelerator and attach the plugin to it."""
        super().create_accelerator_and_postprocess()
        attach_plugin(cast(PluginTrainer, self))

    @property
    def gossips(self) -> bool:
        """Whether this run has several workers that average with their neighbours."""
        return self.plugin.gossips and self.plugin.workers > 1

    @property
    def _is_plain_ddp(self) -> bool:
        return self.plugin.handler.uses_stock_all_reduce or self.plugin.workers == 1

    def _make_desync_detecting_gather(self, operation: str) -> Gather:
        # The plugin is looked up at each call, since a hyperparameter search attaches one for each trial.
        return lambda value: lockstep.make_desync_detecting_gather(self.plugin, operation)(value)

    def _use_averaged_weights(self, operation: str) -> AbstractContextManager[None]:
        return use_averaged_weights(cast(PluginTrainer, self), self._checkpoint_saver, operation)

    # ---- training ----

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train the model, saving a checkpoint and exiting if a stop signal arrives.

        ``resume_from_checkpoint=True`` resumes from the highest step that is complete on any machine.
        ``"auto"`` takes that of the latest run in the folder, and starts a new run if there is none yet.

        Raises:
            Preempted: a SystemExit on every worker, once a checkpoint is saved after SIGTERM or Ctrl-C.
            CheckpointError, SettingsError: on every worker, if there is no checkpoint or one cannot read it.
        """
        return self._decentral_lifecycle.train(super().train, resume_from_checkpoint, *args, **kwargs)

    def _prepare_for_training(
        self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: str | None
    ) -> Any:
        return self._decentral_lifecycle.prepare_training(
            super()._prepare_for_training, max_steps, train_dataloader, resume_from_checkpoint
        )

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        # A resumed run first makes up for a postponed evaluation, whose callbacks may end the training. The
        # epoch is then skipped, since the stock Trainer would take one more step.
        if not self._decentral_parts.resumed_step.has_ended_training:
            super()._run_epoch(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        return self._decentral_lifecycle.finalize_training(super()._finalize_training, *args, **kwargs)

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        """Search as the Trainer does, with all workers ending each trial, and the search, together."""
        from hf_decentral.trainer.search import run_search

        return run_search(cast(PluginTrainer, self), super().hyperparameter_search, *args, **kwargs)

    # ---- the optimizer ----

    @staticmethod
    def get_optimizer_cls_and_kwargs(args: TrainingArguments, model: Any = None) -> tuple[Any, Any]:
        """Return the optimizer class and its arguments; also knows this package's optimizers."""
        if arguments.is_our_optimizer(args.optim):
            return arguments.get_optimizer_cls_and_kwargs(args)
        return Trainer.get_optimizer_cls_and_kwargs(args, model)

    def create_optimizer(self, model: Any = None) -> torch.optim.Optimizer:
        """Create the optimizer, and scale the embeddings' learning rate by ``embedding_scale``."""
        is_new = self.optimizer is None
        optimizer: torch.optim.Optimizer = super().create_optimizer(model)
        scale = getattr(self.args, "embedding_scale", None)
        if is_new and scale not in (None, 1):
            table.scale_embedding_lr(optimizer, self.model if model is None else model, scale)
        return optimizer

    # ---- the data ----

    def _get_dataloader(self, dataset: Any, *args: Any, **kwargs: Any) -> Any:
        dataset = self._decentral_batches.make_shardable(dataset, kwargs.get("is_training", False))
        return super()._get_dataloader(dataset, *args, **kwargs)

    @_skip_override_under_plain_ddp
    def set_initial_training_values(self, args: TrainingArguments, dataloader: Any) -> tuple[Any, ...]:
        """Compute the numbers of epochs and steps from the worker with the fewest batches."""
        local_values: tuple[Any, ...] = super().set_initial_training_values(args, dataloader)
        gather = self._make_desync_detecting_gather("the steps")
        return data.sync_step_counts_to_shortest_loader(gather, local_values)

    def _init_training_state(
        self,
        max_steps: int,
        num_update_steps_per_epoch: int,
        num_train_epochs: int,
        resume_from_checkpoint: str | None,
        trial: Any,
    ) -> tuple[int, int]:
        stock_start = super()._init_training_state(
            max_steps, num_update_steps_per_epoch, num_train_epochs, resume_from_checkpoint, trial
        )
        return self._decentral_batches.choose_start_epoch_and_batch(
            stock_start, resume_from_checkpoint, max_steps, num_train_epochs, num_update_steps_per_epoch
        )

    def _get_num_items_in_batch(self, batch_samples: list[Any], device: torch.device) -> Any:
        return self._decentral_batches.count_items_in_batch_with_timeout(
            super()._get_num_items_in_batch, batch_samples, device
        )

    def _report_global_batch(self, loader: Any) -> None:
        """Put the global batch into the startup message. A subclass that batches by tokens overrides this."""
        data.report_global_batch(cast(PluginTrainer, self), loader)

    # ---- evaluation and logs ----

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Run a scheduled evaluation; if a callback then stops or saves on one worker, all do."""
        metrics = super()._evaluate(*args, **kwargs)
        lockstep.sync_control_flags_after(self, "on_log", "on_evaluate")
        return metrics

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Log as usual, adding the workers' loss range, consensus distance, bytes sent and waiting time."""
        with add_metrics_to_log(cast(PluginTrainer, self), logs):
            super().log(logs, start_time)

    # ---- checkpoints ----

    def _save_checkpoint(self, model: Any, trial: Any = None, *args: Any, **kwargs: Any) -> None:
        # Under gossip, a wrapper on the instance has already opened the save, around any subclass's override.
        # Otherwise this call opens it, as when a script calls this method directly.
        save_triggers = self._decentral_parts.save_triggers
        save_triggers.run_inside_save(self._save_stock_checkpoint, model, trial, *args, **kwargs)

    def _save_stock_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._checkpoint_saver.write_stock_files(partial(super()._save_checkpoint, *args, **kwargs))

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        if output_dir:
            # `hf-decentral launch` collects results from the declared folders, and this one may lie outside
            # args.output_dir, which train() has declared.
            declare_output_folder(output_dir)
        self._checkpoint_saver.write_model(super()._save, output_dir, state_dict)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self._checkpoint_saver.write_optimizer(super()._save_optimizer_and_scheduler, output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        self._checkpoint_saver.write_random_state(super()._save_rng_state, output_dir)

    @_skip_override_under_plain_ddp
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        loader = self._decentral_parts.loader
        loader.load_model(super()._load_from_checkpoint, resume_from_checkpoint, model)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None:
            self._decentral_parts.loader.load_optimizer(super()._load_optimizer_and_scheduler, checkpoint)

    @_skip_override_under_plain_ddp
    def _load_scaler(self, checkpoint: str | None) -> None:
        # Where each worker has loaded its own state, that included its scaler.
        if checkpoint is None or self._decentral_parts.loader.source is not Source.WORKER_STATES:
            super()._load_scaler(checkpoint)


class DecentralizedTrainer(DecentralizedTrainerMixin, Trainer):
    """A ``transformers.Trainer`` that trains with gossip or quantized All-Reduce, as its arguments say.

    It takes the stock Trainer's arguments. ``evaluate``, ``predict``, ``save_model`` and checkpoints use the
    consensus, the mean of all workers. After ``train``, every worker's model holds it.
    """


# This class inherits from DecentralizedTrainer as Seq2SeqTrainer does from Trainer, so that a script's patch
# of its Trainer class applies to both.
class DecentralizedSeq2SeqTrainer(Seq2SeqTrainer, DecentralizedTrainer):
    """The ``Seq2SeqTrainer`` version of :class:`DecentralizedTrainer`; it generates with averaged weights."""


check_patched_names()
