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


def add_token_bucket(history, burst, credit, slow_start=0.0, idle=0.0):
    """Let test messages pass a traffic shaper, whose credit grows while the link is idle.

    Returns the list that collects their seconds.
    """
    bytes_per_second, seconds = history.bandwidth / 8, []

    def time_exchange(share):
        nonlocal credit
        missing = share * PAYLOAD - credit
        credit = min(burst, max(0, -missing) + (history.latency + idle) * bytes_per_second)
        seconds.append(history.latency + max(slow_start * bool(share), missing / bytes_per_second))
        return seconds[-1]

    history.time_exchange = time_exchange
    return seconds


@pytest.mark.parametrize(("slow_start", "idle"), [(0.0, 0.0), (0.08, 0.05), (0.1, 0.05), (0.15, 0.05)])
@pytest.mark.parametrize("burst", [4e3, 16e3, 64e3])
def test_a_links_burst_is_not_taken_for_its_bandwidth(burst, slow_start, idle):
    history = History(5e5)
    first = history.schedule
    seconds = add_token_bucket(history, burst, burst, slow_start, idle)
    assert history.run_to_retuning() == first
    assert sum(seconds) < 8 * STEP


def test_the_pauses_between_probes_do_not_shorten_the_period_of_short_steps():
    history = History(5e5)
    history.compute = 0.1
    first = history.schedule = fit_stream(history.describe(history.compute))
    add_token_bucket(history, 16e3, 16e3, idle=0.05)
    assert [history.run_to_retuning() for _ in range(4)] == [first] * 4


@pytest.mark.parametrize("period", [6, 7, 8])
def test_a_links_burst_does_not_hide_that_the_link_is_full(period):
    history = History(5e5)
    history.schedule = history.schedule._replace(period=period)
    add_token_bucket(history, 64e3, credit=8e3, idle=0.05)
    retuned = history.run_to_retuning()
    assert 0.7 * STEP < history.describe(STEP).period_transfer_seconds / retuned.period < STEP


@pytest.mark.parametrize(("step_seconds", "bandwidth"), [(60.0, 1e3), (STEP, 5e3)])
def test_a_probe_of_long_steps_sends_one_fragment(step_seconds, bandwidth):
    history, shares = History(5e5), []
    first, time_exchange = history.schedule, history.time_exchange
    history.compute, history.bandwidth = step_seconds, bandwidth
    history.time_exchange = lambda share: shares.append(share) or time_exchange(share)
    assert history.run_to_retuning().period > first.period
    assert max(shares) == 1 / first.period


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
