"""Decide which files of a Trainer's checkpoint hold the optimizer's state, and write them.

the run                     by default                          with save_workers=False
DDP or FSDP, All-Reduce     the stock files, and residuals      the stock files
DDP, gossip                 the stock and the workers' files    optimizer.pt
FSDP's gossip, and ZeRO     the workers' files                  optimizer.pt, gathered from one node
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

from hf_decentral.job.checkpoint import workers
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.edits import FSDP_OPTIMIZER, has_lost_optimizer
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.random_states import NUMBERED, UNNUMBERED, guard_random_state
from hf_decentral.job.checkpoint.shards import write_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.source import EXACT_ADVICE, lacks_optimizer_files
from hf_decentral.migrations import upgrade_horizon
from hf_decentral.optimizers import ACCUM_WARMUP, SHORT, choose_short_window
from hf_decentral.optimizers.accum_rule import get_window
from hf_decentral.optimizers.export_guard import save_guarded
from hf_decentral.plugin.membership import count_gossiping_workers
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.trainer.arguments import is_in_optim_args, is_our_optimizer
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_method_defined_in, is_overridden
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import Method

# TRL's overrides only add files to a checkpoint, so they do not count as custom saving code.
_HARMLESS_OVERRIDE_MODULES = ("trl.",)
_SAVE_AND_LOAD_METHODS = (
    "_save_optimizer_and_scheduler",
    "save_model",
    "_save",
    "_load_from_checkpoint",
    "_load_best_model",
)


def would_stock_trainer_misread_state(trainer: PluginTrainer) -> bool:
    """Return whether a job without this package would misread the state that is being saved."""
    plugin = trainer.plugin
    accumulates_over_steps = any(get_window(group) > 1 for group in _list_accumadam_groups(trainer))
    has_progress_in_worker_files = bool(plugin.handler.streams) and worker_files.saves_workers(trainer.args)
    return (
        accumulates_over_steps
        or has_progress_in_worker_files
        or plugin.stock_files.has_nonstock_weight_names(trainer.model)
    )


def guard_against_stock_resume(
    folder: Path, ranks: Sequence[int], *, is_writer: bool, is_alone: bool
) -> None:
    """Rewrite the random states of ``ranks`` so that a job without this package stops on loading them.

    The files that such a job's first process looks for are guarded too.

    Args:
        is_alone: whether no rank 0 on another disk will send its file to this one.
    """
    for rank in ranks:
        guard_random_state(folder / NUMBERED.format(rank), UNNUMBERED if is_writer else None)
    if is_alone and 0 not in ranks:
        guard_random_state(folder / UNNUMBERED, NUMBERED.format(0))


def _list_accumadam_groups(trainer: PluginTrainer) -> list[dict[str, Any]]:
    groups = getattr(trainer.optimizer, "param_groups", ())
    return [group for group in groups if "horizon" in group]


def record_horizon(trainer: PluginTrainer) -> dict[str, Any]:
    """Return the manifest's entries for AccumAdam's rule, if this run has that optimizer."""
    groups = _list_accumadam_groups(trainer)
    if not groups:
        return {}
    return {"horizon": groups[0]["horizon"], "accum": groups[0]["accum"]}


def restore_horizon(trainer: PluginTrainer, folder: Path) -> None:
    """Restore AccumAdam's horizon and window from the manifest, if a checkpoint has no optimizer state.
    Collective.
    """
    groups = [group for group in _list_accumadam_groups(trainer) if group["horizon"] == SHORT]
    settings = trainer.plugin.settings
    if not groups or settings.is_explicitly_set("horizon") or is_in_optim_args(trainer.args, "horizon"):
        return

    manifest = read_manifest(folder)
    saved = {}
    if lacks_optimizer_files(manifest) or has_lost_optimizer(folder):
        saved = upgrade_horizon(manifest, trainer.state.max_steps)
    saved = trainer.plugin.handler.gather(saved)[0]
    if not saved:
        return

    workers = count_gossiping_workers(trainer.plugin.handler, settings)
    default_window = choose_short_window(workers, trainer.state.max_steps)
    is_window_given = settings.is_accum_set_by_user or is_in_optim_args(trainer.args, "accum")
    for group in groups:
        group["horizon"] = saved["horizon"]
        # Only the default window is replaced; one that the script has chosen stays.
        if is_our_optimizer(trainer.args.optim) and not is_window_given and group["accum"] == default_window:
            group["accum"] = saved["accum"]
            if ACCUM_WARMUP in group:
                group[ACCUM_WARMUP] -= group[ACCUM_WARMUP] % group["accum"]
        if saved["horizon"] == "windows":  # which has no warm-up
            group.pop(ACCUM_WARMUP, None)


class TrainingStateFiles:
    """Writes the optimizer's, the scheduler's and the workers' state for one save.

    The stock files are written while the model holds the averaged weights.

    Attributes:
        has_custom_saving: whether the script overrides a method that saves or loads.
        defers_optimizer_file: whether a DDP node gathers its moments only afterwards, when the host no
            longer holds a backup of the weights. A script's own saving code may need them earlier.
        writes_worker_files_early: whether a worker writes its file while another still writes the stock
            files. That takes no collective, and no code of the script may skip the save or move its folder.
    """

    def __init__(self, trainer: PluginTrainer, writer: CheckpointWriter | None = None) -> None:
        self._trainer = trainer
        self._writer = writer
        self._stock_files = trainer.plugin.stock_files
        # A custom _save_checkpoint() may move or copy the folder before the workers' files are written.
        self._may_move_folder = not writer or not is_method_defined_in(
            trainer, "_save_checkpoint", _HARMLESS_OVERRIDE_MODULES
        )
        self.has_custom_saving = self._may_move_folder or any(
            is_overridden(trainer, name, _HARMLESS_OVERRIDE_MODULES) for name in _SAVE_AND_LOAD_METHODS
        )
        self.defers_optimizer_file = trainer.plugin.handler.node is not None and not self.has_custom_saving
        self._is_optimizer_file_pending = False
        handler = trainer.plugin.handler
        is_one_process = handler.node is None and not trainer.plugin.backend.sharding
        self.writes_worker_files_early = (
            handler.replicas_differ and is_one_process and not self.has_custom_saving
        )

    def write_stock_files(self, original: Method, folder: Path) -> None:
        """Stand in for the Trainer's ``_save_optimizer_and_scheduler``."""
        trainer = self._trainer
        files = self._stock_files
        keeps_stock_files = self._may_move_folder and files.is_spread_over_nodes
        if self._writer and files.replaces_optimizer_files and not keeps_stock_files:
            self._replace_library_files(self._writer, folder)
        elif self.defers_optimizer_file:
            self._is_optimizer_file_pending = True
            self._write_scheduler_state(folder, trainer.args.should_save)
        else:
            drops_gossip_buffers = (
                self._writer and not worker_files.saves_workers(trainer.args) and not keeps_stock_files
            )
            with ExitStack() as stack:
                if drops_gossip_buffers:
                    for handle in trainer.plugin.handles:
                        hook = handle.optimizer.register_state_dict_post_hook(self._drop_gossip_buffers)
                        stack.enter_context(hook)
                original(str(folder))

    def _replace_library_files(self, writer: CheckpointWriter, folder: Path) -> None:
        args = self._trainer.args
        files = self._stock_files
        self._is_optimizer_file_pending = not worker_files.saves_workers(args)
        if self._is_optimizer_file_pending and self._may_move_folder:
            self._write_unsharded_optimizer(writer)
        # Stock FSDP1 loads the best model at the end from its own model file.
        needs_library_model = self.has_custom_saving or (
            args.load_best_model_at_end and files.layout.get("version") == 1
        )
        files.write_library_model(self._trainer.model, folder, needs_library_model)
        if args.should_save:
            save_guarded({}, folder / FSDP_OPTIMIZER)
        self._write_scheduler_state(folder, args.should_save)

    def _write_scheduler_state(self, folder: Path, is_writer: bool) -> None:
        if is_writer:
            torch.save(self._trainer.lr_scheduler.state_dict(), folder / SCHEDULER_NAME)

    def write_per_worker_files(self, writer: CheckpointWriter, local_tensors: Sequence[torch.Tensor]) -> None:
        """Add this process's state, once the model has its local weights back. Collective in the node."""
        saves_workers = worker_files.saves_workers(self._trainer.args)
        must_gather_moments = self.defers_optimizer_file and (
            saves_workers or self._is_optimizer_file_pending
        )
        with (
            self._trainer.plugin.handler.checkpoints.gather_moments()
            if must_gather_moments
            else nullcontext()
        ):
            if self._is_optimizer_file_pending:
                self._write_unsharded_optimizer(writer)
            if saves_workers:
                self._write_worker_state(writer, local_tensors)
            elif self._trainer.args.save_only_model:
                self._save_without_moments(writer)

    def _save_without_moments(self, writer: CheckpointWriter) -> None:
        """Write the schedule where the workers' files would hold it, and say what the checkpoints lack."""
        saves_scheduler = self._stock_files.needs_worker_files(writer.disks > 1)
        if saves_scheduler:
            self._write_scheduler_state(writer.path, writer.is_writer)
        lost_state = "moments" if saves_scheduler else "moments and the schedule"
        warn_once(
            f"Checkpoints lack the optimizer's {lost_state}, so a resume restarts these. {EXACT_ADVICE}"
        )

    def _write_worker_state(self, writer: CheckpointWriter, local_tensors: Sequence[torch.Tensor]) -> None:
        trainer = self._trainer
        plugin = self._trainer.plugin
        if self._stock_files.needs_worker_files(writer.disks > 1):
            state = worker_files.collect_worker_state(plugin, trainer.lr_scheduler, local_tensors)
            workers.write_worker_file(plugin, writer, state)
        else:
            residuals = workers.collect_residuals(plugin)
            if residuals:
                write_state(
                    residuals, writer.path / workers.RESIDUALS.format(plugin.accelerator.process_index)
                )
        if trainer.args.save_only_model:
            trainer._save_rng_state(str(writer.path))

    def _write_unsharded_optimizer(self, writer: CheckpointWriter) -> None:
        self._is_optimizer_file_pending = False
        optimizer = self._stock_files.get_saved_optimizer(self._trainer.optimizer)
        state = self._drop_gossip_buffers(optimizer, optimizer.state_dict())
        state = self._stock_files.gather_optimizer_state(state, writer.is_writer)
        if writer.is_writer:
            write_state(state, writer.path / OPTIMIZER_NAME)

    def _drop_gossip_buffers(self, _: Any, state: State) -> State:
        """Return an optimizer's state without gossip's buffers, which fit only this process."""
        # Most runs never get here, so they skip this import.
        from hf_decentral.optimizers.conversion import shrink_windows

        if STATE_KEY not in state:
            return state
        if not worker_files.saves_workers(self._trainer.args):
            state = shrink_windows(state)
        gossip_state = state[STATE_KEY] | {"states": None, "under_way": {}}
        return state | {STATE_KEY: gossip_state}
