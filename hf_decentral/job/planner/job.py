"""Describe a job to the chooser. The flags of ``plan``, a cluster file or a run's state fill it in."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner import step_ratios
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.assumed import count_workers_per_host, resize_cluster
from hf_decentral.job.planner.candidates import get_parameter_dtype
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_time
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.prices import find_given_ratio
from hf_decentral.job.planner.stream import find_schedule
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.sync.codecs.gradients.formats import PLAIN, SPLIT, SPLIT_BYTES_PER_ELEMENT
from hf_decentral.sync.gossip.averaging import is_stream

STATE_COPIES = 5
"""Weights, gradients, two moments, and either AccumAdam's window or DDP's buckets."""


@dataclass(frozen=True)
class Job(ClusterProfile):
    """A cluster and a model, with the run that is to train it.

    Attributes:
        steps, step_tokens: the run's length, and a step's tokens over all workers; 0 if they are unknown.
        gpus_per_worker: more than one if a worker is a node, whose step includes its GPUs' averaging.
        is_sharded: whether the GPUs of a node share one copy of the model.
        is_offloaded: whether that copy is in the host's memory.
        spare_bytes: a GPU's memory beyond its part of :data:`STATE_COPIES`.
        is_relayed: whether all traffic passes the first machine, as through ssh.
        given_ratios: the user's step ratios by name.
        is_measured_below_4_bits: whether the step ratios there hold for the model, the script and the betas.
    """

    steps: int = 0
    step_tokens: float = 0.0
    is_fine_tuning: bool = False
    has_accumadam: bool = True
    gpus_per_worker: int = 1
    is_sharded: bool = False
    is_offloaded: bool = False
    spare_bytes: float = math.inf
    is_relayed: bool = False
    given_ratios: Mapping[str, float] = field(default_factory=dict)
    is_measured_below_4_bits: bool = True

    @classmethod
    def from_profile(cls, profile: ClusterProfile, **facts: Any) -> Job:
        """Return the job of a cluster, or a copy of a job, with some fields replaced."""
        return cls(**vars(profile) | facts)

    @property
    def machines(self) -> int:
        """The number of hosts."""
        return len(set(self.hosts))

    @property
    def training(self) -> step_ratios.Training:
        """The facts of this job that step ratios depend on, such as its length and its optimizer."""
        parameters = self.work.parameter_bytes / get_parameter_dtype(self).itemsize
        gpus = self.workers * self.gpus_per_worker
        tokens = self.steps * (self.step_tokens or step_ratios.ASSUMED_GPU_TOKENS * gpus)
        return step_ratios.Training(
            self.machines,
            self.workers,
            self.steps,
            tokens / parameters,
            self.is_fine_tuning,
            self.has_accumadam,
            find_rank(self),
        )

    def estimate_step_ratio(self, topology: str, averaging: str) -> float:
        """Return the steps that a method needs for All-Reduce's loss, relative to All-Reduce."""
        if given := find_given_ratio(topology, averaging, self.given_ratios):
            return given
        if topology == ALLREDUCE:
            return step_ratios.estimate_format_ratio(self.training, averaging)
        if schedule := find_schedule(topology, averaging):
            return step_ratios.estimate_stream_ratio(self.training, schedule.period)
        return step_ratios.estimate_gossip_ratio(self.training, topology, averaging)

    def is_ratio_assumed(self, topology: str, averaging: str) -> bool:
        """Return whether a method's step ratio is given or assumed, and not measured in such runs."""
        is_given = find_given_ratio(topology, averaging, self.given_ratios) is not None
        return is_given or step_ratios.is_ratio_assumed(self.training, topology, averaging)

    def count_missing_bytes(self, topology: str, averaging: str) -> float:
        """Return the memory that each GPU lacks for gossip or ``split``. Other formats are taken to fit."""
        if averaging == SPLIT and not self.is_offloaded:
            size = self.work.parameter_bytes
            needed = SPLIT_BYTES_PER_ELEMENT * size / get_parameter_dtype(self).itemsize
            if self.is_sharded:  # it has neither AccumAdam's window nor DDP's buckets
                gpus = self.gpus_per_worker * min(count_workers_per_host(self))
                if self.has_accumadam:
                    needed -= size
                needed /= gpus
            return max(0.0, needed - self.spare_bytes)
        if topology == ALLREDUCE:
            return 0.0
        buffers = count_gossip_copies(averaging) * self.work.parameter_bytes / self.gpus_per_worker
        return max(0.0, buffers - self.spare_bytes)

    def fit_memory(self, gpu_bytes: float) -> Job:
        """Return the job on GPUs with ``gpu_bytes`` of memory each, with their spare memory filled in.

        The model is sharded if DDP would not fit, and offloaded if its shards would not fit either.
        """
        size = self.work.parameter_bytes
        gpus = min(count_workers_per_host(self))
        is_sharded = gpus > 1 and (self.is_sharded or STATE_COPIES * size > gpu_bytes)
        share = size / gpus if is_sharded else size
        if (STATE_COPIES - 1) * share > gpu_bytes:  # not even AdamW fits, so memory decides nothing
            return replace(self, is_sharded=is_sharded, is_offloaded=is_sharded)
        spare = gpu_bytes - STATE_COPIES * share  # only sharded All-Reduce needs less than streamed gossip
        return replace(self, is_sharded=is_sharded, spare_bytes=spare if is_sharded else max(0.0, spare))

    def merge_nodes(self) -> Job:
        """Return the job with each node as one worker, whose GPUs each encode and average a slice."""
        gpus = max(count_workers_per_host(self))
        cluster = self.cluster
        if gpus == 1:
            return self
        size = self.work.parameter_bytes
        step = cluster.distribution.mean + self.work.local_seconds + estimate_inside_seconds(self)
        if not self.is_sharded:  # the GPUs gather each other's slices
            step += 8 * (1 - 1 / gpus) * size / (parse_bit_rate(cluster.inside) or math.inf)
        work = replace(self.work.scaled(1 / gpus), parameter_bytes=size, shapes=self.work.shapes)
        compute = cluster.distribution.scaled((step - work.local_seconds) / cluster.distribution.mean)
        slowest = dict.fromkeys(self.hosts, 0.0)
        for worker, host in enumerate(self.hosts):
            slowest[host] = max(slowest[host], cluster.slow.get(worker, 1.0))
        slow = dict(enumerate(slowest.values()))
        cluster = replace(cluster, compute=compute.spec_string, slow=slow, hosts=None, alone=1.0)
        return replace(self, workers=self.machines, cluster=cluster, work=work, gpus_per_worker=gpus)


def count_gossip_copies(averaging: str) -> int:
    """Return how many copies of the weights gossip keeps on a worker's GPUs.

    Streamed gossip keeps none there, since its shared model is in the host's memory.
    """
    if is_stream(averaging):
        return 0
    return 2 if averaging == PLAIN else 4  # a codec adds its residual and its messages


def estimate_inside_seconds(profile: ClusterProfile) -> float:
    """Return the time that averaging gradients over its GPUs adds to the step of the largest machine."""
    node = resize_cluster(profile, 1, max(count_workers_per_host(profile)))
    if node.workers == 1:
        return 0.0
    step, _ = simulate_step_time(replace(node, cluster=replace(node.cluster, slow={})), SyncMethodSpec())
    return max(0.0, step - node.cluster.distribution.mean - node.work.local_seconds)
