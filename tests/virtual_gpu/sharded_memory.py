"""Print the peak GPU memory of a step, in bytes for each parameter of a GPU's shard.

python -m tests.virtual_gpu torchrun --standalone --nproc-per-node 4 \\
    tests/virtual_gpu/sharded_memory.py OUTPUT_FOLDER zero3:stream zero3:stream:8 fsdp:plain

A third field is the number of ZeRO-3's sub-groups.
"""

import sys
from unittest.mock import patch

import torch.distributed as dist

from tests.virtual_gpu.install import fill_card
from tests.virtual_gpu.libraries import connect, open_trainer

WIDTH, DEPTH = 128, 24
SHARD = WIDTH**2 * DEPTH // 2
# What is handled at once is as small a part of this model as of a large one.
ZERO = dict.fromkeys(("stage3_prefetch_bucket_size", "stage3_max_reuse_distance"), 0)


@patch("hf_decentral.optimizers.accum_sliced._GPU_BATCH", 1 << 13)
@patch("hf_decentral.sync.allreduce.list_updates._PACK", 1 << 13)
@patch("hf_decentral.sync.allreduce.small_models._JOINED_SIZES", {})
@patch("hf_decentral.sync.codecs.gradients.tiles.SMALLEST_CHUNK", 1 << 13)
@patch("hf_decentral.sync.codecs.gradients.tiles._LARGEST_CHUNK", 1 << 13)
@patch("hf_decentral.sync.codecs.gradients.subbit._SMALLEST_CHUNK", 1 << 13)
@fill_card()  # the shared model stays on the host
def measure_peak(library, method, sub_groups=1):
    zero = ZERO | {"sub_group_size": SHARD // int(sub_groups)}
    options = {"max_steps": 3, "gradient_accumulation_steps": 1, "bucket_mb": 0.03}
    with open_trainer(library, method, WIDTH, DEPTH, zero, **options) as (trainer, log):
        trainer.train()
    return log.peaks[-1] / SHARD


if __name__ == "__main__":
    connect()
    for case in sys.argv[2:]:
        peak = measure_peak(*case.split(":"))
        if dist.get_rank() == 0:
            print(f"{case} takes {peak:.1f} bytes", flush=True)
