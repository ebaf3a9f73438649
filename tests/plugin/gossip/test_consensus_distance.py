"""The logged consensus distance: near the exact one, for a few bytes."""

import math
import os
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from transformers import TrainerCallback

from hf_decentral import DecentralizedPlugin
from hf_decentral.trainer.consensus import estimate_consensus_distance
from tests.processes import run
from tests.streamed import record_warnings
from tests.trainer import runs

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


def train_until_nan(rank, folder):
    warned = []

    class Damage(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 2 and rank == 1:
                next(model.parameters()).data.fill_(math.nan)

        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                count = sum("consensus distance is not finite" in text for text in warnings)
                warned.append((math.isfinite(logs["consensus_distance"]), count))

    with record_warnings() as warnings:
        runs.shallow_trainer(
            folder, topology="ring", max_steps=3, logging_steps=1, callbacks=[Damage()]
        ).train()
    return warned


def test_the_first_log_line_with_a_distance_that_is_not_finite_warns(tmp_path):
    assert run(2, train_until_nan, str(tmp_path))[0] == [(True, 0), (False, 1), (False, 1)]
