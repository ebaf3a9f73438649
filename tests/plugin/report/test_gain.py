"""The comparison with one machine. Work moves a clock on by hours, so that real time does not count."""

import os
import re
import time

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.plugin.elastic import ElasticRunLifecycle, make_elastic_handler
from hf_decentral.sync.handlers import job_clock, tally
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.job_clock import JobClock, Lap, estimate_pass_seconds
from tests.job.elastic import hosts
from tests.job.elastic.loops import Model, prepared, take_step
from tests.plugin.report.loops import Loop, listen
from tests.processes import OUR_LAUNCHER, run
from tests.trainer import runs

UNIT = 1e5  # seconds


class Work(TrainerCallback):
    """A trained row takes one unit, a log line two, an evaluation 20 and a checkpoint 10."""

    seconds = 0.0

    def spend(self, units):
        self.seconds += units * UNIT

    def read(self, device):
        return time.perf_counter() + self.seconds

    def on_forward(self, layer, inputs):
        self.spend(len(inputs[0]) * layer.training)

    def on_log(self, *args, logs, **kwargs):
        self.spend(2 * ("loss" in logs))

    def on_evaluate(self, *args, **kwargs):
        self.spend(20)


def _train_on_two_hosts(rank, folder):
    os.environ.update(OUR_LAUNCHER, GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))
    log, work = listen(), Work()
    job_clock.read_clock_after_device_sync = work.read
    for settings in ({}, {"topology": "ring"}):
        loop = Loop(**settings)
        loop.model.register_forward_pre_hook(work.on_forward)
        loop.train(16)
        loop.figures()
        work.seconds = 0.0
    trainer = runs.shallow_trainer(
        folder, topology="allreduce", averaging="auto", balance="1,1,4", gradient_accumulation_steps=2,
        max_steps=16, logging_steps=1, eval_strategy="steps", eval_steps=8, save_strategy="steps",
        callbacks=[work],
    )  # fmt: skip
    trainer.model.lm_head.register_forward_pre_hook(work.on_forward)
    save = trainer.model.save_pretrained
    trainer.model.save_pretrained = lambda *args, **kwargs: (work.spend(10), save(*args, **kwargs))
    return trainer.train().metrics, "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.processes
def test_only_the_passes_grow_on_a_machine_alone(tmp_path):
    (metrics, said), *others = run(3, _train_on_two_hosts, str(tmp_path))
    assert not any("alone" in text for _, text in others)
    # This machine has two of three workers. In the Trainer each takes 2 of 12 rows, and 6 alone.
    job = (16 * (6 + 2) + 50) / (16 * (2 + 2) + 50)
    figures = re.findall(r"(\d\.\d\d) times as fast as this machine alone", said)
    assert figures == ["1.50"] * 4 + ["2.00", f"{job:.2f}"], said
    assert metrics["sync_speedup"] == pytest.approx(job, rel=1e-3)
    assert [round(metrics[f"sync_{part}_seconds"] / UNIT) for part in ("evaluation", "checkpoints")] == [
        40,
        10,
    ]


def _train_beside_a_larger_machine(rank, folder):
    os.environ.update(OUR_LAUNCHER, GROUP_RANK=str(min(rank, 1)), LOCAL_RANK=str(rank // 2))
    log, work = listen(), Work()
    job_clock.read_clock_after_device_sync = work.read
    tally.time = type("Time", (), {"perf_counter": lambda: work.read(None)})
    trainer = runs.shallow_trainer(
        folder, topology="allreduce", max_steps=16, logging_steps=1, callbacks=[work]
    )
    trainer.model.lm_head.register_forward_pre_hook(work.on_forward)
    return trainer.train().metrics, "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.processes
def test_a_run_is_compared_with_its_machine_of_two_workers_too(tmp_path):
    metrics, said = run(3, _train_beside_a_larger_machine, str(tmp_path))[0]
    # Each worker takes 2 rows. Alone the first machine's takes 6, and the other's 3 each.
    both = r"about (\S+) times as fast as machine 1 .*? and (\S+) times as fast as this machine alone"
    assert re.findall(both, said) == [("1.25", "2.00")] * 2, said
    assert metrics["sync_speedup_over_fastest"] == pytest.approx((3 + 2) / (2 + 2), rel=1e-3)


def _train_with_a_lighthouse(rank, store):
    os.environ.update(OUR_LAUNCHER)
    log, work = listen(), Work()
    job_clock.read_clock_after_device_sync = work.read
    plugin, model, optimizer, loader = prepared(Model(rank, 3), "allreduce")
    for _, batches in plugin.batches(loader, 15):
        work.spend(1)
        take_step(plugin, model, optimizer, batches)
    plugin.report.finish()
    said = [record.getMessage() for record in log.buffer]
    assert plugin.report.record.offer is None  # a fault-tolerant run cannot change its method
    return said


@pytest.mark.python313
@pytest.mark.processes
def test_each_host_of_an_elastic_run_compares_with_itself():
    for said in hosts.run(3, _train_with_a_lighthouse):
        assert sum("3.00 times as fast as this machine alone" in line for line in said) == 2, said


def test_a_pass_beside_the_exchange_counts_as_an_undisturbed_one():
    laps = [Lap("forward", 2), Lap("local backward", 4), Lap("forward", 1), Lap("backward", 9)]
    assert estimate_pass_seconds([*laps, Lap("forward", 7), Lap("optimizer", 5)], [0.5, 0.25]) == (16, 9)
    assert estimate_pass_seconds([Lap("forward", 1), Lap("backward", 5, preempted=3)]) == (6, 3)
    # Another program takes half of the processor throughout.
    assert estimate_pass_seconds([Lap("forward", 2, 1), Lap("backward", 7, 5)]) == (9, 6)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_waits_and_the_choice_fall_away_and_a_pause_does_not_grow(monkeypatch, device):
    work, waits, reads = Work(), [0.0, 0.0], set()
    monkeypatch.setattr(job_clock, "time", type("Time", (), {"perf_counter": lambda: work.seconds}))
    monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda _: reads.add(step) or work.seconds)
    clock = JobClock(0.0, torch.device(device), lambda: waits)
    for step in range(40):
        work.spend(1 + {0: 30, 4: 50, 9: 70}.get(step, 0))  # warm-up, the choice, a pause
        with clock.time_part("backward"):
            work.spend(2 + 3)
            waits = [waits[0] + 2 * UNIT, waits[1] + UNIT]
        work.spend(1)
        clock.end_lap("optimizer")
        clock.end_step(2, (), has_chosen=step == 4)
    spent, alone = (
        {k: round(x / UNIT) for k, x in own.items() if abs(x) > UNIT} for own in clock.read_job_times()
    )
    assert spent == {"computing": 40 * 4 + 100, "waiting": 80, "collectives": 40, "start": 50}
    assert alone == {"computing": 40 * 7 + 100}
    assert device == "cpu" or reads == {*range(20), 33, 34}  # the other steps do not wait for a GPU


@pytest.mark.python313
def test_the_early_line_waits_until_a_lost_machine_is_back(monkeypatch):
    monkeypatch.setattr("hf_decentral.plugin.report.run_report.print_status", (lines := []).append)
    settings = resolve_settings(
        {"lighthouse": "localhost", "slot": 0, "slots": 2, "topology": "allreduce"}, {}
    )
    handler, model = make_elastic_handler(settings, SyncConfig(1)), torch.nn.Linear(1, 1)
    lifecycle, optimizer = ElasticRunLifecycle(handler, settings), torch.optim.SGD(model.parameters())
    handler.tally.register_statistics_hooks(optimizer, handler.traffic.read_counters)
    lifecycle.start(model, torch.device("cpu"))
    counts = []
    for handler.slots in ([0], [0, 1]):
        for _ in range(20):
            optimizer.step()
        counts.append(sum("a step takes" in line for line in lines))
    lifecycle.report.discard_statistics()
    assert counts == [0, 1]
