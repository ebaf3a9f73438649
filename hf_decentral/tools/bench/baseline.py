"""DDP's fastest settings, so that no gain is measured against a needlessly slow baseline."""

from __future__ import annotations

import warnings
from dataclasses import replace

from accelerate import Accelerator
from accelerate.utils import DistributedDataParallelKwargs


def tune_ddp(accelerator: Accelerator, find_unused: bool = False, broadcast_buffers: bool = False) -> None:
    """Make gradients views of DDP's buckets, and skip its optional messages. Call it before ``prepare``."""
    # Accelerate cannot pass the argument that replaces it.
    warnings.filterwarnings("ignore", "`broadcast_buffers` is deprecated", FutureWarning)
    accelerator.ddp_handler = replace(
        accelerator.ddp_handler or DistributedDataParallelKwargs(),
        gradient_as_bucket_view=True,
        find_unused_parameters=find_unused,
        broadcast_buffers=broadcast_buffers,
    )
