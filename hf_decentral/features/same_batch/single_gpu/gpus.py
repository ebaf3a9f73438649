"""Make each worker's GPU its first, so that ``"auto"``, ``0``, ``"cuda"`` and ``"cuda:0"`` all mean that one.

The others are hidden, unless the machine has spare GPUs, which must keep their indices. Accelerate, and a
script that was adapted to DDP, name the GPU by the local rank. ``gpu_indices.py`` redirects those.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from types import ModuleType

from hf_decentral.features.same_batch.single_gpu.role import WorkerRole
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.utils.launched import GPU_VARIABLE

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def choose_gpu(role: WorkerRole) -> None:
    """Arrange the GPUs when torch is imported, since the script's first lines may choose among them."""
    if os.environ.get("LOCAL_RANK", "").isdecimal():
        call_after_import("torch", partial(_choose_gpu, role, os.environ.get(_VISIBLE)))


def _choose_gpu(role: WorkerRole, launched_with: str | None) -> None:
    cuda = sys.modules["torch"].cuda
    rank = int(os.environ["LOCAL_RANK"])
    workers = max(int(os.environ.get("LOCAL_WORLD_SIZE") or 1), rank + 1)
    if os.environ.get(GPU_VARIABLE) or _put_gpu_first(cuda, rank, workers, launched_with):  # or a parent has
        from hf_decentral.features.same_batch.single_gpu.gpu_indices import GpuIndexPatches

        role.around_training.append(GpuIndexPatches(rank, workers).pause_in_steps)


def _put_gpu_first(cuda: ModuleType, rank: int, workers: int, launched_with: str | None) -> bool:
    """Return whether the machine has several GPUs, and the worker's is now the first."""
    chosen_by_script = os.environ.get(_VISIBLE)
    if 0 < cuda.device_count() < workers:  # as in a script that asks for GPU 0
        _set_visible(launched_with)
    if (count := cuda.device_count()) >= max(workers, 2):
        visible = os.environ.get(_VISIBLE) or ",".join(map(str, range(count)))
        gpus = [gpu.strip() for gpu in visible.split(",")]
        gpus.insert(0, gpus.pop(rank))
        _set_visible(gpus[0])
        if cuda.device_count() == 1:  # or else CUDA has already started, and the variable has no effect
            os.environ[GPU_VARIABLE] = gpus[0]
            if count > workers:
                _set_visible(",".join(gpus))
            return True
    _set_visible(chosen_by_script)
    return False


def _set_visible(gpus: str | None) -> None:
    if gpus is None:
        os.environ.pop(_VISIBLE, None)
    else:
        os.environ[_VISIBLE] = gpus
