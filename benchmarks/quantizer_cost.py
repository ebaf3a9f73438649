"""Processor time of the quantized All-Reduce's own work, on one thread: the figures of RESULTS.md.

python benchmarks/quantizer_cost.py [HOSTS [FORMAT ...]] [--lora RANK]
"""

from __future__ import annotations

import argparse
import time
import timeit
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import product
from statistics import median

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore
from transformers import GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

from hf_decentral import QuantizedAllReduce
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import build_format, count_messages
from hf_decentral.sync.transport.collectives import Steps, WorkerPosition

TURNS = 9
CASES = list(product(("int4", "split", "int1", "subbit(32)"), ("eager", "compiled")))


def seconds(work: Callable[[], object]) -> float:
    return min(timeit.repeat(work, timer=time.process_time, repeat=20, number=1))


def measure_in_turns(
    works: dict[str, Callable[[], object]], prepare: Callable[[], object]
) -> dict[str, float]:
    """Return each one's median seconds. They take turns, since a shared processor's speed drifts."""
    turns = [
        {name: timeit.timeit(work, prepare, time.process_time, 1) for name, work in works.items()}
        for _ in range(TURNS)
    ]
    return {name: median(turn[name] for turn in turns) for name in works}


def run_without_network(collectives: Steps, hosts: int) -> None:
    """Run one worker's side of a reduction, and answer each collective with the worker's own message."""
    with suppress(StopIteration):
        request = next(collectives)
        while True:
            copies = hosts if request.hop.is_gather else 1
            request = collectives.send(torch.cat([request.tensor] * copies))


def print_largest_operators(work: Callable[[], object]) -> None:
    """Print the shares of the five operators that take most of the time of ``work``."""
    with torch.profiler.profile() as profile:
        work()
    times = Counter({event.key: event.self_cpu_time_total for event in profile.key_averages()})
    print("   ", ", ".join(f"{name[:24]} {own / times.total():.0%}" for name, own in times.most_common(5)))


def list_shapes(rank: int) -> dict[str, torch.Size]:
    """Return the gradients' shapes of GPT-2 124M, or of an adapter of this rank on an 8B Llama."""
    with torch.device("meta"):
        if rank:
            llama = LlamaForCausalLM(LlamaConfig(intermediate_size=14336, num_key_value_heads=8))
            model = get_peft_model(llama, LoraConfig(r=rank, target_modules="all-linear"))
        else:
            model = GPT2LMHeadModel(GPT2Config())
    return {name: p.shape for name, p in list(model.named_parameters())[::-1] if p.requires_grad}


@torch.no_grad()
def print_step_costs(shapes: dict[str, torch.Size], hosts: int, cases: list[tuple[str, str]]) -> None:
    """Print a worker's time for all gradients, relative to one ``add_`` of as many elements."""
    sizes = [shape.numel() for shape in shapes.values()]
    noise = torch.randn(sum(sizes))
    flat = noise.clone()
    gradients = dict(zip(shapes, flat.split(sizes), strict=True))

    def reduce_all(reducer: QuantizedReducer, name: str) -> None:
        for chunk in reducer.list_residual_chunks() if count_messages(name) > 1 else ():
            run_without_network(reducer.iter_residual_collectives(chunk), hosts)
        for chunk in reducer.chunks:
            run_without_network(reducer.iter_all_reduce_collectives(chunk, gradients), hosts)

    for mode in ("eager", "compiled"):  # one after the other, since reducers share their quantizers
        works: dict[str, Callable[[], object]] = {"add_": partial(flat.add_, noise)}
        for name in (name for name, own in cases if own == mode):
            reducer = QuantizedReducer(shapes, build_format(name), WorkerPosition(0, hosts), flat.device)
            if mode == "eager" or reducer.compile_quantizers():
                works[name] = partial(reduce_all, reducer, name)
        times = measure_in_turns(works, partial(flat.copy_, noise))
        unit = times.pop("add_")
        for name, taken in times.items():
            print(f"{hosts} hosts, {name} {mode}: {taken:.2f} s, {taken / unit:.1f} x add_")
            print_largest_operators(works[name])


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
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hosts", nargs="?", type=int, default=2)
    parser.add_argument("formats", nargs="*")
    parser.add_argument("--lora", type=int, default=0, help="an adapter's rank; 0 takes all of GPT-2")
    args = parser.parse_args()
    torch.set_num_threads(1)
    # Freed at once, as activations are in training: glibc then reuses temporaries instead of unmapping them.
    torch.empty(7 << 20)
    few, many = small_bucket(4), small_bucket(64)
    print(f"a small bucket: {1e3 * few:.2f} ms on 4 hosts, {many / few:.2f} x that on 64")
    print_step_costs(list_shapes(args.lora), args.hosts, [(name, "eager") for name in args.formats] or CASES)
