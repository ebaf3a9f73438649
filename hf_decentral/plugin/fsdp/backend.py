"""The backend of FSDP: stock, or FSDP2 inside each replica of a device mesh."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from accelerate import Accelerator
from torch import Tensor, nn
from torch._compile import _disable_dynamo

from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin import node_memory
from hf_decentral.plugin.backend import BETWEEN, INSIDE, NodeBackend
from hf_decentral.plugin.fsdp import mesh
from hf_decentral.plugin.fsdp.conversion import was_fsdp1
from hf_decentral.plugin.fsdp.files import FsdpFiles
from hf_decentral.plugin.fsdp.worker import ShardedWorker, compute_footprint
from hf_decentral.plugin.sharded_start import replace_fsdp_broadcast
from hf_decentral.sync.allreduce.reducer.sharded import ShardedUsageCheck
from hf_decentral.sync.codecs.gradients.formats import PLAIN, is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.state import StockJob
from hf_decentral.sync.transport import messages
from hf_decentral.utils.combinations import FSDP2, NOT_STOCK, make_refusal
from hf_decentral.utils.method_wrappers import AcceleratorLayer, Method, install_wrappers, wraps_method


class FsdpBackend(NodeBackend):
    """Leaves the exchange between a mesh's replicas to the handler. Without replicas, FSDP is stock."""

    files_class = FsdpFiles
    _worker: ShardedWorker | None = None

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
        handler.state.stock = StockJob("FSDP", "FSDP's hybrid sharding in bf16")
        if not handler.uses_stock_all_reduce or was_fsdp1(self._accelerator):
            self._worker = ShardedWorker(self._accelerator, handler, settings)
        if settings.same_batch and self._accelerator.is_fsdp2:
            install_wrappers(self._accelerator, self._check_usage)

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

    def send_only_differing_weights(self) -> AbstractContextManager[None]:
        """Return a context in which FSDP2 sends no weights that all replicas have."""
        return replace_fsdp_broadcast(self._accelerator) if self._accelerator.is_fsdp2 else nullcontext()

    def prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Run the Accelerator's ``prepare``, which shards the models. Collective."""
        if has_model := any(isinstance(item, nn.Module) for item in args):
            self._usage = ShardedUsageCheck()
        with self.send_only_differing_weights(), self.shard_inside_replica() if has_model else nullcontext():
            return (
                self._worker.prepare(original, *args, **kwargs) if self._worker else original(*args, **kwargs)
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
    footprint = compute_footprint(accelerator, model, trained, node_memory.ADAM_COPIES)
    return node_memory.find_memory_obstacle(footprint, gpus, stock_gpus, accelerator.device)
