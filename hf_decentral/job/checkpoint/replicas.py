"""Checkpoints that hold each worker's replica but not their mean, as saved after a signal under gossip.

Averaging would send the full model, which a slow link cannot do before the launcher kills the run. So the
mean is computed at load time, and only if the run does not resume each replica. Such a folder has no file
that ``from_pretrained`` reads. Its manifest lists the files of all processes, including those on other disks.

``push_to_hub``, ``--average_last`` and a subclass's ``save_model`` skip such a checkpoint, and save hooks see
one worker's weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import (
    NO_MODEL_NOTE,
    NODE_RANKS,
    REPLICAS,
    WORKER,
    UnusableCheckpointError,
    compute_checksum,
    describe_unreadable_checkpoint,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.shards import find_start, read_state
from hf_decentral.job.checkpoint.snapshot import ModelWeights, State, get_models
from hf_decentral.sync.gossip import stopping
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import is_dtensor, is_worker_local
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.processes import get_comm_device

_NOTE_TEXT = """A signal stopped this run. This folder holds each worker's own weights, but not their mean.
To get a model that from_pretrained reads, run: hf-decentral export THIS_FOLDER NEW_FOLDER
To resume, start the same command on all hosts with:

    Trainer             trainer.train(resume_from_checkpoint=True), or --resume_from_checkpoint true
    Accelerate loop     accelerator.load_state(THIS_FOLDER)
    pretrain_gpt2.py    --resume
"""


def has_multiple_gossip_workers(handler: SyncHandler) -> bool:
    """Return whether averaging the workers' weights requires sending the model over the network."""
    return bool(handler.handles) and handler.config.workers > 1


def must_save_without_averaging(handler: SyncHandler) -> bool:
    """Return whether this is the final save after a signal, which has no time to average the weights."""
    needs_mean = len(handler.streams) < len(handler.handles)
    return stopping.is_saving_after_signal() and has_multiple_gossip_workers(handler) and needs_mean


def describe_shard_layout(model: nn.Module) -> State:
    """Return what is needed to average this process's saved weights with the others' later.

    ``"private"`` lists the tensors that each worker keeps to itself. ``"cuts"`` gives, for each sharded
    tensor, the ``(dimension, shard index, shard count)`` of this process's slice.
    """
    tensors = {name: t for name, t in model.state_dict(keep_vars=True).items() if isinstance(t, Tensor)}
    cuts = {
        name: [
            (placement.dim, t.device_mesh.get_local_rank(axis), t.device_mesh.size(axis))  # type: ignore[attr-defined]
            for axis, placement in enumerate(t.placements)
            if placement.is_shard()
        ]
        for name, t in tensors.items()
        if is_dtensor(t)
    }
    return {"private": [name for name, t in tensors.items() if is_worker_local(t)], "cuts": cuts}


def gather_worker_file_checksums(writer: CheckpointWriter, processes: int) -> dict[str, Any]:
    """Gather the checksum of every worker's file, and return them as a manifest entry. Collective."""
    note = writer.path / NO_MODEL_NOTE
    writer.run_on_all_ranks(lambda: writer.is_writer and note.write_text(_NOTE_TEXT, encoding="utf-8"))
    sums = writer.gather_checksums()
    return {REPLICAS: {name: sums[name] for name in map(WORKER.format, range(processes))}}


def read_averaged_weights(folder: Path, handler: SyncHandler, accelerator: Accelerator) -> list[State]:
    """Read all workers' saved weights, and return their average for each model. Collective.

    A process gets only its shards. Each file must be on the disk of some process.
    Nothing is sent if every process sees them all.

    Raises:
        CheckpointError: on every worker, if a file is on no disk or is damaged.
    """
    manifest = read_manifest(folder)
    names = list(manifest[REPLICAS])
    here = [k for k, name in enumerate(names) if (folder / name).is_file()]
    seen = handler.gather(here)
    readers = {k: rank for rank, files in reversed(list(enumerate(seen))) for k in files}
    if missing := [name for k, name in enumerate(names) if k not in readers]:
        raise CheckpointError(
            f"{folder} was saved on a signal, without the mean, and no host has {', '.join(missing)}",
            f"the mean of its {manifest['workers']} workers needs the files of all; nothing was loaded",
            "copy those files into that folder on any host, or resume with the same workers on the same "
            "hosts, or name an earlier checkpoint",
        )
    everywhere = all(len(files) == len(names) for files in seen)
    workers_to_read = [k for k in here if everywhere or readers[k] == accelerator.process_index]

    add_files = partial(_add_weights, folder, min(here, default=0), workers_to_read)
    sums = run_on_all_ranks(handler.gather, add_files, describe_unreadable_checkpoint(folder))
    device = None if everywhere else get_comm_device(accelerator.device)
    with handler.translate_errors():
        return [_keep_local(total.iter_means(device), k, accelerator) for k, total in enumerate(sums)]


def _keep_local(means: Iterator[tuple[str, Any]], number: int, accelerator: Accelerator) -> State:
    if number < len(models := get_models(accelerator)):
        return ModelWeights.find(models[number]).select_local_state(means)
    # A Trainer loads an unsharded model before it prepares it. The host would hold a copy for each GPU.
    return {name: x.to(accelerator.device) if isinstance(x, Tensor) else x for name, x in means}


def average_local_weights(folder: Path) -> list[State]:
    """Return the average of the saved weights for each model, from a folder with every worker's file."""
    processes = range(len(read_manifest(folder)[REPLICAS]))
    return [dict(total.iter_means(None)) for total in _add_weights(folder, 0, processes)]


def _add_weights(folder: Path, template: int, processes: Iterable[int]) -> list[_StateDictAverager]:
    """Return each model's sum over some saved processes. The file of ``template`` gives the shapes."""
    manifest = read_manifest(folder)
    # Of a DDP node, only the first process has saved the weights.
    holders = [ranks[0] for ranks in manifest.get(NODE_RANKS, ())] or list(range(manifest["processes"]))
    first = _read_verified_worker_state(folder, manifest, template)
    sums = [
        _StateDictAverager(*model, len(holders), manifest["workers"])
        for model in zip(first["models"], first["layouts"], strict=True)
    ]
    for k in filter(holders.__contains__, processes):
        state = first if k == template else _read_verified_worker_state(folder, manifest, k)
        for total, values, layout in zip(sums, state["models"], state["layouts"], strict=True):
            total.add(holders.index(k), values, layout)
    return sums


def _read_verified_worker_state(folder: Path, manifest: dict[str, Any], process_index: int) -> State:
    """Return the saved state of one process, after verifying its checksum."""
    path = folder / WORKER.format(process_index)
    if compute_checksum(path) != manifest[REPLICAS][path.name]:
        raise UnusableCheckpointError(f"{path.name} is damaged, or comes from another save")
    return read_state(path, mmap=True)


class _StateDictAverager:
    """Sums one model's weights over the saved processes, in float64 so that equal weights stay exact.

    Integer tensors and worker-local parameters are taken from the first worker, as in a regular checkpoint.
    """

    def __init__(self, like: State, layout: State, processes: int, workers: int) -> None:
        self._like = like
        self._layout = layout
        self._processes = processes
        self._workers = workers
        self._added: list[tuple[int, State, State]] = []

    def add(self, process: int, values: State, layout: State) -> None:
        """Include the memory-mapped weights of one process."""
        self._added.append((process, values, layout))

    def iter_means(self, all_reduce_device: torch.device | None) -> Iterator[tuple[str, Any]]:
        """Yield each name with its mean on the CPU, so that only one sum is held at a time.

        If ``all_reduce_device`` is a device, the sums of all processes are first all-reduced on it.
        """
        for name, like in self._like.items():
            yield name, self._average(name, like, all_reduce_device) if isinstance(like, Tensor) else like

    def _average(self, name: str, like: Tensor, all_reduce_device: torch.device | None) -> Tensor:
        exact = not (like.is_floating_point() or like.is_complex())
        wide = torch.int64 if exact else torch.complex128 if like.is_complex() else torch.float64
        total = torch.zeros(like.shape, dtype=wide)
        shards = prod(count for _, _, count in self._layout["cuts"].get(name, ()))
        if find_start(like) is not None:
            shards = self._processes // self._workers
        processes = shards if exact or name in self._layout["private"] else self._processes
        for process, values, layout in self._added:
            if process < processes:
                _add_shard(total, values[name], layout["cuts"].get(name, ()))
        if all_reduce_device is not None:
            total = total.to(all_reduce_device)
            rings.sum_(total)
        return (total.div_(processes // shards) if processes > shards else total).to("cpu", like.dtype)


def _add_shard(total: Tensor, saved: Tensor, cuts: Iterable[tuple[int, int, int]]) -> None:
    shard: Any = getattr(saved, "local", saved)  # of a SavedShard
    if (start := find_start(saved)) is not None:
        total = total.view(-1)[start : start + len(shard)]
    for dim, index, count in cuts:
        size = total.shape[dim]
        total = total.narrow(dim, min(size, index * -(-size // count)), shard.shape[dim])
    if shard.numel():
        total += shard.to(total.dtype)
