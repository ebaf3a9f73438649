"""The backend of processes that each hold the full model: one alone, or several under DDP."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import cache, wraps
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD
from accelerate.utils import (
    DistributedDataParallelKwargs,
    DynamoBackend,
    is_compiled_module,
)
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError
from hf_decentral.job.checkpoint.stock_files import StockFiles
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import NodeBackend
from hf_decentral.sync.allreduce.reducer.wrapper import wrap_without_reducer
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.initial_weights import replace_ddp_broadcast
from hf_decentral.utils.patching import Method, temporarily_set_attributes

if TYPE_CHECKING:
    from hf_decentral.sync.transport.nodes import Node


class DDPBackend(NodeBackend):
    """Wraps models in DDP over all processes, inside a node that gossips as one worker, or in name only."""

    files_class = StockFiles
    has_full_weights = True

    def check_settings(self, settings: Settings) -> None:
        """Accept all settings."""

    def connect(self, handler: SyncHandler, settings: Settings) -> None:
        """Take the run's handler, and refuse Accelerate's ``LocalSGD`` beside gossip or compression."""
        super().connect(handler, settings)
        if not handler.uses_stock_all_reduce and self._accelerator.num_processes > 1:
            _guard_local_sgd().add(self._accelerator)

    def prepare_model(self, original: Method, model: nn.Module, **options: Any) -> Any:
        """Prepare a model for training, with the DDP wrapper that the handler needs. Collective."""
        accelerator = self._accelerator
        handler = self._handler
        wraps_in_ddp = handler.ddp.is_used
        ddp_kwargs = accelerator.ddp_handler  # it is read this late, since a Trainer sets it after attach()
        is_trainable = any(p.requires_grad for p in model.parameters())  # DDP refuses a frozen model
        wrapping: AbstractContextManager[None] = replace_ddp_broadcast()
        if handler.node is not None:
            wraps_in_ddp = is_trainable
            ddp_kwargs = _build_node_ddp_kwargs(handler.node, ddp_kwargs)
        elif wraps_in_ddp and not handler.uses_stock_all_reduce:
            ddp_kwargs = build_ddp_kwargs(handler, ddp_kwargs, model)
        elif not wraps_in_ddp and is_trainable and self.workers > 1 and not self._settings.same_batch:
            wraps_in_ddp = True  # gossip needs no wrapper, but a script for DDP expects one
            wrapping = wrap_without_reducer()
            ddp_kwargs = None  # whose communication hook would need a reducer
        compiles = accelerator.state.dynamo_plugin.backend != DynamoBackend.NO
        if (wraps_in_ddp and self.workers > 1) or (compiles and not is_compiled_module(model)):
            self._clear_already_prepared_flag(model)
        with temporarily_set_attributes(accelerator, ddp_handler=ddp_kwargs), wrapping:
            return original(model, evaluation_mode=not wraps_in_ddp, **options)

    def _clear_already_prepared_flag(self, model: nn.Module) -> None:
        """Clear the "already prepared" mark of an evaluated model, so that it gets DDP and torch.compile."""
        if any(isinstance(module, DistributedDataParallel) for module in (model, *model.modules())):
            return
        if vars(model).pop("_is_accelerate_prepared", False) and model in self._accelerator._models:
            self._accelerator._models.remove(model)

    def average_optimizer_state(self, optimizer: Optimizer) -> None:
        """Give all workers the mean of their moments, of which each may lack some. Collective."""
        from hf_decentral.sync.gossip import consensus  # only gossip needs it

        consensus.average_optimizer_state(optimizer, self._handler.messages.transport, divides=False)

    def get_worker_group(self) -> Any:
        """Return the node's process group, if the node is one worker."""
        return self._handler.node and self._handler.node.group

    def list_rescue_ranks(self) -> Sequence[int]:
        """Return this rank, or those of a node that is one worker."""
        return self._handler.node.ranks if self._handler.node else [self._accelerator.process_index]

    def can_share_samples(self, same_batch: bool) -> bool:
        """Return True, since a pass needs no other process."""
        return True


def choose_ddp_bucket_cap_mb(handler: SyncHandler, model: nn.Module) -> float | None:
    """Return a default DDP ``bucket_cap_mb`` for this model, or None to keep torch's. Collective."""
    from hf_decentral.sync.handlers.all_reduce import AllReduceHandler, may_span_multiple_hosts

    config = handler.config
    between_hosts = isinstance(handler, AllReduceHandler)
    # Until auto quantizes, it keeps the buckets of the stock job, on which the rounding depends.
    if (
        handler.uses_stock_all_reduce
        or (config.averaging == AUTO_FORMAT and not handler.replicas_differ)
        or (
            not may_span_multiple_hosts(handler.messages.find_worker_hosts())
            if between_hosts
            else config.averaging == "plain"
        )
    ):
        return None
    from hf_decentral.sync.allreduce.buckets import suggest_bucket_mb  # plain All-Reduce loads no codec

    # Torch's own buckets overlap little with backward. Unless quantized, each costs a collective, and
    # torch.compile needs 1 MB.
    floor = 0 if between_hosts and is_quantized(config.averaging) else 1
    return max(floor, min(config.bucket_mb, suggest_bucket_mb(model)))


def build_ddp_kwargs(
    handler: SyncHandler, ddp_kwargs: DistributedDataParallelKwargs | None, model: nn.Module
) -> DistributedDataParallelKwargs:
    """Return the user's DDP arguments, extended so that ``handler`` installs its communication hook."""
    size = choose_ddp_bucket_cap_mb(handler, model)
    ddp_kwargs = ddp_kwargs or DistributedDataParallelKwargs()
    if size is not None and "bucket_cap_mb" not in ddp_kwargs.to_kwargs():
        ddp_kwargs = replace(ddp_kwargs, bucket_cap_mb=size)

    class Hooked(DistributedDataParallelKwargs):  # type: ignore[misc]
        def register_comm_hook(self, model: DistributedDataParallel) -> None:
            handler.prepare_ddp(model)
            super().register_comm_hook(model)

    return Hooked(**vars(ddp_kwargs))


def _build_node_ddp_kwargs(
    node: Node, ddp_kwargs: DistributedDataParallelKwargs | None
) -> DistributedDataParallelKwargs:
    """Return the user's DDP arguments for a wrapper that averages exact gradients inside a node."""

    class InsideNode(DistributedDataParallelKwargs):  # type: ignore[misc]
        def to_kwargs(self) -> dict[str, Any]:
            return {**super().to_kwargs(), "process_group": node.group}

        def register_comm_hook(self, model: DistributedDataParallel) -> None:
            model.broadcast_buffers = False  # under gossip, a forward pass waits for no other process

    # Under gossip a pass may differ from the last one. The buckets then also stay in one order, so that a
    # resumed run rounds its sums alike.
    fixed = {"static_graph": False, "find_unused_parameters": True}
    return InsideNode(**vars(ddp_kwargs or DistributedDataParallelKwargs()) | fixed)


@cache
def _guard_local_sgd() -> WeakSet[Accelerator]:
    """Make ``LocalSGD`` refuse the Accelerators in the returned set.

    It averages the weights by itself, so it would bypass compression, and add its traffic to gossip's.
    """
    refused: WeakSet[Accelerator] = WeakSet()
    original = LocalSGD.__enter__

    @wraps(original)
    def enter(local_sgd: LocalSGD) -> Any:
        plugin = getattr(local_sgd.accelerator, "_hf_decentral_plugin", None) if local_sgd.enabled else None
        if plugin is not None and plugin.settings.chooses_method:
            plugin.method_switch.stay_stock("Accelerate's LocalSGD")
        if (
            plugin is not None
            and not plugin.handler.uses_stock_all_reduce
            and local_sgd.accelerator in refused
        ):
            period = local_sgd.local_sgd_steps
            raise SettingsError(
                f"accelerate.LocalSGD with a period of {period} was given with gossip or compression",
                "it sends uncompressed weights by itself, which bypasses compression or adds to gossip",
                f"give it enabled=False, and keep its method with algorithm='local_sgd' and period={period}; "
                "or keep it as it is, with topology='allreduce' and averaging='plain'",
            )
        return original(local_sgd)

    LocalSGD.__enter__ = enter
    return refused
