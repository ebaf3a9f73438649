"""Add a run report, and checkpoints on every disk, to an unmodified Accelerate loop with plain All-Reduce."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.job.checkpoint.directory import ACCELERATE_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import elect_one_writer_per_disk, warn_if_disks_not_shared
from hf_decentral.job.checkpoint.model_saves import model_saver
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend_choice import choose_backend
from hf_decentral.plugin.gradient_sync import DDPSynchronizerPatches
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.plugin.wrapping import BackwardAndReportPatches
from hf_decentral.script_patches.rendezvous import AllRanksCallDetector
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.skipped_steps import GRACE_SECONDS
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patch_list import check_accelerator_attributes
from hf_decentral.utils.patching import AcceleratorLayer, Method, install_wrappers, wraps_method
from hf_decentral.utils.wrappers import unwrap_compiled

_serial = count()


class PlainDDPLoopPatches:
    """Wraps an Accelerator's methods to add a run report and checkpoints on every disk to plain DDP training.

    The Accelerator keeps this object alive.

    Args:
        obstacle: why a run of ``method=auto`` stays the stock job.
    """

    def __init__(self, accelerator: Accelerator, settings: Settings, obstacle: str = "") -> None:
        check_accelerator_attributes(accelerator)
        processes = accelerator.num_processes
        self._accelerator = accelerator
        self._handler = AllReduceHandler(build_sync_config(settings, processes))
        self._lifecycle = RunLifecycle(self._handler, settings, accelerator)
        if obstacle:
            self._handler.state.record_stock_job(obstacle)
        self._backend = choose_backend(accelerator, replace(settings, look_ahead=None), lambda: None)
        self._unsharded = not self._backend.sharding
        if settings.look_ahead and not self._unsharded:
            warn_once("look_ahead is not used: a sharded model in plain All-Reduce is left to Accelerate.")
        DDPSynchronizerPatches(accelerator, self._handler, settings, self._backend).install()
        BackwardAndReportPatches(accelerator, self._lifecycle).install()
        self._rendezvous: AllRanksCallDetector | None = None
        if processes > 1 and self._unsharded:
            grace = min(GRACE_SECONDS, settings.comm_timeout / 4)
            self._rendezvous = AllRanksCallDetector(f"plain loop {next(_serial)}", grace)
            self._rendezvous.track_collectives(accelerator, self._handler)
            accelerator.register_load_state_pre_hook(self._check_hosts_load_same_checkpoint)
        model_saver.attach(accelerator)
        install_wrappers(accelerator, self._prepare, self._save_state)

    @wraps_method(AcceleratorLayer.PLUGIN, "prepare", "prepare_model", "prepare_optimizer")
    def _prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Prepare as Accelerate does, then register the new models and optimizers for the run report."""
        accelerator = self._accelerator
        handler = self._handler
        known = len(handler.models)
        self._lifecycle.report.announce_loop_batch(accelerator, args)
        with self._backend.send_only_differing_weights():
            prepared = original(*args, **kwargs)
        items = prepared if isinstance(prepared, tuple) else (prepared,)
        for model in (item for item in items if isinstance(item, nn.Module)):
            # One process alone may prepare a model for evaluation, which is then not wrapped.
            wrapped = isinstance(unwrap_compiled(model), DistributedDataParallel)
            if (
                wrapped or accelerator.num_processes == 1 or not self._unsharded
            ) and model not in handler.models:
                self._lifecycle.start(model, accelerator.device, self._backend.sharding)
                handler.prepare_model(model)
        if len(handler.models) > known:
            self._lifecycle.compare_machines_after_prepare(accelerator)
        else:
            self._lifecycle.publish_prepared(accelerator)
        for held in accelerator._optimizers:
            if held.optimizer not in handler.optimizers and self._unsharded:
                handler.prepare_optimizer(held.optimizer, handler.models)
        self._lifecycle.report.announce_loop_optimizers(*accelerator._optimizers)
        return prepared

    def _is_called_on_all_ranks(self, call_name: str) -> bool:
        """Wait briefly for the other processes, and return whether all of them have reached the same call in
        the script.
        """
        if self._rendezvous is None or not dist.is_initialized():
            return False
        return self._rendezvous.do_all_ranks_reach_call(call_name, 0)

    @wraps_method(AcceleratorLayer.PLUGIN, "save_state")
    def _save_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        with self._lifecycle.report.time_part("checkpoints"):
            if self._rendezvous is None:
                return original(*args, **kwargs)
            return self._save_on_each_disk(original, *args, **kwargs)

    def _save_on_each_disk(self, original: Method, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Save a stock Accelerate checkpoint; if the hosts have separate disks, write a copy on each."""
        accelerator = self._accelerator
        project = self._accelerator.project_configuration
        automatic = project.automatic_checkpoint_naming
        if self._handler.state.machines.num_hosts == 1 or not (automatic or output_dir is not None):
            return original(output_dir, *args, **kwargs)
        if not self._is_called_on_all_ranks("save"):
            warn_once(
                "Not all workers joined save_state(), so it saves as stock Accelerate does. Without "
                "a shared disk the other hosts cannot resume from that: call it on all workers, after "
                "accelerator.wait_for_everyone()."
            )
            return original(output_dir, *args, **kwargs)
        folder = (
            CheckpointDir(project.project_dir, ACCELERATE_PREFIX).folder if automatic else Path(output_dir)
        )
        writers = elect_one_writer_per_disk(folder, accelerator.process_index, self._handler.gather)
        self._handler.gather(None)  # the markers are gone before Accelerate lists the folder
        if accelerator.is_main_process:
            warn_if_disks_not_shared(str(folder if automatic else folder.parent), len(writers))
        elif automatic and project.total_limit is not None and accelerator.process_index in writers:
            # Accelerate deletes on the first host only.
            CheckpointDir(project.project_dir, ACCELERATE_PREFIX).delete_oldest_to_make_room(
                project.total_limit
            )
        given = project.save_on_each_node
        project.save_on_each_node = accelerator.process_index in writers
        try:
            return original(output_dir, *args, **kwargs)
        finally:
            project.save_on_each_node = given

    def _check_hosts_load_same_checkpoint(self, models: list[nn.Module], folder: str) -> None:
        """Raise if hosts are about to load differently numbered checkpoints."""
        if self._handler.state.machines.num_hosts > 1 and self._is_called_on_all_ranks("load"):
            name = Path(folder).name
            numbered_name = (
                name if re.fullmatch(r"(checkpoint|step|epoch)[-_]?\d+", name) else "another folder"
            )
            check_same_on_all_workers("the checkpoint to load", self._handler.gather(numbered_name))
