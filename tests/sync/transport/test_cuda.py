"""The CUDA branches of gossip and of the quantized All-Reduce, on stand-in streams."""

from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import decentralize, gossip
from hf_decentral.errors import LaunchError
from hf_decentral.sync.allreduce import mean, residuals
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.small_models import ChunkOptions
from hf_decentral.sync.codecs.gradients import tiles
from hf_decentral.sync.gossip import attach
from hf_decentral.sync.gossip import step as gossip_step
from hf_decentral.sync.transport import ProcessTransport, background, collectives, pinned
from hf_decentral.sync.transport.pinned import PinnedTensor
from hf_decentral.tools.bench.models import EmulatedGPT2
from tests.cases import each
from tests.processes import run
from tests.streams import COLLECTIVE_SECONDS, Gpu, Stream, stand_in_gpu

pytestmark = pytest.mark.processes

WIDTH, APART, PAIRED = 32, [0, 1, 2, 3], [0, 0, 1, 1]
CASES = {
    "pairs": ("one_peer_exponential", "plain", APART, torch.bfloat16),
    "mean": ("complete", "plain", APART),
    "shards": ("hierarchical", "plain", PAIRED),
    "quantized gossip": ("ring", "int4", APART),
    "All-Reduce": ("allreduce", "int4", APART),
    "All-Reduce, two workers a host": ("allreduce", "int4", PAIRED),
    "All-Reduce in 1 bit": ("allreduce", "int1", APART),
    "All-Reduce in 2 bits, two workers a host": ("allreduce", "int2", PAIRED),
    "All-Reduce below 1 bit": ("allreduce", "subbit(8)", APART),
}
OFFLOADED = {
    "offloaded residuals": ("allreduce", "int4", APART),
    "offloaded residuals of split": ("allreduce", "split", PAIRED),
}
MUTANTS = {
    "gossip ignores events": ("quantized gossip", Stream, "wait_event", lambda *_: None),
    "stages start early": ("All-Reduce", Stream, "wait_stream", lambda *_: None),
    "no record_stream": ("All-Reduce", Gpu, "record_stream", lambda *_: None),
    "one stream": (
        "All-Reduce",
        collectives,
        "run_on_side_stream",
        lambda work, lane: background.run_on_side_stream(work),
    ),
}


def observed(gpu, handler, step):
    """What the stand-in saw of one step, and the faults of all steps so far."""
    seconds, waited = gpu.main.seconds, handler.waited_seconds
    gpu.counts.clear()
    gpu.host_waits.clear()
    step()
    return SimpleNamespace(
        seconds=gpu.main.seconds - seconds,
        waited=handler.waited_seconds - waited,
        **{name: getattr(gpu, name).copy() for name in ("counts", "host_waits", "races", "early_frees")},
    )


def train(device, topology, averaging, hosts, dtype=torch.float32, steps=3, compute_seconds=0.0, **options):
    with device() as gpu:
        torch.manual_seed(dist.get_rank())
        low_bit = averaging in ("int2", "int1", "subbit(8)", "split")  # these send narrow matrices in 4 bits
        layers, width = (1, 256) if low_bit else (4 if topology == "allreduce" else 2, WIDTH)
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers))).to(dtype)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=True)
        if topology == "allreduce":
            model, handler = (
                DistributedDataParallel(model, bucket_cap_mb=0.004),
                QuantizedAllReduce(averaging, hosts),
            )
            handler.attach(model)
            assert (
                any(hasattr(chunk.format, "rank") for chunk in handler._mean.reducers[""].chunks) == low_bit
            )
        else:
            decentralize(
                optimizer, topology, averaging=averaging, hosts=hosts, guard=False, bucket_mb=0.002, **options
            )
            handler = gossip(optimizer)

        def step():
            if gpu:
                gpu.main.seconds += compute_seconds
            model(torch.randn(4, width, dtype=dtype)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

        for _ in range(steps):
            seen = observed(gpu, handler, step) if gpu else step()
        if topology != "allreduce":
            handler.remove()
        return torch.cat([p.detach().flatten() for p in model.parameters()]), seen


@contextmanager
def offloading_gpu():
    """A stand-in whose residuals are offloaded. Writing a shard back takes a fourth of a collective."""
    write = PinnedTensor.write

    def write_slowly(*args):
        write(*args)
        gpu.current.seconds += COLLECTIVE_SECONDS / 4

    with (
        stand_in_gpu() as gpu,
        patch.object(mean, "ChunkOptions", lambda splits, peers, _: ChunkOptions(splits, peers, room=0)),
        patch.object(pinned, "allocate_on_host", lambda shape, dtype, **_: torch.empty(shape, dtype=dtype)),
        patch.object(PinnedTensor, "write", write_slowly),
    ):
        yield gpu


def train_with_offloaded_residuals():
    results = {}
    for name, case in OFFLOADED.items():
        results[name, "cpu"] = train(nullcontext, *case, steps=2)[0]
        results[name, "cuda"], results[name] = train(offloading_gpu, *case, steps=2)
    with patch.object(residuals, "wait_for_write_backs", lambda device: None):
        results["signs are read early"] = train(offloading_gpu, "allreduce", "split", PAIRED, steps=2)[1]
    return results


def billion(topology, **options):
    """A step of gossip on a GPT-2 of 1B parameters in bfloat16; without gradients, only gossip computes."""
    with torch.device("meta"):
        shapes = [p.shape for p in EmulatedGPT2(0.0, 18, 2048, 50257, 1024).parameters()]
        sizes = [shape.numel() for shape in shapes]
        # Separate meta tensors all have address 0, and would count as tied.
        parts = torch.empty(sum(sizes), dtype=torch.bfloat16).split(sizes)
    optimizer = torch.optim.SGD([nn.Parameter(p.view(shape)) for p, shape in zip(parts, shapes, strict=True)])
    with (
        stand_in_gpu() as gpu,
        patch.object(attach, "check_parameters"),
        patch.object(gossip_step, "check_parameters"),
        patch("hf_decentral.sync.gossip.hooks.DecisionCheck.is_needed", return_value=False),  # reads values
    ):
        handle = gossip(decentralize(optimizer, topology, hosts=APART[:2], **options))
        optimizer.step()
        seen = observed(gpu, handle, optimizer.step)
        assert sum(bucket.flat_copy.numel() for bucket in handle.wait_and_get_buckets()) > 1e9
        handle.remove()
    return seen


def blocking_calls():
    with stand_in_gpu() as gpu:
        transport = ProcessTransport(60)
        transport.average_(transport.broadcast_(torch.ones(3)))
    return len(gpu.host_waits)


def offloaded(*case):
    """Train with CPU tensors where the backend is NCCL plus gloo."""
    with stand_in_gpu():
        transport = ProcessTransport(60)
    return train(nullcontext, *case, transport=transport)[0]


def over_gloo():
    with stand_in_gpu(), patch.object(dist, "get_backend_config", return_value="cpu:gloo,cuda:gloo"):
        optimizer = decentralize(torch.optim.SGD(nn.Linear(2, 2).parameters()), "ring")
        with pytest.raises(LaunchError) as refusal:
            optimizer.step()
    return str(refusal.value)


def everything(rank):
    tiles.SMALLEST_CHUNK = WIDTH * WIDTH
    results = train_with_offloaded_residuals()
    for name, case in CASES.items():
        with (
            patch.object(tiles, "_CHUNKS_PER_MODEL", 2) if "int2" in case or "int1" in case else nullcontext()
        ):
            results[name, "cpu"] = train(nullcontext, *case)[0]
            results[name, "cuda"], results[name] = train(stand_in_gpu, *case)
    for name, (case, *mutation) in MUTANTS.items():
        with patch.object(*mutation):
            results[name] = train(stand_in_gpu, *CASES[case], steps=1)[1]
    return results | {
        "long step": train(stand_in_gpu, *CASES["quantized gossip"], steps=2, compute_seconds=1000.0)[1],
        "blocking": blocking_calls(),
        "offloaded": offloaded(*CASES["quantized gossip"]),
        "gloo": over_gloo(),
    }


def billions(rank):
    return {
        "billion": billion("one_peer_exponential"),
        "billion, int4": billion("one_peer_exponential", averaging="int4", bucket_mb=256),
    }


def check_streams_give_the_bits_of_threads_without_a_race_or_a_host_wait(workers, case):
    for results in workers:
        seen = results[case]
        assert torch.equal(results[case, "cuda"], results[case, "cpu"])
        assert (seen.races, seen.early_frees, seen.host_waits) == (set(), set(), [])
        assert seen.seconds > 0 and seen.waited == pytest.approx(seen.seconds)


def check_missing_synchronization_is_caught(workers):
    assert workers[0]["gossip ignores events"].races
    assert workers[0]["stages start early"].races
    assert workers[0]["signs are read early"].races
    assert workers[0]["no record_stream"].early_frees


def check_all_reduce_is_pipelined(workers, case, hops):
    seen = workers[0][case]
    pieces = seen.counts["collective"] / hops
    assert pieces >= 4
    assert seen.seconds == pytest.approx((pieces + hops - 1) * COLLECTIVE_SECONDS)


def check_on_one_stream_it_would_not_be(workers):
    seen = workers[0]["one stream"]
    assert seen.seconds == pytest.approx(seen.counts["collective"] * COLLECTIVE_SECONDS)


def check_gossip_overlaps_with_a_long_step(workers):
    seen = workers[0]["long step"]
    assert seen.counts["collective"] and seen.seconds == pytest.approx(1000.0, abs=1e-6)
    assert seen.waited == 0


def check_gossip_of_a_billion_bfloat16_weights_takes_at_most_200_operations(pair):
    seen = pair[0]["billion"]
    assert seen.counts["collective"] and seen.counts.total() <= 200, seen.counts
    assert not seen.host_waits


def check_quantized_gossip_takes_at_most_50_operations_a_bucket(pair):
    seen = pair[0]["billion, int4"]
    buckets = seen.counts["collective"]
    assert 0 < buckets <= 8 and seen.counts.total() <= 50 * buckets, seen.counts
    assert not seen.host_waits


def check_blocking_collectives_do_not_queue_up_against_the_deadline(workers):
    assert workers[0]["blocking"] == 2


def check_cpu_tensors_need_no_stream_beside_nccl(workers):
    assert torch.equal(workers[0]["offloaded"], workers[0]["quantized gossip", "cpu"])


def check_cuda_tensors_over_gloo_are_refused_on_every_worker(workers):
    assert all("--ddp_backend gloo" in results["gloo"] for results in workers)


@pytest.mark.exhaustive
def test_streams_of_four_workers():
    """One test for all checks: lanes that shared them would each repeat the launch."""
    workers = run(4, everything, timeout=280)
    checks = [
        *(
            partial(check_streams_give_the_bits_of_threads_without_a_race_or_a_host_wait, case=c)
            for c in CASES | OFFLOADED
        ),
        check_missing_synchronization_is_caught,
        partial(check_all_reduce_is_pipelined, case="All-Reduce", hops=2),
        partial(check_all_reduce_is_pipelined, case="All-Reduce, two workers a host", hops=3),
        partial(check_all_reduce_is_pipelined, case="offloaded residuals", hops=2),  # no write adds time
        check_on_one_stream_it_would_not_be,
        check_gossip_overlaps_with_a_long_step,
        check_blocking_collectives_do_not_queue_up_against_the_deadline,
        check_cpu_tensors_need_no_stream_beside_nccl,
        check_cuda_tensors_over_gloo_are_refused_on_every_worker,
    ]
    each(checks, lambda check: check(workers))


def test_operations_of_gossip_on_a_billion_weights():
    """With one peer a round, a worker's operations do not depend on the number of workers."""
    pair = run(2, billions, timeout=280)
    check_gossip_of_a_billion_bfloat16_weights_takes_at_most_200_operations(pair)
    check_quantized_gossip_takes_at_most_50_operations_a_bucket(pair)
