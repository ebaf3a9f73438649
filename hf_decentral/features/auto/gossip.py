"""List the ways in which a run could gossip, with their bytes and step ratios."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch.optim import Optimizer

from hf_decentral import topology as topologies
from hf_decentral.features.auto.engine import Candidate
from hf_decentral.job.planner import step_ratios, stream
from hf_decentral.job.planner.job import count_gossip_copies
from hf_decentral.job.planner.planning import USUAL_TOPOLOGY
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.allreduce.buckets import get_trainable_shapes
from hf_decentral.sync.allreduce.low_bit_rule import find_unmeasured_feature
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.transport.forwarded_ports import is_tunnelled
from hf_decentral.sync.transport.pinned import has_free_host_memory, read_spare_bytes
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.topology.base import Topology
from hf_decentral.topology.traffic import count_mean_model_copies_sent

_STREAM_BITS = 1.1  # for a parameter in a period, with the scales
# Multiples of the shortest period that the link allows. The clock shows if encoding needs a longer one.
_PERIOD_FACTORS = (1, 3, 9)
_ROUNDS = 12  # from which a topology's traffic is counted


class GossipJob:
    """The sizes of a run that gossips, or might. Creating it is collective.

    Args:
        hosts: that of each worker that would gossip.
        gather: returns a value of every process.
        current: the averaging with which the run gossips now, whose memory it has already.
    """

    def __init__(
        self,
        state: RunState,
        optimizers: Sequence[Optimizer],
        hosts: Sequence[int],
        gather: Callable[[Any], list[Any]],
        current: str = "",
    ) -> None:
        self._state = state
        self._hosts = tuple(hosts)
        self._current = current
        self._num_optimizers = len(optimizers)
        self._shards = [shard for optimizer in optimizers for shard in get_trainable_shards(optimizer)]
        self._local_bytes = sum(shard.nbytes for shard in self._shards)
        sizes = gather((self._local_bytes, sum(map(torch.numel, self._shards))))
        self._processes = len(sizes)
        self._replicas = len(state.machines.hosts) or len(sizes)
        self.model_bytes = max(1, sum(nbytes for nbytes, _ in sizes) // self._replicas)
        self._numel = max(1, sum(numel for _, numel in sizes) // self._replicas)

        models = list(state.trained_models)
        tokens = state.planned_steps * step_ratios.ASSUMED_GPU_TOKENS * self._processes
        self._training = step_ratios.Training(
            len(set(hosts)),
            len(hosts),
            state.planned_steps,
            tokens / self._numel,
            state.is_fine_tuning,
            all(issubclass(kind, AccumAdam) for kind in state.optimizer_types),
            find_adapter_rank(get_trainable_shapes(models[0])) if len(models) == 1 else 0,
        )

    def list_between_machines(self, compute: float, bandwidth: float) -> list[Candidate]:
        """Return the paper's gossip, the same in bf16, and the streams that fit the link and the step."""
        conditions = stream.StreamConditions(
            self._training.machines,
            self.model_bytes,
            self._payload_bytes,
            bandwidth,
            self._state.round_trip,
            compute,
            is_relayed=is_tunnelled(),
        )
        shortest = stream.fit_stream(conditions)
        streams = []
        for factor in _PERIOD_FACTORS:
            schedule = shortest._replace(period=factor * shortest.period)
            if conditions.machines <= 2:  # with owners, factors measured no better than signs
                schedule = stream.add_interval(schedule.period, schedule.delay)
            streams.append(self.describe(stream.TOPOLOGY, stream.format_stream(schedule)))
        if is_stream(self._current) and self._current not in (own.averaging for own in streams):
            streams.append(self.describe(stream.TOPOLOGY, self._current))
        return [*self.list_exact([USUAL_TOPOLOGY]), *streams]

    def list_exact(self, names: Sequence[str], averagings: Sequence[str] = ()) -> list[Candidate]:
        """Return gossip on those topologies that differ, by default in plain and in bf16."""
        if not averagings:
            can_halve = self.model_bytes > torch.bfloat16.itemsize * self._numel
            averagings = [formats.PLAIN, "bf16"] if can_halve else [formats.PLAIN]
        by_rounds = {self._build(name).rounds(_ROUNDS): name for name in reversed(names)}
        distinct = [name for name in names if name in by_rounds.values()]
        return [self.describe(name, averaging) for averaging in averagings for name in distinct]

    def describe(self, topology: str, averaging: str) -> Candidate:
        """Return one way to gossip as a candidate."""
        training = self._training
        mean_bytes = self.model_bytes * compute_ring_traffic_factor(training.optimizers)
        schedule = stream.find_schedule(topology, averaging)
        if schedule:
            messages = compute_ring_traffic_factor(training.machines)
            if is_tunnelled():
                messages = training.machines - 1
            sent_bytes = messages * self._payload_bytes / schedule.period
            ratio = step_ratios.estimate_stream_ratio(training, schedule.period)
            warm_up = schedule.delay + 1
        else:
            built = self._build(topology)
            copies = count_mean_model_copies_sent(built, built.rounds(_ROUNDS), averaging != formats.PLAIN)
            sent_bytes = copies * self._count_message_bytes(averaging)
            ratio = step_ratios.estimate_gossip_ratio(training, topology, averaging)
            warm_up = 2  # the first step has no exchange to wait for
        return Candidate(topology, averaging, sent_bytes, ratio, warm_up, mean_bytes, self._fits(averaging))

    def assume_worse_if_unmeasured(self, candidate: Candidate, has_known_optimizer: bool) -> Candidate:
        """Raise a candidate's step ratio unless it was measured for such a model, with such an optimizer."""
        if has_known_optimizer and self._has_measured_models:
            return candidate
        if is_stream(candidate.averaging):  # at worst, a machine learns nothing from the others
            return candidate._replace(step_ratio=max(candidate.step_ratio, self._training.machines))
        assumed = step_ratios.estimate_gossip_ratio(self._training, topology="")
        return candidate._replace(step_ratio=max(candidate.step_ratio, assumed))

    @cached_property
    def _has_measured_models(self) -> bool:
        return not find_unmeasured_feature(list(self._state.trained_models), self._num_optimizers)

    @property
    def _payload_bytes(self) -> float:
        return _STREAM_BITS * self._numel / 8

    def _build(self, topology: str) -> Topology:
        return topologies.build(topology, len(self._hosts), self._hosts)

    def _count_message_bytes(self, averaging: str) -> float:
        """Return the size of all weights in a format; 0 for another method, whose bytes rule nothing out."""
        if averaging == formats.PLAIN:
            return self.model_bytes
        bits = 16 if averaging == "bf16" else formats.QUANTIZED.get(averaging, 0)
        return bits * self._numel / 8

    def _fits(self, averaging: str) -> bool:
        if averaging == self._current or (is_stream(averaging) and is_stream(self._current)):
            return True
        if is_stream(averaging):  # its shared model is in the host's memory
            return has_free_host_memory(torch.float32.itemsize * sum(map(torch.numel, self._shards)))
        copies = count_gossip_copies(averaging) - (count_gossip_copies(self._current) if self._current else 0)
        share = self._local_bytes * len(self._hosts) / self._replicas  # a node's processes each send a slice
        device = self._shards[0].device if self._shards else torch.device("cpu")
        return copies * share <= read_spare_bytes(
            device, math.ceil(self._processes / self._training.machines)
        )
