"""The test of the bandwidth, on a simulated clock."""

import random
from dataclasses import dataclass, field

import pytest
import torch

from hf_decentral.sync.transport import link_test


@dataclass
class Link:
    """A token bucket, which also fills while its host waits. Without a burst, latency adds to a transfer."""

    bandwidth: float
    hosts: int = 2
    latency: float = 0.001
    burst: int = 2**16
    jitter: float = 0.0
    hiccups: dict = field(default_factory=dict)  # seconds, by the number of the All-Reduce

    def measure(self, monkeypatch, model_bytes=2**25):
        self.now = 0.0
        self.calls = 0
        self.tokens = self.burst
        self.random = random.Random(0)
        monkeypatch.setattr(link_test, "time", self)
        return link_test.measure_link_bandwidth(self.all_reduce, self.hosts, model_bytes, torch.device("cpu"))

    def perf_counter(self):
        return self.now

    def all_reduce(self, values):
        self.calls += 1
        wait = self.latency + self.jitter * self.random.random() + self.hiccups.get(self.calls, 0.0)
        self.tokens = min(self.burst, self.tokens + wait * self.bandwidth / 8)
        sent = values.nbytes * 2 * (self.hosts - 1) / self.hosts
        self.now += wait + 8 * max(0, sent - self.tokens) / self.bandwidth
        self.tokens = max(0, self.tokens - sent)


@pytest.mark.parametrize("bandwidth", [2e5, 2e6, 5e7, 1e9])
@pytest.mark.parametrize(
    "conditions",
    [{}, {"hosts": 4}, {"burst": 2**19}, {"jitter": 0.02}, {"latency": 0.1}, {"latency": 0.1, "burst": 0}],
    ids=str,
)
def test_bursts_latency_and_jitter_do_not_change_the_bandwidth(monkeypatch, bandwidth, conditions):
    found = Link(bandwidth, **conditions).measure(monkeypatch)
    assert found == (pytest.approx(bandwidth, rel=0.1), False)


@pytest.mark.parametrize("call", range(1, 40, 3))
def test_one_hiccup_does_not_change_the_bandwidth(monkeypatch, call):
    found = Link(5e7, hiccups={call: 0.5}).measure(monkeypatch)
    assert found == (pytest.approx(5e7, rel=0.1), False)


@pytest.mark.parametrize("bandwidth", [2e5, 2e6, 1e9])
def test_a_slow_link_takes_hardly_longer_to_measure(monkeypatch, bandwidth):
    link = Link(bandwidth)
    link.measure(monkeypatch)
    assert link.now < 4


def test_a_small_model_on_a_fast_link_gives_a_lower_bound(monkeypatch):
    found = Link(1e10).measure(monkeypatch, model_bytes=1000)
    assert found.is_lower_bound
    assert 1e9 < found.bits_per_second < 1e10
