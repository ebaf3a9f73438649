"""Give an exported checkpoint of streamed gossip the progress that its shared model lacks.

A checkpoint after a stop signal holds the shared model, which lags about one period behind the workers'
weights. Those are in the workers' files.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from hf_decentral.job.checkpoint import edits, mean_state
from hf_decentral.job.checkpoint.deduplication import list_stream_states
from hf_decentral.job.checkpoint.folder import (
    TRAINER_STATE,
    WORKER,
    UnusableCheckpointError,
    list_ranks_by_worker,
    read_manifest,
)
from hf_decentral.job.checkpoint.shards import SavedShard, place_shards, read_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import get_weights_filename
from hf_decentral.job.checkpoint.workers import has_differing_replicas
from hf_decentral.migrations import does_saved_model_lag

_UNCHANGED = "Its model is the checkpoint's."
_LAGS = (
    "Its model is the checkpoint's, which lags about one period of streamed gossip behind the workers. To "
    "get their progress, resume the run."
)


class WorkerMean:
    """The mean of the weights in the workers' files on this disk. Each tensor's mean is computed once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._means: dict[tuple[int, str], Tensor] = {}

    @cached_property
    def workers(self) -> list[list[State]]:
        """For each worker on this disk, the memory-mapped states of its processes."""
        files = mean_state.list_replica_files(self._folder)
        return [[read_state(path, mmap=True) for path in paths] for paths in files.values()]

    @cached_property
    def _distinct_workers(self) -> int:
        manifest = read_manifest(self._folder)
        return len(list_ranks_by_worker(manifest)) if has_differing_replicas(manifest) else 1

    def list_shapes(self, number: int) -> dict[str, torch.Size]:
        """Return the shapes of a model's floating-point tensors, by name."""
        weights = self.workers[0][0]["models"][number]
        return {
            name: x.shape for name, x in weights.items() if isinstance(x, Tensor) and x.is_floating_point()
        }

    def compute(self, number: int, name: str) -> Tensor:
        """Return the mean of one tensor of a model, in at least float32. The caller must not change it."""
        models = self.workers[0][0]["models"]
        key = (number % len(models), name)
        first = models[number][name]
        if key not in self._means:
            workers = self.workers[: self._distinct_workers]
            total = torch.zeros(first.shape, dtype=torch.float64)
            for worker in workers:
                holders = worker if isinstance(first, SavedShard) else worker[:1]
                total += place_shards([], *(process["models"][number].get(name) for process in holders))
            self._means[key] = total.div_(len(workers)).to(torch.promote_types(first.dtype, torch.float32))
        return self._means[key]

    def read_exact_weights(self, number: int, read_saved: Callable[[], State]) -> State:
        """Return a model's weights in float32; nothing if this disk lacks a worker, or they were edited.

        Args:
            read_saved: returns the checkpoint's model file, under the names that the model has.
        """
        has_all = len(mean_state.list_replica_files(self._folder)) >= self._distinct_workers
        if not has_all or _has_edited_weights(self._folder):
            return {}
        streams = list_stream_states(self.workers[0][0])
        has_caught_up = all(stream["has_caught_up"] for stream in streams)
        outer_lr = 1.0 if has_caught_up else _read_outer_lr(self.workers)
        if outer_lr != 1 and not any(map(does_saved_model_lag, streams)):
            return {}  # the model file has taken the outer step, which the workers' weights lack
        shared = read_saved() if outer_lr != 1 else {}
        means = {name: self.compute(number, name).float() for name in self.list_shapes(number)}
        for name in means.keys() & shared.keys():
            means[name] = _take_outer_step(means[name], shared[name], outer_lr)
        return means


def catch_up_model_files(folder: Path, staged: Path, mean: WorkerMean, rename: Callable[[str], str]) -> str:
    """Replace a lagging model in ``staged`` by the mean of the workers; return what to tell.

    Args:
        staged: a copy of the model files in ``folder``.
        rename: gives the name under which an adapter's file holds a tensor of the model.

    Raises:
        UnusableCheckpointError: the model lags, and a worker's file is on another disk.
    """
    workers = mean.workers
    if not workers:
        return _UNCHANGED
    streams = [stream for process in workers[0] for stream in list_stream_states(process)]
    if _has_edited_weights(folder) or not any(map(does_saved_model_lag, streams)):
        return _UNCHANGED
    ranks_by_worker = list_ranks_by_worker(read_manifest(folder))
    if len(workers) < len(ranks_by_worker):
        names = [WORKER.format(rank) for ranks in ranks_by_worker for rank in ranks]
        missing = [name for name in names if not (folder / name).is_file()]
        raise UnusableCheckpointError(f"the mean of all workers needs {', '.join(missing)}")
    saved = {path: read_weights_file(path) for path in staged.iterdir() if _is_weights_file(path)}
    means = {path: _select_means(folder, path.name, weights, mean, rename) for path, weights in saved.items()}
    found = sum(mean.numel() for weights in means.values() for mean in weights.values())
    if found < sum(z.numel() for each in streams for z in each["values"]):
        return _LAGS  # the files name some trained tensors otherwise than the model does
    outer_lr = _read_outer_lr(workers)
    if outer_lr != 1:
        for path, weights in means.items():
            for name, new in weights.items():
                weights[name] = _take_outer_step(new, saved[path][name], outer_lr)
    for path, weights in saved.items():
        _write_weights(weights | means[path], path)
    return f"Its model is the mean of {len(workers)} workers, since the checkpoint's lags."


def _read_outer_lr(workers: list[list[State]]) -> float:
    """Return the factor by which all streams would multiply the workers' differences."""
    streams = (stream for worker in workers for process in worker for stream in list_stream_states(process))
    return min(1.0 if stream.get("edited") else float(stream.get("gain", 1.0)) for stream in streams)


def _take_outer_step(mean: Tensor, shared: Tensor, outer_lr: float) -> Tensor:
    """Return the shared model's tensor after it has moved ``outer_lr`` times the way to the mean."""
    return mean.add((mean - shared).nan_to_num_(0.0), alpha=outer_lr - 1)  # inf - inf is NaN


def _has_edited_weights(folder: Path) -> bool:
    return any(map(edits.holds_weights, edits.find_edited_files(folder)))


def _find_model_number(folder: Path, file_name: str, models: int) -> int | None:
    """Return which of a worker's models a model file holds."""
    if (folder / TRAINER_STATE).is_file():
        return -1  # a reference model is prepared first
    for number in range(models):
        if file_name in (get_weights_filename(number, True), get_weights_filename(number, False)):
            return number
    return None


def _select_means(
    folder: Path, file_name: str, saved: State, mean: WorkerMean, rename: Callable[[str], str]
) -> dict[str, Tensor]:
    """Return the workers' mean of each floating-point tensor in ``saved``, the content of a model file."""
    if (number := _find_model_number(folder, file_name, len(mean.workers[0][0]["models"]))) is None:
        return {}
    means = {}
    for name, shape in mean.list_shapes(number).items():
        stored_name = name if name in saved else rename(name)
        old = saved.get(stored_name)
        if isinstance(old, Tensor) and old.is_floating_point() and old.shape == shape:
            means[stored_name] = mean.compute(number, name).to(old.dtype)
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
