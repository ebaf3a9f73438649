"""The review of a stream, on a modelled link with outages, pauses and lasting changes."""

import random

import pytest

from hf_decentral.job.planner import stream_review
from hf_decentral.job.planner.stream import StreamConditions, compute_least_period, fit_stream

STEP, PAYLOAD = 0.3, 2e5


class History:
    """Two machines that stream over a link with a queue. Times vary by a few percent."""

    def __init__(self, bandwidth, seed=0, latency=0.05):
        self.random = random.Random(seed)
        self.bandwidth, self.latency, self.compute = bandwidth, latency, STEP
        self.schedule = fit_stream(self.describe(STEP))
        self.step, self.now, self.link_free_at, self.changed_at = 0, 0.0, 0.0, None
        self.arrivals, self.steps = [], []
        self.outages, self.pauses = {}, {}  # seconds by step
        self.probe_outages = []  # seconds for each of the next probes

    def describe(self, step_seconds):
        return StreamConditions(2, 32 * PAYLOAD, PAYLOAD, self.bandwidth, self.latency, step_seconds)

    def vary(self, seconds):
        return seconds * self.random.uniform(0.98, 1.02)

    def time_exchange(self, share):
        outage = self.probe_outages.pop() if self.probe_outages else 0.0
        return outage + self.vary(self.latency + 8 * share * PAYLOAD / self.bandwidth)

    def take_step(self):
        self.step += 1
        began = self.now
        computed = self.now = began + self.vary(self.compute) + self.pauses.get(self.step, 0)
        if len(self.arrivals) == self.schedule.delay:
            self.now = max(computed, self.arrivals.pop(0))
        transfer = 8 * PAYLOAD / self.schedule.period / self.bandwidth
        self.link_free_at = max(self.link_free_at, self.now) + transfer + self.outages.get(self.step, 0)
        self.arrivals.append(self.link_free_at + self.latency)
        self.steps.append((self.now - began, self.now - computed))

    def run_to_retuning(self):
        self.take_step()
        while not stream_review.is_retuning_due(self.step, self.changed_at):
            self.take_step()
        pace = stream_review.summarize_steps(*zip(*self.steps[-stream_review.TIMED_STEPS :], strict=True))
        unknown_link = StreamConditions(2, 0.0, 1.0, 1.0, 0.0, pace.busy_seconds)
        new = stream_review.retune_schedule(
            self.schedule, unknown_link, pace.waiting_share, self.time_exchange
        )
        self.now, self.probe_outages = max(self.now, self.link_free_at), []
        if new != self.schedule:
            self.schedule, self.changed_at, self.arrivals = new, self.step, []
        return new

    def disturb_briefly(self):
        step, seconds = self.step + self.random.randint(1, 32), self.random.uniform(1, 60)
        kind = self.random.choice(["outages", "pauses", "probe"])
        if kind == "probe":
            self.probe_outages = [seconds] + [0.0] * self.random.randrange(4)
        else:
            getattr(self, kind)[step] = seconds


def test_an_outage_of_fifteen_seconds_leaves_a_period_of_four():
    history = History(1.8e6)
    history.outages[40] = 15.0
    assert [history.run_to_retuning().period for _ in range(4)] == [4] * 4


@pytest.mark.parametrize("seed", range(20))
def test_outages_and_pauses_change_nothing(seed):
    history = History(10 ** random.Random(seed).uniform(4.5, 6.5), seed)
    first = history.schedule
    for _ in range(6):
        history.disturb_briefly()
        history.disturb_briefly()
        assert history.run_to_retuning() == first


@pytest.mark.parametrize("seed", range(60))
def test_two_reviews_after_a_lasting_change_the_period_fits_the_link(seed):
    history = History(5e5, seed)
    for _ in range(6):
        for _ in range(history.random.randrange(31)):
            history.take_step()
        if history.random.random() < 0.7:
            history.bandwidth = 10 ** history.random.uniform(4.5, 7)
        else:
            history.compute = STEP * 2 ** history.random.uniform(-1, 2)
        history.disturb_briefly()
        history.run_to_retuning()
        needed = compute_least_period(history.describe(history.compute))
        assert needed / 1.5 <= history.run_to_retuning().period <= 1.5 * needed


def test_a_longer_round_trip_lengthens_the_delay_and_not_the_period():
    history = History(3e5)
    first, history.latency = history.schedule, 1.0
    retuned = history.run_to_retuning()
    assert retuned.delay >= 5 and retuned.period <= 1.2 * first.period


@pytest.mark.parametrize("burst", [4e3, 16e3, 64e3])
def test_a_links_burst_is_not_taken_for_its_bandwidth(burst):
    history, credit = History(5e5), burst
    first, bytes_per_second = history.schedule, history.bandwidth / 8

    def time_exchange(share):
        nonlocal credit
        missing = share * PAYLOAD - credit
        credit = min(burst, max(0, -missing) + history.latency * bytes_per_second)
        return history.latency + max(0, missing) / bytes_per_second

    history.time_exchange = time_exchange
    assert history.run_to_retuning() == first


def test_waits_for_round_trips_neither_lengthen_the_period_nor_keep_it_long():
    history = History(5e5)
    arguments = history.schedule, history.describe(STEP), 0.3, history.time_exchange
    assert stream_review.retune_schedule(*arguments) == history.schedule
    history.bandwidth *= 3
    assert stream_review.retune_schedule(*arguments).period < history.schedule.period / 2


def test_a_stream_that_its_encoding_limits_sends_no_probe():
    conditions = StreamConditions(2, 32 * PAYLOAD, PAYLOAD, 1e9, 0.0, STEP, quantizing_seconds=0.1)
    schedule = fit_stream(conditions)
    assert stream_review.retune_schedule(schedule, conditions, 0.0, pytest.fail) == schedule
