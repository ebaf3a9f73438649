"""The test of the bandwidth, on a simulated clock."""

from types import SimpleNamespace

import pytest
import torch

from hf_decentral.sync.transport import link_test


def test_a_burst_does_not_make_a_slow_link_seem_faster(monkeypatch):
    link = SimpleNamespace(now=0.0, burst=2**16)

    def send(values):
        at_once = min(link.burst, values.nbytes)
        link.burst -= at_once
        link.now += 0.01 + 8 * (values.nbytes - at_once) / 3e5

    monkeypatch.setattr(link_test, "time", SimpleNamespace(perf_counter=lambda: link.now))
    assert link_test.measure_link_bandwidth(send, 2, 10**7, torch.device("cpu"))[0] == pytest.approx(3e5)
