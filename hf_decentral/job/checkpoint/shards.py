"""Store a DTensor as its plain local shard, since a pickled DeviceMesh opens only on the torch that wrote it.

In a file, a shard is ``{"decentral_shard": tensor, "shape": [16, 24], "placements": [{}, {"dim": 0}]}``.
ZeRO keeps ranges of the flattened parameters, whose shards have ``"placements": [{"start": 96}]``.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import load
from torch import Tensor, nn
from torch.utils._pytree import tree_any, tree_map, tree_map_only

from hf_decentral.migrations.tensors import replace_pickled_dtensors
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import is_dtensor, to_local
from hf_decentral.utils.shard_reads import read_local_state

MOMENTS_ARE_LOST = "moments_are_lost"  # in a loaded state whose optimizer.pt was deleted or replaced
_REFERENCE = "decentral_file"
# Each argument of a placement, with the class that it implies. Replicate has none.
_PLACEMENTS = {"split_factor": "_StridedShard", "dim": "Shard", "reduce_op": "Partial"}
State = dict[str, Any]
SHARD = "decentral_shard"
_START = "start"
ENGINE_KEY = "deepspeed_engine"
"""The key of DeepSpeed's counters, loss scale and schedule in an optimizer's saved state."""
FLAT_STATE_KEY = "deepspeed_flat_state"
"""The key of moments that cannot be split by parameter. They fit only the process that saved them."""


class SavedShard(Tensor):
    """A loaded shard. It has the shape and dtype of the full tensor, and supports no operation."""

    local: Tensor
    placements: list[dict[str, Any]]
    __torch_dispatch__: Any = classmethod(lambda *_, **__: NotImplemented)

    def __setstate__(self, state: Any) -> None:
        _, slots = state  # of a pickled DTensor
        self.local = slots["_local_tensor"]
        self.placements = _describe_placements(slots["_spec"])


def _describe_placements(owner: Any) -> list[dict[str, Any]]:
    return [{name: getattr(p, name) for name in _PLACEMENTS if hasattr(p, name)} for p in owner.placements]


def write_state(state: Any, path: Path) -> None:
    """Save a state that may hold DTensors."""

    def encode(item: Any) -> dict[str, Any]:
        local = to_local(item).detach()
        return {SHARD: local, "shape": list(item.shape), "placements": _describe_placements(item)}

    # tree_map drops the modules' versions from a state dict, so an unsharded state is left alone.
    if tree_any(is_dtensor, state):
        state = tree_map_only(is_dtensor, encode, state)
    # Given a path instead, torch would report a full disk as "unexpected pos".
    with path.open("wb") as file:
        torch.save(state, file)


def make_reference(file_name: str, index: int) -> dict[str, Any]:
    """Return what stands for one of the ``"items"`` in another file. :func:`read_state` puts it back."""
    return {_REFERENCE: file_name, "index": index}


def make_stock_reference(file_name: str, checksum: int) -> dict[str, Any]:
    """Return what stands for the moments in ``optimizer.pt``."""
    return {_REFERENCE: file_name, "checksum": checksum}


def _locate_referenced_file(reference: dict[str, Any], folder: Path) -> Path:
    """Return the file that a reference names, which always lies in the checkpoint's folder."""
    return folder / Path(reference[_REFERENCE]).name


def _follow_references(state: dict[str, Any], folder: Path, mmap: bool) -> dict[str, Any]:
    read = cache(lambda path: read_state(path, mmap)["items"])

    def is_reference(item: Any) -> bool:
        return isinstance(item, dict) and _REFERENCE in item and "index" in item

    def follow(reference: dict[str, Any]) -> Any:
        return read(_locate_referenced_file(reference, folder))[reference["index"]]

    if not tree_any(is_reference, state, is_reference):
        return state
    return dict(tree_map_only(is_reference, follow, state, is_reference))


def compute_moments_checksum(moments: dict[Any, Any]) -> int:
    """Return a checksum of the ``"state"`` in an optimizer's ``state_dict()``."""
    outline = tree_map_only(Tensor, lambda x: (compute_tensor_checksum(x), x.dtype, x.shape), moments)
    return zlib.crc32(repr(outline).encode())


def read_stock_moments(reference: dict[str, Any], folder: Path, mmap: bool) -> dict[Any, Any] | None:
    """Return the moments that a reference stands for; None if its file is gone or holds anything else."""
    with suppress(Exception):  # a script may have written any format
        moments: dict[Any, Any] = read_state(_locate_referenced_file(reference, folder), mmap)["state"]
        return moments if compute_moments_checksum(moments) == reference["checksum"] else None
    return None


def read_state(path: Path, mmap: bool = False) -> dict[str, Any]:
    """Return a saved state on the CPU, with a :class:`SavedShard` for each DTensor.

    An optimizer has no ``"state"`` if it has left its moments to a file that has changed since. That is no
    error here, since the weights are still of use.
    """

    def is_shard(item: Any) -> bool:
        return isinstance(item, dict) and SHARD in item

    def decode(item: Any) -> SavedShard:
        shard = Tensor._make_wrapper_subclass(SavedShard, item["shape"], dtype=item[SHARD].dtype)
        shard.local = item[SHARD]
        shard.placements = item["placements"]
        return shard

    with replace_pickled_dtensors(path, SavedShard):
        state: dict[str, Any] = load(path, map_location="cpu", mmap=mmap)
    state = _follow_references(state, path.parent, mmap)
    for optimizer in state.get("optimizers", ()):
        if _REFERENCE in optimizer.get("state", {}):
            moments = read_stock_moments(optimizer.pop("state"), path.parent, mmap)
            if moments is None:
                state[MOMENTS_ARE_LOST] = True
            else:
                optimizer["state"] = moments
    return tree_map_only(is_shard, decode, state, is_shard) if tree_any(is_shard, state, is_shard) else state


def clone_step_counts(state: Any) -> Any:
    """Return a loaded optimizer state in which each parameter has its own step count.

    A file may hold one tensor for several parameters, and each of them would advance it in every step.
    """
    return tree_map_only(Tensor, lambda x: x if x.dim() else x.clone(), state)


def place_shards(models: Sequence[nn.Module], *states: Any) -> Any:
    """Return a loaded state with DTensors on the mesh of ``models``, or full tensors if they have none.

    Args:
        states: this process's own state, or those of all processes of a replica, which are sharded again.
    """
    if not tree_any(lambda item: isinstance(item, SavedShard), states[0]):
        return states[0]
    from torch.distributed.tensor import DTensor, distribute_tensor, placement_types  # takes most of a second

    # FSDP2 reshards for this.
    weights = (item for model in models for item in read_local_state(model).values())
    mesh = next((item.device_mesh for item in weights if is_dtensor(item)), None)

    def build_placement(saved: dict[str, Any]) -> Any:
        kind = next((kind for name, kind in _PLACEMENTS.items() if name in saved), "Replicate")
        return getattr(placement_types, kind)(**saved)

    def place(first: Any, *others: Any) -> Any:
        if not isinstance(first, SavedShard):
            return first
        if find_start(first) is not None:
            return join_shards([first, *others])
        dim = first.placements[-1].get("dim")
        data = first.local if dim is None else torch.cat([shard.local for shard in (first, *others)], dim)
        if mesh is None:
            return data
        # The mesh has a first axis across the workers only where FSDP2 itself averages between them.
        placements = [build_placement(saved) for saved in [{}, *first.placements][-mesh.ndim :]]
        if others:
            return distribute_tensor(data, mesh, placements, src_data_rank=None).cpu()
        local = first.local.to(mesh.device_type, copy=True)  # it may be mapped from the file
        return DTensor.from_local(local, mesh, placements, shape=first.shape, stride=first.stride()).cpu()

    return tree_map(place, *states)


def encode_shard(values: Tensor, shape: Sequence[int], start: int) -> State:
    """Return the elements of a tensor from ``start`` on, as a file holds them."""
    return {SHARD: values, "shape": list(shape), "placements": [{_START: start}]}


def find_start(saved: Any) -> int | None:
    """Return where a loaded shard begins in its flattened tensor; None if it is no such range."""
    start: int | None = getattr(saved, "placements", [{}])[-1].get(_START)
    return start


def find_range(saved: Any, shape: Sequence[int], start: int, size: int) -> Tensor | None:
    """Return some elements of a whole tensor, or of an encoded or loaded shard; None if it lacks them."""
    if isinstance(saved, dict):
        values = saved[SHARD]
        saved_shape = saved["shape"]
        first = saved["placements"][-1][_START]
    else:
        values = getattr(saved, "local", saved)
        saved_shape = saved.shape
        first = find_start(saved) or 0
    found: Tensor = values.reshape(-1)[max(0, start - first) :][:size]
    fits = list(saved_shape) == list(shape) and len(found) == size and (first <= start or not size)
    return found if fits else None


def join_shards(shards: Sequence[Any]) -> Any:
    """Return the whole tensor if these loaded shards cover it, and otherwise the first shard."""
    if sum(shard.local.numel() for shard in shards) != shards[0].numel():
        return shards[0]
    return torch.cat([shard.local for shard in shards]).view(shards[0].shape)
