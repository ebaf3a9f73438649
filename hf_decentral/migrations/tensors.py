"""The upgrades of stored tensors. They stand apart because the launcher must start without torch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn, serialization

from hf_decentral.migrations import Record
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.utils.shard_reads import read_local_state


class _StandIn:
    """Takes the pickled attributes of a mesh, a spec or a placement."""

    def __init__(self, *_: Any) -> None: ...


@contextmanager
def replace_pickled_dtensors(path: Path, shard_class: type) -> Iterator[None]:
    """Return a context in which a file's pickled DTensors load as ``shard_class``, without torch's classes.

    Older workers' files hold them, and a pickled DeviceMesh opens only on the torch that wrote it.
    """
    package = "torch.distributed."
    allowed = serialization.get_safe_globals()
    others = [x for x in allowed if not str(getattr(x, "__module__", "")).startswith(package)]
    try:
        serialization.clear_safe_globals()
        serialization.add_safe_globals(others)
        for name in serialization.get_unsafe_globals_in_checkpoint(path):
            if name.startswith(package):
                stand_in = shard_class if name.endswith(".DTensor") else _StandIn
                serialization.add_safe_globals([(stand_in, name)])
        yield
    finally:
        serialization.clear_safe_globals()
        serialization.add_safe_globals(allowed)


def add_ddp_prefix(model: nn.Module, state_dict: Record, prefix: str, *_: Any) -> None:
    """Give weights DDP's names before a load. Up to 0.8.0, a gossiping model saved its bare names."""
    names = [name for name in state_dict if name.startswith(prefix)]
    if not any(name.startswith(f"{prefix}module.") for name in names):
        for name in names:
            state_dict[f"{prefix}module.{name.removeprefix(prefix)}"] = state_dict.pop(name)


def split_buffer_residual(residuals: Record, module: str, shapes: Mapping[str, Sequence[int]]) -> None:
    """Store an FSDP2 module's residual by parameter. Release 0.1 kept one for the module's whole buffer."""
    sizes = [math.prod(shape) for shape in shapes.values()]
    whole = residuals.pop(f"{module}:{sum(sizes)}", None)
    if whole is not None:
        residuals.update(zip(shapes, whole.split(sizes), strict=True))


# ---- streamed gossip, whose shared model was also the model file up to 0.8.0 ----


def restore_local_weights(stream: Record, params: Sequence[Tensor]) -> None:
    """Give a worker its own weights from a stream's state, where it has loaded those of the model file."""
    for index, (checksum, weights) in stream.get("local", {}).items():
        if index < len(params) and compute_tensor_checksum(params[index]) == checksum:
            to_local(params[index]).detach().copy_(weights)


def restore_shared_model(streams: Sequence[Record], folder: Path, models: Sequence[nn.Module]) -> bool:
    """Put back the values that streams have left to the model file; return False if that file has changed.

    Args:
        models: those that have loaded the model file.
    """

    @cache
    def index_shards() -> dict[int, Tensor]:
        weights = [x for model in models for x in read_local_state(model, keep_vars=True).values()]
        trained = [x for x in weights if isinstance(x, nn.Parameter) and x.requires_grad]
        return {compute_tensor_checksum(p): to_local(p).detach() for p in trained}

    @cache
    def index_rows(start: int, stop: int, shape: torch.Size) -> dict[int, Tensor]:
        params = (p for model in models for p in model.parameters() if type(p) is nn.Parameter and p.dim())
        candidates = (p.detach()[start:stop] for p in params)
        return {compute_tensor_checksum(rows): rows for rows in candidates if rows.shape == shape}

    for stream in streams:
        values = stream["values"]
        for k, source in stream.pop("in_model_file", {}).items():
            if isinstance(source, int):  # the checksum of a sharded weight
                found = index_shards().get(source)
            else:
                found = _read_rows(source, folder)
                if found is None:  # the models may have got the same weights from a file of another format
                    found = index_rows(*source["rows"], values[k].shape).get(source["checksum"])
            if found is None:
                return False
            values[k] = found.to("cpu", copy=True).reshape(values[k].shape)
    return True


def _read_rows(source: Record, folder: Path) -> Tensor | None:
    """Return the rows that a reference stands for; None if no model file has them any more."""
    # A script may have saved the same weights again, in other shards.
    for path in dict.fromkeys([folder / Path(source["decentral_file"]).name, *folder.glob("*.safetensors")]):
        with suppress(OSError, SafetensorError, IndexError), safe_open(path, "pt") as file:
            rows: Tensor = file.get_slice(source["tensor"])[slice(*source["rows"])]
            if compute_tensor_checksum(rows) == source["checksum"]:
                return rows
    return None
