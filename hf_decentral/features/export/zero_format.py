"""Read and write the checkpoint files of stock DeepSpeed, for any number of processes.

ZeRO keeps master weights and moments in flat buffers, and each rank's file has its shard of each buffer.
Stages 1 and 2 concatenate a param group's parameters and shard the result. Stage 3 shards every parameter,
and concatenates the shards. DeepSpeed's own converter is not used, since it writes a second copy, which a job
loads only after a change of its config.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hf_decentral.job.checkpoint.folder import UnusableCheckpointError
from hf_decentral.job.checkpoint.shards import ENGINE_KEY, State
from hf_decentral.job.checkpoint.torch_files import load_on_cpu

LATEST = "latest"
COUNTERS = ("global_steps", "global_samples", "skipped_steps")
LOSS_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_MODEL = "mp_rank_00_model_states.pt"
_OPTIMIZER = "mp_rank_00_optim_states.pt"
_RANK = "zero_pp_rank_{}_"
_ZERO = "optimizer_state_dict"
# The keys of the master weights and of the inner optimizer, by whether the stage is 3.
_KEYS = {
    False: ("single_partition_of_fp32_groups", "base_optimizer_state"),
    True: ("fp32_flat_groups", _ZERO),
}
_ADAM_STATE = ("step", "exp_avg", "exp_avg_sq")
# The lists of torch's schedulers that have an item for each param group.
_SCHEDULE_LISTS = ("base_lrs", "_last_lr", "lr_lambdas", "min_lrs", "max_lrs")


def find_tag_folder(folder: Path, tag: Any = None) -> Path | None:
    """Return the subfolder with DeepSpeed's files, by default the latest, or None."""
    if tag is None and (folder / LATEST).is_file():
        tag = (folder / LATEST).read_text(encoding="utf-8-sig").strip()
    found = folder.glob(f"*/*{_OPTIMIZER}") if tag is None else (folder / str(tag)).glob(f"*{_OPTIMIZER}")
    parents = {path.parent for path in found}
    return parents.pop() if len(parents) == 1 else None


def regroup_schedule(state: State, sources: Sequence[int]) -> State:
    """Return a scheduler's state for param groups that continue the saved groups with these indices."""
    return state | {key: [state[key][k] for k in sources] for key in _SCHEDULE_LISTS if key in state}


class _Entries(dict[Any, Any]):
    """A dict or list from a file, which refuses the checkpoint by name if an entry is missing."""

    def __init__(self, entries: Any, origin: str) -> None:
        super().__init__(enumerate(entries) if isinstance(entries, list) else entries or {})
        self.origin = origin

    def __missing__(self, key: Any) -> Any:
        raise UnusableCheckpointError(f"{self.origin} lacks {key!r}")

    def open(self, key: Any) -> _Entries:
        """Return the dict or list under a key."""
        return _Entries(self[key], f"{self.origin}[{key!r}]")


class ZeroReader:
    """Maps the files in a tag's folder, and reads ranges of single parameters from them.

    Whatever is missing or too short raises UnusableCheckpointError.

    Attributes:
        engine: the first rank's model file, with the counters and a script's ``client_state``.
        shapes: the shapes of the trained parameters, by name.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.is_stage_3 = any(folder.glob(_RANK.format("*") + _MODEL))
        self.engine = self._load(_RANK.format(0) * self.is_stage_3 + _MODEL)
        # An export has no config. It may leave out the base model's buffers, and quantized moments.
        self._is_export = "ds_config" not in self.engine
        self._ranks = range(self.engine["dp_world_size"])
        self._files = [self._load(_RANK.format(rank) + _OPTIMIZER).open(_ZERO) for rank in self._ranks]
        self._masters, self._optimizers = (
            [file.open(key) for file in self._files] for key in _KEYS[self.is_stage_3]
        )
        self.shapes: dict[str, torch.Size] = {}
        self._locations: dict[str, tuple[int, int]] = {}  # each parameter's buffer, and its offset there
        self._buffer_sizes: dict[int, int] = {}  # up to the end of the buffer's last parameter
        paddings = self._files[0].get("param_alignment_paddings")
        for buffer, shapes in enumerate(self.engine["param_shapes"]):
            offset = 0
            for k, (name, shape) in enumerate(shapes.items()):
                self.shapes[name] = shape
                self._locations[name] = (buffer, offset)
                self._buffer_sizes[buffer] = offset + self._count_elements_in_buffer(name)
                offset = self._buffer_sizes[buffer] + (paddings[buffer][k] if paddings else 0)

    def _load(self, name: str) -> _Entries:
        path = next(self._folder.glob(f"*{name}"), None)  # bf16 adds a prefix
        if path is None:
            raise UnusableCheckpointError(f"{name} is missing; each node needs the files of all processes")
        try:  # a pickle, as DeepSpeed loads it
            return _Entries(load_on_cpu(path, weights_only=False), path.name)
        except Exception as error:  # unpickling can raise anything, and does not name the file
            raise UnusableCheckpointError(f"{path.name} is unreadable: {error}") from error

    def _count_elements_in_buffer(self, name: str) -> int:
        """Return a parameter's size, or under stage 3 the size of each rank's shard of it."""
        return math.ceil(self.shapes[name].numel() / (len(self._ranks) if self.is_stage_3 else 1))

    def _read_elements(self, by_rank: list[_Entries], key: Any, name: str, elements: slice) -> Tensor:
        """Return some elements of a parameter, from the shards of its buffer under ``key`` of each rank."""
        buffer, offset = self._locations[name]
        size = self._buffer_sizes[buffer]
        shards = _get_shards(by_rank, key, size * len(by_rank) if self.is_stage_3 else size)
        if self.is_stage_3:
            shards = [shard[offset:][: self._count_elements_in_buffer(name)] for shard in shards]
            offset = 0
        return _copy_range(shards, offset + elements.start, elements.stop - elements.start)

    def read_master(self, name: str, elements: slice) -> Tensor:
        """Return some elements of a parameter's master weights."""
        buffer, _ = self._locations[name]
        return self._read_elements(self._masters, buffer, name, elements)

    def iter_frozen_weights(self, model_keys: Container[str]) -> Iterator[tuple[str, Tensor]]:
        """Yield the saved buffers and frozen parameters that a model with these keys has."""
        module = self.engine.open("module")
        shapes = self.engine.get("frozen_param_shapes") or {}
        aliases = self.engine.get("shared_params", {})
        names = [name for name in self.engine["buffer_names"] if name in module or not self._is_export]
        if not self.is_stage_3:
            names += [*shapes, *module]
        for name in dict.fromkeys(names):
            if name in model_keys and aliases.get(name, name) not in self.shapes:
                yield name, module[name]
        if self.is_stage_3 and shapes:
            files = [self._load(_RANK.format(rank) + _MODEL) for rank in self._ranks]
            fragments = [file.open("frozen_param_fragments") for file in files]
            for name, shape in shapes.items():
                shards = _get_shards(fragments, name, shape.numel())
                yield name, _copy_range(shards, 0, shape.numel()).view(shape)

    @property
    def groups(self) -> list[State]:
        """The saved param groups that are not empty. Their ``params`` are the indices of buffers."""
        return [group for group in self._optimizers[0]["param_groups"] if group["params"]]

    def _find_group(self, name: str) -> int:
        buffer, _ = self._locations[name]
        for index, group in enumerate(self.groups):
            if buffer in group["params"]:
                return index
        raise UnusableCheckpointError(f"{self._optimizers[0].origin} has no param group for {name}")

    def match_groups(self, groups: Iterable[Iterable[str]]) -> list[int]:
        """Return for each group of parameter names the index of the saved group with its hyperparameters."""
        settings = [group | {"params": None} for group in self.groups]
        sources = []
        for first, *others in groups:
            sources.append(self._find_group(first))
            for name in others:
                if settings[self._find_group(name)] != settings[sources[-1]]:
                    raise UnusableCheckpointError(
                        f"{first} and {name} had different hyperparameters, but now share a param group"
                    )
        return sources

    def read_optimizer(self, groups: list[dict[str, slice]]) -> State:
        """Return an optimizer's state with some elements of each parameter, given by group and name."""
        loss_scale = {}
        if self._files[0].get("dynamic_loss_scale"):  # DeepSpeed's BF16_Optimizer saves none
            scaler = _Entries(vars(self._files[0]["loss_scaler"]), "its loss scaler")
            loss_scale = {name: scaler[name] for name in LOSS_SCALE}
        saved = [self.groups[index] for index in self.match_groups(groups)]
        states = [optimizer.open("state") for optimizer in self._optimizers]
        return {
            "state": {name: self._read_entry(states, name, own[name]) for own in groups for name in own},
            "param_groups": [group | {"params": list(own)} for group, own in zip(saved, groups, strict=True)],
            ENGINE_KEY: {
                "counters": {name: self.engine[name] for name in COUNTERS},
                "loss_scale": loss_scale,
                "scheduler": self.engine["lr_scheduler"],
            },
        }

    def _read_entry(self, states: list[_Entries], name: str, elements: slice) -> State:
        """Return one parameter's optimizer state, given each rank's state of all buffers."""
        buffer, _ = self._locations[name]
        keys = list(dict.fromkeys(key for state in states for key in state.get(buffer, ())))
        group = self.groups[self._find_group(name)]
        is_adam = {"betas", "eps"} <= group.keys() and set(keys) <= {*_ADAM_STATE, "max_exp_avg_sq"}
        has_stepped = self.engine["global_steps"] > self.engine["skipped_steps"]
        if is_adam and has_stepped and not self._is_export:
            keys += [key for key in _ADAM_STATE if key not in (*keys, *group)]  # a group may count the steps
        if not keys:
            return {}
        entries = [state.open(buffer) for state in states]
        result = {}
        for key in keys:
            values = [entry[key] for entry in entries]
            moment = next((value for value in values if torch.is_tensor(value) and value.dim()), None)
            if isinstance(values[0], dict) or (moment is not None and not moment.is_floating_point()):
                raise UnusableCheckpointError("its quantized moments fit only the processes that saved them")
            result[key] = values[0] if moment is None else self._read_elements(entries, key, name, elements)
        return result


def _get_shards(by_rank: list[_Entries], key: Any, size: int) -> list[Tensor]:
    """Return the tensor under ``key`` of each rank, after checking that they cover ``size`` elements."""
    shards = [entries[key] for entries in by_rank]
    lengths = [0 if shard is None else shard.numel() for shard in shards]
    # All shards are equally long, except that DeepSpeed may strip the padding at the end of the last ones.
    full_length = max(*lengths, math.ceil(size / len(shards)))
    for rank, length in enumerate(lengths):
        if length < (expected := min(full_length, size - rank * full_length)):
            raise UnusableCheckpointError(
                f"{by_rank[rank].origin}[{key!r}] has {length} elements, but its parameters need {expected}"
            )
    return shards


def _copy_range(tensors: Sequence[Tensor], start: int, size: int) -> Tensor:
    """Return a range of the concatenation of tensors. Beyond its end, that is ZeRO's padding of zeros."""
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
        optimizer: an unsharded state by parameter name, with the stock job's param groups.
    """

    def __init__(self, layout: State, weights: State, optimizer: State, processes: int) -> None:
        self._layout = layout
        self._weights = weights
        self._optimizer = optimizer
        self._processes = processes
        self._is_stage_3 = layout["stage"] == 3
        self._dtype = getattr(torch, layout["dtype"])
        self._groups = [list(self._iter_buffers(g["params"])) for g in optimizer["param_groups"]]
        self._buffers = [names for group in self._groups for names in group]

    def _iter_buffers(self, names: list[str]) -> Iterator[list[str]]:
        """Yield the parameter names of each flat buffer that ZeRO makes of a param group."""
        if not self._is_stage_3:
            turns = self._processes if self._layout["round_robin_gradients"] else 1
            yield [name for turn in range(turns) for name in names[turn::turns]]
            return
        buffer = []
        size = 0
        for name in names:
            buffer.append(name)
            size += math.ceil(self._weights[name].numel() / self._processes)
            if size >= self._layout["sub_group_size"] or name == names[-1]:
                yield buffer
                buffer = []
                size = 0

    def _build_shard(self, tensors: list[Tensor], rank: int) -> Tensor:
        """Return a rank's shard of the flat buffer that holds these full tensors."""
        if self._is_stage_3:
            sizes = (math.ceil(x.numel() / self._processes) for x in tensors)
            return torch.cat([_copy_range([x], rank * n, n) for x, n in zip(tensors, sizes, strict=True)])
        size = 2 * math.ceil(sum(map(torch.numel, tensors)) / (2 * self._processes))  # aligned for NCCL
        return _copy_range(tensors, rank * size, size)

    def write(self, folder: Path) -> None:
        """Write all processes' files to a tag's folder."""
        scaler = self._build_loss_scaler()
        folder.mkdir(exist_ok=True)
        for rank in range(self._processes):
            prefix = _RANK.format(rank)
            if self._is_stage_3 or rank == 0:
                model_name = prefix + _MODEL if self._is_stage_3 else _MODEL
                torch.save(self._build_model_file(rank), folder / model_name)
            name = prefix + _OPTIMIZER
            if self._dtype == torch.bfloat16:
                name = f"bf16_{name}"
            torch.save({_ZERO: self._build_optimizer_file(rank, scaler)}, folder / name)
        (folder.parent / LATEST).write_text(folder.name, encoding="utf-8")

    def _build_loss_scaler(self) -> Any:
        from deepspeed.runtime.fp16.loss_scaler import CreateLossScaler

        scaler = CreateLossScaler(self._dtype, *self._layout["loss_scaler"])
        vars(scaler).update(self._optimizer[ENGINE_KEY]["loss_scale"])
        return scaler

    def _build_model_file(self, rank: int) -> State:
        layout = self._layout
        weights = self._weights
        engine = self._optimizer[ENGINE_KEY]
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
        entries = {}
        indices = count()
        for index, names in enumerate(self._buffers):
            if saved := [entry for name in names if (entry := self._optimizer["state"].get(name))]:
                # DeepSpeed's Adams need an integer step and bias_correction, which torch's accept.
                entry = entries[index] = {k: int(x) if k == "step" else x for k, x in saved[0].items()}
                for key, value in entry.items():
                    if getattr(value, "shape", None) == self._weights[names[0]].shape:  # a moment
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
