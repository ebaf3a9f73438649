"""Read and write the checkpoint files of stock DeepSpeed, for any number of processes.

Each process has a file with its shard of each flat buffer. Stages 1 and 2 join a param group's parameters and
cut the result. Stage 3 cuts every parameter, and joins the shards. DeepSpeed's own converter is not used,
since it writes a second copy, which a job loads only after a change of its config.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hf_decentral.job.checkpoint.flat_shards import ENGINE_KEY, State
from hf_decentral.job.checkpoint.folder import UnusableCheckpointError

LATEST = "latest"
COUNTERS = ("global_steps", "global_samples", "skipped_steps")
LOSS_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_MODEL, _OPTIMIZER, _RANK = "mp_rank_00_model_states.pt", "mp_rank_00_optim_states.pt", "zero_pp_rank_{}_"
_ZERO = "optimizer_state_dict"
# The keys of the master weights and of the inner optimizer, by whether the stage is 3.
_KEYS = {
    False: ("single_partition_of_fp32_groups", "base_optimizer_state"),
    True: ("fp32_flat_groups", _ZERO),
}


def find_tag_folder(folder: Path, tag: Any = None) -> Path | None:
    """Return the subfolder with DeepSpeed's files, by default the latest, or None."""
    if tag is None and (folder / LATEST).is_file():
        tag = (folder / LATEST).read_text(encoding="utf-8-sig").strip()
    found = folder.glob(f"*/*{_OPTIMIZER}") if tag is None else (folder / str(tag)).glob(f"*{_OPTIMIZER}")
    parents = {path.parent for path in found}
    return parents.pop() if len(parents) == 1 else None


class ZeroReader:
    """Maps the files in a tag's folder, and reads ranges of single parameters from them.

    Attributes:
        engine: the first process's model file, with the counters and a script's ``client_state``.
        shapes: those of the trained parameters, by name.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.is_stage_3 = any(folder.glob(_RANK.format("*") + _MODEL))
        self.engine = self._load(_RANK.format(0) * self.is_stage_3 + _MODEL)
        self._ranks = range(self.engine["dp_world_size"])
        files = [self._load(_RANK.format(rank) + _OPTIMIZER)[_ZERO] for rank in self._ranks]
        self._masters, self._optimizers = ([file[key] for file in files] for key in _KEYS[self.is_stage_3])
        self._scaler = vars(files[0]["loss_scaler"]) if files[0].get("dynamic_loss_scale") else {}
        self.shapes: dict[str, torch.Size] = {}
        self._locations: dict[str, tuple[int, int]] = {}  # each parameter's buffer, and its offset there
        paddings = files[0].get("param_alignment_paddings")
        for buffer, shapes in enumerate(self.engine["param_shapes"]):
            offset = 0
            for k, (name, shape) in enumerate(shapes.items()):
                self.shapes[name], self._locations[name] = shape, (buffer, offset)
                offset += self._count_stored(name) + (paddings[buffer][k] if paddings else 0)

    def _load(self, name: str) -> Any:
        for path in self._folder.glob(f"*{name}"):  # bf16 adds a prefix
            return torch.load(path, "cpu", weights_only=False, mmap=True)  # a pickle, as DeepSpeed loads it
        raise UnusableCheckpointError(f"{name} is missing; each node needs the files of all processes")

    def _count_stored(self, name: str) -> int:
        return math.ceil(self.shapes[name].numel() / (len(self._ranks) if self.is_stage_3 else 1))

    def _read(self, flats: Sequence[Tensor], name: str, elements: slice) -> Tensor:
        _, offset = self._locations[name]
        if self.is_stage_3:
            flats, offset = [flat[offset:][: self._count_stored(name)] for flat in flats], 0
        return _cut(flats, offset + elements.start, elements.stop - elements.start)

    def read_master(self, name: str, elements: slice) -> Tensor:
        """Return some elements of a parameter's master weights."""
        return self._read([flats[self._locations[name][0]] for flats in self._masters], name, elements)

    def iter_frozen_weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the buffers, and the frozen parameters that were saved."""
        module, shapes = self.engine["module"], self.engine.get("frozen_param_shapes")
        aliases = self.engine.get("shared_params", {})
        for name in module if not self.is_stage_3 else self.engine["buffer_names"]:
            if name in module and aliases.get(name, name) not in self.shapes:
                yield name, module[name]
        if self.is_stage_3 and shapes:
            files = [
                self._load(_RANK.format(rank) + _MODEL)["frozen_param_fragments"] for rank in self._ranks
            ]
            for name, shape in shapes.items():
                yield name, _cut([file[name] for file in files], 0, shape.numel()).view(shape)

    def read_optimizer(self, groups: list[dict[str, slice]]) -> State:
        """Return an optimizer's state with some elements of each parameter, given by group and name."""
        first = self._optimizers[0]
        saved = [group for group in first["param_groups"] if group["params"]]
        members = [{n for n, (buffer, _) in self._locations.items() if buffer in g["params"]} for g in saved]
        if members != list(map(set, groups)):
            raise UnusableCheckpointError("its optimizer has other parameter groups than this job's")
        engine = {
            "counters": {name: self.engine[name] for name in COUNTERS},
            "loss_scale": {name: self._scaler[name] for name in LOSS_SCALE if self._scaler},
            "scheduler": self.engine["lr_scheduler"],
        }
        return {
            "state": {name: self._read_entry(name, own[name]) for own in groups for name in own},
            "param_groups": [group | {"params": list(own)} for group, own in zip(saved, groups, strict=True)],
            ENGINE_KEY: engine,
        }

    def _read_entry(self, name: str, elements: slice) -> State:
        buffer, _ = self._locations[name]
        entries = [optimizer["state"].get(buffer, {}) for optimizer in self._optimizers]
        entry = dict(entries[0])
        for key, value in entries[0].items():
            is_moment = torch.is_tensor(value) and value.dim()
            if isinstance(value, dict) or (is_moment and not value.is_floating_point()):
                raise UnusableCheckpointError("its quantized moments fit only the processes that saved them")
            if is_moment:
                entry[key] = self._read([moments[key] for moments in entries], name, elements)
        return entry


def _cut(tensors: Sequence[Tensor], start: int, size: int) -> Tensor:
    """Return a range of the concatenation of tensors, with zeros beyond its end."""
    result = tensors[0].new_zeros(size)
    for tensor in tensors:
        values = tensor.detach().reshape(-1)[max(0, start) : max(0, start + size)]
        result[max(0, -start) :][: len(values)] = values
        start -= tensor.numel()
    return result


class ZeroWriter:
    """Writes what the stock job would have saved.

    Args:
        layout: the model's entry in the manifest.
        weights: full tensors by name, in float32 if they are trained.
        optimizer: an unsharded state, by parameter name.
    """

    def __init__(self, layout: State, weights: State, optimizer: State, processes: int) -> None:
        self._layout, self._weights, self._optimizer, self._processes = layout, weights, optimizer, processes
        self._is_stage_3, self._dtype = layout["stage"] == 3, getattr(torch, layout["dtype"])
        self._groups = [list(self._iter_buffers(names)) for names in layout["groups"]]
        self._buffers = [names for group in self._groups for names in group]

    def _iter_buffers(self, names: list[str]) -> Iterator[list[str]]:
        if not self._is_stage_3:
            turns = self._processes if self._layout["round_robin_gradients"] else 1
            yield [name for turn in range(turns) for name in names[turn::turns]]
            return
        buffer, size = [], 0
        for name in names:
            buffer.append(name)
            size += math.ceil(self._weights[name].numel() / self._processes)
            if size >= self._layout["sub_group_size"] or name == names[-1]:
                yield buffer
                buffer, size = [], 0

    def _build_shard(self, tensors: list[Tensor], rank: int) -> Tensor:
        if self._is_stage_3:
            sizes = (math.ceil(x.numel() / self._processes) for x in tensors)
            return torch.cat([_cut([x], rank * n, n) for x, n in zip(tensors, sizes, strict=True)])
        size = 2 * math.ceil(sum(map(torch.numel, tensors)) / (2 * self._processes))  # aligned for NCCL
        return _cut(tensors, rank * size, size)

    def write(self, folder: Path) -> None:
        """Write all processes' files to a tag's folder."""
        scaler = self._build_loss_scaler()
        folder.mkdir(exist_ok=True)
        for rank in range(self._processes):
            prefix = _RANK.format(rank)
            if self._is_stage_3 or rank == 0:
                torch.save(self._build_model_file(rank), folder / (prefix * self._is_stage_3 + _MODEL))
            name = "bf16_" * (self._dtype == torch.bfloat16) + prefix + _OPTIMIZER
            torch.save({_ZERO: self._build_optimizer_file(rank, scaler)}, folder / name)
        (folder.parent / LATEST).write_text(folder.name, encoding="utf-8")

    def _build_loss_scaler(self) -> Any:
        from deepspeed.runtime.fp16.loss_scaler import CreateLossScaler

        scaler = CreateLossScaler(self._dtype, *self._layout["loss_scaler"])
        vars(scaler).update(self._optimizer[ENGINE_KEY]["loss_scale"])
        return scaler

    def _build_model_file(self, rank: int) -> State:
        layout, weights, engine = self._layout, self._weights, self._optimizer[ENGINE_KEY]
        module = dict(weights)
        for name in weights.keys() - set(layout["buffers"]):
            if self._is_stage_3 or name not in layout["frozen"]:
                module[name] = (torch.empty(0) if self._is_stage_3 else weights[name]).to(self._dtype)
        frozen = [name for name in layout["frozen"] if name not in layout["buffers"]]
        frozen = frozen if self._is_stage_3 and all(name in weights for name in frozen) else []
        return {
            **engine["counters"],
            "module": module,
            "buffer_names": layout["buffers"],
            "shared_params": {key: first for key, first in layout["keys"].items() if key != first},
            "param_shapes": [{name: weights[name].shape for name in names} for names in self._buffers],
            "frozen_param_shapes": {name: weights[name].shape for name in frozen} or None,
            "frozen_param_fragments": {name: self._build_shard([weights[name]], rank) for name in frozen}
            or None,
            "lr_scheduler": engine["scheduler"],
            "dp_world_size": self._processes,
            "mp_world_size": 1,
            "ds_version": layout["version"],
        }

    def _build_optimizer_file(self, rank: int, scaler: Any) -> State:
        entries, indices = {}, count()
        for index, names in enumerate(self._buffers):
            if saved := [entry for name in names if (entry := self._optimizer["state"].get(name))]:
                # DeepSpeed's Adams need an integer step and bias_correction, which torch's accept.
                entry = entries[index] = {k: int(x) if k == "step" else x for k, x in saved[0].items()}
                for key in [
                    key
                    for key, x in entry.items()
                    if getattr(x, "shape", None) == self._weights[names[0]].shape
                ]:
                    entry[key] = self._build_shard([moments[key] for moments in saved], rank)
        groups = [
            {"bias_correction": True, **group, "params": [next(indices) for _ in buffers]}
            for group, buffers in zip(self._optimizer["param_groups"], self._groups, strict=True)
        ]
        masters, inner = _KEYS[self._is_stage_3]
        return {
            masters: [
                self._build_shard([self._weights[n] for n in names], rank).float() for names in self._buffers
            ],
            inner: {"state": entries, "param_groups": groups},
            "loss_scaler": scaler,
            "dynamic_loss_scale": scaler.dynamic,
            "overflow": False,
            "zero_stage": self._layout["stage"],
            "partition_count": self._processes,
            "ds_version": self._layout["version"],
        }
