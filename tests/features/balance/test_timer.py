"""On a GPU the compute timer reads only events that have completed, and leaves out what follows backward."""

import torch
from torch import nn

from hf_decentral.features.balance.speed import ComputeTimer, Duration, WorkerTimes


class Event:
    """A CUDA event without ``synchronize``, on a device that has got as far as ``reached``."""

    now = reached = 0.0

    def __init__(self, enable_timing):
        self.at = None

    def record(self):
        self.at = Event.now

    def query(self):
        return self.at <= Event.reached

    def elapsed_time(self, end):
        assert self.query() and end.query()
        return 1000 * (end.at - self.at)


def advance(seconds):
    Event.now += seconds


def test_events_are_read_late_and_waits_do_not_count(monkeypatch):
    monkeypatch.setattr(torch.cuda, "Event", Event)
    model, timer = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)), ComputeTimer(on_gpu=True)
    for _ in range(5):
        with timer.time_step([model]):
            for _ in range(2):
                timer.start_pass(tokens=10)
                advance(3)
                timer.exclude_from_timing(advance)(50)  # a gather
                advance(1)
                model(torch.ones(2, 2)).sum().backward()
            advance(100)  # the All-Reduce
        timer.end_step()
        assert timer.estimate_times() == WorkerTimes()
    Event.reached = Event.now
    assert timer.estimate_times() == WorkerTimes(Duration(8.0), Duration(8.0), 4)
    assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
