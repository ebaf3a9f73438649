"""An Accelerator whose workers shard their model."""

from __future__ import annotations

import os

from accelerate import Accelerator
from accelerate.parallelism_config import ParallelismConfig
from accelerate.state import AcceleratorState, GradientState, PartialState
from accelerate.utils import FullyShardedDataParallelPlugin

from tests.sharding import take_processors_for_accelerators


def accelerator(workers: int, devices: int, version: int = 2) -> Accelerator:
    """One whose workers share their model among processes; with one device a worker, the usual one."""
    os.environ |= {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "29500",
        "LOCAL_WORLD_SIZE": os.environ["WORLD_SIZE"],
    }  # looked at, though all are joined already
    for state in (AcceleratorState, GradientState, PartialState):
        state._reset_state()
    if devices == 1:
        return Accelerator(cpu=True)
    take_processors_for_accelerators()
    sharding = FullyShardedDataParallelPlugin(
        fsdp_version=version,
        auto_wrap_policy="transformer_based_wrap",
        transformer_cls_names_to_wrap=["GPT2Block"],
        cpu_ram_efficient_loading=version == 2,
    )
    config = ParallelismConfig(dp_replicate_size=workers, dp_shard_size=devices) if workers else None
    return Accelerator(fsdp_plugin=sharding, parallelism_config=config)
