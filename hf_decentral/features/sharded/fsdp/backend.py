"""The backend of FSDP: stock, or FSDP2 inside each replica of a device mesh."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.optim import Optimizer

from hf_decentral.features.sharded import node_memory
from hf_decentral.features.sharded.fsdp import mesh
from hf_decentral.features.sharded.fsdp.conversion import was_fsdp1
from hf_decentral.features.sharded.fsdp.files import FsdpFiles
from hf_decentral.features.sharded.fsdp.preparation import Fsdp1Preparation
from hf_decentral.features.sharded.fsdp.unused import UnusedParameters
from hf_decentral.features.sharded.fsdp.usage_check import ShardedUsageCheck
from hf_decentral.features.sharded.start import replace_fsdp_broadcast
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import BETWEEN, INSIDE, NodeBackend
from hf_decentral.sync.codecs.gradients.formats import PLAIN, is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.state import StockJob
from hf_decentral.sync.replicas.parameters import find_fsdp_modules, get_params
from hf_decentral.sync.transport import messages
from hf_decentral.utils.combinations import FSDP2, NOT_STOCK, make_refusal
from hf_decentral.utils.patching import AcceleratorLayer, Method, install_wrappers, wraps_method


class FsdpBackend(NodeBackend):
    """Leaves the exchange between a mesh's replicas to the handler. Without replicas, FSDP is stock."""

    files_class = FsdpFiles
    _fsdp1: Fsdp1Preparation | None = None

    def __init__(self, accelerator: Accelerator) -> None:
        self._usage = ShardedUsageCheck()
        config = accelerator.parallelism_config
        has_replicas = accelerator.is_fsdp2 and config and config.dp_replicate_enabled
        super().__init__(
            accelerator, "FSDP", accelerator.torch_device_mesh[BETWEEN] if has_replicas else None
        )

    def check_settings(self, settings: Settings) -> None:
        """Refuse settings that need full models."""
        super().check_settings(settings)
        strategy = settings.strategy
        averaging = settings.averaging
        if self.axis is not None and (
            settings.cluster or settings.write_cluster or strategy.switch_step is not None
        ):
            raise make_refusal(
                FSDP2, "a changing topology", f"FSDP2 was given topology={settings.topology!r}"
            )
        if not strategy.uses_gossip and averaging != PLAIN and not is_quantized(averaging):
            raise make_refusal(FSDP2, "All-Reduce in bf16", f"FSDP2 was given averaging={averaging!r}")

    def connect(self, handler: SyncHandler, settings: Settings) -> None:
        """Take the run's handler, and adapt the Accelerator unless the run is stock."""
        super().connect(handler, settings)
        handler.state.stock = StockJob("FSDP")
        accelerator = self._accelerator
        if was_fsdp1(accelerator):
            self._fsdp1 = Fsdp1Preparation(accelerator, handler)
        self._is_adapted = not handler.uses_stock_all_reduce or was_fsdp1(accelerator)
        # Whole gradients let a step's passes use different parameters. same_batch promises that, and
        # a job with a declared mesh accumulates as it does under stock Accelerate.
        is_declared = not isinstance(accelerator.parallelism_config, mesh.NodeParallelism)
        if self._is_adapted and not (settings.same_batch or is_declared):
            install_wrappers(accelerator, _accumulate_in_shards)
            self._unused = UnusedParameters(accelerator, handler)
        if settings.same_batch and accelerator.is_fsdp2:
            install_wrappers(accelerator, self._check_usage)

    @wraps_method(AcceleratorLayer.BACKEND, "backward")
    @_disable_dynamo
    def _check_usage(self, original: Method, loss: Tensor, **kwargs: Any) -> None:
        """Check that the processes which exchange gradients use the same parameters. Collective."""
        accelerator = self._accelerator
        handler = self._handler
        gather = (
            partial(messages.gather, group=self.get_worker_group())
            if handler.replicas_differ
            else handler.gather
        )
        self._usage.check_pass(accelerator._models, loss, accelerator.sync_gradients, gather)
        original(loss, **kwargs)

    def follow_handler(self, settings: Settings) -> None:
        """Average the prepared models' gradients again, if the run has left gossip. Collective."""
        super().follow_handler(settings)
        for model in self._accelerator._models:
            if find_fsdp_modules(model):
                self._handler.prepare_fsdp(model)

    def send_only_differing_weights(self) -> AbstractContextManager[None]:
        """Return a context in which FSDP2 sends no weights that all replicas have."""
        return replace_fsdp_broadcast(self._accelerator) if self._accelerator.is_fsdp2 else nullcontext()

    def prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Run the Accelerator's ``prepare``, which shards the models. Collective."""
        if has_model := any(isinstance(item, nn.Module) for item in args):
            self._usage = ShardedUsageCheck()
        with self.send_only_differing_weights(), self.shard_inside_replica() if has_model else nullcontext():
            if self._is_adapted and any(isinstance(item, nn.Module | Optimizer) for item in args):
                self._check_memory(args)
            if self._fsdp1:
                return self._fsdp1.prepare(original, *args, **kwargs)
            return original(*args, **kwargs)

    def _check_memory(self, items: Sequence[Any]) -> None:
        """Tell every node if the models will not fit one. Collective."""
        accelerator = self._accelerator
        models = [item for item in (*items, *accelerator._models) if isinstance(item, nn.Module)]
        model = nn.ModuleList(models)
        optimizer = next((item for item in items if isinstance(item, Optimizer)), None)
        optimized = get_params(optimizer) if optimizer else ()
        trained = {p for p in optimized if p.requires_grad} & set(model.parameters())
        copies = node_memory.count_state_copies(optimizer, self._settings)
        footprint = _compute_footprint(accelerator, model, trained, copies)
        gpus = accelerator.num_processes // self._handler.config.workers
        capacity = node_memory.Capacity.read(accelerator.device)
        # A declared replica may span several hosts.
        places = self._handler.state.machines.places
        capacity = capacity._replace(host=capacity.host * max(1, len(set(places[:gpus]))))
        node_memory.warn_of_one_thread(footprint, gpus)
        node_memory.check_model_fits_node(
            footprint, gpus, capacity, self._handler.gather, "fsdp_offload_params: true"
        )

    @contextmanager
    def shard_inside_replica(self) -> Iterator[None]:
        """Return a context that hides other replicas from FSDP2, if the handler joins them. Collective."""
        accelerator = self._accelerator
        config = self._accelerator.parallelism_config
        policy = getattr(accelerator.state.fsdp_plugin, "mixed_precision_policy", None)
        if self.axis is None or not self._handler.replaces_fsdp_all_reduce(
            getattr(policy, "reduce_dtype", None)
        ):
            yield
            return
        kind = type(config)
        known = len(accelerator._models)
        config.__class__ = type(kind.__name__, (kind,), {"fsdp_dim_names": (INSIDE,)})
        try:
            yield
        finally:
            config.__class__ = kind
        for model in accelerator._models[known:]:
            self._handler.prepare_fsdp(model)

    def prepare_model(self, original: Method, model: nn.Module, **options: Any) -> Any:
        """Shard an FSDP1 script's model too, which for FSDP2 only ``prepare`` does. Collective."""
        if was_fsdp1(self._accelerator):
            return self._accelerator.prepare(model)
        return super().prepare_model(original, model, **options)

    def list_rescue_ranks(self) -> Sequence[int]:
        """Return the ranks of this replica, if only FSDP2 shards it."""
        if self.axis is None or self._accelerator.parallelism_config.tp_enabled:
            return ()
        ranks: list[int] = (
            self._accelerator.torch_device_mesh.mesh[self.axis.get_local_rank()].flatten().tolist()
        )
        return ranks

    def can_share_samples(self, same_batch: bool) -> bool:
        """Return whether the shares are equal, and only FSDP2 shards the model."""
        config = self._accelerator.parallelism_config
        is_data_parallel = config is None or config.non_data_parallel_size == 1
        return same_batch and self._accelerator.is_fsdp2 and is_data_parallel


def find_fsdp_obstacle(accelerator: Accelerator, model: nn.ModuleList, node_sizes: list[int]) -> str:
    """Raise what sharding inside these nodes would refuse, or return why ``method=auto`` avoids it."""
    if not accelerator.is_fsdp2:  # what a script needs of FSDP1's wrapper shows only once it trains
        return "FSDP1 instead of `fsdp_version: 2`"
    config = accelerator.parallelism_config
    if mesh.is_flat(config):
        mesh.check_sizes(node_sizes)
        gpus = node_sizes[0]
        stock_gpus = accelerator.num_processes
    elif config.dp_replicate_enabled:  # the job's mesh is kept
        gpus = stock_gpus = accelerator.num_processes // config.dp_replicate_size
    else:
        raise make_refusal(NOT_STOCK, "sharding across all processes")
    trained = {p for p in model.parameters() if p.requires_grad}
    footprint = _compute_footprint(accelerator, model, trained, node_memory.ADAM_COPIES)
    return node_memory.find_memory_obstacle(footprint, gpus, stock_gpus, accelerator.device)


def _compute_footprint(
    accelerator: Accelerator, model: nn.Module, trained: Set[Tensor], copies: int
) -> node_memory.Footprint:
    """Return a model's memory needs under FSDP2, with ``copies`` further values for each trained weight."""
    params = set(model.parameters())
    # Accelerate keeps trainable weights in fp32, unless the model has weights of 4 bits.
    is_upcast = accelerator.mixed_precision != "no" and not any(hasattr(p, "quant_state") for p in params)
    is_offloaded = isinstance(accelerator.state.fsdp_plugin.cpu_offload, CPUOffloadPolicy)
    return node_memory.Footprint(
        trained=sum(p.numel() for p in trained),
        frozen_bytes=sum(p.numel() * p.itemsize for p in params - trained),
        weight_bytes=torch.float32.itemsize if is_upcast else min((p.itemsize for p in trained), default=0),
        copies=copies,
        offloaded=node_memory.ALL_PARTS if is_offloaded else (),
    )


@wraps_method(AcceleratorLayer.BACKEND, "no_sync")
@contextmanager
def _accumulate_in_shards(original: Method, model: Any) -> Iterator[None]:
    """Postpone only the exchange between nodes. Accelerate would keep whole gradients on every GPU."""
    with original(model):  # its exit turns both flags below on again
        model.set_requires_gradient_sync(True)
        model.set_requires_all_reduce(False)
        yield
