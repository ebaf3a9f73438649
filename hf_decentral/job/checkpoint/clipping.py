"""Tell how far the run that saved a checkpoint was from clipping its gradients, which caps their noise.

This headroom is the clipping threshold over the gradient's norm: below 1 if the run clipped, and infinite if
nothing is known. A Trainer logs its norms. A loop's come from ``accelerator.clip_grad_norm_``.
"""

from __future__ import annotations

import math
from collections import deque
from pathlib import Path
from statistics import median
from typing import Any
from weakref import WeakKeyDictionary

from accelerate import Accelerator
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.position import read_state_entry
from hf_decentral.sync.replicas.parameters import is_dtensor

_HEADROOM = "clipping_headroom"
_RECENT_NORMS = 5  # how many of the last ones show whether gradients are clipped
# Each call's threshold and norm. The norm stays a tensor, since reading it would wait for the GPU.
_clips: WeakKeyDictionary[Optimizer, deque[tuple[Any, Any]]] = WeakKeyDictionary()


@_disable_dynamo
def record_gradient_clipping(accelerator: Accelerator, max_norm: Any, norm: Any) -> None:
    """Keep the result of ``clip_grad_norm_``, unless it might concern any of several optimizers."""
    if len(accelerator._optimizers) == 1 and norm is not None:
        _clips.setdefault(accelerator._optimizers[0], deque(maxlen=_RECENT_NORMS)).append((max_norm, norm))


def restore_headroom(accelerator: Accelerator, folder: Path) -> float:
    """Return the headroom of a checkpoint that a loop loads, and keep it for a save before the next step."""
    headroom = read_headroom(folder)
    for optimizer in accelerator._optimizers:
        _clips.pop(optimizer, None)
    record_gradient_clipping(accelerator, headroom, 1.0)
    return headroom


def describe_loop_clipping(accelerator: Accelerator, gather: Gather) -> dict[str, float]:
    """Return the manifest's entry for a loop's headroom; none if it is not known. Collective."""
    headroom = measure_headroom(accelerator, gather)
    return {_HEADROOM: headroom} if headroom < math.inf else {}


def measure_headroom(accelerator: Accelerator, gather: Gather) -> float:
    """Return the headroom of a running job's recent steps. Collective."""
    clips = _clips.get(accelerator._optimizers[0], ()) if len(accelerator._optimizers) == 1 else ()
    local = [
        (float(max_norm), float(norm.full_tensor() if is_dtensor(norm) else norm)) for max_norm, norm in clips
    ]
    return _compute_headroom([clip for worker in gather(local) for clip in worker])


def read_headroom(folder: Path, max_grad_norm: float | None = None) -> float:
    """Return a checkpoint's headroom. A Trainer's log has only the norms, so give its threshold."""
    if isinstance(saved := read_manifest(folder).get(_HEADROOM), float) and saved > 0:
        return saved
    logged = (line.get("grad_norm") for line in read_state_entry(folder, "log_history") or ())
    norms = [norm for norm in logged if isinstance(norm, float) and 0 < norm < math.inf]
    return _compute_headroom([(max_grad_norm or 0, norm) for norm in norms[-_RECENT_NORMS:]])


def _compute_headroom(clips: list[tuple[float, float]]) -> float:
    """Return the median threshold over norm, without the steps that overflowed or were not clipped at all."""
    ratios = [max_norm / norm for max_norm, norm in clips if 0 < max_norm < math.inf and 0 < norm < math.inf]
    return median(ratios) if ratios else math.inf
