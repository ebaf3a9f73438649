"""Processor time of the quantized All-Reduce's own work, on one thread: the figures of docs/results.md.

python scripts/maintenance/quantizer_cost.py
"""

from __future__ import annotations

import time
import timeit
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from hf_decentral import QuantizedAllReduce
from hf_decentral.codecs.quantizer import Quantizer


def seconds(work: Callable[[], object]) -> float:
    return min(timeit.repeat(work, timer=time.process_time, repeat=20, number=1))


@torch.no_grad()
def show_coding(count: int, height: int, width: int) -> None:
    """Print the time to encode and to decode, relative to one ``add_`` of as many numbers."""
    tiles, other, residual = (torch.randn(count, height, width) for _ in range(3))
    quantizer = Quantizer(4, height, width)
    for mode in ("eager", "compiled"):
        if mode == "compiled" and not quantizer.compile_kernels([count], tiles.device):
            return
        unit = seconds(partial(other.add_, tiles))
        encode = seconds(partial(quantizer.encode, tiles, residual)) / unit
        decode = seconds(partial(quantizer.decode, quantizer.encode(tiles, residual))) / unit
        print(f"{tiles.numel():,} numbers, {mode}: encode {encode:.1f} x add_, decode {decode:.1f} x")


def small_bucket(hosts: int) -> float:
    """Return the seconds of a step of one small matrix, with collectives that send nothing."""
    dist.init_process_group("fake", rank=0, world_size=hosts, store=FakeStore())
    model = DistributedDataParallel(torch.nn.Linear(256, 256, bias=False), init_sync=False)
    coded = QuantizedAllReduce("int4")
    coded.attach(model)
    taken = seconds(lambda: model(torch.randn(2, 256)).sum().backward())
    coded.close()
    dist.destroy_process_group()
    return taken


if __name__ == "__main__":
    torch.set_num_threads(1)
    # Freed at once, as activations are in training: glibc then reuses temporaries instead of unmapping them.
    torch.empty(7 << 20)
    few, many = small_bucket(4), small_bucket(64)
    print(f"a small bucket: {1e3 * few:.2f} ms on 4 hosts, {many / few:.2f} x that on 64")
    show_coding(12, 256, 384)  # about a piece of GPT-2 124M on a CPU
