"""The logged consensus distance: near the exact one, for a few bytes."""

import os
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin
from hf_decentral.plugin.meter import estimate_consensus_distance
from tests.processes import run

pytestmark = pytest.mark.processes


def distances(rank):
    os.environ["MASTER_ADDR"] = "127.0.0.1"
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin("ring").attach(accelerator)
    torch.manual_seed(rank)
    model = torch.nn.Linear(300, 200)
    model, optimizer = accelerator.prepare(model, plugin.optimizer(model, "adam"))
    model(torch.randn(32, 300)).square().mean().backward()
    optimizer.step()
    plugin.handles[0].wait_for_exchange()
    transport = plugin.handles[0].transport
    with (
        patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce,
        patch.object(transport, "gather", wraps=transport.gather) as gather,
    ):
        estimate = estimate_consensus_distance(plugin)
    sent = [call.args[0].nbytes for call in (*all_reduce.call_args_list, *gather.call_args_list)]
    exact = plugin.distance()
    plugin.average_parameters()
    return estimate, exact, sent, estimate_consensus_distance(plugin)


def test_the_estimate_is_near_the_exact_distance():
    first, second = run(2, distances)
    estimate, exact, sent, united = first
    assert first == second
    assert exact > 0 and estimate == pytest.approx(exact, rel=0.15)
    assert sent == [2048] and united < 1e-4 * exact
