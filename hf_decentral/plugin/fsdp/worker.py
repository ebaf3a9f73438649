"""Keep a sharded worker's gradients sharded while they accumulate, and check that its model fits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.optim import Optimizer

from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin import node_memory
from hf_decentral.plugin.fsdp.conversion import was_fsdp1
from hf_decentral.plugin.fsdp.mesh import NodeParallelism
from hf_decentral.plugin.fsdp.preparation import Fsdp1Preparation
from hf_decentral.plugin.fsdp.unused import UnusedParameters
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.method_wrappers import AcceleratorLayer, Method, install_wrappers, wraps_method


class ShardedWorker:
    """Adapts an Accelerator whose workers FSDP2 shards, under gossip or compression."""

    _handler = CurrentHandler()

    def __init__(self, accelerator: Accelerator, handler: SyncHandler, settings: Settings) -> None:
        self._accelerator = accelerator
        self._handler = handler
        self._settings = settings
        self._fsdp1 = Fsdp1Preparation(accelerator, handler) if was_fsdp1(accelerator) else None
        # Whole gradients let a step's passes use different parameters. same_batch promises that, and
        # a job with a declared mesh accumulates as it does under stock Accelerate.
        is_declared = not isinstance(accelerator.parallelism_config, NodeParallelism)
        if not (settings.same_batch or is_declared):
            install_wrappers(accelerator, _accumulate_in_shards)
            self._unused = UnusedParameters(accelerator, handler)

    def prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Check that the models fit a node, and run the Accelerator's ``prepare``. Collective."""
        if any(isinstance(item, nn.Module | Optimizer) for item in args):
            self._check_memory(args)
        return self._fsdp1.prepare(original, *args, **kwargs) if self._fsdp1 else original(*args, **kwargs)

    def _check_memory(self, items: Sequence[Any]) -> None:
        accelerator = self._accelerator
        models = [item for item in (*items, *accelerator._models) if isinstance(item, nn.Module)]
        model = nn.ModuleList(models)
        optimizer = next((item for item in items if isinstance(item, Optimizer)), None)
        optimized = get_params(optimizer) if optimizer else ()
        trained = {p for p in optimized if p.requires_grad} & set(model.parameters())
        copies = node_memory.count_state_copies(optimizer, self._settings)
        footprint = compute_footprint(accelerator, model, trained, copies)
        gpus = accelerator.num_processes // self._handler.config.workers
        capacity = node_memory.Capacity.read(accelerator.device)
        # A declared replica may span several hosts.
        places = self._handler.state.machines.places
        capacity = capacity._replace(host=capacity.host * max(1, len(set(places[:gpus]))))
        node_memory.warn_of_one_thread(footprint, gpus)
        node_memory.check_model_fits_node(
            footprint, gpus, capacity, self._handler.gather, "fsdp_offload_params: true"
        )


def compute_footprint(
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
