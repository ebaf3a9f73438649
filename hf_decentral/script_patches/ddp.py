"""Quantize the gradients of a script that wraps its model in DistributedDataParallel by itself."""

from __future__ import annotations

import inspect
import os
import weakref
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hf_decentral import features
from hf_decentral.job.checkpoint.disks import elect_one_writer_per_disk
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import default_to_all_reduce, resolve_settings
from hf_decentral.plugin.ddp_backend import choose_ddp_bucket_cap_mb
from hf_decentral.plugin.global_batch import refuse_same_batch_in_loop
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.sync_config import build_sync_config, check_workers_agree
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.sync.allreduce.reducer.owners import retire_synchronizers
from hf_decentral.sync.handlers.state import SCRIPT_HOOK
from hf_decentral.sync.replicas.ddp import comm_hook
from hf_decentral.sync.replicas.initial_weights import replace_ddp_broadcast
from hf_decentral.sync.replicas.managed_ddp import IS_DDP_MANAGED, mark_ddp_as_managed
from hf_decentral.sync.replicas.parameters import find_trained_models
from hf_decentral.sync.replicas.torch_hooks import absorb_torch_hook
from hf_decentral.sync.transport import messages
from hf_decentral.utils.combinations import GOSSIP, make_loop_not_fault_tolerant_error, make_refusal
from hf_decentral.utils.log import warn_once


def _prepare_accelerate_model(original: Method, *args: Any, **kwargs: Any) -> Any:
    with mark_ddp_as_managed():
        return original(*args, **kwargs)


def _warn_if_no_shared_filesystem() -> None:
    """Warn if the hosts do not share the working directory, since DDP scripts save on rank 0 only.
    Collective.
    """
    folder = Path.cwd()
    rank = dist.get_rank()
    disks = len(elect_one_writer_per_disk(folder, rank, messages.gather))
    # A read-only folder looks separate to every process, and holds no checkpoint.
    if disks > 1 and rank == 0 and os.access(folder, os.W_OK):
        warn_once(
            f"The machines do not share {str(folder)!r}. Before you resume, copy the script's checkpoint to "
            "every machine: one that finds none may start over, and its model would drift from the others."
        )


def _select_gpu_of(module: torch.nn.Module) -> None:
    """Make the module's GPU the current one. DDP works without that, but our small collectives use it."""
    gpus = [p.device.index for p in module.parameters() if p.is_cuda]
    if gpus and torch.cuda.current_device() not in gpus:
        torch.cuda.set_device(gpus[0])


def _find_obstacle(run: RunLifecycle, arguments: Mapping[str, Any]) -> str:
    """Return why ``method=auto`` cannot compress the gradients of a DDP with these arguments, or nothing."""
    group = arguments.get("process_group")
    if arguments.get("device_mesh") or (group is not None and group.size() != dist.get_world_size()):
        return "DDP over a group of its own"
    if arguments.get("skip_all_reduce_unused_params"):
        return "DDP's skip_all_reduce_unused_params"
    return features.find_compression_obstacle(run, arguments["module"])


class _ReplaceableCommHook:
    """A communication hook that can be replaced. DDP accepts only one, and a script may bring its own."""

    hooks: Sequence[tuple[Method, Any]] = ()  # at most one, with its state

    def reduce(self, bucket: Any) -> Any:
        hook, state = self.hooks[0]
        return hook(state, bucket)

    def __getstate__(self) -> dict[str, Any]:
        return {}  # DDP pickles its hooks, but its copy does not call them


class DDPPatches:
    """Patches DistributedDataParallel so that a plain DDP script uses the configured gradient averaging, such
    as int4.
    """

    def __init__(self, flags: DecentralFlagExtractor) -> None:
        self._flags = flags
        self._run: RunLifecycle | None = None
        self._settings = Settings()
        self._slots: MutableMapping[DistributedDataParallel, _ReplaceableCommHook] = (
            weakref.WeakKeyDictionary()
        )
        replace_method(DistributedDataParallel, "__init__", self._init_ddp)
        replace_method(DistributedDataParallel, "register_comm_hook", self._register_comm_hook)
        replace_method(Accelerator, "prepare_model", _prepare_accelerate_model)

    @property
    def has_wrapped_model(self) -> bool:
        """Whether the script has wrapped a model in DDP, so that hf_decentral's settings took effect."""
        return self._run is not None

    def _init_ddp(
        self, original: Method, model: DistributedDataParallel, /, *args: Any, **kwargs: Any
    ) -> None:
        if IS_DDP_MANAGED.get() or not dist.is_initialized():
            original(model, *args, **kwargs)
            return
        call = inspect.signature(original).bind(model, *args, **kwargs)
        _select_gpu_of(call.arguments["module"])
        self._run = self._run or self._create_run()
        handler = self._run.handler
        if self._settings.chooses_method:
            self._stay_stock_for(_find_obstacle(self._run, call.arguments))
        sized = any(call.arguments.get(name) for name in ("bucket_cap_mb", "bucket_cap_mb_list"))
        if not sized:
            call.arguments["bucket_cap_mb"] = choose_ddp_bucket_cap_mb(handler, call.arguments["module"])
        with replace_ddp_broadcast():
            original(*call.args, **call.kwargs)
        retire_synchronizers(model.module)  # Accelerate may have wrapped it before
        self._run.start(model, model.device)
        if not handler.uses_stock_all_reduce:
            slot = _ReplaceableCommHook()
            model.register_comm_hook(slot, comm_hook)
            self._slots[model] = slot
            handler.prepare_ddp(model)
        handler.prepare_model(model)

    def _create_run(self) -> RunLifecycle:
        """Check the settings, and create the gradient handler and lifecycle that all the script's models
        share. Collective.
        """
        # A script that gossips never needs it.
        from hf_decentral.sync.handlers.all_reduce import AllReduceHandler

        self._flags.export_flags_to_environment()
        run = default_to_all_reduce(resolve_settings({}))
        workers = dist.get_world_size()
        if run.lighthouse:
            raise make_loop_not_fault_tolerant_error()
        refuse_same_batch_in_loop(run, workers)
        if run.strategy.uses_gossip:
            given = f"topology={run.topology!r} ({dict(run.sources)['topology']}) was given to a DDP script"
            raise make_refusal(GOSSIP, "a DDP script", given)
        config = build_sync_config(run, workers)
        check_workers_agree(config, run.topology, messages.gather, method=run.method)
        _warn_if_no_shared_filesystem()
        self._settings = run
        register_optimizer_step_pre_hook(self._register_optimizer)
        return RunLifecycle(AllReduceHandler(config), run)

    def _stay_stock_for(self, obstacle: str) -> None:
        if obstacle and self._run is not None:
            self._settings = features.stay_stock(self._run, self._settings, obstacle)

    def _register_comm_hook(
        self, original: Method, model: DistributedDataParallel, state: Any, hook: Method
    ) -> None:
        slot = self._slots.get(model)
        if slot is not None and absorb_torch_hook(slot.hooks, state, hook):
            return
        if self._run is not None and model in self._run.handler.models:  # the script's own call
            self._run.report.discard_statistics()  # its traffic is unknown
            if slot is not None and hook is not comm_hook and self._settings.chooses_method:
                self._stay_stock_for(SCRIPT_HOOK)
            elif slot is not None and hook is not comm_hook:
                warn_once("The averaging is not used: the script registers its own communication hook.")
                config = self._run.handler.config  # nor is the format's default look-ahead
                self._run.handler.config = replace(config, look_ahead=config.look_ahead or 0.0)
        if slot is None:
            original(model, state, hook)
        else:
            slot.hooks = [(hook, state)]

    @_disable_dynamo
    def _register_optimizer(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self._run is None:
            return
        handler = self._run.handler
        if optimizer not in handler.optimizers and find_trained_models(optimizer, handler.models):
            handler.prepare_optimizer(optimizer, handler.models)
            self._run.report.announce_loop_optimizers(*handler.optimizers)
        self._run.print_pending_warnings()
