"""Resume a Trainer: find out what a ``train()`` is to load, and load it in any of the stored layouts."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, cast

from accelerate.utils import is_peft_model
from transformers import Trainer

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.job.checkpoint import copies, snapshot
from hf_decentral.job.checkpoint.clipping import read_headroom
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES, has_lost_optimizer, list_changed_state_files
from hf_decentral.job.checkpoint.folder import (
    SURVIVOR,
    has_rescued_shards,
    lacks_averaged_weights,
    read_manifest,
)
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.job.checkpoint.rescue import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.job.checkpoint.workers import has_differing_replicas, has_same_world_size
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.trainer.checkpoints import calls, earlier_runs, resuming, saving, unsaved_parameters
from hf_decentral.trainer.checkpoints.writer import TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, wraps_method
from hf_decentral.utils.patching import temporarily_set_attributes
from hf_decentral.utils.shard_reads import keep_state_dict_sharded
from hf_decentral.utils.wrappers import unwrap_compiled

logger = logging.getLogger(__name__)
resume_observers: list[Callable[[calls.TrainCall, Gather], None]] = []
"""Each is called on all workers before a ``train()`` loads its checkpoint."""


class CheckpointLoader:
    """Resumes one Trainer. A method with an argument ``original`` stands in for the Trainer's own."""

    def __init__(self, trainer: PluginTrainer, checkpoints: TrainerCheckpoints) -> None:
        self._trainer, self._checkpoints = trainer, checkpoints
        self._localize: Callable[[Any], Any] = lambda request: request

    def restrict_to_host(self, localize: Callable[[Any], Any]) -> None:
        """Make checkpoints this host's own, where ``localize`` turns a request into one for this host."""
        self._checkpoints.is_whole_run, self._localize = False, localize

    @contextmanager
    def resume(self, request: Any) -> Iterator[calls.TrainCall]:
        """Yield the ``train()`` inside the context, with the checkpoint that it is to load. Collective.

        Args:
            request: the script's ``resume_from_checkpoint``, which the environment may override.
        """
        trainer, checkpoints, plugin = self._trainer, self._checkpoints, self._trainer.plugin
        output = Path(str(trainer.args.output_dir))
        checkpoints.begin_training()
        with calls.begin_call(trainer, output, checkpoints.is_whole_run) as call, ExitStack() as stack:
            asked = call.asked
            if asked and asked.detour:
                request = self._redirect_repeated_call(request, output, asked)
                folder = asked.detour
                stack.enter_context(temporarily_set_attributes(trainer, _get_output_dir=lambda trial: folder))
            else:
                request = self._localize(asked.checkpoint if asked and not call.awaited else request)
                folder = str(output)
            compares = checkpoints.has_several_disks and checkpoints.is_writer
            checkpoint = resuming.resolve_checkpoint(plugin, folder, request, checkpoints.is_stock, compares)
            if checkpoint and not asked and read_position(Path(checkpoint)).call > call.position.call:
                warn_once(
                    f"{checkpoint} was saved by a later train() than the one that loads it. To resume each "
                    f"call from its own checkpoint, put {RESUME_VARIABLE}=auto before the command."
                )
            if self._has_sharded_workers:
                self._check_fsdp_can_load(checkpoint)
            if trainer.args.process_index == 0:
                earlier_runs.warn_of_other_runs(Path(folder), checkpoint, call.position.call)
                earlier_runs.warn_if_adapter_changed(trainer.model, checkpoint)
            resumed = call._replace(checkpoint=checkpoint)
            for observe in resume_observers if checkpoint else ():
                observe(resumed, plugin.handler.gather)
            yield resumed
        if asked and not call.awaited and checkpoints.is_writer:
            for repeated in output.glob(calls.REPEATED_PREFIX + "[0-9a-f]" * 8):
                shutil.rmtree(repeated, ignore_errors=True)

    @property
    def _has_sharded_workers(self) -> bool:
        return self._trainer.accelerator.is_fsdp2 and not self._trainer.plugin.handler.uses_stock_all_reduce

    def _check_fsdp_can_load(self, checkpoint: str | None) -> None:
        """Refuse now what sharded workers would fail to load, at the start or at the end. Collective."""
        from hf_decentral.job.checkpoint.stock_fsdp import check_stock_checkpoint

        trainer = self._trainer
        if checkpoint:
            check_stock_checkpoint(trainer.plugin, Path(checkpoint))
        kind = trainer.accelerator.state.fsdp_plugin.state_dict_type.name
        if (
            trainer.args.load_best_model_at_end
            and self._checkpoints.has_several_disks
            and kind != "FULL_STATE_DICT"
        ):
            raise SettingsError(
                f"load_best_model_at_end was given with {kind}, on nodes that share no disk",
                "each node needs all of the best model, but would have only some of its files",
                "write `fsdp_state_dict_type: FULL_STATE_DICT` under fsdp_config",
            )

    def _redirect_repeated_call(self, request: Any, output: Path, asked: calls.ResumeRequest) -> Any:
        """Return the request of a call that only runs again, and must not load a later one's checkpoint."""
        warn_once(
            f"{asked.checkpoint} is of the script's train() number {asked.call}. The earlier ones run "
            f"again, and save to {asked.detour}. To resume the first from it, set {CALL_VARIABLE}=1."
        )
        is_in_output = (
            request in saving.RESUME_LATEST or Path(request or "").resolve().parent == output.resolve()
        )
        return "auto" if is_in_output else request

    def share_best_checkpoint(self) -> None:
        """Give each disk all files of the checkpoint that the end of training loads. Collective."""
        trainer = self._trainer
        if self._checkpoints.has_several_disks and trainer.args.load_best_model_at_end:
            best = trainer.state.best_model_checkpoint
            if all(trainer.plugin.handler.gather(best)) and not trainer.is_fsdp_enabled:
                copies.share_checkpoint(trainer.plugin, Path(str(best)), self._checkpoints.is_writer)

    @wraps_method(TrainerLayer.CHECKPOINTS, "_load_from_checkpoint")
    def load_any_weights(
        self, original: Method, resume_from_checkpoint: str, *args: Any, **kwargs: Any
    ) -> None:
        """Load a checkpoint's weights. A subclass's ``original`` runs only if there is a model file."""
        if not self._load_without_model_file(Path(resume_from_checkpoint), is_resume=True):
            original(resume_from_checkpoint, *args, **kwargs)

    @wraps_method(TrainerLayer.CHECKPOINTS, "_load_best_model")
    def load_best_weights(self, original: Method) -> None:
        """Load the best weights. A subclass's ``original`` runs only if there is a model file."""
        best = Path(str(self._trainer.state.best_model_checkpoint))
        if not self._load_without_model_file(best, is_resume=False):
            with keep_state_dict_sharded():
                original()

    def _load_without_model_file(self, folder: Path, is_resume: bool) -> bool:
        """Load weights that only the workers' files hold, and return whether that was the case."""
        if lacks_averaged_weights(folder):
            saving.load_unaveraged_checkpoint(self._trainer.plugin, folder, self._trainer.model, is_resume)
        elif has_rescued_shards(folder):
            self._load_shards(folder, "weights")
        else:
            return False
        return True

    def _load_shards(self, folder: Path, part: str) -> None:
        from hf_decentral.trainer.checkpoints.rescued_shards import load_shards

        load_shards(self._trainer, folder, part)

    def load_model(self, original: Method, checkpoint: str, model: Any) -> None:
        """Load a checkpoint's weights, converting between full and FSDP-sharded ones if necessary."""
        trainer, folder, whole = self._trainer, Path(checkpoint), None
        scattered = trainer.is_fsdp_enabled and self._checkpoints.has_several_disks  # no disk has all files
        if scattered or saving.is_fsdp_sharded_checkpoint(folder) != trainer.is_fsdp_enabled:
            whole = saving.read_full_weights(folder)
        if scattered and not whole and saving.has_state_files_for_world_size(trainer.plugin, folder):
            return  # the weights come with the optimizer's state
        if whole:
            plain = trainer.accelerator.unwrap_model(model or trainer.model, keep_torch_compile=False)
            snapshot.load_weights_strict(plain, whole)
        else:
            with keep_state_dict_sharded():
                if not self._load_fsdp1_adapter(folder):
                    original(checkpoint, model)

    def _load_fsdp1_adapter(self, folder: Path) -> bool:
        """Load an adapter that FSDP1 has saved into FSDP2, and return whether there was one. Collective."""
        trainer = self._trainer
        model = unwrap_compiled(trainer.model)
        if not (trainer.accelerator.is_fsdp2 and is_peft_model(model)):
            return False
        from hf_decentral.job.checkpoint import stock_fsdp

        state = stock_fsdp.read_fsdp1_adapter(folder, model)
        if len(set(trainer.plugin.handler.gather(bool(state)))) > 1:
            raise CheckpointError(
                f"only some nodes have the adapter that FSDP1 has saved in {folder}",
                "each node loads the whole adapter",
                "copy that folder from the first node to the others",
            )
        if state:
            stock_fsdp.load_adapter(model, state)
        return bool(state)

    def load_optimizer(self, original: Method, checkpoint: str) -> None:
        """Load optimizer and scheduler state from per-worker files, or else the Trainer's standard ones."""
        trainer, plugin, folder = self._trainer, self._trainer.plugin, Path(checkpoint)
        with (
            saving.check_loaded_optimizer_type(trainer.optimizer, plugin.settings.algorithm, checkpoint),
            self._convert_state(folder),
        ):
            if has_rescued_shards(folder):
                with self._keep_chosen_stream(folder):
                    self._load_shards(folder, "optimizer")
                saving.load_residuals(plugin, folder)  # for the format that auto chose
            elif saving.can_average_worker_states(plugin, folder):
                self._load_worker_states(original, folder)
            elif self._checkpoints.is_stock and not lacks_averaged_weights(folder):
                self._load_stock_optimizer(original, folder)
            elif saving.has_per_worker_states(plugin, folder):
                self._load_worker_states(original, folder)
            else:
                manifest = read_manifest(folder)
                if has_differing_replicas(manifest) and SURVIVOR not in manifest:
                    logger.warning(
                        "%s holds no workers' states: all resume from its weights and optimizer", checkpoint
                    )
                self._load_stock_optimizer(original, folder)
                saving.load_residuals(plugin, folder)
        unsaved_parameters.load(trainer.optimizer, folder)

    def _convert_state(self, folder: Path) -> AbstractContextManager[None]:
        """Return a context in which the optimizer converts another method's state. Collective."""
        from hf_decentral.job.checkpoint import switch  # it loads AccumAdam

        trainer, plugin = self._trainer, self._trainer.plugin
        # Each disk has its own log, and all must convert alike.
        headroom = plugin.handler.gather(read_headroom(folder, trainer.args.max_grad_norm))[0]
        return switch.convert_loaded_states([trainer.optimizer], switch.Switch.read(folder, plugin, headroom))

    def _load_worker_states(self, original: Method, folder: Path) -> None:
        """Load each worker's state, unless that would undo a change to the first disk's files. Collective."""
        trainer, plugin = self._trainer, self._trainer.plugin
        changed = plugin.handler.gather(trainer.args.process_index == 0 and list_changed_state_files(folder))[
            0
        ]
        if not changed:
            saving.load_worker_states(plugin, folder, trainer.lr_scheduler)
        elif trainer.is_fsdp_enabled and plugin.handler.gather(has_lost_optimizer(folder))[0]:
            saving.load_worker_weights(plugin, folder)
        elif trainer.is_fsdp_enabled:  # it has no other way to load every replica's shards
            warn_once(
                f"The changes to {', '.join(changed)} in {folder} have no effect: sharded workers take "
                "weights, optimizer and schedule from their own files. To start from the weights alone, load "
                "them with from_pretrained(), and start a new run."
            )
            saving.load_worker_states(plugin, folder, trainer.lr_scheduler)
        else:
            warn_once(
                f"{folder} has changed since its save ({', '.join(changed)}). So all workers resume from "
                "the stock files that it has now, and not from their own states."
            )
            self._load_stock_optimizer(original, folder)
            Trainer._load_scaler(cast(Trainer, trainer), str(folder))
            saving.load_residuals(plugin, folder)

    def _load_stock_optimizer(self, original: Method, folder: Path) -> None:
        """Load the optimizer's state on all workers, or on none if a disk's copy was deleted. Collective."""
        has_files = all((folder / name).is_file() for name in OPTIMIZER_FILES[:2])
        is_compared = self._checkpoints.has_several_disks and not self._trainer.is_fsdp_enabled
        if is_compared and len(set(self._trainer.plugin.handler.gather(has_files))) > 1:
            warn_once(f"{folder} has no optimizer state on one machine, so all resume without it.")
        else:
            from hf_decentral.job.checkpoint.switch import load_sharded_adam_states

            if self._has_sharded_workers:
                from hf_decentral.job.checkpoint.stock_fsdp import check_saved_groups

                check_saved_groups(self._trainer.plugin, folder)
            with (
                self._keep_chosen_stream(folder),
                load_sharded_adam_states([self._trainer.optimizer], folder),
            ):
                original(str(folder))

    @contextmanager
    def _keep_chosen_stream(self, folder: Path) -> Iterator[None]:
        """Return a context in which loading an optimizer's state restores the stream that auto had chosen."""
        plugin = self._trainer.plugin

        def restore(_: Any, state: dict[str, Any]) -> None:
            if is_stream(state.get(STATE_KEY, {}).get("averaging", "")):
                plugin.restore_auto_topology([state], has_same_world_size(plugin, read_manifest(folder)))
                # One replica fits any averaging method, also that of a machine that continues alone.
                state[STATE_KEY] = {name: state[STATE_KEY][name] for name in ("step", "skipped")}

        with ExitStack() as stack:
            for handle in plugin.handles:
                stack.enter_context(handle.optimizer.register_load_state_dict_pre_hook(restore, prepend=True))
            yield
