"""The released ``plugin.all_reduced.AllReduced``, implemented with the handlers that replaced it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch.distributed as dist

from hf_decentral.job.config.strategy import split_topology_and_switch_step
from hf_decentral.plugin.ddp_backend import build_ddp_kwargs
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.switch import (
    GossipThenAllReduceHandler,
    build_gossip_phase,
    schedule_global_average,
)
from hf_decentral.topology import build
from hf_decentral.topology.base import Hosts, Topology


class AllReduced:
    """Averages gradients with All-Reduce; kept for programs written against earlier releases.

    If ``begins`` is given, training uses gossip until that step and All-Reduce from then on.
    """

    def __init__(self, averaging: str, begins: int | None = None) -> None:
        self.begins = begins
        config = SyncConfig(dist.get_world_size() if dist.is_initialized() else 1, averaging)
        self._sync = (
            AllReduceHandler(config) if begins is None else GossipThenAllReduceHandler(config, dict, begins)
        )

    def _update_handler_config(self, **changes: Any) -> AllReduceHandler:
        self._sync.config = replace(self._sync.config, **changes)
        return self._sync

    @property
    def coded(self) -> list[QuantizedAllReduce]:
        """The quantized All-Reduce reducers, one for each prepared model."""
        return list(self._sync.quantized_reducers.values())

    def handler(self, own: Any, model: Any, hosts: Hosts, how: Mapping[str, Any]) -> Any:
        """Return the DDP keyword arguments with which an Accelerator should wrap the model."""
        hosts = hosts or tuple(range(self._sync.config.workers))
        sync = self._update_handler_config(
            hosts=hosts, bucket_mb=how["bucket_mb"], comm_timeout=how["comm_timeout"]
        )
        return build_ddp_kwargs(sync, own, model)

    def reduce_shards(self, model: Any, hosts: Hosts, timeout: float, axis: Any) -> None:
        """Make an FSDP model average its gradient shards across replicas with quantized All-Reduce."""
        hosts = hosts or tuple(range(axis.size()))
        self._update_handler_config(hosts=hosts, comm_timeout=timeout, mesh=axis).prepare_fsdp(model)

    def travel_as(self, dtype: Any) -> None:
        """Set the dtype in which gradients are sent, for counting the sent bytes."""
        self._sync._wire_dtype = dtype or self._sync._wire_dtype

    def rounds(self, schedule: str, workers: int, hosts: Hosts) -> Topology:
        """Build the gossip topology from ``schedule``, a string that names topologies and their steps.

        If the schedule switches to All-Reduce at some step, the topology's gossip ends there.
        """
        first, begins = split_topology_and_switch_step(schedule)
        return (
            build(first, workers, hosts)
            if begins is None
            else build_gossip_phase(first, begins, workers, hosts)
        )

    def follow(self, optimizer: Any, model: Any) -> None:
        """Make an optimizer switch from gossip to All-Reduce at step ``self.begins``; do nothing if the run
        has no such switch.
        """
        if self.begins is not None:
            schedule_global_average(self.begins, optimizer, model)
            self.watch(optimizer)

    def watch(self, optimizer: Any) -> None:
        """Register a hook that counts the gradient bytes sent in each step of an optimizer."""
        optimizer.register_step_post_hook(self._sync._count_gradient_bytes)

    def sent_bytes(self, workers: int) -> float:
        """Return the bytes that this process has sent."""
        return (
            sum(coded.sent_bytes for coded in self.coded)
            or self._update_handler_config(workers=workers).traffic.sent_bytes
        )
