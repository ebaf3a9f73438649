"""FSDP2 without a GPU.

Accelerate offers it on accelerators only. It runs on processors too once Accelerate takes them for some;
all else is its own.
"""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

from accelerate import PartialState
from accelerate.utils import DistributedType


def take_processors_for_accelerators() -> None:
    """To be called before an Accelerator is made."""
    PartialState(cpu=True)
    PartialState._shared_state["distributed_type"] = DistributedType.MULTI_GPU


@contextmanager
def allow_fsdp_on_processors() -> Iterator[None]:
    """Return a context in which a job that asks for FSDP1 or FSDP2 gets it, whenever it makes its state."""
    from torch.distributed.fsdp import _optim_utils

    initialize, unflatten = PartialState.__init__, _optim_utils._unflatten_orig_param_states

    def pose_as_gpu(state: PartialState, *args: object, **kwargs: object) -> None:
        initialize(state, *args, **kwargs)
        if state.distributed_type == DistributedType.MULTI_CPU and "FSDP_VERSION" in os.environ:
            state.distributed_type = DistributedType.MULTI_GPU

    with (
        patch.object(PartialState, "__init__", pose_as_gpu),
        patch.dict(os.environ, ACCELERATE_TORCH_DEVICE="cpu"),
        # FSDP1 would free the weights that it believes to have copied from a GPU.
        patch("torch.distributed.fsdp._flat_param.FlatParamHandle.to_cpu", nullcontext),
        # Likewise, it would save the second moment in place of the first. Without offloading, it copies.
        patch.object(
            _optim_utils, "_unflatten_orig_param_states", lambda *args: unflatten(*args[:-1], False)
        ),
    ):
        yield


if __name__ == "__main__":  # a script and its arguments, as a launcher would start them
    take_processors_for_accelerators()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
