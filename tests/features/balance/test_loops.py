"""An Accelerate loop with ``plugin.balance(loader)`` ends at the weights of the same loop under DDP."""

import pytest
import torch
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import ParameterError
from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.plugin import loops
from tests.trainer import runs


class Loop:
    def __init__(self, balance, accumulation=1, model=cases.MeanOverLabels, data=cases.Rows, **settings):
        self.accelerator = loops.accelerator(gradient_accumulation_steps=accumulation)
        self.plugin = DecentralizedPlugin("allreduce", balance=balance, **settings).attach(self.accelerator)
        self.net = model()
        loader = DataLoader(data(), batch_size=4, shuffle=data is not cases.Stream)
        self.loader = self.plugin.balance(loader)
        optimizer = torch.optim.SGD(self.net.parameters(), 0.2, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        self.model, self.optimizer, self.scheduler = self.accelerator.prepare(self.net, optimizer, scheduler)

    def step(self, batch):
        self.accelerator.backward(self.model(**batch)["loss"])
        if self.accelerator.sync_gradients or self.accelerator.gradient_accumulation_steps == 1:
            self.accelerator.clip_grad_norm_(self.model.parameters(), 0.5)
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def accumulate(self, batches):
        for batch in batches:
            with self.accelerator.accumulate(self.model):
                self.step(batch)

    def train_epochs(self):
        for _ in range(2):
            self.accumulate(self.loader)

    def train_without_accumulate(self):
        for batch in self.loader:
            self.step(batch)

    def train_steps(self, start=0):
        for _, batches in self.plugin.batches(self.loader, 7, start):
            self.accumulate(batches)


def loops_equal_ddp(rank):
    take_warnings = record_fallback_warnings("balance_loss=other")
    Loop("3,1", balance_loss="mean_over_labels").train_steps(6)
    assert not take_warnings()
    for name, train, options in (
        ("epochs", Loop.train_epochs, {"accumulation": 2}),
        ("no accumulate()", Loop.train_without_accumulate, {}),
        ("steps across epochs", Loop.train_steps, {"accumulation": 2}),
        ("a later start", lambda loop: loop.train_steps(3), {}),
        ("a stream", Loop.train_without_accumulate, {"data": cases.Stream}),
        ("shifted labels", Loop.train_epochs, {"model": runs.model, "data": runs.Rows}),
    ):
        train(stock := Loop("equal", **options))
        train(ours := Loop("3,1", **options))
        expected, found = runs.weights(stock.net), runs.weights(ours.net)
        torch.testing.assert_close(
            found, expected, rtol=0, atol=1e-5, msg=lambda s, name=name: f"{name}: {s}"
        )
        assert ours.plugin.report.finish().get("sync_share_0") == (None if rank else 0.75), name
    assert len(take_warnings()) == (not rank)  # the mean was assumed


def the_call_alone_measures_speeds(rank):
    cases.Clock.install()
    cases.Clock.seconds_per_row = (3.0, 1.0)[rank]
    loop = Loop(None)
    for _ in range(2):
        for batch in loop.loader:
            loop.step(batch)
            if loop.accelerator.sync_gradients:
                cases.Clock.now = max(loop.plugin.gather(cases.Clock.now))  # the wait for the gradients
                loop.accelerator.gather(torch.ones(1))
    assert loop.plugin.report.finish().get("sync_share_0") == (None if rank else 0.25)


def loops_that_would_go_wrong_are_stopped(rank):
    def check(mistake, word):
        loop = Loop("3,1", accumulation=4)  # both workers have several micro-batches
        with pytest.raises(ParameterError, match=word):
            [mistake(loop, batch) for batch in loop.loader]

    check(lambda loop, batch: loop.model(**batch)["loss"].backward(), "accelerator.backward")
    check(lambda loop, batch: loop.accelerator.gather_for_metrics(torch.ones(1)), "balance=equal")
    check(lambda loop, batch: torch.distributed.barrier(), "balance=equal")
    for change in (
        lambda loop: loop.model.zero_grad(),
        lambda loop: torch.nn.utils.clip_grad_norm_(loop.model.parameters(), 0.1),
        lambda loop: loop.scheduler.scheduler.step(),
        lambda loop: loop.optimizer.optimizer.step(),
    ):
        check(lambda loop, batch, change=change: (loop.step(batch), change(loop)), "sync_gradients")


def a_loop_without_the_call_is_told(rank):
    run = loops.Run("allreduce", balance="speed")
    run.train(2)
    run.plugin.report.compute_metrics()
    assert rank or "plugin.balance(loader)" in run.plugin.report._metrics_and_text[1]


def open_rows(worker):
    torch.utils.data.get_worker_info().dataset.is_open = True


def rows_are_read_only_in_initialized_processes(rank):
    loop = Loop("3,1")
    loop.loader = loop.plugin.balance(
        DataLoader(cases.OpenedRows(16), 4, num_workers=1, worker_init_fn=open_rows)
    )
    loop.train_without_accumulate()
    assert sum(map(len, loop.net.batches)) == (12, 4)[rank]


def run_scenarios(rank):
    loops_equal_ddp(rank)
    loops_that_would_go_wrong_are_stopped(rank)
    a_loop_without_the_call_is_told(rank)
    rows_are_read_only_in_initialized_processes(rank)
    the_call_alone_measures_speeds(rank)


@pytest.mark.processes
def test_balanced_loops():
    processes.run(2, run_scenarios)
