"""The doctor's comparison with a plain All-Reduce fails a broken network.

tests/cli/test_doctor.py runs it on a working one, with four workers.
"""

from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from hf_decentral.sync.allreduce import reduction
from hf_decentral.sync.codecs.gradients import compiling
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.tools.bench.models import WorkerContext
from hf_decentral.tools.bench.verify import CASES, COMPILED, NO_COMPILER, run_accuracy_checks
from tests.processes import run
from tests.streams import Event, Gpu, Stream, reusing_freed_memory, stand_in_gpu
from tests.sync.transport.hook_buffers import release_hook_buffers

pytestmark = pytest.mark.processes


def verified(rank):
    """Verify while half of each message with weights or gradients arrives as zeros."""

    def damaged(tensor):
        tensor = tensor.clone()
        tensor[..., tensor.shape[-1] // 2 :] = 0
        return tensor

    send, exchange = Link.send, Channel.start_all_to_all
    # Only a channel passes the last argument; gossip sends on the link itself.
    Link.send = lambda link, tensor, *args: send(link, tensor if args[2:] else damaged(tensor), *args)
    Channel.start_all_to_all = lambda channel, out, tensor: exchange(channel, out, damaged(tensor))
    reduce = dist.all_reduce
    dist.all_reduce = lambda tensor, **options: reduce(
        tensor.copy_(damaged(tensor)) if options else tensor, **options
    )
    return run_accuracy_checks(WorkerContext(rank, dist.get_world_size()))


def test_damaged_messages_fail_every_case():
    for passed, report in run(2, verified):
        assert not passed and report.count("expected at most") == len(CASES), report


def verify_fsdp_on_streams(world):
    delayed = []
    with stand_in_gpu() as gpu, reusing_freed_memory(gpu, "hf_decentral.sync.codecs.gradients.packing"):
        streams = {"Stream": lambda *_, **__: Stream(gpu), "current_stream": lambda *_: gpu.current}
        with (
            patch.multiple(torch.cpu, stream=gpu.on, Event=partial(Event, gpu), **streams),
            release_hook_buffers(),
            patch("hf_decentral.tools.bench.verify._STEPS", 2),  # the stand-in traces every operation
            patch.object(torch.cuda, "_sleep", lambda cycles: delayed.append(gpu.current is not gpu.main)),
        ):
            gpu.main_guards = False  # FSDP2's stream takes the next buffer without waiting for the main one
            passed, report = run_accuracy_checks(
                world, {name: case for name, case in CASES.items() if "FSDP2" in name}
            )
    assert delayed and all(delayed)
    return passed, report


def verify_faults(rank):
    world, record = WorkerContext(rank, 2), Gpu.record_stream
    results = {"recorded": verify_fsdp_on_streams(world)}
    with patch.object(
        Gpu, "record_stream", lambda gpu, t, on: t.dtype == torch.bfloat16 or record(gpu, t, on)
    ):
        results["not recorded"] = verify_fsdp_on_streams(world)
    with patch.object(torch, "compile", partial(torch.compile, backend="eager")):  # inductor takes a minute
        results["compiled"] = run_accuracy_checks(world, COMPILED)
    reduction._compile_quantizer.cache_clear()
    if rank:
        compiling.failures[torch.device("cpu")] = "no compiler"
    else:
        reduction._compile_quantizer = lambda *_: True
    return results | {"no compiler": run_accuracy_checks(world, COMPILED)}


@pytest.fixture(scope="module")
def faults():
    return run(2, verify_faults, timeout=240)


def test_a_buffer_that_fsdp_frees_too_early_fails_the_check(faults):
    for results in faults:
        assert results["recorded"][0] and not results["not recorded"][0], results


def test_the_compiled_quantizer_is_checked_or_reported_as_missing(faults):
    for results in faults:
        assert results["compiled"][0] and NO_COMPILER not in results["compiled"][1]
        assert results["no compiler"][0] and NO_COMPILER in results["no compiler"][1]
