"""Adapt one Trainer instance to a lighthouse run, in which hosts leave and join."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from transformers.trainer import TRAINING_ARGS_NAME
from transformers.trainer_callback import ExportableState, TrainerCallback

from hf_decentral.errors import CheckpointError, LeftBehind
from hf_decentral.features.balance.trainer import MicroBatchPlaceholder
from hf_decentral.features.comparison.differences import list_allowed_differences
from hf_decentral.features.elastic.all_reduce import ElasticAllReduce
from hf_decentral.features.elastic.configs import compute_json_hash, hash_sampled_rows
from hf_decentral.features.elastic.handler import ElasticHandler
from hf_decentral.features.elastic.names import describe_host
from hf_decentral.features.elastic.notices import announce
from hf_decentral.features.elastic.plugin import make_elastic_refusal
from hf_decentral.features.rescue.last_step import DUE_FLAGS, WeightSample
from hf_decentral.job.checkpoint.directory import (
    TRAINER_PREFIX,
    CheckpointDir,
)
from hf_decentral.plugin.dealing import build_sharded_loader, check_dataset_is_indexable, shard_dataset
from hf_decentral.trainer.checkpoints.read.choice import RESUME_LATEST
from hf_decentral.trainer.checkpoints.read.loader import CheckpointLoader
from hf_decentral.trainer.checkpoints.read.resumed_step import ResumedStep
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.checkpoints.write.writer import SaveReason
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.combinations import ELASTIC, REFUSED, SAME_BATCH
from hf_decentral.utils.launched import declare_checkpoint_folder
from hf_decentral.utils.patching import (
    Method,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

logger = logging.getLogger(__name__)
_SAME_ARGUMENTS = (
    *("learning_rate", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "max_grad_norm"),
    *("per_device_train_batch_size", "gradient_accumulation_steps", "label_smoothing_factor"),
    "average_tokens_across_devices",
    *("eval_strategy", "eval_steps", "eval_delay", "metric_for_best_model", "greater_is_better"),
)
_PROGRESS = ("global_step", "epoch", "log_history", "best_metric", "total_flos", "num_input_tokens_seen")
_trained_in: set[str] = set()  # folders whose earlier results are this process's own


class _HostSyncCallback(TrainerCallback):
    """A callback that keeps the hosts of an elastic run consistent, though each evaluates and saves alone."""

    def __init__(self, handler: ElasticHandler, is_evaluation_scheduled: Callable[[], bool]) -> None:
        self._handler = handler
        self._is_evaluation_scheduled = is_evaluation_scheduled

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **_: Any) -> None:
        """Average ``metric_for_best_model`` over hosts, so that early stopping and LR schedules agree."""
        name = f"eval_{str(args.metric_for_best_model).removeprefix('eval_')}"
        if self._handler.joined and name in metrics and self._is_evaluation_scheduled():
            metrics[name] = self._handler.mean(float(metrics[name]))

    def on_save(self, *_: Any, **__: Any) -> None:
        """Request a check, in the next step, that the hosts' weights are still equal."""
        self._handler.request_replica_check()


class ElasticTrainerPatches:
    """Patches a Trainer so that its host can join or rejoin a fault-tolerant run at any step."""

    def __init__(
        self,
        trainer: PluginTrainer,
        handler: ElasticHandler,
        loader: CheckpointLoader,
        save_triggers: SaveTriggers,
        resumed_step: ResumedStep,
    ) -> None:
        self._trainer = trainer
        self._handler = handler
        self._checkpoint_loader = loader
        self._save_triggers = save_triggers
        self._resumed_step = resumed_step
        for flag in REFUSED[ELASTIC]:
            if flag.startswith("--") and getattr(trainer.args, flag.removeprefix("--")):
                raise make_elastic_refusal(flag)
        self._output = cast(str, trainer.args.output_dir)
        self._checkpoints = CheckpointDir(self._output, TRAINER_PREFIX)
        self._slot_checkpoints = self._checkpoints.get_host_directory(handler.elastic.slot)
        self._slot_folder = str(self._slot_checkpoints.root)
        self._resume: Any = None
        self._saved = self._epoch = 0
        self._rows: dict[str, str] = {}
        # During a due evaluation: the log and a sample of the weights, as they were before.
        self._before_evaluation: tuple[list[Any], WeightSample] | None = None

    def install(self) -> None:
        """Keep this host's checkpoints apart, and wrap the methods that depend on the other hosts."""
        trainer = self._trainer
        callback = _HostSyncCallback(self._handler, self._is_evaluation_scheduled)
        trainer.callback_handler.callbacks.insert(0, callback)
        self._checkpoint_loader.restrict_to_host(self._localize_request)
        install_wrappers(trainer, self._train, self._init_training_state, self._finalize_training)
        install_wrappers(trainer, self._run_epoch, self._training_step, self._load_rng_state)
        install_wrappers(trainer, self._get_train_dataloader, self._get_batch_samples)
        install_wrappers(trainer, self._evaluate, self._save_model, self._is_world_process_zero)

    @wraps_method(TrainerLayer.ELASTIC, "train")
    def _train(
        self, train: Method, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Run ``train`` with this host's own output folder, and leave the group of hosts afterwards."""
        trainer = self._trainer
        handler = self._handler
        if trial is not None:
            raise make_elastic_refusal("a hyperparameter search")
        self._slot_checkpoints.restore_backups(trainer.args.process_index, handler.gather)
        self._saved = self._find_last_saved_step()
        check_dataset_is_indexable(trainer.train_dataset)
        declare_checkpoint_folder(self._output, trainer.args.save_total_limit)
        trainer.args.output_dir = self._slot_folder
        try:
            self._rows = (
                {} if "data" in list_allowed_differences() else hash_sampled_rows(trainer.train_dataset)
            )
            Path(self._slot_folder).mkdir(parents=True, exist_ok=True)
            result = train(resume_from_checkpoint, None, *args, **kwargs)
        except BaseException:
            handler.slots = []  # the others train on, and one of them publishes
            raise
        finally:
            handler.leave()
        if handler.writes_final_outputs:
            trainer.args.output_dir = self._output
        return result

    def _localize_request(self, resume_from: Any) -> Any:
        """Return this host's copy of the checkpoint; without one it gets the state from another host."""
        self._resume = resume_from
        if resume_from in RESUME_LATEST:  # the run may have begun without a lighthouse
            latest = self._slot_checkpoints.find_latest(self._checkpoints)
            resume_from = str(latest) if latest else None
        elif resume_from and self._lacks_checkpoint(Path(resume_from).expanduser()):
            resume_from = None
        return resume_from

    def _lacks_checkpoint(self, folder: Path) -> bool:
        """Return whether this host is one of several, and has no such folder. Collective."""
        handler = self._handler
        rank = self._trainer.args.process_index
        CheckpointDir(folder.parent, TRAINER_PREFIX).restore_backups(
            rank, handler.gather, folder_name=folder.name
        )
        return handler.elastic.slots > 1 and not folder.exists()

    @wraps_method(TrainerLayer.ELASTIC, "get_train_dataloader")
    def _get_train_dataloader(self, original: Method) -> Any:
        """Return a training loader with this host's share of the batches that DDP would read."""
        trainer = self._trainer
        config = self._handler.elastic
        seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
        loader = build_sharded_loader(
            original, trainer.accelerator, trainer.plugin.settings, lambda: seed, lambda: self._epoch
        )
        if loader is not None:
            return loader
        logger.warning(
            "The training loader is not one that Accelerate shards, so %s reads one in %d samples of "
            "train_dataset, chosen before its sampler runs.",
            *(describe_host(config.slot), config.slots),
        )
        whole = trainer.train_dataset
        local_dataset = trainer.train_dataset = shard_dataset(whole, config.slot, config.slots)
        try:
            loader = original()
        finally:
            trainer.train_dataset = whole
        if trainer.num_examples(loader) > len(local_dataset):
            raise make_elastic_refusal("a training loader with other data")
        return loader

    @wraps_method(TrainerLayer.ELASTIC, "_init_training_state")
    def _init_training_state(self, init: Method, *args: Any, **kwargs: Any) -> tuple[int, int]:
        """Initialize the Trainer's state at epoch 0; joining the other hosts later sets the data position."""
        init(*args, **kwargs)
        return 0, 0

    @wraps_method(TrainerLayer.ELASTIC, "_run_epoch")
    def _run_epoch(self, run_epoch: Method, **loop: Any) -> None:
        """Join the other hosts if not yet joined, then train from their step to the end of the epoch."""
        trainer = self._trainer
        if loop["epoch"] == 0 and loop["resume_from_checkpoint"]:
            self._resumed_step.restore_due_work(Path(loop["resume_from_checkpoint"]))
        while True:
            if joins := not self._handler.joined:
                self._join_run(loop["train_dataloader"])
            epoch, done = divmod(trainer.state.global_step, loop["num_update_steps_per_epoch"])
            self._epoch = loop["epoch"]
            skipped = done * trainer.args.gradient_accumulation_steps
            # The stock Trainer skips batches only if it is told of a checkpoint.
            loop.update(
                resume_from_checkpoint="", epochs_trained=epoch, steps_trained_in_current_epoch=skipped
            )
            try:
                if joins and trainer.state.global_step:
                    self._resumed_step.do_due_work()
                if epoch <= loop["epoch"] and not trainer.control.should_training_stop:
                    run_epoch(**loop)
                return
            except LeftBehind as error:
                announce(f"{str(error).splitlines()[0]} Joining again.")

    def _join_run(self, loader: Any) -> None:
        """Join the hosts that are already training, and take over their step and training state."""
        trainer = self._trainer
        state = self._trainer.state
        objects = {"the scheduler": trainer.lr_scheduler, "the Trainer": self}
        if trainer.accelerator.scaler is not None:
            objects["the loss scaler"] = trainer.accelerator.scaler
        run = {f"--{name}": getattr(trainer.args, name) for name in _SAME_ARGUMENTS}
        run |= {"the batches of an epoch": len(loader), "the number of steps": state.max_steps}
        run["--balance"] = trainer.plugin.settings.balance
        run[SAME_BATCH] = trainer.plugin.settings.same_batch
        tokenizer = getattr(trainer.processing_class, "tokenizer", trainer.processing_class)
        if tokenizer is not None and hasattr(tokenizer, "get_vocab"):
            run["the tokenizer"] = f"vocabulary {compute_json_hash(tokenizer.get_vocab())}"
        counted = trainer._globalstep_last_logged
        step = self._handler.join_run(state.global_step, objects, run | self._rows, self._saved)
        if self._handler.started_run and step == 0 and self._resume:
            if self._resume not in RESUME_LATEST and not Path(self._resume).expanduser().exists():
                raise CheckpointError(
                    f"no host has the checkpoint {str(self._resume)!r}",
                    "expected that folder on at least one of them",
                    "correct the path, or give resume_from_checkpoint='auto'",
                )
            announce("No host has a checkpoint to resume from. Starting at step 0.")
        self._saved = 0
        self._handler.save_on_signal = partial(self._save_while_waiting, SaveReason.SIGNAL)
        self._handler.save_on_lost_majority = self._save_on_lost_majority
        trainer.control.should_training_stop |= step >= state.max_steps
        _trained_in.add(self._slot_folder)
        # Logged losses are means over the steps that this host took.
        trainer._initial_global_step = getattr(trainer, "_initial_global_step", 0) + step - counted
        trainer._globalstep_last_logged = step
        trainer._tr_loss.zero_()

    def _save_on_lost_majority(self) -> None:
        try:
            outcome = f"The last step is saved in {self._save_while_waiting(SaveReason.LOST_MAJORITY)}."
        except CheckpointError as error:  # the others may still return
            outcome = str(error)
        if self._trainer.args.process_index == 0:
            announce(f"Too few hosts answer to train on. {outcome}")

    def _save_while_waiting(self, reason: SaveReason) -> Path:
        """Save the last complete step without the other hosts, with the work that is still due at it."""
        trainer = self._trainer
        control = self._trainer.control
        history = self._trainer.state.log_history
        due = {flag for flag in DUE_FLAGS if getattr(control, flag)}
        if self._before_evaluation:  # a resume repeats it, since no callback has seen its result
            due.add("should_evaluate")
            history, sample = self._before_evaluation
            if not sample.matches(trainer):
                raise CheckpointError(
                    "the last step is not saved: evaluate() has put other weights into the model",
                    "expected the trained ones",
                    "if the run ends here, resume from its last checkpoint",
                )
        with (
            temporarily_set_attributes(self._handler, joined=False),
            temporarily_set_attributes(control, should_save=False),  # a due save stays due
            temporarily_set_attributes(trainer.state, log_history=history),
        ):
            return self._save_triggers.save_unscheduled(reason, due)

    def _find_last_saved_step(self) -> int:
        """Return the step of the last checkpoint that this host saved before it was restarted, or 0.

        If it saved only a final model, return 1. Each host has its own subfolder, so a script that looks for
        checkpoints directly in ``output_dir`` does not find these.
        """
        slot_folder = Path(self._slot_folder)
        if self._slot_folder in _trained_in or not slot_folder.is_dir():
            return 0
        has_model = any(Path(folder, TRAINING_ARGS_NAME).exists() for folder in (slot_folder, self._output))
        return max(self._slot_checkpoints.list_complete_checkpoints(), default=int(has_model))

    @wraps_method(TrainerLayer.ELASTIC, "get_batch_samples")
    def _get_batch_samples(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Return a step's batches, and a token count averaged over hosts to normalize the loss as in DDP."""
        trainer = self._trainer
        handler = self._handler
        handler.begin_step(trainer.state.global_step)
        if trainer.state.global_step + 1 == trainer.state.max_steps:
            handler.request_replica_check()  # hosts compare only inside a step
        batches, tokens = original(*args, **kwargs)
        if batches and isinstance(batches[-1], MicroBatchPlaceholder):  # the balancer counts them
            return batches, tokens
        counts = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
        if isinstance(handler, ElasticAllReduce) and counts and trainer.args.average_tokens_across_devices:
            # The mean, since the Trainer multiplies the loss only by the processes of its own host.
            mean = handler.average_token_count(0.0 if tokens is None else float(tokens))
            tokens = None if tokens is None else torch.tensor(mean, device=trainer.args.device)
        return batches, tokens

    @wraps_method(TrainerLayer.ELASTIC, "training_step")
    def _training_step(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Run a training step, and return the mean loss of all hosts under All-Reduce, as DDP logs it."""
        if not isinstance(handler := self._handler, ElasticAllReduce):
            return original(*args, **kwargs)
        handler.loss_offset = 0.0
        return original(*args, **kwargs) + handler.loss_offset

    @wraps_method(TrainerLayer.ELASTIC, "_load_rng_state")
    def _load_rng_state(self, load: Method, checkpoint: str | None) -> None:
        """Skip loading the saved random state: a joining host is seeded from its index and the step."""

    @wraps_method(TrainerLayer.ELASTIC, "_finalize_training")
    def _finalize_training(
        self, finalize: Method, trial: Any, samples: float, *args: Any, **kwargs: Any
    ) -> Any:
        if self._handler.joined:
            state = self._trainer.state
            self._handler.finish_training(state.global_step if state.global_step >= state.max_steps else None)
        # The Trainer then counts only this host's batches.
        if self._trainer.args.max_steps > 0 and not self._trainer.plugin.settings.same_batch:
            samples *= self._handler.elastic.slots
        return finalize(trial, samples, *args, **kwargs)

    @wraps_method(TrainerLayer.ELASTIC, "evaluate", "predict")
    def _evaluate(self, evaluate: Method, *args: Any, **kwargs: Any) -> Any:
        """Evaluate or predict with the mean of the hosts' weights."""
        if (
            self._handler.joined
            and self._trainer.control.should_training_stop
            and not self._is_evaluation_scheduled()
        ):
            self._handler.finish_training()  # the others may train on, and would not answer
        trainer = self._trainer
        before = self._before_evaluation
        with self._handler.averaged(trainer.model):
            if self._handler.joined and trainer.control.should_evaluate and not before:
                before = [*trainer.state.log_history], WeightSample(trainer)
            with temporarily_set_attributes(self, _before_evaluation=before):
                return evaluate(*args, **kwargs)

    def _is_evaluation_scheduled(self) -> bool:
        """Return whether the evaluation schedule is due at this step, so that all hosts evaluate together.

        A host that stops early may evaluate alone, outside the schedule.
        """
        state = self._trainer.state
        strategy = self._trainer.args.eval_strategy
        if strategy == "steps" and state.global_step % state.eval_steps == 0:
            return True
        return bool(state.global_step >= state.max_steps or (strategy == "epoch" and state.epoch % 1 == 0))

    @wraps_method(TrainerLayer.ELASTIC, "save_model")
    def _save_model(self, save: Method, output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Save the model: to the requested folder on the first live host, to a per-host folder on others.

        This keeps hosts that share a disk from writing the same files.
        """
        wanted = output_dir or self._output
        if not self._handler.writes_final_outputs and not Path(wanted).is_relative_to(self._slot_folder):
            announce(f"Only the first live host saves to {wanted}. This one saves to {self._slot_folder}.")
            output_dir = self._slot_folder
        save(output_dir, *args, **kwargs)

    @wraps_method(TrainerLayer.ELASTIC, "is_world_process_zero")
    def _is_world_process_zero(self, original: Method) -> bool:
        return bool(original()) and self._handler.writes_final_outputs

    def _get_stateful_callbacks(self) -> dict[str, Any]:
        callbacks = self._trainer.callback_handler.callbacks
        return {type(held).__name__: held for held in callbacks if isinstance(held, ExportableState)}

    def state_dict(self) -> dict[str, Any]:
        """Return the Trainer's progress and its callbacks' state, to send to a host that joins."""
        callbacks = {
            name: held.state().get("attributes", {}) for name, held in self._get_stateful_callbacks().items()
        }
        due = {flag: bool(getattr(self._trainer.control, flag)) for flag in DUE_FLAGS}
        rest = {
            "callbacks": callbacks,
            "due": due,
            "in_epoch": self._save_triggers.script_position.is_before_epoch_end,
        }
        return {name: getattr(self._trainer.state, name) for name in _PROGRESS} | rest

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the progress and callback state that another host sent."""
        vars(self._trainer.state).update({name: state[name] for name in _PROGRESS})
        vars(self._trainer.control).update(state["due"])
        self._save_triggers.set_is_before_epoch_end(state["in_epoch"])
        for name, callback in self._get_stateful_callbacks().items():
            vars(callback).update(state["callbacks"].get(name, {}))
