"""Give an exported checkpoint of streamed gossip the progress that its shared model lacks.

A checkpoint from the middle of a run holds the shared model, which lags about one period behind the workers'
weights. Those are in the workers' files, of which a disk may have only its own.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from hf_decentral.job.checkpoint import edits, mean_state
from hf_decentral.job.checkpoint.deduplication import list_stream_states
from hf_decentral.job.checkpoint.folder import TRAINER_STATE, list_ranks_by_worker, read_manifest
from hf_decentral.job.checkpoint.shards import place_shards, read_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import get_weights_filename
from hf_decentral.job.checkpoint.workers import has_differing_replicas
from hf_decentral.sync.gossip.shared_model import is_close_enough

_UNCHANGED = "Its model is the checkpoint's."
_LAGS = (
    "Its model is the checkpoint's, which lags about one period of streamed gossip behind the workers. To "
    "get their progress, resume the run."
)


def catch_up_model_files(folder: Path, staged: Path, rename: Callable[[str], str]) -> str:
    """Replace a lagging model in ``staged`` by the mean of the workers on this disk; return what to tell.

    Args:
        staged: a copy of the model files in ``folder``.
        rename: gives the name under which an adapter's file holds a tensor of the model.
    """
    files = mean_state.list_replica_files(folder)
    workers = [[read_state(path, mmap=True) for path in paths] for paths in files.values()]
    if not workers:
        return _LAGS
    streams = [stream for process in workers[0] for stream in list_stream_states(process)]
    is_edited = any(map(edits.holds_weights, edits.find_edited_files(folder)))
    if is_edited or all(stream["has_caught_up"] for stream in streams):
        return _UNCHANGED
    replicas = [place_shards([], *(process["models"] for process in worker)) for worker in workers]
    saved = {path: read_weights_file(path) for path in staged.iterdir() if _is_weights_file(path)}
    means = {
        path: _average_matching(weights, [_select_model(models, path, folder) for models in replicas], rename)
        for path, weights in saved.items()
    }
    pairs = [(mean, saved[path][name]) for path in saved for name, mean in means[path].items()]
    if sum(mean.numel() for mean, _ in pairs) < sum(z.numel() for each in streams for z in each["values"]):
        return _LAGS  # the files name some trained tensors otherwise than the model does
    distance = sum(float(torch.dist(mean.float(), old.float())) ** 2 for mean, old in pairs)
    total = len(list_ranks_by_worker(read_manifest(folder)))
    progress = sum(stream["progress"] for stream in streams)
    if len(workers) < total and is_close_enough(distance, progress, total / len(workers)):
        return _UNCHANGED  # it has averaged out noise that a subset of the workers still has
    outer_lr = _read_outer_lr(workers)
    if outer_lr != 1 and len(workers) == total:  # with fewer workers, it would also multiply the noise
        for mean, old in pairs:
            mean.add_((mean - old).nan_to_num_(0.0), alpha=outer_lr - 1)  # inf - inf is NaN
    for path, weights in saved.items():
        _write_weights(weights | means[path], path)
    return f"Its model is the mean of {len(workers)} of the {total} workers, since the checkpoint's lags."


def read_exact_weights(folder: Path, number: int, read_saved: Callable[[], State]) -> State:
    """Return the workers' mean of a model in float32; nothing if this disk lacks some of them.

    Args:
        read_saved: returns the checkpoint's model file, under the names that the model has.
    """
    manifest, files = read_manifest(folder), list(mean_state.list_replica_files(folder).values())
    count = len(list_ranks_by_worker(manifest)) if has_differing_replicas(manifest) else 1
    if len(files) < count or any(map(edits.holds_weights, edits.find_edited_files(folder))):
        return {}
    workers = [[read_state(path, mmap=True) for path in paths] for paths in files[:count]]
    lags = not all(stream["has_caught_up"] for stream in list_stream_states(workers[0][0]))
    outer_lr = _read_outer_lr(workers) if lags else 1.0
    means, shared = {}, read_saved() if outer_lr != 1 else {}
    for name, first in workers[0][0]["models"][number].items():
        if isinstance(first, Tensor) and first.is_floating_point():
            mean = torch.zeros(first.shape, dtype=torch.float64)
            for worker in workers:
                mean += place_shards([], *(process["models"][number].get(name) for process in worker))
            mean /= count
            if name in shared:
                mean.add_((mean - shared[name]).nan_to_num_(0.0), alpha=outer_lr - 1)
            means[name] = mean.float()
    return means


def _read_outer_lr(workers: list[list[State]]) -> float:
    """Return the factor by which all streams would multiply the workers' differences."""
    streams = (stream for worker in workers for process in worker for stream in list_stream_states(process))
    return min(1.0 if stream.get("edited") else float(stream.get("gain", 1.0)) for stream in streams)


def _select_model(models: list[State], path: Path, folder: Path) -> State:
    """Return those of a worker's weights that a model file may hold."""
    if (folder / TRAINER_STATE).is_file():
        return models[-1]  # a reference model is prepared first
    for number, weights in enumerate(models):
        if path.name in (get_weights_filename(number, True), get_weights_filename(number, False)):
            return weights
    return {}


def _average_matching(saved: State, replicas: list[State], rename: Callable[[str], str]) -> dict[str, Tensor]:
    """Return the replicas' mean of each floating-point tensor that is also in ``saved``."""
    means = {}
    for name, first in replicas[0].items():
        stored_name = name if name in saved else rename(name)
        old = saved.get(stored_name)
        if isinstance(old, Tensor) and old.is_floating_point() and old.shape == first.shape:
            total = sum((replica[name].double() for replica in replicas[1:]), first.double())
            means[stored_name] = (total / len(replicas)).to(old.dtype).contiguous()
    return means


def _is_weights_file(path: Path) -> bool:
    return path.suffix in (".safetensors", ".bin") and edits.holds_weights(path.name)


def read_weights_file(path: Path) -> State:
    """Return the memory-mapped tensors of a safetensors file or a torch archive."""
    return load_file(path) if path.suffix == ".safetensors" else read_state(path, mmap=True)


def _write_weights(weights: State, path: Path) -> None:
    path.unlink()  # some of these tensors are mapped from it
    if path.suffix == ".safetensors":
        save_file(weights, path, metadata={"format": "pt"})
    else:
        torch.save(weights, path)
