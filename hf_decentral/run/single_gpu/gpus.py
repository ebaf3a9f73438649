"""Show each worker only its GPU, so that ``"auto"``, ``0``, ``"cuda"`` and ``"cuda:0"`` all mean that one.

Accelerate, and a script that was adapted to DDP, name the GPU by the local rank. ``gpu_indices.py`` leads
those to the same GPU.
"""

from __future__ import annotations

import os
import sys
from functools import partial

from hf_decentral.run.deferred import call_after_import
from hf_decentral.run.single_gpu.role import WorkerRole
from hf_decentral.utils.launched import GPU_VARIABLE

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def choose_gpu(role: WorkerRole) -> None:
    """Hide the other GPUs when torch is imported, since the script's first lines may choose among them."""
    if os.environ.get("LOCAL_RANK", "").isdecimal():
        call_after_import("torch", partial(_choose_gpu, role, os.environ.get(_VISIBLE)))


def _choose_gpu(role: WorkerRole, launched_with: str | None) -> None:
    cuda = sys.modules["torch"].cuda
    chosen_by_script = os.environ.get(_VISIBLE)
    workers = max(int(os.environ.get("LOCAL_WORLD_SIZE") or 1), int(os.environ["LOCAL_RANK"]) + 1)
    if 0 < cuda.device_count() < workers:  # as in a script that asks for GPU 0
        _set_visible(launched_with)
    if (count := cuda.device_count()) >= max(workers, 2):
        visible = os.environ.get(_VISIBLE) or ",".join(map(str, range(count)))
        gpu = visible.split(",")[int(os.environ["LOCAL_RANK"])].strip()
        _set_visible(gpu)
        if cuda.device_count() == 1:  # or else CUDA has already started, and the variable has no effect
            os.environ[GPU_VARIABLE] = gpu
    if not (cuda.device_count() == 1 and os.environ.get(GPU_VARIABLE)):  # which a subprocess inherits
        _set_visible(chosen_by_script)
        return
    from hf_decentral.run.single_gpu.gpu_indices import GpuIndexPatches

    role.before_training.append(GpuIndexPatches().stop_unless_needed)


def _set_visible(gpus: str | None) -> None:
    if gpus is None:
        os.environ.pop(_VISIBLE, None)
    else:
        os.environ[_VISIBLE] = gpus
