"""``auto`` with its real timer. The steps move its clock, so that this machine's speed does not count."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.auto import first_steps, formats, rule
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.allreduce import mean
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.plugin import loops
from tests.processes import run

pytestmark = pytest.mark.processes
# The first step warms up, and the third also evaluates.
PASS_SECONDS = [500, 300, 2000, *[300] * 25]


def train(rank, sending_seconds, **settings):
    skipped = [0.0]
    read_real_clock = rule.read_clock_after_device_sync

    def read_clock(device):
        return read_real_clock(device) + skipped[0]

    def measure(all_reduce, group_size, model_bytes, device):
        return LinkBandwidth(8 * model_bytes / sending_seconds, False)

    with (
        patch.object(rule, "read_clock_after_device_sync", read_clock),
        patch.object(rule, "time", SimpleNamespace(perf_counter=lambda: read_clock(torch.device("cpu")))),
        patch.object(first_steps, "read_clock_after_device_sync", read_clock),
        patch.object(formats, "read_clock_after_device_sync", read_clock),
        patch.object(mean, "read_clock_after_device_sync", read_clock),
        patch.object(lifecycle, "measure_link_bandwidth", measure),
    ):
        accelerator = loops.accelerator()
        plugin = DecentralizedPlugin(hosts=(1, 1), **settings).attach(accelerator)
        model = nn.Linear(256, 256)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for seconds in PASS_SECONDS:
            loss = model(torch.ones(256)).square().mean()
            skipped[0] += seconds
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
    return plugin


def choose_on_two_links(rank):
    return tuple(train(rank, seconds, method="auto").handler.state.choice for seconds in (3, 1200))


def choose_topology_on_two_links(rank):
    return [train(rank, seconds, topology="auto").handler.state.choice for seconds in (3, 6000)]


def test_the_choice_rests_on_undisturbed_steps_and_on_bytes():
    (fast, slow), other_worker = run(2, choose_on_two_links)
    assert (fast, slow) == other_worker
    assert fast.averaging == "plain" and is_quantized(slow.averaging)
    assert [fast.step_seconds, slow.step_seconds] == pytest.approx([300, 300], rel=0.02)
    assert not slow.is_stock_timed and slow.stock_seconds == pytest.approx(1200)


def test_the_topology_is_chosen_from_the_same_steps():
    (fast, slow), other_worker = run(2, choose_topology_on_two_links)
    assert [fast, slow] == other_worker
    assert fast.averaging == "plain" and slow.averaging.startswith("stream(")
    assert [fast.step_seconds, slow.step_seconds] == pytest.approx([300, 300], rel=0.02)
