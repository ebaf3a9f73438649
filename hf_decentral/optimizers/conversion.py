"""Convert a saved state between Adam and AccumAdam, and to gradients with more or less noise.

Adam is treated as AccumAdam with a window of one step. A conversion keeps the bias-corrected moments, which
do not depend on the window or the horizon.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Adam, Optimizer
from torch.utils._pytree import tree_map_only

from hf_decentral.errors import CheckpointError
from hf_decentral.optimizers import ACCUM_WARMUP, PAPERS_RULE, SHORT, STEP_SCALE
from hf_decentral.optimizers.accum_rule import get_window
from hf_decentral.optimizers.table import WINDOW
from hf_decentral.sync.allreduce.look_ahead import OFFSET_KEYS
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.replicas.moment_floor import compute_moment_bound

State = dict[str, Any]
_ADAM_STATE = {"step", "exp_avg", "exp_avg_sq"}
_WINDOW_MEAN = "accum_grad"
_UNSUPPORTED = ("amsgrad", "maximize")
# These settings of a param group belong to the optimizer's class. The others are the job's hyperparameters.
_KERNEL_SETTINGS = ("foreach", "fused", "capturable", "differentiable")
_CLASS_SETTINGS = {"accum", "horizon", STEP_SCALE, *_KERNEL_SETTINGS, *_UNSUPPORTED}


class Moments(NamedTuple):
    """One parameter's bias-corrected moments, in at least float32."""

    mean: Tensor
    square: Tensor


def compute_mean_window(state: State) -> float:
    """Return by what factor the windows have reduced the noise in a ``state_dict()``'s second moments.

    That is the window's length, or less while the single steps of a warm-up still count in those moments.
    """
    group = state["param_groups"][0]
    warmup = group.get(ACCUM_WARMUP)
    if not warmup:
        return get_window(group)
    step = max([warmup, *(int(entry["step"]) for entry in state["state"].values() if entry)])
    beta = float(group["betas"][1])
    later: float = (1 - beta ** (step - warmup)) / (1 - beta**step)
    return 1 / (1 - later + later / get_window(group))


def _get_group_at(group: Mapping[str, Any], step: int) -> Mapping[str, Any]:
    """Return a param group with the window that it has at a step."""
    return {**group, "accum": get_window(group, step)} if "accum" in group else group


def has_moments(entry: Mapping[str, Any], group: Mapping[str, Any]) -> bool:
    """Return whether a parameter's state has the form of Adam's or AccumAdam's."""
    return "betas" in group and entry.keys() - {_WINDOW_MEAN, *OFFSET_KEYS} == _ADAM_STATE


def is_convertible(state: State) -> bool:
    """Return whether an optimizer's ``state_dict()`` has the form of Adam's or AccumAdam's."""
    groups = state["param_groups"]
    if any("betas" not in group or any(map(group.get, _UNSUPPORTED)) for group in groups):
        return False
    entries = ((state["state"].get(index), group) for group in groups for index in group["params"])
    return all(has_moments(entry, group) for entry, group in entries if entry)


def _compute_corrections(group: Mapping[str, Any], windows: int) -> list[float]:
    """Return the bias correction of each moment after a number of complete windows."""
    power = get_window(group) if group.get("horizon") in ("steps", SHORT) else 1
    return [1 - float(beta) ** (power * windows) for beta in group["betas"]]


def read_moments(entry: Mapping[str, Any], group: Mapping[str, Any]) -> Moments:
    """Return the moments in a parameter's state. A partly filled window enters the first moment."""
    group = _get_group_at(group, int(entry["step"]))
    window = get_window(group)
    dtype = torch.promote_types(entry["exp_avg"].dtype, torch.float32)
    windows, extra_steps = divmod(int(entry["step"]), window)
    mean = entry["exp_avg"].to(dtype)
    square = entry["exp_avg_sq"].to(dtype)
    weight, square_weight = _compute_corrections(group, windows)
    if extra_steps:
        filled = extra_steps / window
        recent = entry[_WINDOW_MEAN].to(dtype) / filled
        decay = (1 - _compute_corrections(group, 1)[0]) ** filled
        if group["horizon"] != SHORT:  # whose first moment already holds these steps
            mean = decay * mean + (1 - decay) * recent
        weight = decay * weight + (1 - decay)
        if not windows:  # the mean of fewer steps has more noise than a full window's
            square = recent.square() * filled
    moments = Moments(mean / (weight or 1), square / (square_weight or 1))
    if "accum" in group and entry["step"] > 0:
        return _raise_to_adams_floor(moments, int(entry["step"]), group)
    return moments


def _raise_to_adams_floor(moments: Moments, step: int, group: Mapping[str, Any]) -> Moments:
    """Return moments that Adam could have after so many steps, so that its next steps are bounded.

    AccumAdam's second moment lacks the gradients of a begun window, and may be zero where the first is not.
    """
    beta1, beta2 = map(float, group["betas"])
    floor = (1 - beta1**step) ** 2 / (1 - beta2**step) / compute_moment_bound(beta1, beta2)
    return Moments(moments.mean, torch.maximum(moments.square, floor * moments.mean * moments.mean))


def write_moments(moments: Moments, step: int, group: Mapping[str, Any], dtype: torch.dtype) -> State:
    """Return a parameter's state with these moments, for the optimizer that has the param group ``group``.

    AccumAdam's step is rounded up to a full window, since the gradients of a begun one are not known.
    It adds the empty window when it loads the state.
    """
    group = _get_group_at(group, step)
    windows = -(-step // get_window(group))
    weight, square_weight = _compute_corrections(group, windows)
    entry = {
        "step": torch.tensor(float(step)),
        "exp_avg": (moments.mean * weight).to(dtype),
        "exp_avg_sq": (moments.square * square_weight).to(dtype),
    }
    if "accum" in group:
        entry["step"] = torch.tensor(windows * get_window(group))
    return entry


def shrink_windows(state: State) -> State:
    """Return a ``state_dict()`` of AccumAdam at the size of Adam's.

    An empty window is left out. Any other is rounded to bfloat16 with the first moment, since both last for
    only a few steps.
    """
    entries = dict(state["state"])
    for group in state["param_groups"]:
        for index in group["params"]:
            if "horizon" in group and _WINDOW_MEAN in entries.get(index, {}):
                entry = entries[index] = dict(entries[index])
                window = entry.pop(_WINDOW_MEAN)
                step = int(entry["step"])
                if step % get_window(group, step):
                    recent = {_WINDOW_MEAN: window, "exp_avg": entry["exp_avg"]}
                    entry |= tree_map_only(Tensor, Tensor.bfloat16, recent)
    return state | {"state": entries}


def scale_noise(moments: Moments, factor: float) -> Moments:
    """Return the moments of gradients with the same mean and ``factor`` times the variance."""
    signal = torch.minimum(moments.mean.square(), moments.square)
    return Moments(moments.mean, signal + factor * (moments.square - signal))


def changes_kind(state: State, groups: list[State]) -> bool:
    """Return whether either the saved state or the optimizer with these param groups is AccumAdam's."""
    return ("accum" in state["param_groups"][0]) != ("accum" in groups[0])


def convert_state_loaded_into_adam(optimizer: Optimizer) -> None:
    """Convert AccumAdam's state if a script has loaded it into an Adam or AdamW by itself.

    Such a state does not say how its run synchronized, so we assume gossip between this run's workers.
    """
    groups = optimizer.param_groups
    if not isinstance(optimizer, Adam) or not any("horizon" in group for group in groups):
        return
    gets_mean_gradient = dist.is_initialized() and find_gossip_handle(optimizer) is None
    noise = 1 / dist.get_world_size() if gets_mean_gradient else 1.0
    loaded = {"state": optimizer.state, "param_groups": groups}
    adam_groups = [{name: value for name, value in g.items() if name not in WINDOW} for g in groups]
    converted = convert_state(loaded, adam_groups, noise, in_place=True)
    for parameter, entry in converted["state"].items():
        optimizer.state[parameter].update(entry)
        optimizer.state[parameter].pop(_WINDOW_MEAN, None)
    for group in groups:
        for name in (*WINDOW, *PAPERS_RULE):
            group.pop(name, None)


def convert_state(state: State, groups: list[State], noise: float = 1.0, in_place: bool = False) -> State:
    """Return an Adam's or AccumAdam's ``state_dict()`` for another of the two, or for other gradients.

    Learning rates, betas and weight decay stay as they were saved, and so does an AccumAdam's window.

    Args:
        groups: the param groups of the optimizer that will load it.
        noise: the variance of one step's gradient from now on, as a multiple of that in the saved run.
        in_place: overwrite the given moments, so that they are not held twice.

    Raises:
        CheckpointError: it is another optimizer's state, or one of the two has amsgrad or maximize.
    """
    is_new_kind = changes_kind(state, groups)
    if not is_convertible(state) or any(group.get(option) for group in groups for option in _UNSUPPORTED):
        raise CheckpointError(
            "the checkpoint's optimizer state cannot be converted for this run's optimizer",
            "only Adam, AdamW and AccumAdam take each other's state, and not with amsgrad or maximize",
            "resume with the optimizer that saved it, or start a new run from the checkpoint's weights",
        )
    entries = dict(state["state"])
    new_groups = []
    for saved, current in zip(state["param_groups"], groups, strict=True):
        group = saved
        if is_new_kind:
            group = {name: value for name, value in saved.items() if name not in _CLASS_SETTINGS}
            group |= {name: value for name, value in current.items() if name in _CLASS_SETTINGS}
            group.pop(ACCUM_WARMUP, None)  # only a new run warms up
        new_groups.append(group)
        before, after = (compute_mean_window(state | {"param_groups": [g]}) for g in (saved, group))
        factor = noise * before / after
        for index in saved["params"]:
            entry = entries.get(index)
            if entry:
                moments = scale_noise(read_moments(entry, saved), factor)
                entries[index] = write_moments(moments, int(entry["step"]), group, entry["exp_avg_sq"].dtype)
                if in_place:
                    for name in ("exp_avg", "exp_avg_sq"):
                        entries[index][name] = entry[name].copy_(entries[index][name])
    return state | {"state": entries, "param_groups": new_groups}
