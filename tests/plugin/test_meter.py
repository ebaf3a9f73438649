"""What the meter counts as training: all of every exchange, and nothing of a validation."""

import os

import pytest
import torch
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin
from hf_decentral.plugin.meter import ThroughputMeter
from tests.processes import run


def train_and_validate(rank):
    os.environ["MASTER_ADDR"] = "127.0.0.1"
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin("ring").attach(accelerator)
    model = torch.nn.Linear(3, 2)
    model, optimizer = accelerator.prepare(model, plugin.optimizer(model, "adam"))
    meter, outside_training = ThroughputMeter(plugin), plugin.waited_seconds
    for step in (1, 2):
        model(torch.randn(4, 3)).sum().backward()
        optimizer.step()
        after_step = plugin.waited_seconds
        meter.update_totals(step)
        assert plugin.waited_seconds == after_step  # logging leaves the exchange in flight
        logged = meter.get_time_and_byte_totals()
        meter.stop(step)
        stopped, before_validation = meter.get_time_and_byte_totals(), plugin.waited_seconds
        assert stopped["seconds"] - logged["seconds"] >= before_validation - after_step > 0
        assert stopped["waited_seconds"] == pytest.approx(before_validation - outside_training)
        with plugin.averaged(model):
            plugin.gather(rank)
        assert plugin.waited_seconds > before_validation and meter.get_time_and_byte_totals() == stopped
        outside_training += plugin.waited_seconds - before_validation
        meter.start(step)
    resumed = ThroughputMeter(plugin)
    resumed.restore_totals(stopped)
    return resumed.get_time_and_byte_totals(), stopped


def test_the_exchange_in_flight_is_timed_and_validation_is_not():
    for resumed, stopped in run(2, train_and_validate):
        assert resumed == stopped
