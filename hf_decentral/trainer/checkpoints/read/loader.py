"""Resume a Trainer: find out what a ``train()`` is to load, and load it in any of the stored layouts."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from transformers import PreTrainedModel

from hf_decentral import features
from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.job.checkpoint import copies, snapshot
from hf_decentral.job.checkpoint.clipping import read_headroom
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES, has_lost_worker_states
from hf_decentral.job.checkpoint.folder import (
    UNSAVED_PARAMETERS,
    has_rescued_shards,
    lacks_averaged_weights,
    read_manifest,
)
from hf_decentral.job.checkpoint.launcher_files import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.job.checkpoint.skipped import set_aside_skipped_checkpoints
from hf_decentral.job.checkpoint.source import Source, choose_source
from hf_decentral.job.checkpoint.workers import (
    can_resume_exactly,
    has_file_for_each_rank,
    list_saved_ranks,
)
from hf_decentral.optimizers.export_guard import allow_guarded_files
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.trainer.checkpoints.read import choice, earlier_runs, states, train_calls
from hf_decentral.trainer.checkpoints.write.training_state import restore_horizon
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.log import print_status, warn_once
from hf_decentral.utils.patching import Method, TrainerLayer, temporarily_set_attributes, wraps_method
from hf_decentral.utils.shard_reads import keep_state_dict_sharded

resume_observers: list[Callable[[train_calls.TrainCall, Gather], None]] = []
"""Each is called on all workers before a ``train()`` loads its checkpoint."""


class CheckpointLoader:
    """Resumes one Trainer. A method with an argument ``original`` stands in for the Trainer's own."""

    def __init__(self, trainer: PluginTrainer, checkpoints: TrainerCheckpoints) -> None:
        self._trainer = trainer
        self._checkpoints = checkpoints
        self._localize: Callable[[Any], Any] = lambda request: request
        # This records which of a checkpoint's files the latest resume has loaded.
        self.source = Source.STOCK_FILES
        allow_guarded_files()

    def restrict_to_host(self, localize: Callable[[Any], Any]) -> None:
        """Make checkpoints this host's own, where ``localize`` turns a request into one for this host."""
        self._checkpoints.spans_all_hosts = False
        self._localize = localize

    @contextmanager
    def resume(self, request: Any) -> Iterator[train_calls.TrainCall]:
        """Yield the ``train()`` inside the context, with the checkpoint that it is to load. Collective.

        Args:
            request: the script's ``resume_from_checkpoint``, which the environment may override.
        """
        trainer = self._trainer
        checkpoints = self._checkpoints
        plugin = self._trainer.plugin
        output = Path(str(trainer.args.output_dir))
        checkpoints.reset_saves_and_elect_writers()
        with (
            train_calls.track_train_call(trainer, output, checkpoints.spans_all_hosts) as call,
            ExitStack() as stack,
        ):
            resume_request = call.resume_request
            if resume_request and resume_request.temporary_output_dir:
                request = self._redirect_repeated_call(request, output, resume_request)
                folder = resume_request.temporary_output_dir
                stack.enter_context(temporarily_set_attributes(trainer, _get_output_dir=lambda trial: folder))
            else:
                if resume_request and not call.later_resume_request:
                    request = resume_request.checkpoint
                wants_latest = request in choice.RESUME_LATEST
                request = self._localize(request)
                folder = str(output)
                if wants_latest and not request:  # This host of an elastic run gets its state from another.
                    directory = CheckpointDir(output, TRAINER_PREFIX)
                    rank = trainer.args.process_index
                    set_aside_skipped_checkpoints(directory, None, rank, plugin.handler.gather)

            compares_files = checkpoints.has_several_disks and checkpoints.is_writer
            checkpoint = choice.resolve_checkpoint(
                plugin, trainer.model, folder, request, checkpoints.has_only_stock_files, compares_files
            )
            if (
                checkpoint
                and not resume_request
                and read_position(Path(checkpoint)).call > call.position.call
            ):
                warn_once(
                    f"{checkpoint} was saved by a later train() than the one that loads it. To resume each "
                    f"call from its own checkpoint, put {RESUME_VARIABLE}=auto before the command."
                )
            if checkpoint and plugin.stock_files.needs_export(Path(checkpoint)):
                export = features.export_temporarily(
                    plugin, Path(checkpoint), output, trainer.args.max_grad_norm
                )
                checkpoint = stack.enter_context(export)
            if checkpoint:
                plugin.stock_files.check_checkpoint(Path(checkpoint))

            self._check_best_model_loads()
            if trainer.args.process_index == 0:
                earlier_runs.warn_of_other_runs(Path(folder), checkpoint, call.position.call)
                if checkpoint:
                    earlier_runs.warn_if_adapter_changed(trainer.model, checkpoint)

            resumed = call._replace(checkpoint=checkpoint)
            if checkpoint:
                for observe in resume_observers:
                    observe(resumed, plugin.handler.gather)
            yield resumed
        if resume_request and not call.later_resume_request and checkpoints.is_writer:
            for repeated in output.glob(train_calls.REPEATED_PREFIX + "[0-9a-f]" * 8):
                shutil.rmtree(repeated, ignore_errors=True)

    def _check_best_model_loads(self) -> None:
        trainer = self._trainer
        lacks_model = self._checkpoints.has_several_disks and not trainer.plugin.stock_files.has_model_file
        if trainer.args.load_best_model_at_end and lacks_model:
            raise SettingsError(
                "load_best_model_at_end was given with SHARDED_STATE_DICT, on nodes that share no disk",
                "each node needs all of the best model, but would have only some of its files",
                "write `fsdp_state_dict_type: FULL_STATE_DICT` under fsdp_config",
            )

    def _redirect_repeated_call(
        self, request: Any, output: Path, resume_request: train_calls.ResumeRequest
    ) -> Any:
        """Return the request of a call that only runs again, and must not load a later one's checkpoint."""
        warn_once(
            f"{resume_request.checkpoint} is of the script's train() number {resume_request.call}. "
            f"The earlier ones run again, and save to {resume_request.temporary_output_dir}. "
            f"To resume the first from it, set {CALL_VARIABLE}=1."
        )
        is_in_output = (
            request in choice.RESUME_LATEST or Path(request or "").resolve().parent == output.resolve()
        )
        return "auto" if is_in_output else request

    def share_best_checkpoint(self) -> None:
        """Give each disk all files of the checkpoint that the end of training loads. Collective."""
        trainer = self._trainer
        if self._checkpoints.is_copied_to_each_disk and trainer.args.load_best_model_at_end:
            best = trainer.state.best_model_checkpoint
            if all(trainer.plugin.handler.gather(best)):
                copies.share_checkpoint(trainer.plugin, Path(str(best)), self._checkpoints.is_writer)

    @wraps_method(TrainerLayer.CHECKPOINTS, "_load_from_checkpoint")
    def load_any_weights(
        self, original: Method, resume_from_checkpoint: str, *args: Any, **kwargs: Any
    ) -> None:
        """Load a checkpoint's weights. A subclass's ``original`` runs only if there is a model file."""
        if not self._load_without_model_file(Path(resume_from_checkpoint), is_resume=True):
            original(resume_from_checkpoint, *args, **kwargs)
            self._load_renamed_weights(Path(resume_from_checkpoint))

    @wraps_method(TrainerLayer.CHECKPOINTS, "_load_best_model")
    def load_best_weights(self, original: Method) -> None:
        """Load the best weights. A subclass's ``original`` runs only if there is a model file."""
        best = Path(str(self._trainer.state.best_model_checkpoint))
        if not self._load_without_model_file(best, is_resume=False):
            with keep_state_dict_sharded():
                original()
            self._load_renamed_weights(best)

    def _load_renamed_weights(self, folder: Path) -> None:
        """Load what the stock Trainer skips, because it was saved under the Hub's names, as experts are."""
        trainer = self._trainer
        model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
        has_library_files = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        if has_library_files or not isinstance(model, PreTrainedModel):
            return
        if weights := snapshot.read_renamed_weights(model, folder):
            snapshot.load_weights_non_strict(model, weights)
            if trainer.args.process_index == 0:
                print_status(
                    f"hf-decentral: Also loaded the weights that the checkpoint has under other names, such "
                    f"as {min(weights)}. They are not missing."
                )

    def _load_without_model_file(self, folder: Path, is_resume: bool) -> bool:
        """Load weights that the stock loader would not find, and return whether that was the case."""
        if lacks_averaged_weights(folder):
            states.load_unaveraged_checkpoint(self._trainer.plugin, folder, self._trainer.model, is_resume)
        elif has_rescued_shards(folder):
            features.load_rescued_shards(self._trainer, folder, "weights")
        elif self._trainer.plugin.stock_files.lacks_library_model(folder):
            model = self._trainer.accelerator.unwrap_model(self._trainer.model, keep_torch_compile=False)
            snapshot.load_weights_strict(model, snapshot.read_weights_for(model, folder))
        else:
            return False
        return True

    def load_model(self, original: Method, checkpoint: str, model: Any) -> None:
        """Load the weights from a checkpoint's stock files."""
        plugin = self._trainer.plugin
        folder = Path(checkpoint)
        has_several_disks = self._checkpoints.has_several_disks
        is_exact = list_saved_ranks(folder) and can_resume_exactly(plugin, read_manifest(folder))
        is_partial = has_several_disks and plugin.stock_files.is_spread_over_nodes
        if is_exact and is_partial and not any(folder.glob("model*.safetensors")):
            return  # the weights come with the workers' files
        plain = plugin.accelerator.unwrap_model(model or self._trainer.model, keep_torch_compile=False)
        plugin.stock_files.load_model(folder, plain, partial(original, checkpoint, model), has_several_disks)

    def load_optimizer(self, original: Method, checkpoint: str) -> None:
        """Load the optimizer and the schedule, converting the state of another method. Collective."""
        from hf_decentral.job.checkpoint import switch  # it loads AccumAdam

        trainer = self._trainer
        plugin = self._trainer.plugin
        folder = Path(checkpoint)
        optimizer = plugin.stock_files.get_saved_optimizer(trainer.optimizer)
        self.source = choose_source(plugin, folder, is_stock=self._checkpoints.has_only_stock_files)
        reads_worker_states = self.source in (Source.WORKER_STATES, Source.WORKER_MOMENTS)
        if not reads_worker_states:  # whose loading says more
            choice.warn_if_world_size_changed(plugin, folder)
        # Each disk has its own log, and all must convert alike.
        headroom = plugin.handler.gather(read_headroom(folder, trainer.args.max_grad_norm))[0]
        with (
            states.check_loaded_optimizer_type(optimizer, plugin.settings.algorithm, checkpoint),
            switch.convert_loaded_states([optimizer], switch.Switch.read(folder, plugin, headroom)),
        ):
            if reads_worker_states:
                is_edited = self.source is Source.WORKER_MOMENTS
                states.load_worker_states(plugin, folder, trainer.lr_scheduler, is_edited)
            elif self.source is Source.WORKER_WEIGHTS:
                states.load_worker_weights(plugin, folder)
            elif self.source is Source.MODEL_AND_SCHEDULE:
                states.load_schedule(folder, trainer.optimizer, trainer.lr_scheduler)
                states.load_residuals(plugin, folder)  # for the format that auto chose
            else:
                with self._keep_chosen_stream(folder):
                    self._load_common_optimizer(original, folder)
                if self.source is Source.RESCUED_SHARDS or not self._checkpoints.has_only_stock_files:
                    states.load_residuals(plugin, folder)  # also for the format that auto chose
        if self.source in (Source.MODEL_AND_SCHEDULE, Source.STOCK_FILES, Source.WORKER_WEIGHTS):
            restore_horizon(trainer, folder)
        if trainer.optimizer is not None and (folder / UNSAVED_PARAMETERS).is_file():
            features.load_unsaved_parameters(trainer.optimizer, folder)

    def _load_common_optimizer(self, original: Method, folder: Path) -> None:
        """Load one optimizer state on all workers, or on none. Collective."""
        trainer = self._trainer
        gather = trainer.plugin.handler.gather
        files = trainer.plugin.stock_files
        if self.source is Source.RESCUED_SHARDS:
            features.load_rescued_shards(self._trainer, folder, "optimizer")
            return

        present = {path.name for path in folder.iterdir()}
        missing = [name for name in OPTIMIZER_FILES[:2] if name not in present]
        if self._checkpoints.is_copied_to_each_disk and len(set(gather(bool(missing)))) > 1:
            # The user has deleted the workers' states too, and has been told that the optimizer restarts.
            if any(gather(has_lost_worker_states(read_manifest(folder), present))):
                return
            lacking = next(filter(None, gather(missing and f"{missing[0]} on {get_machine()[0]}")))
            raise CheckpointError(
                f"{folder} lacks {lacking}, although another machine has that file",
                "every machine needs it, and the checkpoint of a sharded model is not sent",
                "copy it there; or, to restart the optimizer and the schedule, delete it on all machines",
            )
        with files.adapt_optimizers([trainer.optimizer], folder):
            files.load_optimizer(folder, trainer.lr_scheduler, partial(original, str(folder)))

    @contextmanager
    def _keep_chosen_stream(self, folder: Path) -> Iterator[None]:
        """Return a context in which loading an optimizer's state restores the stream that auto had chosen."""
        plugin = self._trainer.plugin

        def restore(_: Any, state: dict[str, Any]) -> None:
            if is_stream(state.get(STATE_KEY, {}).get("averaging", "")):
                manifest = read_manifest(folder)
                may_keep = plugin.is_choosing and has_file_for_each_rank(plugin, manifest)
                is_kept = may_keep and features.keeps_choice(plugin.handler.state, manifest)
                plugin.restore_auto_topology([state], is_kept)
                # One replica fits any averaging method, also that of a machine that continues alone.
                state[STATE_KEY] = {name: state[STATE_KEY][name] for name in ("step", "skipped")}

        with ExitStack() as stack:
            for handle in plugin.handles:
                stack.enter_context(handle.optimizer.register_load_state_dict_pre_hook(restore, prepend=True))
            yield
