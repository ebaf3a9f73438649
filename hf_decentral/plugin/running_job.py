"""Describe a running job to the chooser, for ``topology="auto"`` and the report. No call is collective."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.optim import Optimizer

from hf_decentral.job.planner.assumed import (
    COMBINE_PASSES,
    STEP_PASSES,
    NominalClusterSpec,
    build_nominal_cluster_profile,
)
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ModelWorkload
from hf_decentral.job.planner.units import serialize_rate
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.allreduce.low_bit_rule import find_unmeasured_feature
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.parameters import get_full_shape, get_trainable_params, get_trainable_shards
from hf_decentral.sync.transport.tunnel import is_tunnelled

# A run does not count its micro-batches, so it suggests All-Reduce only if that wins without overlap.
_FORWARD_SHARE = 0.99
# These memory bandwidths are assumed for one thread, and for a whole host.
_THREAD_BYTES_PER_SECOND = 10e9
_HOST_BYTES_PER_SECOND = 150e9
_MAX_OFFLOADED_SHARE = 0.8  # an optimizer update on the CPU takes at most this share of a step


def read_job(state: RunState, optimizers: Sequence[Optimizer], hosts: Sequence[int]) -> Job:
    """Return a run's job without its step time, given the host of each worker that gossips."""
    params = [p for optimizer in optimizers for p in get_trainable_params(optimizer)]
    local_shards = [shard for optimizer in optimizers for shard in get_trainable_shards(optimizer)]
    processes = len(state.machines.places) or len(hosts)
    processes_per_replica = processes // (len(state.machines.hosts) or processes)
    parameter_bytes = max(1, processes_per_replica * sum(shard.nbytes for shard in local_shards))
    shapes = tuple(tuple(shape) for shape in map(get_full_shape, params) if shape.numel())
    has_matrices = any(len(shape) > 1 for shape in shapes)  # ZeRO's parameters are flat
    # A lower bound on the bandwidth already includes the latency.
    latency = 0.0 if state.link is None or state.link.is_lower_bound else state.round_trip / 2
    uses_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    about: dict[str, Any] = {}
    if local_shards:
        about["dtype"] = str(max(local_shards, key=torch.numel).dtype)
    has_measured_betas = state.find_betas_untested_below_4_bits() is None
    unmeasured = find_unmeasured_feature(list(state.trained_models), len(optimizers))

    return Job(
        len(hosts),
        Cluster(link=serialize_rate(state.get_link_bandwidth() or None), latency=latency, hosts=tuple(hosts)),
        ModelWorkload(parameter_bytes, _FORWARD_SHARE, shapes=shapes if has_matrices else ()),
        about=about,
        steps=state.planned_steps,
        is_fine_tuning=state.is_fine_tuning,
        is_measured_below_4_bits=has_measured_betas and not unmeasured,
        has_accumadam=all(issubclass(kind, AccumAdam) for kind in state.optimizer_types),
        gpus_per_worker=processes // len(hosts),
        is_sharded=processes_per_replica > 1,
        is_offloaded=uses_gpu and all(shard.is_cpu for shard in local_shards),
        is_relayed=is_tunnelled(),
    )


def read_gossiping_job(state: RunState, optimizers: Sequence[Optimizer]) -> Job:
    """Return the job of a run that gossips, between its nodes or between its processes."""
    hosts = range(len(state.nodes)) if state.nodes else state.machines.hosts
    return read_job(state, optimizers, hosts)


def add_step_time(job: Job, seconds: float) -> Job:
    """Return the job with a step that computes for ``seconds``.

    That time is divided among the passes and the update as ``plan`` divides it, unless the host updates.
    """
    figures = NominalClusterSpec(job.work.parameter_bytes / job.gpus_per_worker, step_seconds=seconds)
    gpu = build_nominal_cluster_profile(figures)
    update = gpu.work.local_seconds
    passes = gpu.cluster.distribution
    if job.is_offloaded:
        threads = job.gpus_per_worker * torch.get_num_threads()
        bandwidth = min(threads * _THREAD_BYTES_PER_SECOND, _HOST_BYTES_PER_SECOND)
        update = min(_MAX_OFFLOADED_SHARE * seconds, STEP_PASSES * job.work.parameter_bytes / bandwidth)
        passes = passes.scaled((seconds - update) / passes.mean)
    work = replace(job.work, local_seconds=update, combine_seconds=COMBINE_PASSES / STEP_PASSES * update)
    return replace(job, cluster=replace(job.cluster, compute=passes.spec_string), work=work)
