"""Tell every node, in GB, if a model will not fit one node, whichever library shards it.

The figures leave out activations, so they are too low for almost any run. Yet a trainable parameter that no
pass uses gets no gradient and no moments. So only weights that do not fit are refused, and the rest warns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import psutil
import torch
from torch.optim import Adam, Optimizer

from hf_decentral.errors import LaunchError
from hf_decentral.job.config.settings import Settings
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.utils.log import warn_once

Part = Literal["weights", "gradients", "optimizer"]
"""The optimizer's part includes master weights and gossip's buffers."""

ALL_PARTS: tuple[Part, ...] = ("weights", "gradients", "optimizer")
_GOSSIP_COPIES = {PLAIN: 2, "bf16": 4, "fp16": 4}
ADAM_COPIES = 2
_COMPRESSION_COPIES = 2  # residuals, and the shards in which gradients accumulate
_KEPT_ROOM = 2 / 3
_EXPECTED = "each node holds the whole model, however many nodes there are"


@dataclass(frozen=True)
class Footprint:
    """What one replica of a model keeps in memory during training.

    Attributes:
        trained: the number of trainable parameters.
        frozen_bytes: the size of all other parameters.
        weight_bytes: the size of a trainable parameter, and of its gradient.
        master_bytes: the size of its master copy, if the optimizer updates one.
        copies: the further values for each trainable parameter; see :func:`count_state_copies`.
        sharded: the parts of which a GPU has only its share. Each GPU has all of the others.
        offloaded: the parts that are in the host's memory.
        update_elements: how many gradients a GPU flattens and casts for the optimizer at once, at most.
    """

    trained: int
    frozen_bytes: int = 0
    weight_bytes: int = 4
    master_bytes: int = 0
    copies: int = 0
    sharded: Collection[Part] = ALL_PARTS
    offloaded: Collection[Part] = ()
    update_elements: int = 0

    def count_node_bytes(self, parts: Iterable[Part], gpus: int) -> int:
        """Return the bytes that ``parts``, such as weights and gradients, take on a node of ``gpus`` GPUs."""
        state = self.master_bytes + self.copies * (self.master_bytes or self.weight_bytes)
        gradients = self.trained * self.weight_bytes
        update = min(self.trained, gpus * self.update_elements) * (self.weight_bytes + self.master_bytes)
        sizes = {
            "weights": gradients + self.frozen_bytes,
            "gradients": gradients,
            "optimizer": self.trained * state + update,
        }
        return sum(sizes[part] * (1 if part in self.sharded else gpus) for part in parts)


class Capacity(NamedTuple):
    """The bytes of a process's GPU, or None if it trains on the CPU, and of its host."""

    gpu: int | None
    host: int

    @classmethod
    def read(cls, device: torch.device) -> Capacity:
        """Return this process's capacity, whether or not it is in use. The host's includes swap space."""
        gpu = torch.cuda.get_device_properties(device).total_memory if device.type == "cuda" else None
        return cls(gpu, psutil.virtual_memory().total + psutil.swap_memory().total)


def count_state_copies(optimizer: Optimizer | None, settings: Settings) -> int:
    """Return how many values the optimizer and gossip keep for a parameter, counting only what is known."""
    moments = ADAM_COPIES if isinstance(optimizer, Adam | AccumAdam) else 0
    has_window = isinstance(optimizer, AccumAdam) and all(g["accum"] != 1 for g in optimizer.param_groups)
    # auto takes plain gossip only if that fits, and streamed gossip keeps its shared model on the host.
    may_stream = settings.has_auto_topology and not settings.is_explicitly_set("averaging")
    has_buffers = settings.strategy.uses_gossip and not may_stream
    return moments + has_window + has_buffers * _GOSSIP_COPIES.get(settings.averaging, 0)


def warn_of_one_thread(footprint: Footprint, gpus: int) -> None:
    """Warn if an offloaded optimizer has one thread, as launchers set it, on a node with cores for more."""
    cores = (psutil.cpu_count(logical=False) or 1) // gpus
    if "optimizer" in footprint.offloaded and torch.get_num_threads() == 1 and cores > 1:
        warn_once(
            "With CPU offload, each process updates and averages its weights on one thread. For faster "
            f"steps, put `OMP_NUM_THREADS={cores}` before each node's command."
        )


def check_model_fits_node(
    footprint: Footprint, gpus: int, capacity: Capacity, gather: Callable[[Any], list[Any]], offload_line: str
) -> None:
    """Warn on every node if training needs more memory than one of them has. Collective.

    Args:
        gpus: the number of processes on this node.
        gather: returns a value of every process of the run.
        offload_line: the library's setting that moves the state to the host, for the user to paste.

    Raises:
        LaunchError: on every node, if not even the weights fit.
    """
    own = [_describe_shortage(footprint, parts, gpus, capacity) for parts in (ALL_PARTS[:1], ALL_PARTS)]
    weights, training = (next(filter(None, found), "") for found in zip(*gather(own), strict=True))
    ways = ["train an adapter", "use larger nodes"]
    if capacity.gpu and not footprint.offloaded:
        ways.append(f"offload with `{offload_line}`")
    if footprint.copies > 2 and not weights:
        ways.append(
            "keep less state with AdamW, `decentral_topology: allreduce` and `decentral_averaging: int4`"
        )
    advice = f"{'; '.join(ways)}; or shard over all nodes, by leaving out the settings of hf-decentral"
    if weights:
        raise LaunchError(f"the model's weights alone need {weights}", _EXPECTED, advice)
    if training:
        warn_once(
            f"The model will not fit one node: without activations, training all its "
            f"{footprint.trained / 1e9:.3g} "
            f"billion trainable parameters needs {training}. Since {_EXPECTED}, {advice}."
        )


def find_memory_obstacle(stock: Footprint, gpus: int, stock_gpus: int, device: torch.device) -> str:
    """Return why ``method=auto`` cannot hold a replica on ``gpus`` GPUs, or an empty string.

    The activations are not known before the first step, but they fit into what the stock job leaves free.
    So the replica must leave most of that.

    Args:
        stock: the footprint of the stock job, which shards over ``stock_gpus`` GPUs.
    """
    capacity = Capacity.read(device)
    ours = replace(stock, copies=stock.copies + _COMPRESSION_COPIES)
    our_gpu, our_host = _count_process_bytes(ours, ALL_PARTS, gpus, capacity)
    stock_gpu, stock_host = _count_process_bytes(stock, ALL_PARTS, stock_gpus, capacity)
    rows = [(capacity.host / gpus, our_host, stock_host), (capacity.gpu or 0, our_gpu, stock_gpu)]
    fits = all(total - used >= _KEPT_ROOM * (total - stock_used) for total, used, stock_used in rows)
    return "" if fits else "a sharded model that does not fit one machine"


def _count_process_bytes(
    footprint: Footprint, parts: Collection[Part], gpus: int, capacity: Capacity
) -> tuple[float, float]:
    """Return the bytes that ``parts`` take for each of ``gpus`` processes, on its GPU and on the host."""
    on_host = {part for part in parts if capacity.gpu is None or part in footprint.offloaded}
    on_gpu = set(parts) - on_host
    return footprint.count_node_bytes(on_gpu, gpus) / gpus, footprint.count_node_bytes(on_host, gpus) / gpus


def _describe_shortage(footprint: Footprint, parts: Collection[Part], gpus: int, capacity: Capacity) -> str:
    """Return a phrase with the memory that ``parts`` need and that this node has; ``""`` if they fit."""
    gpu, host_share = _count_process_bytes(footprint, parts, gpus, capacity)
    host = host_share * gpus
    if capacity.gpu and gpu > capacity.gpu:
        return f"{gpu / 1e9:.1f} GB on each of a node's {gpus} GPUs, and one has {capacity.gpu / 1e9:.1f} GB"
    if host > capacity.host:
        return f"{host / 1e9:.1f} GB of host memory, and a node has {capacity.host / 1e9:.1f} GB"
    return ""
