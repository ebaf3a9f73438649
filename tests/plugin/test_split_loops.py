"""``split`` in Accelerate loops that discard gradients, overflow, roll back, or run a pass on one worker."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
import torch
from accelerate import Accelerator
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.sync.handlers.state import RunState
from tests.plugin.deepspeed import runs

pytestmark = pytest.mark.processes


class Loop:
    def __init__(self, averaging):
        runs.start_again(stage=0)
        self.accelerator = Accelerator(cpu=True)
        self.plugin = DecentralizedPlugin(topology="allreduce", averaging=averaging).attach(self.accelerator)
        torch.manual_seed(0)
        model = nn.Linear(256, 256)
        self.model, self.optimizer = self.accelerator.prepare(model, torch.optim.AdamW(model.parameters()))

    def compute_loss(self, step):
        seed = torch.Generator().manual_seed(2 * step + runs.get_node())
        return self.model(torch.randn(64, 256, generator=seed)).square().mean()

    def train(self, steps, discards_from=float("inf"), every=1):
        for step in steps:
            self.optimizer.zero_grad()
            self.accelerator.backward(self.compute_loss(step))
            self.optimizer.step()
            if step >= discards_from and step % every == 0:
                self.accelerator.backward(-self.compute_loss(step))
        return self.model.module.weight.detach().clone()


@contextmanager
def open_loop(averaging="auto"):
    with patch.object(RunState, "get_link_rate", lambda _: 1e3):
        yield Loop(averaging)


def discard(folder, averaging, first, every=1):
    with open_loop(averaging) as loop, runs.record_warnings() as read_warnings:
        loop.train(range(22), first, every)
        return loop.plugin.handler.state.chosen_formats, read_warnings()


def overflow(folder):
    with open_loop() as loop:
        scaler, optimizer = torch.amp.GradScaler("cpu"), loop.optimizer.optimizer
        for step in range(18):
            optimizer.zero_grad()
            factor = torch.inf if step in (0, 2, 7, 8, 9, 11, 13, 15) and runs.get_node() else 1
            loop.accelerator.backward(scaler.scale(factor * loop.compute_loss(step)))
            scaler.step(optimizer)
            scaler.update()
        return loop.plugin.handler.state.chosen_formats, scaler.get_scale(), loop.train([])


def roll_back(folder):
    with open_loop("split") as loop:
        loop.train(range(2))
        loop.accelerator.save_state(folder)
        whole = loop.train(range(2, 4))
        loop.compute_loss(4)
        loop.accelerator.load_state(folder)
        return whole, loop.train(range(2, 4))


def run_pass_on_one_worker(folder):
    with open_loop() as loop:
        loop.train(range(7))
        if runs.get_node() == 0:
            loop.compute_loss(7)
        (reducer,) = loop.plugin.handler.quantized_all_reduces
        return reducer._mean.averaging, reducer._pipeline._pending


CASES = {
    "from the start": (discard, {"averaging": "auto", "first": 0}),
    "later": (discard, {"averaging": "auto", "first": 7}),
    "now and then": (discard, {"averaging": "auto", "first": 7, "every": 5}),
    "named": (discard, {"averaging": "split", "first": 0}),
    **{function.__name__: (function, {}) for function in (overflow, roll_back, run_pass_on_one_worker)},
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return runs.run_on_nodes(1, tmp_path_factory.mktemp("loops"), CASES)


def test_a_loop_that_discards_gradients_gets_int4_or_a_warning(results):
    assert [chosen for case in ("from the start", "later") for chosen, _ in results[case]] == [["int4"]] * 4
    assert "GAN" not in results["from the start"][0][1]
    assert "auto continues in int4" in results["later"][0][1]
    assert "auto continues in int4" in results["now and then"][0][1]
    assert "choose int4" in results["named"][0][1]


def test_all_workers_skip_overflows_and_keep_the_format(results):
    for chosen, scale, weight in results["overflow"]:
        assert (chosen, scale) == (["split"], 2**8)
        runs.assert_close(weight, results["overflow"][0][2])


def test_a_rollback_after_a_forward_pass_is_exact(results):
    runs.assert_resumed_exactly(results["roll_back"])


def test_under_auto_one_workers_forward_pass_sends_nothing(results):
    assert results["run_pass_on_one_worker"] == [("split", [])] * 2
