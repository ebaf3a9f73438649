"""The CUDA branch of a lighthouse run, on stand-in streams.

The group's threads run inline, so the stand-in sees their work. Whatever the host starts after it has waited
for an event is ordered behind that event, and gloo reads and writes on the host.
"""

from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils._python_dispatch import _disable_current_modes

from hf_decentral import topology
from hf_decentral.elastic import gossip
from hf_decentral.elastic.gradient_mean import GradientAverager, ScalarsSentWithGradients
from hf_decentral.elastic.group import HostGroup
from hf_decentral.elastic.staging import PinnedMemoryStager
from hf_decentral.transport.background import BackgroundThread
from tests import streams
from tests.processes import run

CASES = ("plain", "bf16", "int4", "gossip")
MUTANTS = {
    "the side stream does not wait for the gradients": "on_side_stream",
    "gloo does not wait for the copy": "_synchronize_side_stream",
}


@contextmanager
def inline_threads_on_a_gpu():
    with streams.stand_in_gpu() as gpu, ExitStack() as stack:
        host, book, empty, post = (
            streams.Stream(gpu),
            gpu._book,
            torch.empty,
            HostGroup.post_sends_and_receives,
        )
        gpu.pinned, gpu.sent_from, gpu.main_places = set(), [], set()

        def book_after_host(stream, read, written):
            stream.follow(host)
            if stream is gpu.main:
                gpu.main_places.add(streams._place().partition(":")[0])
            book(stream, read, written)

        def pinned_empty(*args, pin_memory=False, **options):
            tensor = empty(*args, **options)
            if pin_memory:
                gpu.pinned.add(tensor.untyped_storage().data_ptr())
            return tensor

        def post_from_host(group, tag, inbox=(), outbox=()):
            book(host, [t for _, t in outbox], [t for _, t in inbox])
            gpu.sent_from += [t.untyped_storage().data_ptr() in gpu.pinned for _, t in (*inbox, *outbox)]
            with _disable_current_modes():
                return post(group, tag, inbox, outbox)

        def run_now(_, work):
            with torch.no_grad():
                return partial(lambda result, timeout=None: result, work())

        for owner, name, value in (
            (gpu, "_book", book_after_host),
            (torch, "empty", pinned_empty),
            (HostGroup, "post_sends_and_receives", post_from_host),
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
            result = (
                gossip._exchange_weights(group, topology.build("ring", 2)(0), own, PinnedMemoryStager(own))
                + 0
            )
            continue
        with patch.object(GradientAverager, "_gather_scalars_and_grad_flags", lambda *_: iter(())):
            mean.submit_remaining_gradients(ScalarsSentWithGradients(0, 0, 0))
            mean.host_mean.wait()
        result = torch.cat(list(mean.means.values()))
    return result


def on_both_devices(rank):
    store = dist.distributed_c10d._get_default_store().underlying_store
    group = HostGroup(rank, 2, 60)
    group.connect(f"127.0.0.1:{store.port}", "group", "127.0.0.1")
    seen = {}
    for case in CASES:
        expected = exchange(group, case, None)
        with inline_threads_on_a_gpu() as gpu:
            found = exchange(group, case, gpu)
        computed = {place for place in gpu.main_places if place.startswith("hf_decentral.")}
        seen[case] = torch.equal(found, expected), all(gpu.sent_from), gpu.races, gpu.early_frees, computed
    for name, method in MUTANTS.items():
        skips_wait = method == "_synchronize_side_stream"
        mutant = lambda self: nullcontext() if skips_wait else torch.cuda.stream(self._stream)  # noqa: E731, B023
        with inline_threads_on_a_gpu() as gpu, patch.object(PinnedMemoryStager, method, mutant):
            exchange(group, "int4", gpu)
        seen[name] = gpu.races
    return seen


@pytest.mark.processes
def test_exchanges_use_a_side_stream_and_pinned_memory_without_races():
    for seen in run(2, on_both_devices):
        for case in CASES:
            assert seen[case] == (True, True, set(), set(), set()), case
        assert all(seen[name] for name in MUTANTS)
