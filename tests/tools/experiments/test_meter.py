"""What the meter counts as training: all of every exchange, and nothing of a validation."""

import os

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState, PartialState

from hf_decentral import DecentralizedPlugin
from hf_decentral.tools.experiments.meter import ThroughputMeter
from tests.processes import run, run_cases

pytestmark = pytest.mark.processes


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


STEPS = 4
MODEL_BYTES = 4 * 64 * 65


def train_on_machines(rank, topology, averaging, hosts):
    """Return the totals after one step and after all, and the figures of the report at the end."""
    for state in (AcceleratorState, GradientState, PartialState):
        state._reset_state()
    os.environ["MASTER_ADDR"] = "127.0.0.1"
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin(topology, averaging=averaging, hosts=hosts).attach(accelerator)
    model = torch.nn.Linear(64, 64)
    model, optimizer = accelerator.prepare(model, plugin.optimizer(model, "adam"))
    meter, totals = ThroughputMeter(plugin), []
    for step in range(1, STEPS + 2):
        accelerator.backward(model(torch.randn(4, 64)).sum())
        optimizer.step()
        optimizer.zero_grad()
        meter.stop(step)
        assert "network_bytes" not in meter.get_time_and_byte_totals()  # rather than an outdated total
        assert meter.gather(rank) == [0, 1, 2, 3]
        totals.append(meter.get_time_and_byte_totals())
        with plugin.averaged(model):  # as for a validation
            meter.start(step)
    resumed, older = ThroughputMeter(plugin), ThroughputMeter(plugin)
    resumed.restore_totals(totals[-1])
    older.restore_totals({name: value for name, value in totals[-1].items() if name != "network_bytes"})
    for each in (resumed, older):
        each.stop(1)
        each.gather()
    assert resumed.get_time_and_byte_totals()["network_bytes"] == totals[-1]["network_bytes"]
    assert "network_bytes" not in older.get_time_and_byte_totals()
    return totals[0], totals[-1], plugin.report.finish()


LAYOUTS = {
    "ddp": ("allreduce", "plain", "2,2"),
    "bf16": ("allreduce", "bf16", "2,2"),
    "int4": ("allreduce", "int4", "2,2"),
    "ring": ("ring", "plain", "2,2"),
    "aer": ("aer", "plain", "2,2"),
    "unequal machines": ("ring", "plain", "3,1"),
    "one machine": ("ring", "plain", "1"),
}


@pytest.fixture(scope="module")
def on_machines():
    return run_cases(4, train_on_machines, LAYOUTS)


def get_step_bytes(results, key="network_bytes"):
    first, last, _ = results[0]
    return (last[key] - first[key]) / STEPS


@pytest.mark.parametrize("name", [name for name in LAYOUTS if name != "one machine"])
def test_bytes_between_machines_agree_with_the_final_report(on_machines, name):
    results = on_machines[name]
    assert len({last["network_bytes"] for _, last, _ in results}) == 1
    assert 2 * get_step_bytes(results) == pytest.approx(results[0][2]["sync_bytes_per_step"], rel=0.02)


def test_bytes_inside_a_machine_do_not_count(on_machines):
    ring_all_reduce = (
        2 * 3 / 4 * MODEL_BYTES
    )  # from each worker to the next, which for half is on its machine
    assert get_step_bytes(on_machines["ddp"], "sent_bytes") == ring_all_reduce
    assert get_step_bytes(on_machines["ddp"]) == ring_all_reduce / 2
    assert get_step_bytes(on_machines["bf16"]) == ring_all_reduce / 4
    assert get_step_bytes(on_machines["int4"]) == get_step_bytes(on_machines["int4"], "sent_bytes")
    assert get_step_bytes(on_machines["one machine"]) == 0


def test_emulated_hosts_are_one_machine_and_all_workers_know_the_worst_disturbance(on_machines):
    totals = [last for _, last, _ in on_machines["ring"]]
    assert {each["machines"] for each in totals} == {1}
    assert len({each.get("disturbed_seconds") for each in totals}) == 1
