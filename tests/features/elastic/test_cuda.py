"""The CUDA branch of a lighthouse run, on stand-in streams.

The group's threads run inline, so the stand-in sees their work. Whatever the host starts after it has waited
for an event is ordered behind that event, and gloo reads and writes on the host.
"""

from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils._python_dispatch import _disable_current_modes

from hf_decentral import topology
from hf_decentral.features.elastic import gossip
from hf_decentral.features.elastic.gradient_mean import GradientAverager, ScalarsSentWithGradients
from hf_decentral.features.elastic.group import HostGroup
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.link.staging import HostBuffers
from tests import streams
from tests.processes import run

CASES = ("plain", "bf16", "int4", "gossip")
MUTANTS = {
    "the side stream does not wait for the gradients": (streams.Stream, "wait_stream"),
    "gloo does not wait for the copy": (HostBuffers, "wait_for_gpu"),
}


@contextmanager
def inline_threads_on_a_gpu():
    with streams.stand_in_gpu() as gpu, ExitStack() as stack:
        host, book, empty, copy = streams.Stream(gpu), gpu._book, torch.empty, torch.Tensor.copy_
        gpu.on_host, gpu.sent_from, gpu.main_places = {}, [], set()

        def is_on_host(tensor):
            return tensor.untyped_storage().data_ptr() in gpu.on_host

        def book_after_host(stream, read, written):
            if all(map(is_on_host, streams._with_data([read, written]))):
                stream = host
            stream.follow(host)
            if stream is gpu.main:
                gpu.main_places.add(streams._place().partition(":")[0])
            book(stream, read, written)

        def empty_on_host(*args, pin_memory=False, **options):
            tensor = empty(*args, **options)
            if pin_memory or options.get("device") == "cpu":
                gpu.on_host[tensor.untyped_storage().data_ptr()] = tensor  # so that no other gets its address
            return tensor

        def copy_and_block(target, source, non_blocking=False):
            copy(target, source)
            if not non_blocking and is_on_host(target) != is_on_host(source):
                host.follow(gpu.current)
            return target

        def from_host(method, link, tensor, *args):
            book(host, *(([tensor], []) if method.__name__ == "send" else ([], [tensor])))
            gpu.sent_from.append(is_on_host(tensor))
            with _disable_current_modes():
                return method(link, tensor, *args)

        def run_now(_, work):
            with torch.no_grad():
                return partial(lambda result, timeout=None: result, work())

        for owner, name, value in (
            (gpu, "_book", book_after_host),
            (torch, "empty", empty_on_host),
            (torch.Tensor, "copy_", copy_and_block),
            (torch.Tensor, "is_cuda", property(lambda x: streams._called_by_us() and not is_on_host(x))),
            (torch.cuda, "Event", lambda **_: streams.Event(gpu)),
            (torch.cuda, "set_device", lambda device: None),
            (Link, "send", lambda *args, send=Link.send: from_host(send, *args)),
            (Link, "receive", lambda *args, receive=Link.receive: from_host(receive, *args)),
            (BackgroundThread, "submit", run_now),
            (streams.Event, "synchronize", lambda event: host.follow(event)),
        ):
            stack.enter_context(patch.object(owner, name, value, create=True))
        yield gpu


def exchange(group, case, gpu):
    """Return what two steps received; the note beside the gradients is a CPU tensor, and is left out."""
    torch.manual_seed(group.rank)
    model = nn.Linear(32, 32)
    averaging = "plain" if case == "gossip" else case
    mean = GradientAverager(
        group, dict(model.named_parameters()), averaging, False, lambda jobs: [job() for job in jobs]
    )
    for _ in range(2):
        model.zero_grad()
        model(torch.randn(4, 32)).square().sum().backward()
        if gpu:
            gpu.main_places.clear()
        if case == "gossip":
            own = model.weight.grad.flatten().clone()
            mix = partial(gossip._exchange_weights, group, topology.build("ring", 2)(0), own)
            result = group.run_in_background(mix, own)() + 0
            continue
        with patch.object(HostGroup, "start_all_gather"):
            mean.submit_remaining_gradients(ScalarsSentWithGradients(0, 0, 0))
            mean.host_mean.wait()
        result = torch.cat(list(mean.means.values()))
    return result


def on_both_devices(rank):
    store = dist.distributed_c10d._get_default_store().underlying_store
    seen, names = {}, count()

    def connect():  # for each exchange, since early receives would outlive a stand-in
        group = HostGroup(rank, 2, 60)
        group.connect(f"127.0.0.1:{store.port}", f"group {next(names)}", "127.0.0.1")
        groups.append(group)
        return group

    groups = []
    for case in CASES:
        expected = exchange(connect(), case, None)
        with inline_threads_on_a_gpu() as gpu:
            found = exchange(connect(), case, gpu)
        computed = {place for place in gpu.main_places if place.startswith("hf_decentral.")}
        seen[case] = torch.equal(found, expected), all(gpu.sent_from), gpu.races, gpu.early_frees, computed
    for name, (owner, method) in MUTANTS.items():
        with inline_threads_on_a_gpu() as gpu, patch.object(owner, method, lambda *_: None):
            exchange(connect(), "int4", gpu)
        seen[name] = gpu.races
    return seen


@pytest.mark.processes
def test_exchanges_use_a_side_stream_and_pinned_memory_without_races():
    for seen in run(2, on_both_devices):
        for case in CASES:
            assert seen[case] == (True, True, set(), set(), set()), case
        assert all(seen[name] for name in MUTANTS)
