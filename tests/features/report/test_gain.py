"""A job's parts, and its gain by bytes. Work moves a clock on by hours, so that real time does not count."""

import os
import re
import time

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.features.elastic.plugin import ElasticRunLifecycle, make_elastic_handler
from hf_decentral.features.report import job_clock
from hf_decentral.features.report.gain import Gain, describe_bound
from hf_decentral.features.report.job_clock import JobClock
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner.step_ratios import Training, estimate_gossip_ratio
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.state import StockJob
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.elastic import hosts
from tests.features.elastic.loops import Model, prepared, take_step
from tests.features.report.loops import Loop, ScriptedRun, listen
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
    # The link carries the gradients in 20 units.
    lifecycle.measure_link_bandwidth = lambda _, __, size, ___: LinkBandwidth(8 * size / (20 * UNIT), False)
    loops = []
    for settings in ({}, {"topology": "ring"}):
        loop = Loop(**settings)
        loop.model.register_forward_pre_hook(work.on_forward)
        loop.train(16)
        loops.append(loop.figures())
        work.seconds = 0.0
    trainer = runs.shallow_trainer(
        folder, topology="allreduce", averaging="int8", balance="1,1,4", gradient_accumulation_steps=2,
        max_steps=16, logging_steps=1, eval_strategy="steps", eval_steps=8, save_strategy="steps",
        callbacks=[work],
    )  # fmt: skip
    trainer.model.lm_head.register_forward_pre_hook(work.on_forward)
    save = trainer.model.save_pretrained
    trainer.model.save_pretrained = lambda *args, **kwargs: (work.spend(10), save(*args, **kwargs))
    return *loops, trainer.train().metrics, "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_gain_is_the_stock_jobs_fewest_bytes_over_the_link(tmp_path):
    (plain, gossip, trainer, said), *others = run(3, _train_on_two_hosts, str(tmp_path))
    assert not any("as fast" in text for *_, text in others)
    assert "sync_speedup" not in plain
    # Two machines need to send the gradients only once, although a ring of three workers sends 4/3 of them.
    ratio = estimate_gossip_ratio(Training(optimizers=3, has_accumadam=False), "ring")
    assert gossip["sync_speedup"] == pytest.approx(20 / 2 / ratio, rel=1e-3)
    # The first machine's workers take 2 of 12 rows, and all but the first step follow a log line.
    assert trainer["sync_speedup"] == pytest.approx(20 / (2 + 2), rel=1e-3)
    assert [round(trainer[f"sync_{part}_seconds"] / UNIT) for part in ("evaluation", "checkpoints")] == [
        40,
        10,
    ]
    assert said.count("plain DDP would take at least 2000000 s for its bytes") == 2
    assert len(re.findall(r"at least \S+ times as fast as plain DDP", said)) == 2 and "alone" not in said


@pytest.mark.parametrize(
    ("gain", "words"),
    [
        (Gain(1.0, 2.59), "at least 2.5 times as fast as DDP"),
        (Gain(1.0, 1.09), ""),
        (Gain(1.0, 0.5), ""),
        (Gain(1.0, 1.5, step_ratio=1.45), ""),
        (Gain(1.0, 0.0), ""),
    ],
)
def test_a_bound_is_rounded_down_and_stated_only_if_it_shows_a_gain(gain, words):
    assert describe_bound(gain, "DDP") == words
    assert (gain.speedup is None) == (not words)


def test_a_link_that_was_too_fast_for_its_test_bounds_nothing(monkeypatch):
    job = ScriptedRun(monkeypatch, averaging="int8")
    job.state.link = LinkBandwidth(1.0, True)
    job.take_steps(20, 1.0)
    assert "sync_speedup" not in job.report.finish()
    assert not re.search("as fast|would take", "".join(job.lines)) and "compare" in job.lines[-1]


def test_each_step_is_bounded_by_the_link_of_its_time(monkeypatch):
    job = ScriptedRun(monkeypatch, averaging="int8")
    job.set_link(sending_seconds=2)
    job.take_steps(10, 1.0)
    job.set_link(sending_seconds=22)
    job.take_steps(1, 1.0)
    assert job.report.finish()["sync_speedup"] == pytest.approx((9 * 2 + 22) / 10)


def test_a_sharded_stock_job_may_send_16_bits_once_a_step(monkeypatch):
    job = ScriptedRun(monkeypatch, averaging="int8")
    job.state.stock = StockJob("ZeRO-3", relative_traffic=6.0)
    job.handler.tally.passes = 4
    job.set_link(sending_seconds=10)
    job.take_steps(5, 1.0)
    assert job.report.finish()["sync_speedup"] == pytest.approx(5)
    assert "at least 5.0 times as fast as stock ZeRO-3" in job.lines[-1]


def test_the_bytes_of_a_scripts_hook_are_not_known(monkeypatch):
    job = ScriptedRun(monkeypatch, averaging="auto")
    job.state.script_hook = "the script's PowerSGD hook"
    job.set_link(sending_seconds=10)
    job.take_steps(5, 1.0)
    assert "sync_speedup" not in job.report.finish()


def _train_with_a_lighthouse(rank, store):
    os.environ.update(OUR_LAUNCHER)
    log, work = listen(), Work()
    job_clock.read_clock_after_device_sync = work.read
    plugin, model, optimizer, loader = prepared(Model(rank, 3), "allreduce")
    for _, batches in plugin.batches(loader, 15):
        work.spend(1)
        take_step(plugin, model, optimizer, batches)
    assert "sync_speedup" not in plugin.report.finish()
    return [record.getMessage() for record in log.buffer]


@pytest.mark.python313
@pytest.mark.processes
def test_each_host_of_an_elastic_run_says_where_its_time_went():
    for said in hosts.run(3, _train_with_a_lighthouse):
        assert sum("computing 100%" in line for line in said) == 2, said
        assert not re.search("as fast|decentral_method", "".join(said))  # it cannot change its method


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_the_clock_splits_the_time_and_seldom_waits_for_a_gpu(monkeypatch, device):
    work, waits, reads = Work(), [0.0, 0.0], set()
    monkeypatch.setattr(job_clock, "time", type("Time", (), {"perf_counter": lambda: work.seconds}))
    monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda _: reads.add(step) or work.seconds)
    clock = JobClock(0.0, torch.device(device), lambda: waits)
    for step in range(40):
        work.spend(1)
        with clock.time_part("backward"):
            work.spend(2 + 3)
            waits = [waits[0] + 2 * UNIT, waits[1] + UNIT]
        work.spend(1)
        clock.end_lap("optimizer")
        assert clock.end_step(has_new_method=step == 4) == 7 * UNIT
    spent = {part: seconds / UNIT for part, seconds in clock.read_job_times().items() if seconds}
    assert spent == {"computing": 40 * 4, "waiting": 80, "collectives": 40}
    assert set(clock.first_passes) == {(UNIT, 2 * UNIT)}
    assert device == "cpu" or reads == {*range(20), 33, 34}  # the other steps do not wait for a GPU


@pytest.mark.exhaustive
@pytest.mark.python313
def test_the_early_line_waits_until_a_lost_machine_is_back(monkeypatch):
    monkeypatch.setattr("hf_decentral.features.report.run_report.print_status", (lines := []).append)
    settings = resolve_settings(
        {"lighthouse": "localhost", "slot": 0, "slots": 2, "topology": "allreduce"}, {}
    )
    handler, model = make_elastic_handler(settings, SyncConfig(1)), torch.nn.Linear(1, 1)
    life, optimizer = ElasticRunLifecycle(handler, settings), torch.optim.SGD(model.parameters())
    handler.tally.register_statistics_hooks(optimizer, handler.traffic.read_counters)
    life.start(model, torch.device("cpu"))
    counts = []
    for handler.slots in ([0], [0, 1]):
        for _ in range(20):
            optimizer.step()
        counts.append(sum("a step takes" in line for line in lines))
    life.report.discard_statistics()
    assert counts == [0, 1]
