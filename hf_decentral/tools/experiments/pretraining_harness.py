"""Everything that ``scripts/pretrain_gpt2.py`` needs as a benchmark, so that its loop can stay plain."""

from __future__ import annotations

import logging
import math
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import torch
from accelerate import PartialState
from accelerate.utils import InitProcessGroupKwargs, ProjectConfiguration

from hf_decentral.errors import LeftBehind, SettingsError, out_of_range_error
from hf_decentral.features.report import RunReport
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.config.settings import get_settings_from_flags
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.transport.messages import gather
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.experiments import identity, kept_flags, script_process
from hf_decentral.tools.experiments.preparing import wait_for_data_preparation
from hf_decentral.tools.experiments.pretraining_flags import (
    check_model_fits,
    check_pretraining_flags,
    select_flags,
    split_batch,
)
from hf_decentral.tools.experiments.pretraining_log import PretrainingLog, Validation
from hf_decentral.tools.experiments.recipe import SEED, Interval, check_intervals
from hf_decentral.tools.experiments.run_folder import (
    RunFolder,
    can_resume,
    get_host_output_folder,
    get_hyperparameters,
    record_divergence,
)
from hf_decentral.tools.experiments.run_length import TrainingDuration
from hf_decentral.tools.text.pretraining import TextData

logger = logging.getLogger(__name__)

# A resumed run refuses a change of these flags, and warns of a change of any other.
_FIXED_ON_RESUME = (
    *("n_layer", "n_head", "n_embd", "block_size"),
    *("dataset", "text_column", "tokenizer", "streaming", "validation_fraction"),
    *("vocab_size", "bias", "optim", "seed"),
)
_SAME_ON_ALL_HOSTS = (
    *("lr", "min_lr", "warmup_steps", "clip", "eval_every", "average_every"),
    *("seed", "batch_size", "gradient_accumulation_steps", "global_batch_size"),
)


class PretrainingHarness:
    """Turns a plain Accelerate loop into a run that can be timed, resumed and compared with others.

    It writes ``settings.json``, ``metrics.jsonl``, ``checkpoints/`` and ``summary.json``, keeps a time limit,
    saves on SIGTERM or Ctrl-C, and joins an elastic run again. It never changes the loss or the gradients.
    ``scripts/pretrain_gpt2.py`` calls its methods in the order in which they stand here, on every worker.

    Args:
        settings: a subclass of :class:`PretrainingFlags`. It must add ``dataset``, ``block_size``,
            ``eval_contexts``, ``seed``, ``optim``, ``max_steps``, ``batch_size``, ``global_batch_size`` and
            ``gradient_accumulation_steps``. The harness checks the flags, and fills in those that depend on
            the workers.

    Attributes:
        mean_batch_size: contexts in a micro-batch. It is a fraction if the micro-batches do not divide the
            global batch; their sizes then differ by one.
    """

    def __init__(self, settings: Any) -> None:
        script_process.show_package_messages()
        check_pretraining_flags(settings)
        self._settings = settings
        self._duration = TrainingDuration(
            settings.max_steps, settings.eval_every, settings.max_seconds, settings.assumed_link
        )
        self._postponed_exchanges = ExitStack()
        self._was_left_behind = False

    def fill_data_cache(self, load_data: Callable[[Any], TextData]) -> None:
        """Do the work of ``--prepare_only``: call ``load_data(settings)``, and print what it has prepared."""
        kept_flags.pin_dataset_revision(self._settings, "dataset", None)
        description = identity.describe_pretraining_data(load_data(self._settings))
        script_process.print_preparation(description, self._settings.dataset_revision)

    def set_up_process(self) -> dict[str, Any]:
        """Apply ``--one_core``, and return the Accelerator's arguments for device, trackers and timeout."""
        settings = self._settings
        if settings.one_core and should_use_cpu():
            script_process.run_on_one_core()
        self._plugin_settings = DecentralizedPlugin(**get_settings_from_flags(settings)).settings
        if self._plugin_settings.lighthouse:  # each host gets a folder, from which it resumes after a restart
            if settings.max_seconds:
                raise out_of_range_error(
                    "--max_seconds", settings.max_seconds, "no time limit with a lighthouse", "leave it out"
                )
            settings.output_dir = get_host_output_folder(settings.output_dir, self._plugin_settings.slot)
            settings.resume = False
            settings.auto_resume = True
        trackers = None if settings.report_to == "none" else settings.report_to.split(",")
        timeout = timedelta(seconds=self._plugin_settings.comm_timeout)
        return {
            "cpu": should_use_cpu(),  # or several processes without GPUs would each train alone
            "log_with": trackers,
            "project_config": ProjectConfiguration(project_dir=settings.output_dir),
            "kwargs_handlers": [InitProcessGroupKwargs(timeout=timeout)],
        }

    def choose_plugin_settings(self) -> dict[str, Any]:
        """Return the plugin's arguments: ``--topology`` and the like. Call it after ``Accelerator()``."""
        settings = self._settings
        request = os.environ.get(RESUME_VARIABLE, "")
        if any(gather(request) if PartialState().num_processes > 1 else [request]):
            settings.auto_resume = True
        record = self._get_settings_file() if settings.resume or settings.auto_resume else None
        kept_flags.choose_bucket_size(settings, self._plugin_settings, record)
        return get_settings_from_flags(settings)

    def _get_settings_file(self) -> Path:
        return Path(self._settings.output_dir, "settings.json")

    def open_run(self, plugin: DecentralizedPlugin) -> None:
        """Split the global batch, choose the default of ``--optim``, and create or check the output folder.

        Raises:
            CheckpointError: a new run would overwrite checkpoints, or a resumed one finds another run's.
        """
        self._plugin = plugin
        cast(RunReport, plugin.report).record.advises_auto = False
        settings = self._settings
        if not plugin.accelerator.is_main_process:
            script_process.hide_data_messages()
        check_model_fits(settings)
        highest_seed = SEED.highest - plugin.accelerator.num_processes + 1  # dropout's seed adds the rank
        check_intervals(settings, {Interval(0, highest_seed): "seed"})

        self._num_readers = plugin.processes * (plugin.settings.slots or 1)  # on all hosts of an elastic run
        self.mean_batch_size, micro_batches = split_batch(settings, self._num_readers)
        settings.batch_size = math.ceil(self.mean_batch_size)
        settings.gradient_accumulation_steps = micro_batches
        plugin.accelerator.gradient_accumulation_steps = micro_batches

        if not settings.optim:
            settings.optim = plugin.default_optimizer if plugin.gossips else "adamw"
        settings.optim = settings.optim.lower()
        if settings.auto_resume and not settings.resume:
            settings.resume = can_resume(plugin, settings.output_dir)
        record = self._get_settings_file() if settings.resume else None
        kept_flags.restore_kept_flags(settings, record)
        kept_flags.pin_dataset_revision(settings, "dataset", record)
        self._validation_tokens = kept_flags.choose_stream_validation_tokens(settings, record)
        recorded = asdict(settings) | {"validation_tokens": self._validation_tokens}
        self._folder = RunFolder(
            plugin, settings.output_dir, recorded, resume=settings.resume, fixed=_FIXED_ON_RESUME
        )

    def allow_slow_hosts(self) -> AbstractContextManager[None]:
        """Return a context for loading data, at whose end the hosts wait for each other without a timeout.

        Its body must not communicate.
        """
        return wait_for_data_preparation(self._plugin_settings.comm_timeout)

    def make_batches(self, data: TextData) -> tuple[Any, list[torch.Tensor]]:
        """Return this process's endless iterator of training batches, and its list of validation batches.

        A batch is a tensor of token ids with the shape ``[contexts, block_size]``. Checkpoints store the
        iterator's position.
        """
        settings = self._settings
        plugin = self._plugin
        process_index = plugin.accelerator.process_index
        if not settings.resume:
            data.check_tokenizer_knows_text()
        data = replace(data, validation_tokens=self._validation_tokens)
        self._train_batches = data.make_train_batches(
            settings.block_size,
            self.mean_batch_size,
            worker=plugin.processes * (plugin.settings.slot or 0) + process_index,
            workers=self._num_readers,
            seed=settings.seed,
        )
        validation_batches = data.make_validation_batches(
            settings.block_size,
            settings.batch_size,
            worker=process_index,
            workers=plugin.accelerator.num_processes,
            limit=settings.eval_contexts,
        )
        self._data_identity = {
            "tokenizer": identity.describe_tokenizer(data.tokenizer),
            "data": identity.describe_pretraining_data(data),
        }
        return self._train_batches, validation_batches

    def fit_schedule_to_time_limit(self, scheduler: Any, warmup_steps: int) -> None:
        """Under ``--max_seconds``, stretch a ``LambdaLR`` for ``--max_steps`` to the steps that fit."""
        if self._settings.max_seconds and not hasattr(scheduler, "lr_lambdas"):
            raise SettingsError(
                f"--max_seconds was given with a {type(scheduler).__name__}",
                "only a LambdaLR, such as the schedules of transformers, can be fitted to a time limit",
                "write the schedule as a LambdaLR, or leave --max_seconds out",
            )
        self._duration.fit_lr_schedule_to_duration(scheduler, warmup_steps)

    def prepare(self, model: Any, optimizer: Any, scheduler: Any) -> tuple[Any, Any, Any]:
        """Return ``accelerator.prepare(model, optimizer, scheduler)``, with DDP's fastest settings."""
        plugin = self._plugin
        settings = self._settings
        self._identity = {"model": identity.describe_language_model(model), **self._data_identity}
        self._duration.declare_steps(optimizer)
        uses_ddp = not plugin.gossips and not plugin.settings.lighthouse
        if uses_ddp:
            tune_ddp(plugin.accelerator)
            if settings.powersgd_rank:
                script_process.use_powersgd(plugin, settings.powersgd_rank)
        self._model, self._optimizer, scheduler = plugin.accelerator.prepare(model, optimizer, scheduler)
        if uses_ddp and not is_quantized(plugin.averaging):
            restore_torch_reducer(self._model)  # the baselines are torch's own DDP
        if settings.paper_protocol:  # the paper clips by each worker's own norm
            for handle in plugin.handles:
                handle.recent_steps.is_used = False
        given_flags = {name: value for name, value in asdict(settings).items() if value is not None}
        plugin.accelerator.init_trackers("logs", config=given_flags)
        step_contexts = self.mean_batch_size * settings.gradient_accumulation_steps * plugin.processes
        step_tokens = step_contexts * settings.block_size
        self._log = PretrainingLog(
            settings, self._folder, self._duration, self._train_batches, scheduler, step_tokens
        )
        plugin.accelerator.register_for_checkpointing(self._log.run)
        return self._model, self._optimizer, scheduler

    def steps(self) -> Iterator[int]:
        """Load the checkpoint of a resumed run, and yield the number of each remaining step, counted from 1.

        Put the loop's body into :meth:`track_step`, and end it with :meth:`log_and_save`. After the last
        step, all workers have the mean of their weights.
        """
        if self._settings.resume:
            self._folder.load_latest_checkpoint(self._optimizer)
        while True:
            self._was_left_behind = False
            with record_divergence(self._folder.output), self._catch_left_behind():
                yield from self._iterate_steps()
            if not self._was_left_behind:
                return

    def _iterate_steps(self) -> Iterator[int]:
        """Yield steps until the run ends, or until an elastic run has continued without this host."""
        flags = select_flags(self._settings, _SAME_ON_ALL_HOSTS)
        shared: dict[str, object] = {f"--{name}": value for name, value in flags.items()}
        shared["the tokenizer"] = self._identity["tokenizer"]
        shared["the data"] = self._identity["data"]
        self._log.open()
        for completed in self._duration.iterate_steps(self._plugin, self._log.run.step, shared):
            self._step = completed + 1
            yield self._step
            if self._was_left_behind:
                return
            if self._log.run.step != self._step:
                raise SettingsError(
                    f"step {self._step} ended without harness.log_and_save()",
                    "that call counts the step, for the log and for checkpoints",
                    "call it at the end of every step, also of one that skips its update",
                )
            self._log.exit_if_preempted()
        self._log.close()
        self._plugin.accelerator.wait_for_everyone()

    @contextmanager
    def _catch_left_behind(self) -> Iterator[None]:
        try:
            yield
        except LeftBehind as error:
            logger.info("%s Joining again.", str(error).splitlines()[0])
            self._was_left_behind = True

    @contextmanager
    def track_step(self) -> Iterator[None]:
        """Return a context for one step, at whose end gossip sends the weights.

        The step's logging thus does not queue behind the weights. If an elastic run drops this host in the
        context, :meth:`steps` joins the run again.
        """
        with record_divergence(self._folder.output), self._catch_left_behind(), self._postponed_exchanges:
            for handle in self._plugin.handles:
                self._postponed_exchanges.enter_context(handle.postpone_exchange())
            yield

    def log_and_save(self, loss: torch.Tensor, validate: Validation) -> None:
        """Count the step, and then log, validate and save a checkpoint if the flags ask for that now.

        Args:
            loss: this worker's mean training loss in the step.
            validate: a function that returns ``val_loss``, and any other figures for ``metrics.jsonl``.

        Raises:
            DivergenceError: on every worker, if ``val_loss`` is not finite.
        """
        average_every = self._settings.average_every
        if self._plugin.gossips and average_every and self._step % average_every == 0:
            self._plugin.average_parameters()
            self._log.meter.count_averaging_bytes(self._model)
        self._log.count_step(self._step, loss)
        if self._log.is_checkpoint_step or self._log.is_finished:
            # A checkpoint and the final model wait for the exchange, which must count as training time.
            self._postponed_exchanges.close()
        self._log.log_and_save(validate)

    def save_model(self, tokenizer: Any) -> None:
        """Save the mean of all workers' weights, and the tokenizer, in the output folder's ``model``.

        A model of transformers loads with ``from_pretrained``. Any other is saved as ``model.safetensors``
        or, if it is large, in several such files.
        """
        accelerator = self._plugin.accelerator
        folder = self._folder.output / "model"
        model = accelerator.unwrap_model(self._model, keep_torch_compile=False)
        if hasattr(model, "save_pretrained"):
            weights = accelerator.get_state_dict(self._model)
            if accelerator.is_main_process:
                model.save_pretrained(folder, state_dict=weights)
        else:
            accelerator.save_model(model, folder)
        if accelerator.is_main_process:
            tokenizer.save_pretrained(folder)

    def finish(self) -> None:
        """Write ``summary.json``, which marks the run as finished, and print the result."""
        plugin = self._plugin
        plugin.report.finish()  # the run's report would otherwise be printed after the result
        if plugin.accelerator.is_main_process:
            parameters = sum(parameter.numel() for parameter in self._model.parameters())
            self._log.write_summary(self._identity, parameters, get_hyperparameters(self._optimizer))
        if plugin.elastic and plugin.publishes:  # one host copies its results into the folder that was given
            host_folder = self._folder.output
            without_checkpoints = shutil.ignore_patterns("checkpoints")
            shutil.copytree(host_folder, host_folder.parent, ignore=without_checkpoints, dirs_exist_ok=True)
