"""The rule of ``auto`` on a simulated job, whose clock drifts, jitters and pauses."""

import math
import random
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean, median
from unittest.mock import patch

import pytest
import torch

from hf_decentral.features.auto import rule
from hf_decentral.features.auto.engine import Candidate, Job
from hf_decentral.features.auto.lookout import Lookout
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.features.report.gain import StepSums
from hf_decentral.job.planner.ranking import Cost
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.stopwatch import pause_step_timers

MODEL_BYTES = 1e9
SHARES = {"plain": 1, "bf16": 1 / 2, "int8": 1 / 4, "int4": 1 / 8, "split": 1 / 25}
# The work of each method, in steps of computing.
GPU = {"plain": 0, "bf16": 0.01, "int8": 0.03, "int4": 0.03, "split": 0.08, "aer": 0.03, "stream": 0.1}
CPU = {"plain": 0.1, "bf16": 0.15, "int8": 0.7, "int4": 0.7, "split": 0.8, "aer": 0.06, "stream": 0.5}


@dataclass
class Simulation:
    """A job whose plain gradients take the link for ``sending`` seconds."""

    sending: float
    work: dict = field(default_factory=lambda: GPU)
    compute: float = 1.0
    may_gossip: bool = True
    noise: float = 0.0
    drift: float = 0.0
    evaluates_every: int = 0
    seed: int = 0
    device = torch.device("cpu")

    def __post_init__(self):
        self.now = self.waited = 0.0
        self.overlaps = True
        self.random = random.Random(self.seed)
        self.phase = self.random.uniform(0, 2 * math.pi)
        self.methods, self.seconds, self.choices, self.collectives, self.link_tests = [], [], [], [], []
        formats = [own for own in self.list_candidates(self.compute, self.bandwidth) if not own.mean_bytes]
        self.method = next((own for own in formats if self.transfer(own) <= self.compute), formats[-1])
        self.chooser = Chooser(self, self)

    @property
    def bandwidth(self):
        return 8 * MODEL_BYTES / self.sending

    def transfer(self, method):
        return 8 * method.sent_bytes / self.bandwidth

    def compute_step(self, method, compute, overlaps=True):
        """Return a step's computing with the method's work, and its wait."""
        if method.averaging.startswith("stream"):
            busy = compute + self.work["stream"] * method.sent_bytes / (MODEL_BYTES / 30)
        else:
            busy = compute + self.work["aer" if method.mean_bytes else method.averaging]
        if not overlaps:
            return compute, busy - compute + self.transfer(method)
        hidden = busy if method.mean_bytes or method.averaging == "split" else compute / 2
        return busy, max(0.0, self.transfer(method) - hidden)

    def find_cost(self, method):
        return Cost(sum(self.compute_step(method, self.compute)), method.step_ratio)

    def find_best(self):
        allowed = [own for own in self.list_candidates(self.compute, self.bandwidth) if own.is_allowed]
        return min(map(self.find_cost, allowed), key=lambda cost: cost.seconds_to_loss)

    def train(self, steps):
        with (
            patch.object(rule, "read_clock_after_device_sync", lambda device: self.now),
            patch.object(rule.time, "perf_counter", lambda: self.now),
        ):
            for _ in range(steps):
                step = len(self.methods)
                speed = 1 + self.drift * math.sin(self.phase + step / 20)
                compute = self.compute * speed * self.random.lognormvariate(-(self.noise**2) / 2, self.noise)
                busy, waited = self.compute_step(self.method, compute, self.overlaps)
                self.methods.append(self.method)
                self.seconds.append(busy + waited)
                self.waited += waited
                self.now += busy + waited
                if self.evaluates_every and step % self.evaluates_every == 0:
                    self.now += 10 * self.compute
                self.chooser.end_step()
        return self

    def count_changes(self):
        return sum(before[1][:1] != after[1][:1] for before, after in pairwise(self.choices))

    # ---- as an engine ----

    def describe_job(self):
        return Job(self.method, LinkBandwidth(self.bandwidth, False), 0, MODEL_BYTES, is_plain_stock=True)

    def list_candidates(self, compute, bandwidth):
        formats = [
            Candidate("allreduce", name, share * MODEL_BYTES, 1.03 if name == "split" else 1.0)
            for name, share in SHARES.items()
        ]
        gossip = [Candidate("aer", "plain", MODEL_BYTES, 1.04, 2, MODEL_BYTES)]
        shortest = max(2, math.ceil(8 * MODEL_BYTES / 30 / bandwidth / (0.8 * compute)))
        for period in (shortest, 3 * shortest, 9 * shortest):
            ratio = round(1.05 + 0.05 * math.log2(period), 2)
            sent = MODEL_BYTES / 30 / period
            gossip.append(Candidate("complete", f"stream({period}, 2)", sent, ratio, 3, MODEL_BYTES))
        return formats + [
            own._replace(doubt="" if self.may_gossip else "its loop is unknown") for own in gossip
        ]

    def switch(self, candidate):
        copies = 3 if candidate.topology == "allreduce" else not candidate.averaging.startswith("stream")
        self.seconds[-1] += 8 * copies * self.method.mean_bytes / self.bandwidth
        self.now += 8 * copies * self.method.mean_bytes / self.bandwidth
        self.method = candidate

    def set_overlap(self, overlaps):
        is_all_reduce = self.method.topology == "allreduce"
        self.overlaps = overlaps or not is_all_reduce
        return is_all_reduce

    def prepare_long_run(self):
        return False

    def read_waits(self):
        return self.waited

    def gather(self, values):
        self.collectives.append(len(self.methods))
        return [list(values)]

    def measure_link(self):
        self.link_tests.append(len(self.methods))
        return LinkBandwidth(self.bandwidth * self.random.uniform(0.9, 1.1), False)

    def publish(self, choice, link):
        if choice.is_final:
            self.choices.append((len(self.methods), choice))

    def post(self, values, probe_bytes, gather):
        probed = self.bandwidth * self.random.uniform(0.5, 1.5) if probe_bytes else 0.0
        return lambda: ([list(values)], probed)


LINKS = [0.01, 0.2, 0.6, 0.9, 1.5, 3, 8, 20, 100, 1000]
JOBS = [(sending, work, may) for sending in LINKS for work in (GPU, CPU) for may in (True, False)]


def compute_loss_of_time(job):
    return job.find_cost(job.method).seconds_to_loss / job.find_best().seconds_to_loss


def test_with_an_exact_clock_it_takes_the_best_method_and_prints_its_step():
    for job in (Simulation(*figures[:2], may_gossip=figures[2]).train(150) for figures in JOBS):
        ((_, choice),) = job.choices
        assert compute_loss_of_time(job) <= 1.05, job
        assert choice.step_seconds == pytest.approx(job.find_cost(job.method).step_seconds, rel=0.1), job


def test_drift_other_lengths_and_evaluations_cancel():
    losses, errors = [], []
    for seed in range(5):
        for sending, work, may_gossip in JOBS:
            job = Simulation(sending, work, 1, may_gossip, 0.1, 0.17, evaluates_every=10, seed=seed).train(
                250
            )
            step, choice = job.choices[0]
            losses.append(compute_loss_of_time(job))
            errors.append(abs(choice.step_seconds / fmean(job.seconds[step : step + 20]) - 1))
    # A more exact method may be 5 % slower, to which the noise adds.
    assert fmean(losses) <= 1.02 and sum(loss <= 1.07 for loss in losses) >= 0.9 * len(losses)
    assert median(errors) <= 0.1


def test_trying_costs_at_most_two_percent_of_a_thousand_steps():
    for seed, (sending, work, may_gossip) in enumerate(JOBS * 3):
        job = Simulation(sending, work, 1, may_gossip, noise=0.05 * (seed % 4), seed=seed).train(250)
        steps = job.choices[0][0]
        chosen = job.find_cost(job.method).step_seconds
        # On the slowest link, two steps in the smallest format are the price of knowing anything.
        first = 2 if sending == 1000 else 0
        assert sum(job.seconds[first:steps]) - (steps - first) * chosen <= 20 * chosen, job


def test_a_method_that_its_bytes_rule_out_is_never_tried():
    for job in (Simulation(*figures[:2], may_gossip=figures[2]).train(150) for figures in JOBS):
        chosen = job.find_cost(job.method)
        slowest = max(job.transfer(method) for method in job.methods[2:])
        assert slowest <= 1.25 * chosen.seconds_to_loss, job


def test_close_methods_alternate():
    job = Simulation(0.65, noise=0.03, may_gossip=False).train(100)
    blocks = [after.averaging for before, after in pairwise(job.methods) if before != after]
    assert len(blocks) > len(set(blocks)) and blocks.count(job.method.averaging) > 1


def test_a_stock_job_that_hardly_waits_tries_nothing():
    noisy = [Simulation(sending, noise=0.2, drift=0.17, evaluates_every=50) for sending in (0.001, 0.02)]
    for job in (*noisy, Simulation(0.5)):  # the last one's backward pass hides its gradients
        assert {method.method for method in job.train(3000).methods} == {("allreduce", "plain")}


def test_a_steady_run_has_no_collective_after_its_choice():
    for sending in (0.01, 0.9, 8, 100):
        job = Simulation(sending, CPU, noise=0.05).train(1000)
        assert max(job.collectives) <= job.choices[0][0] and not job.link_tests


@pytest.mark.parametrize("work", [GPU, CPU])
@pytest.mark.parametrize(
    ("before", "after"), [(0.09, 0.9), (0.9, 9), (9, 90), (0.9, 0.09), (9, 0.9), (90, 9)]
)
def test_it_follows_a_link_that_falls_or_rises_tenfold(before, after, work):
    for delay in range(0, 36, 5):
        job = Simulation(before, work, noise=0.02, seed=delay).train(150 + delay)
        job.sending = after
        job.train(100)
        began_there = Simulation(after, work).train(150)
        best = began_there.find_cost(began_there.method)
        assert job.find_cost(job.method).seconds_to_loss <= 1.1 * best.seconds_to_loss


def test_it_returns_from_the_stream_to_the_stock_job():
    job = Simulation(100).train(100)
    assert job.method.averaging.startswith("stream")
    job.sending = 0.01
    assert job.train(100).method.method == ("allreduce", "plain")


def test_a_link_test_that_counts_as_the_next_steps_wait_does_not_shorten_the_computing():
    job = Simulation(100).train(100)
    job.sending = 0.01
    while not job.link_tests:
        job.train(1)
    job.waited += 3
    job.train(100)
    assert job.method.method == ("allreduce", "plain") and job.chooser._compute == pytest.approx(1, rel=0.1)


def test_it_follows_a_step_that_has_become_longer():
    job = Simulation(3, may_gossip=False).train(100)
    assert job.method.averaging == "int8" or job.method.averaging == "int4"
    job.compute = 100
    assert job.train(100).method.averaging == "plain"


def test_a_short_outage_changes_nothing():
    job = Simulation(0.01).train(50)
    for _ in range(10):
        job.sending = 50
        job.train(10)
        job.sending = 0.01
        job.train(45)
    assert {method.averaging for method in job.methods} == {"plain"}


def test_a_link_that_keeps_changing_makes_it_change_rarely():
    job = Simulation(0.01, may_gossip=False)
    for turn in range(50):
        job.sending = 8 if turn % 2 else 0.01
        job.train(60)
    assert 2 <= job.count_changes() <= 10  # for 49 changes of the link


def test_only_a_timed_stock_step_or_a_bound_from_bytes_is_stated():
    (_, timed), (_, bounded) = (Simulation(sending).train(100).choices[0] for sending in (0.9, 20))
    assert timed.is_stock_timed and timed.stock_seconds == pytest.approx(1.4)
    assert not bounded.is_stock_timed and bounded.stock_seconds == pytest.approx(20)


def test_gossip_that_it_may_not_take_is_named_only_where_it_could_win():
    slow, fast = (Simulation(sending, may_gossip=False).train(100).choices[0][1] for sending in (100, 0.9))
    assert slow.gossip_doubt == "its loop is unknown" and not fast.gossip_doubt


def test_evaluations_that_it_is_told_of_are_no_part_of_a_step():
    job = Simulation(0.9)
    for _ in range(60):
        job.train(1)
        with patch.object(rule, "read_clock_after_device_sync", lambda device: job.now), pause_step_timers():
            job.now += 1.5
            job.waited += 1
    expected = Simulation(0.9).train(60)
    assert job.methods == expected.methods
    assert job.choices[0][1].step_seconds == pytest.approx(expected.choices[0][1].step_seconds)


@pytest.mark.parametrize("delay", range(0, 36, 7))
def test_the_stated_stock_time_stays_a_lower_bound_when_the_link_gets_faster(delay):
    job = Simulation(20, may_gossip=False)
    sums = StepSums()
    true_seconds = 0.0
    for step in range(250):
        job.sending = 20 if step < 100 + delay else 2
        job.train(1)
        true_seconds += sum(job.compute_step(job.list_candidates(1, 1)[0], 1))
        sums.add_stock_step(None if job.chooser.is_trying else job.choices[-1][1], 0.0, False)
    assert job.count_changes() == 1
    assert 0.7 * true_seconds < sums.compute_gain(0.0).stock_seconds <= true_seconds


def test_without_gloo_the_lookout_gathers_at_once():
    assert Lookout(0).post([1.0, 2.0], 1000, lambda values: [values] * 2)() == ([[1.0, 2.0]] * 2, 0.0)
