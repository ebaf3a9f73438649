"""Count a steady step's round trips with logical clocks, and compare its results with DDP's own messages."""

import copy
import itertools
import threading
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from transformers import TrainerCallback

from hf_decentral.sync.allreduce import hooks
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.link.core import Link
from tests.processes import run
from tests.trainer.runs import Rows, trainer, weights

pytestmark = pytest.mark.processes
STEPS = 5


class Clock(threading.local):
    now = 0.0  # in round trips; computing takes none


CLOCK = Clock()


class TimedGloo:
    """The real gloo, with its protocol's times: a message leaves once the receiver's notice has arrived."""

    serial = itertools.count()

    def __init__(self, gloo):
        self.gloo, self.rank, self.size, self.name = gloo, gloo.rank, gloo.size, next(self.serial)
        self.numbers, self.store = defaultdict(itertools.count), dist.distributed_c10d._get_default_store()

    def send(self, tensors, peer, tag):
        return self.start("send", (self.rank(), peer, tag), 0.0, tensors, peer, tag)

    def recv(self, tensors, peer, tag):
        return self.start("recv", (peer, self.rank(), tag), 0.5, tensors, peer, tag)

    def start(self, kind, route, flight, *args):
        key = f"{self.name} {route} {next(self.numbers[route])}"
        self.store.set(key + kind, str(CLOCK.now + flight))
        work = getattr(self.gloo, kind)(*args)

        def wait(timeout=None):
            work.wait()
            leaves = max(float(self.store.get(key + side)) for side in ("send", "recv"))
            CLOCK.now = max(CLOCK.now, leaves + flight)

        return SimpleNamespace(wait=wait)


def submit_with_clock(thread, work, submit=BackgroundThread.submit):
    def job(queued=CLOCK.now):
        CLOCK.now = max(CLOCK.now, queued)
        return work(), CLOCK.now

    def wait(*timeout):
        value, ended = result(*timeout)
        CLOCK.now = max(CLOCK.now, ended)
        return value

    result = submit(thread, job)
    return wait


class Marks(TrainerCallback):
    decides_alike = True

    def __init__(self):
        self.times, self.profile = [], torch.autograd.profiler.profile()

    def on_step_begin(self, *args, **kwargs):
        self.times.append(CLOCK.now)
        if len(self.times) == STEPS - 1:
            self.profile.__enter__()
        if len(self.times) == STEPS:
            self.profile.__exit__(None, None, None)

    def read_last_step(self):
        names = {event.name() for event in self.profile.kineto_results.events()}
        return self.times[-1] - self.times[-2], {name for name in names if name.startswith("c10d::")}


def _train(rank, folder, marks, **changed):
    """Train a model with drifting buffers, a parameter that only worker 1 uses, and one that none does."""
    hosts = ",".join("1" * dist.get_world_size())
    options = {"topology": "allreduce", "averaging": "int4", "hosts": hosts, "weight_decay": 0.1}
    options["shallow"] = True
    own = trainer(folder, train_dataset=Rows(99), callbacks=[marks], max_steps=STEPS, **options | changed)
    head = own.model.lm_head
    head.rare, head.unused = (torch.nn.Parameter(torch.ones(n, 32)) for n in (64, 200))
    head.register_buffer("flags", torch.ones(3, dtype=torch.bool))
    head.register_buffer("scale", torch.tensor(1.0))

    def disturb(module, inputs, logits):
        return logits * module.scale.add_(0.1 * (1 + rank)).item() + (module.rare[0] if rank == 1 else 0)

    head.register_forward_hook(disturb)
    own.train()
    return own


def _observe(rank, folder):
    with (
        patch.object(hooks, "broadcast_buffers_early"),
        patch.object(hooks, "UsedParametersGroup", return_value=None),
        patch("hf_decentral.trainer.losses.temporarily_set_attributes"),
    ):
        stock = _train(rank, folder, Marks(), logging_steps=1)
    create = Link.__init__
    Link.__init__ = lambda self, gloo, *args: create(self, TimedGloo(gloo), *args)
    BackgroundThread.submit = submit_with_clock
    marks = {"logged": Marks(), "balanced": Marks()}
    ours = _train(rank, folder, marks["logged"], logging_steps=1)
    balanced = _train(
        rank, folder, marks["balanced"], logging_steps=99, balance="speed", balance_loss="mean_over_labels"
    )
    assert balanced.plugin.handler.state.shares.is_balanced
    assert len(ours.plugin.handler.quantized_all_reduces[0]._mean.reducers[""].chunks) > 2
    assert torch.equal(weights(ours.model), weights(stock.model))
    assert ours.model.lm_head.unused.eq(1).all() and ours.model.lm_head.rare.ne(1).all()
    assert ours.state.total_flos == stock.state.total_flos > 0
    losses = [[line.get("loss") for line in each.state.log_history] for each in (ours, stock)]
    assert losses[0] == losses[1]
    copy.deepcopy(ours.model_wrapped)
    return {name: own.read_last_step() for name, own in marks.items()}


@pytest.mark.ci_cells("2-*")
@pytest.mark.parametrize(("hosts", "trips", "logged"), [(2, 1.0, 2.0), (3, 2.0, 2.5)])
def test_a_steady_step_takes_few_round_trips_and_no_collective(tmp_path, hosts, trips, logged):
    for worker in run(hosts, _observe, str(tmp_path)):
        assert worker == {"balanced": (trips, {"c10d::send"}), "logged": (logged, {"c10d::send"})}
