"""Average the optimizer states in the workers' files, for a run that cannot give each worker its own.

Each replica is read by one process, and one parameter at a time, so that no process holds all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from accelerate import Accelerator
from torch import Tensor

from hf_decentral.job.checkpoint.folder import (
    WORKER,
    compute_checksum,
    describe_unreadable_checkpoint,
    list_ranks_by_worker,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.shards import (
    FLAT_STATE_KEY,
    MOMENTS_ARE_LOST,
    SavedShard,
    place_shards,
    read_state,
)
from hf_decentral.job.checkpoint.snapshot import State, select_local_shard
from hf_decentral.optimizers import conversion
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.processes import get_comm_device

_MOMENTUM = "momentum_buffer"
Replica = list[list[State]]  # for each of a worker's processes, the state of each optimizer


class _Entry(NamedTuple):
    """What one worker has saved for a parameter, without the values."""

    step: int
    shape: list[int]
    strides: list[int]
    dtype: str
    has_moments: bool  # or else only momentum


def list_replica_files(folder: Path) -> dict[int, list[Path]]:
    """Return the files of each saved worker for which this disk has all."""
    workers = list_ranks_by_worker(read_manifest(folder))
    files = {k: [folder / WORKER.format(rank) for rank in ranks] for k, ranks in enumerate(workers)}
    return {k: paths for k, paths in files.items() if all(path.is_file() for path in paths)}


def read_replica(paths: Sequence[Path]) -> Replica | None:
    """Return a worker's optimizer states, memory-mapped; None if they are damaged or cannot be averaged."""
    checksums = read_manifest(paths[0].parent)["crc32"]
    if any(path.name in checksums and compute_checksum(path) != checksums[path.name] for path in paths):
        return None
    states = (read_state(path, mmap=True) for path in paths)
    replica: list[Any] = [
        [] if MOMENTS_ARE_LOST in state else state.get("optimizers", []) for state in states
    ]
    return replica if all(replica) and all(map(can_average, replica[0])) else None


def can_average(state: State) -> bool:
    """Return whether an optimizer keeps only Adam's moments or momentum, sharded along at most one axis."""
    for group in state.get("param_groups", ()):
        for entry in filter(None, map(state["state"].get, group["params"])):
            if not (conversion.has_moments(entry, group) or entry.keys() == {_MOMENTUM}):
                return False
            tensor = entry.get("exp_avg", entry.get(_MOMENTUM))
            if not isinstance(tensor, Tensor) or not tensor.is_floating_point():
                return False
            if isinstance(tensor, SavedShard) and any(tensor.placements[:-1]):
                return False
    return "param_groups" in state and FLAT_STATE_KEY not in state


def _describe_entry(entry: State) -> _Entry:
    tensor = entry["exp_avg" if "exp_avg" in entry else _MOMENTUM]
    dtype = str(tensor.dtype).removeprefix("torch.")
    return _Entry(
        int(entry.get("step", 0)), list(tensor.shape), list(tensor.stride()), dtype, "exp_avg" in entry
    )


def average_states(
    states: Sequence[State],
    replicas: Sequence[Replica],
    gather: Callable[[Any], list[Any]] = lambda value: [value],
    add_up: Callable[[Tensor], Tensor] = lambda total: total,
    place: Callable[[int, int, Tensor], Tensor] = lambda _, __, tensor: tensor,
) -> list[State]:
    """Return ``states``, one for each optimizer, with the mean over all replicas in place of their moments.

    Workers that have skipped steps have other bias corrections, so the corrected moments are averaged.

    Args:
        replicas: those that this process has read.
        gather: returns a value of every process that takes part.
        add_up: returns the sum of a tensor over these processes.
        place: takes the number of an optimizer, that of its parameter, and a mean; returns what to keep.
    """
    means = []
    for number, state in enumerate(states):
        local = [
            [index, *_describe_entry(entry)]
            for replica in replicas
            for index, entry in replica[0][number]["state"].items()
            if entry and isinstance(index, int)
        ]
        saved: dict[int, list[_Entry]] = {}
        for index, *fields in (row for rows in gather(local) for row in rows):
            saved.setdefault(index, []).append(_Entry(*fields))
        entries = {}
        for group in state["param_groups"]:
            for index in filter(saved.__contains__, group["params"]):
                parts = [[shard[number]["state"].get(index) for shard in replica] for replica in replicas]
                used = [part for part in parts if part[0]]
                keep = partial(place, number, index)
                entries[index] = _average_entry(used, saved[index], group, add_up, keep)
        kept = {name: value for name, value in state.items() if name != FLAT_STATE_KEY}
        means.append(kept | {"state": entries})
    return means


def _average_entry(
    local: list[list[State]],
    saved: list[_Entry],
    group: State,
    add_up: Callable[[Tensor], Tensor],
    keep: Callable[[Tensor], Tensor],
) -> State:
    """Return one parameter's mean state, given the shards of each local replica and a summary of all."""
    latest = max(saved)
    dtype = getattr(torch, latest.dtype)
    shape = (2 if latest.has_moments else 1, *latest.shape)
    total = torch.zeros(shape, dtype=torch.promote_types(dtype, torch.float32))
    for shards in local:
        entry = place_shards([], *shards)
        total += torch.stack(
            conversion.read_moments(entry, group) if latest.has_moments else [entry[_MOMENTUM]]
        )
    # A fused optimizer needs the parameter's memory layout, such as channels_last.
    mean = [
        keep(torch.empty_strided(latest.shape, latest.strides, dtype=total.dtype).copy_(part))
        for part in add_up(total).div_(len(saved))
    ]
    if latest.has_moments:
        return conversion.write_moments(conversion.Moments(*mean), latest.step, group, dtype)
    return {_MOMENTUM: mean[0].to(dtype)}


def read_mean_states(
    folder: Path, states: Sequence[State], handler: SyncHandler, accelerator: Accelerator
) -> tuple[list[State], int]:
    """Return ``states`` with the mean moments of the saved workers, and how many it covers. Collective.

    A worker is left out if no disk has its files. Without any, the moments are empty.
    """
    files = list_replica_files(folder)
    readers = dict[int, int]()
    seen = handler.gather(list(files))
    for worker in sorted(set().union(*seen)):
        ranks = [rank for rank, workers in enumerate(seen) if worker in workers]
        readers[worker] = ranks[worker % len(ranks)]
    all_have_only_replica = len(readers) == 1 and all(seen)  # as after one of two machines was replaced
    if all_have_only_replica:
        readers = dict.fromkeys(readers, accelerator.process_index)

    def read() -> list[Replica]:
        assigned = (worker for worker, rank in readers.items() if rank == accelerator.process_index)
        return list(filter(None, (read_replica(files[worker]) for worker in assigned)))

    def add_up(total: Tensor) -> Tensor:
        if len(seen) > 1:
            rings.sum_(on_device := total.to(get_comm_device(accelerator.device)))
            total.copy_(on_device)
        return total

    params = [dict(enumerate(get_params(optimizer))) for optimizer in accelerator._optimizers]

    def place(number: int, index: int, mean: Tensor) -> Tensor:
        if number >= len(params) or index not in params[number]:
            return mean  # loading reports optimizers that do not fit
        handle = find_gossip_handle(accelerator._optimizers[number].optimizer)
        if handle is not None and (sliced := getattr(handle.slices, "moments", None)):
            return cast(Tensor, sliced.select_rows(params[number][index], mean))
        return cast(Tensor, select_local_shard(params[number][index], mean))

    replicas = run_on_all_ranks(handler.gather, read, describe_unreadable_checkpoint(folder))
    counts = handler.gather(len(replicas))
    if all_have_only_replica and all(counts):
        return average_states(states, replicas, place=place), 1
    with handler.translate_errors():
        means = average_states(states, replicas, handler.gather, add_up, place)
    return means, min(sum(counts), len(readers))
