"""Trainers of transformers whose workers are synchronized by the plugin's handler.

With plain All-Reduce, or one worker, training is that of the stock Trainer.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
from transformers import Seq2SeqTrainer, Trainer, TrainingArguments
from transformers.trainer_utils import has_length

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.source import Source
from hf_decentral.job.checkpoint.workers import warn_if_replicas_differ
from hf_decentral.job.config.values import EQUAL
from hf_decentral.optimizers import table
from hf_decentral.plugin.backend_choice import find_zero_groups, keep_optimizer_under_deepspeed
from hf_decentral.plugin.plugin import _PLUGIN, DecentralizedPlugin
from hf_decentral.trainer import arguments, data, lockstep, losses, upstream
from hf_decentral.trainer.checkpoints.read import states
from hf_decentral.trainer.checkpoints.read.loader import CheckpointLoader
from hf_decentral.trainer.checkpoints.read.resumed_step import ResumedStep
from hf_decentral.trainer.checkpoints.read.train_calls import TrainCall
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.consensus import MODEL_SAVE, WeightAverager, WorkerMetrics
from hf_decentral.trainer.console import hide_from_console, silence_if_relayed
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.residuals import QuantizationResidualCache
from hf_decentral.trainer.step_end import StepEnd
from hf_decentral.trainer.stream import StreamedSteps
from hf_decentral.trainer.stream_position import keep_stream_position
from hf_decentral.utils.combinations import GOSSIP, make_refusal
from hf_decentral.utils.launched import declare_checkpoint_folder, declare_output_folder
from hf_decentral.utils.method_wrappers import TrainerLayer, install_wrappers, wraps_method
from hf_decentral.utils.patching import temporarily_set_attributes

if TYPE_CHECKING:
    from hf_decentral.trainer.trl.interface import TrlTrainer

Method = TypeVar("Method", bound=Callable[..., Any])


def _skip_override_under_plain_ddp(method: Method) -> Method:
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
        self._worker_metrics = WorkerMetrics()
        self._agreed = False
        self._streamed_steps: StreamedSteps | None = None
        self._decentral_checkpoints = TrainerCheckpoints(cast(PluginTrainer, self))
        self._residuals = QuantizationResidualCache()
        if is_trl := any(kind.__module__.startswith("trl.") for kind in type(self).__mro__):
            from hf_decentral.trainer.trl import patches as trl_patches

            trl_patches.patch_before_init(cast("TrlTrainer", self))
        install_wrappers(self, self._attach_plugin_if_skipped)
        super().__init__(*args, **kwargs)
        if not self._is_plain_ddp:
            upstream.check_accelerate_prepares_model(self)
        silence_if_relayed(self.callback_handler.callbacks)
        upstream.warn_if_loss_is_divided_twice(self)
        # On the instance: Unsloth and axolotl read their source, and replace them in the class.
        install_wrappers(self, self._get_batches_in_lockstep, self._run_evaluation_loop)
        self._take_over_checkpoints()
        if not self._is_plain_ddp:
            self._keep_workers_in_lockstep()
        if self.plugin.handler.reduces_gradients and (self.plugin.elastic or not self._is_plain_ddp):
            install_wrappers(self, self._look_ahead_for_pass)
        self._deferred_metrics = trl_patches.patch_after_init(cast("TrlTrainer", self)) if is_trl else None
        self._patch_for_balance_and_lost_hosts()
        install_wrappers(self, self._time_evaluation, self._time_model_save)

    def _take_over_checkpoints(self) -> None:
        trainer = cast(PluginTrainer, self)
        checkpoints = self._decentral_checkpoints
        loader = self._decentral_loader = CheckpointLoader(trainer, checkpoints)
        save_triggers = self._decentral_save_triggers = SaveTriggers(trainer, checkpoints)
        self._resumed_step = ResumedStep(trainer, checkpoints, save_triggers, StepEnd(trainer, save_triggers))
        install_wrappers(self, checkpoints.save_model, loader.load_any_weights, loader.load_best_weights)

    def _keep_workers_in_lockstep(self) -> None:
        has_mean = self.plugin.handler.replicas_differ
        self._streamed_steps = StreamedSteps(cast(PluginTrainer, self)) if has_mean else None
        prepare_update = self._streamed_steps.prepare_update if self._streamed_steps else lambda: None
        if find_zero_groups():
            from hf_decentral.trainer.zero_nodes import ZeroTrainerPatches

            ZeroTrainerPatches(self, prepare_update)
        self.callback_handler = lockstep.SyncedCallbackHandler(
            self.callback_handler,
            self._make_desync_detecting_gather("a decision of a callback"),
            partial(self._use_averaged_weights, "a checkpoint") if has_mean else None,
            lambda event: self._consensus.warn_if_read(self.model, event),
            (lambda: None) if find_zero_groups() else prepare_update,
        )
        install_wrappers(self, self._evaluate_consensus, self._save_consensus, self._set_optimizer_eval_mode)
        if has_mean:
            install_wrappers(self, self._run_override_inside_save)

    def _patch_for_balance_and_lost_hosts(self) -> None:
        settings = self.plugin.settings
        shares_batch = settings.same_batch and not settings.has_one_worker(self.plugin.processes)
        if settings.balance != EQUAL or shares_batch:
            from hf_decentral.trainer.balance import BalancedTrainerPatches

            BalancedTrainerPatches(self)
        if self.plugin.elastic is not None:
            from hf_decentral.trainer.elastic import ElasticTrainerPatches  # only such a run loads elastic/

            parts = self._decentral_loader, self._decentral_save_triggers, self._resumed_step
            ElasticTrainerPatches(cast(PluginTrainer, self), self.plugin.elastic, *parts)
        if shares_batch:
            from hf_decentral.trainer.same_batch import SameBatchPatches

            SameBatchPatches(cast(PluginTrainer, self))

    @wraps_method(TrainerLayer.TIMING, "evaluate", "predict")
    def _time_evaluation(self, evaluate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self.plugin.report.time_part("evaluation"):
            return evaluate(*args, **kwargs)

    @wraps_method(TrainerLayer.TIMING, "save_model")
    def _time_model_save(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self.plugin.report.time_part("checkpoints"):
            return save(*args, **kwargs)

    def create_accelerator_and_postprocess(self) -> None:
        """Create the Accelerator and attach the plugin to it."""
        super().create_accelerator_and_postprocess()
        self._attach_decentral_plugin()

    @wraps_method(TrainerLayer.PLUGIN, "create_accelerator_and_postprocess")
    def _attach_plugin_if_skipped(self, create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Attach the plugin to an Accelerator that a subclass or a patch has created by itself."""
        result = create(*args, **kwargs)
        if not hasattr(self.accelerator, _PLUGIN):
            self._attach_decentral_plugin()
        return result

    def _attach_decentral_plugin(self) -> None:
        arguments.set_optim_from_algorithm(self.args)  # stock arguments have not done so
        self.plugin = arguments.make_plugin(self.args).attach(self.accelerator)
        if self.plugin.handler.replicas_differ and self.args.n_gpu > 1:
            raise make_refusal(GOSSIP, "DataParallel", f"DataParallel would use {self.args.n_gpu} GPUs")
        self.plugin.handler.state.has_trainer = True
        if arguments.is_our_optimizer(self.args.optim):
            keep_optimizer_under_deepspeed(self.args.optim)
        self._consensus = WeightAverager(self.plugin)
        arguments.warn_of_all_reduce_or_fsdp_fallback(self.plugin, self.args)
        if self.plugin.handler.replicas_differ and self.plugin.workers > 1:
            if self.args.auto_find_batch_size:
                given = "auto_find_batch_size=True was given to several workers that gossip"
                raise make_refusal(GOSSIP, "--auto_find_batch_size", given)
            # A worker's loss is the mean over its own tokens: no gather in a step, no factor for DDP's mean.
            self.args.average_tokens_across_devices = False

    @property
    def gossips(self) -> bool:
        """Whether this run has several workers that average with their neighbours."""
        return self.plugin.gossips and self.plugin.workers > 1

    @property
    def _is_plain_ddp(self) -> bool:
        return self.plugin.handler.uses_stock_all_reduce or self.plugin.workers == 1

    def _make_desync_detecting_gather(self, operation: str) -> Gather:
        # Looked up at each call: a hyperparameter search attaches a new plugin for each trial.
        return lambda value: lockstep.make_desync_detecting_gather(self.plugin, operation)(value)

    # ---- optimizer ----

    @staticmethod
    def get_optimizer_cls_and_kwargs(args: TrainingArguments, model: Any = None) -> tuple[Any, Any]:
        """Return the optimizer class and its arguments; also knows this package's optimizers."""
        if arguments.is_our_optimizer(args.optim):
            return arguments.get_optimizer_cls_and_kwargs(args)
        return Trainer.get_optimizer_cls_and_kwargs(args, model)

    def create_optimizer(self, model: Any = None) -> torch.optim.Optimizer:
        """Create the optimizer, and scale the embeddings' learning rate by ``embedding_scale``."""
        fresh = self.optimizer is None
        optimizer: torch.optim.Optimizer = super().create_optimizer(model)
        scale = getattr(self.args, "embedding_scale", None)
        if fresh and scale not in (None, 1):
            table.scale_embedding_lr(optimizer, self.model if model is None else model, scale)
        return optimizer

    # ---- the same steps everywhere ----

    @_skip_override_under_plain_ddp
    def set_initial_training_values(self, args: TrainingArguments, dataloader: Any) -> tuple[Any, ...]:
        """Compute the numbers of epochs and steps from the worker with the fewest batches."""
        local_values: tuple[Any, ...] = super().set_initial_training_values(args, dataloader)
        return data.sync_step_counts_to_shortest_loader(
            self._make_desync_detecting_gather("the steps"), local_values
        )

    def _init_training_state(
        self,
        max_steps: int,
        num_update_steps_per_epoch: int,
        num_train_epochs: int,
        resume_from_checkpoint: str | None,
        trial: Any,
    ) -> tuple[int, int]:
        """Initialize the Trainer's state; on data of unknown length, resume in the checkpoint's epoch."""
        per_epoch = num_update_steps_per_epoch
        epochs = num_train_epochs
        checkpoint = resume_from_checkpoint
        position = super()._init_training_state(max_steps, per_epoch, epochs, checkpoint, trial)
        if self.args.max_steps <= 0:
            data.warn_if_epoch_length_changed(self.state, per_epoch)
        elif epochs != sys.maxsize:
            data.warn_if_position_changed(self.state, per_epoch)
        if not self._is_plain_ddp and epochs == sys.maxsize and position != (0, 0):
            position = data.find_stream_resume_position(
                str(checkpoint), self.args.gradient_accumulation_steps, max_steps
            )
            self._stream_end.trained = True
        self._data_start = position
        return position

    def _prepare_for_training(
        self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: str | None
    ) -> Any:
        """Prepare the model and optimizer, restore quantization residuals, and reset traffic counters."""
        from hf_decentral.trainer.optimizer import announce_optimizer, declare_steps  # it loads AccumAdam

        self._state_global_batch(train_dataloader)
        keep_stream_position(
            cast(PluginTrainer, self), train_dataloader, resume_from_checkpoint, self._data_start
        )
        if self.accelerator.device.type == "cuda" and not self._is_plain_ddp:
            from hf_decentral.trainer.bucket_views import use_bucket_views_if_safe

            use_bucket_views_if_safe(self)
        with announce_optimizer(cast(PluginTrainer, self), resumes=resume_from_checkpoint is not None):
            prepared = super()._prepare_for_training(max_steps, train_dataloader, resume_from_checkpoint)
        self.plugin.handler.state.planned_steps = max_steps
        declare_steps(self.optimizer, max_steps)
        self.plugin.lifecycle.start(self.model, self.accelerator.device)  # a second train() prepares nothing
        data.compare_data_between_machines(self)
        losses.warn_if_loss_scaled_by_world_size(cast(PluginTrainer, self))
        self._residuals.restore(self.plugin.handler, self.model)
        self._worker_metrics.reset(self.plugin)
        self._decentral_checkpoints.prepare_saves()
        return prepared

    def _state_global_batch(self, loader: Any) -> None:
        """Put a step's samples into the startup message. A subclass may measure its batches otherwise."""
        data.state_global_batch(cast(PluginTrainer, self), loader)

    def _get_dataloader(self, dataset: Any, *args: Any, **kwargs: Any) -> Any:
        """Build a loader that splits a streaming data set evenly among the workers, by shard or by row."""
        if self.plugin.settings.same_batch and not kwargs.get("is_training") and hasattr(dataset, "n_shards"):
            dataset = data.RowShardedStream(dataset)  # an evaluation could not undo a split by file
        elif not self._is_plain_ddp:
            dataset = data.make_dataset_evenly_shardable(dataset, self.plugin.processes)
        return super()._get_dataloader(dataset, *args, **kwargs)

    @wraps_method(TrainerLayer.LOCKSTEP, "get_batch_samples")
    def _get_batches_in_lockstep(
        self,
        get: Callable[..., Any],
        epoch_iterator: Iterator[Any],
        num_batches: int,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Return one step's batches and their number of labelled items, such as tokens.

        Streams end on all workers at the same step. The count is averaged within each worker's processes.
        """
        if self._is_plain_ddp:
            return get(epoch_iterator, num_batches, *args, **kwargs)
        if not has_length(self.callback_handler.train_dataloader):
            epoch_iterator = iter(self._stream_end.take_batches(epoch_iterator, num_batches))
        self._token_counts: list[int] = []
        batches, items = get(epoch_iterator, num_batches, *args, **kwargs)
        if self._token_counts:
            self._worker_metrics.record_tokens(self._token_counts)
        if self.plugin.handler.replicas_differ and isinstance(items, torch.Tensor):
            items = data.average_token_count_in_worker(items, self.plugin)
        return batches, items

    def _get_num_items_in_batch(self, batch_samples: list[Any], device: torch.device) -> Any:
        """Count a step's labelled tokens over all workers, using a gather that has a timeout."""
        if self._is_plain_ddp:
            with self.plugin.handler.traffic.time_wait():
                return super()._get_num_items_in_batch(batch_samples, device)
        gather = self._make_desync_detecting_gather("the next batches of the data")

        def gather_counts(count: torch.Tensor) -> torch.Tensor:
            self._token_counts = gather(count.tolist())
            return count.new_tensor(self._token_counts)

        with temporarily_set_attributes(self.accelerator, gather=gather_counts):
            return super()._get_num_items_in_batch(batch_samples, device)

    # ---- the consensus ----

    @contextmanager
    def _use_averaged_weights(self, operation: str) -> Iterator[None]:
        """Give the model the workers' average weights in this context. Collective unless already equal."""
        with (
            self._consensus.use_averaged_weights(self.model, operation),
            self.plugin.translate_errors(),
            self._decentral_checkpoints.defer_errors(),
        ):
            yield

    @wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "evaluate", "predict")
    def _evaluate_consensus(self, evaluate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._use_averaged_weights("evaluate() or predict()"):
            return evaluate(*args, **kwargs)

    @wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "save_model")
    def _save_consensus(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._use_averaged_weights(MODEL_SAVE):
            return save(*args, **kwargs)

    @wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "training_step")
    def _look_ahead_for_pass(self, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Move the weights ahead here, since ``compute_loss`` may bypass the model's ``forward``."""
        self.plugin.handler.move_weights(self.model, ahead=True)
        return train(*args, **kwargs)

    @wraps_method(TrainerLayer.OPTIMIZER_MODE, "evaluate", "predict")
    def _set_optimizer_eval_mode(self, evaluate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Switch a schedule-free optimizer to its evaluation weights, and evaluate."""
        if callable(getattr(self.optimizer, "eval", None)):
            cast(Any, self.optimizer).eval()
        return evaluate(*args, **kwargs)

    @wraps_method(TrainerLayer.LOCKSTEP, "evaluation_loop")
    def _run_evaluation_loop(self, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run ``evaluation_loop``, with few exchanges between hosts."""
        from hf_decentral.trainer.evaluation.loop import run_evaluation_loop

        return run_evaluation_loop(cast(PluginTrainer, self), loop, *args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        """Finish training, leaving the averaged weights (or the best checkpoint) in every worker's model."""
        self._resumed_step.finish()  # if no epoch was left
        self._decentral_loader.share_best_checkpoint()
        if not self._is_plain_ddp:
            warn_if_replicas_differ(self.plugin, "At the end of training")
            self._consensus.average_parameters(self.model)
        with self._decentral_checkpoints.enable_writer_ranks():  # each disk applies save_total_limit=1
            result = super()._finalize_training(*args, **kwargs)
        self._consensus.end_training(self.model)
        return result

    # ---- logs ----

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Run a scheduled evaluation; if a callback then stops or saves on one worker, all do."""
        metrics = super()._evaluate(*args, **kwargs)
        if isinstance(self.callback_handler, lockstep.SyncedCallbackHandler):
            self.callback_handler.agree_after(self.control, "on_log", "on_evaluate")
        return metrics

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Log as usual, adding the workers' loss range, consensus distance, bytes sent and waiting time."""
        hidden: dict[str, float] = {}
        if "loss" in logs:
            ours = self._worker_metrics.entry
            self._worker_metrics.entry = {}
            (logs if self.gossips else hidden).update(ours)
        if "train_runtime" in logs:
            hidden |= self.plugin.report.compute_metrics()  # the report follows
        logs |= hidden
        with hide_from_console(self.callback_handler.callbacks, hidden):
            super().log(logs, start_time)

    # ---- checkpoints ----

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train the model, saving a checkpoint and exiting if a stop signal arrives.

        ``resume_from_checkpoint=True`` resumes from the highest step that is complete on any machine.
        ``"auto"`` takes that of the latest run in the folder, and starts a new run if there is none yet.

        Raises:
            Preempted: a SystemExit on every worker, once a checkpoint is saved after SIGTERM or Ctrl-C.
            CheckpointError, SettingsError: on every worker, if there is no checkpoint or one cannot read it.
        """
        if not self._agreed:  # first, since the calls below depend on the settings
            self.plugin.check_agreement()
            self._agreed = True
        gather = (
            self.plugin.handler.gather
            if self._is_plain_ddp
            else self._make_desync_detecting_gather("train()")
        )
        data.check_data_and_output_dir(self.args, self.train_dataset, gather)
        declare_checkpoint_folder(str(self.args.output_dir), self.args.save_total_limit)
        if self.model_init is not None:
            self.plugin.handler.close()  # the stock Trainer replaces the model and the optimizer
        try:
            with self._decentral_loader.resume(resume_from_checkpoint) as call:
                self._reset_for_training(call.checkpoint, gather)
                with self.plugin.translate_errors(), self._watch_training(call, *args, **kwargs):
                    result = super().train(call.checkpoint, *args, **kwargs)
            figures = self.plugin.report.finish(log=False)
        finally:
            self.plugin.report.discard_statistics()
        getattr(result, "metrics", {}).update(figures)  # a subclass's log() may have taken a copy
        return result

    @contextmanager
    def _watch_training(
        self, call: TrainCall, trial: Any = None, ignore_keys_for_eval: Any = None, **_: Any
    ) -> Iterator[None]:
        """Return the context of one ``train()``, whose further arguments these are."""
        with (
            self._streamed_steps.watch_training() if self._streamed_steps else nullcontext(),
            self._resumed_step.watch(call.checkpoint, ignore_keys_for_eval),
            self._decentral_save_triggers.watch(call, trial),
        ):
            yield

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        """Search as the Trainer does, with all workers ending each trial, and the search, together."""
        from hf_decentral.trainer.search import run_search

        return run_search(cast(PluginTrainer, self), super().hyperparameter_search, *args, **kwargs)

    def _reset_for_training(self, checkpoint: str | None, gather: Gather) -> None:
        revertible = (
            checkpoint and self.optimizer is None and arguments.was_default_optimizer_replaced(self.args)
        )
        if revertible and any(gather(states.must_keep_adam(Path(str(checkpoint)), self.args.optim))):
            arguments.revert_to_default_optimizer(self.args)
        if not self._is_plain_ddp:
            self._residuals.store(self.plugin.handler, None if checkpoint else self.optimizer)
            self._consensus.begin_training()
            self._stream_end = data.EndOfDataSynchronizer(
                self._make_desync_detecting_gather("the next batches of the data"), self.args
            )
        # The base class would train a model that an evaluation has compiled as it is, without DDP.
        if not self._is_plain_ddp or getattr(self.model_wrapped, "_orig_mod", None) is self.model:
            self.model_wrapped = self.model

    def _run_epoch(self, *args: Any, **loop: Any) -> None:
        if not self._resumed_step.has_ended_training:  # the Trainer would take one more step
            super()._run_epoch(*args, **loop)

    def _save_checkpoint(self, model: Any, trial: Any = None, *args: Any, **kwargs: Any) -> None:
        """Write the stock files. Begin a save for them if a script's own code has made this call."""
        write = partial(self._save_stock_checkpoint, model, trial, *args, **kwargs)
        if self._decentral_checkpoints.is_saving:
            write()
        else:  # all workers call the stock method, but maybe not an override that skips it
            self._decentral_save_triggers.save_scheduled(write, trial)

    @wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "_save_checkpoint")
    def _run_override_inside_save(
        self, original: Callable[..., None], model: Any, trial: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """Begin a save before a script's direct call reaches its override, which must see the consensus."""
        write = partial(original, model, trial, *args, **kwargs)
        if self._decentral_checkpoints.is_saving:
            write()
        else:
            self._decentral_save_triggers.save_scheduled(write, trial)

    def _save_stock_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._decentral_checkpoints.write_stock_files(partial(super()._save_checkpoint, *args, **kwargs))

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        if output_dir:
            declare_output_folder(output_dir)  # as by save_model("/workspace/final")
        self._decentral_checkpoints.write_model(super()._save, output_dir, state_dict)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self._decentral_checkpoints.write_optimizer(super()._save_optimizer_and_scheduler, output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        self._decentral_checkpoints.write_random_state(super()._save_rng_state, output_dir)

    @_skip_override_under_plain_ddp
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        self._decentral_loader.load_model(super()._load_from_checkpoint, resume_from_checkpoint, model)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None:
            from hf_decentral.trainer.optimizer import warn_of_saved_decay

            with warn_of_saved_decay(self.optimizer, Path(checkpoint)):
                self._decentral_loader.load_optimizer(super()._load_optimizer_and_scheduler, checkpoint)

    @_skip_override_under_plain_ddp
    def _load_scaler(self, checkpoint: str | None) -> None:
        if checkpoint is None or self._decentral_loader.source is not Source.WORKER_STATES:
            super()._load_scaler(checkpoint)  # else each worker has loaded its own


class DecentralizedTrainer(DecentralizedTrainerMixin, Trainer):
    """A ``transformers.Trainer`` that trains with gossip or quantized All-Reduce, as its arguments say.

    It takes the stock Trainer's arguments. ``evaluate``, ``predict``, ``save_model`` and checkpoints use the
    consensus, the mean of all workers. After ``train``, every worker's model holds it.
    """


# Child and parent in upstream's order, so that a script's patch of its Trainer class holds for this one too.
class DecentralizedSeq2SeqTrainer(Seq2SeqTrainer, DecentralizedTrainer):
    """The ``Seq2SeqTrainer`` version of :class:`DecentralizedTrainer`; it generates with averaged weights."""
