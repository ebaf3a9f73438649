"""Features of DistributedDataParallel that a communication hook or gossip could drop without a word."""

import logging
import time
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from logging.handlers import BufferingHandler

import pytest
import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import ParameterError
from hf_decentral.plugin.sync_config import build_sync_config
from tests.processes import run
from tests.trainer.runs import settings, weights

pytestmark = pytest.mark.processes
ROWS = torch.randn(12, 2, 8, 64, generator=torch.Generator().manual_seed(0))  # step, worker, row
INT4 = {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"}
GOSSIP = {"topology": "complete", "order": "atc"}  # with SGD, the same as All-Reduce


class Net(nn.Module):
    """The first layer is large enough to be quantized."""

    def __init__(self, seed=0, ignored=()):
        super().__init__()
        torch.manual_seed(seed)
        self.shared, self.head = nn.Linear(64, 128), nn.Linear(128, 1)
        self.register_buffer("seen", torch.zeros(()))
        self._ddp_params_and_buffers_to_ignore = ignored

    def forward(self, x):
        self.seen += x.sum()
        return (self.head(self.shared(x).tanh()) - x[:, :1]).square().mean()


def train(rank, how, net, steps=6, join=None, zero=False, **ddp):
    accelerator = Accelerator(cpu=True, kwargs_handlers=[DistributedDataParallelKwargs(**ddp)])
    plugin = how and DecentralizedPlugin(**how).attach(accelerator)
    if zero:  # Accelerate cannot prepare it
        from torch.distributed.optim import ZeroRedundancyOptimizer  # too slow for every collection

        model = accelerator.prepare(net)
        optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.SGD, lr=0.02)
    else:
        model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.02))
    with nullcontext() if join is None else model.join(**join):
        for step in range(steps):
            accelerator.backward(model(ROWS[step, rank]))
            optimizer.step()
            optimizer.zero_grad()
    accelerator.wait_for_everyone()
    return {
        "weights": weights(net),
        "seen": net.seen,
        "drifted": plugin and plugin.handler.checkpoints.find_drifted_processes(),
    }


def validate_alone(rank, how):
    accelerator, plugin, net = Accelerator(cpu=True), DecentralizedPlugin(**how), Net()
    plugin.settings = replace(plugin.settings, comm_timeout=0.3)  # stands for the default of ten minutes
    plugin.attach(accelerator)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.02))
    time.sleep(0 if rank else 1)
    accelerator.backward(model(ROWS[0, rank]))
    optimizer.step()
    accelerator.wait_for_everyone()
    return weights(net), train(rank, how, Net(), steps=1)["weights"]


def list_timeouts(seconds):
    torch.distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=seconds))
    given = {}, {"comm_timeout": 5}, {"lighthouse": "127.0.0.1:1", "slot": 0, "slots": 2}
    return [build_sync_config(DecentralizedPlugin("allreduce", **k).settings, 2).comm_timeout for k in given]


def situations(rank):
    settings("")
    logging.getLogger("hf_decentral.sync.replicas.ddp").addHandler(log := BufferingHandler(100))
    results = {}
    for name, how in (("stock", None), ("int4", INT4), ("gossip", GOSSIP)):
        # Past the first comparison of the replicas, which would repair a difference.
        results["ignored", name] = train(rank, how, Net(rank, ["head.weight", "seen"]), steps=12)
        try:
            results["zero", name] = train(rank, how, Net(), zero=True)
        except ParameterError as error:
            results["zero", name] = str(error)
    for name, how in (("stock", None), ("int4", INT4), ("plain", {"topology": "allreduce"})):
        for initial in (True, False):
            join = {"divide_by_initial_world_size": initial}
            result = train(rank, how, Net(), 2 + 4 * rank, join, find_unused_parameters=True)
            results["join", name, initial] = {**result, "warnings": [line.msg for line in log.buffer]}
            log.flush()
    results["alone"] = [validate_alone(rank, how) for how in (INT4, GOSSIP)]
    results["timeouts"] = [list_timeouts(7200), list_timeouts(60)]
    return results


@pytest.fixture(scope="module")
def workers():
    return run(2, situations)


def error(result, stock, seed=0):
    """Return the distance from DDP's weights, relative to how far training has moved them."""
    return (result["weights"] - stock["weights"]).norm() / (stock["weights"] - weights(Net(seed))).norm()


# pytorch/pytorch#43690
@pytest.mark.parametrize(("name", "tolerance"), [("int4", 5e-3), ("gossip", 1e-6)])
def test_what_ddp_is_told_to_ignore_stays_with_each_worker(workers, name, tolerance):
    assert not torch.equal(*(results["ignored", "stock"]["weights"] for results in workers))
    for results in workers:
        ours, stock = results["ignored", name], results["ignored", "stock"]
        torch.testing.assert_close(ours["weights"], stock["weights"], atol=tolerance, rtol=0)
        assert ours["seen"] == stock["seen"] and ours["drifted"] == []


def test_workers_wait_as_long_as_the_scripts_process_group_unless_told_otherwise(workers):
    for results in workers:
        assert all(torch.equal(*pair) for pair in results["alone"])
        assert results["timeouts"] == [[7200, 5, 60], [600, 5, 60]]


# ORNL/HydraGNN#538
def test_a_sharded_optimizer_trains_with_int4_and_is_refused_under_gossip(workers):
    for results in workers:
        assert 0 < error(results["zero", "int4"], results["zero", "stock"]) < 0.1
        assert "ZeroRedundancyOptimizer" in results["zero", "gossip"]


# pytorch/pytorch#60611
def test_a_worker_with_fewer_batches_joins_the_quantized_exchange(workers):
    assert torch.equal(*(results["join", "int4", True]["weights"] for results in workers))
    assert 0 < error(workers[0]["join", "int4", True], workers[0]["join", "stock", True]) < 0.1


def test_a_mean_over_the_remaining_workers_is_taken_or_there_is_a_warning(workers):
    for results in workers:
        assert error(results["join", "plain", False], results["join", "stock", False]) == 0
        warned = [key for key in results if key[0] == "join" and results[key]["warnings"]]
        assert warned == [("join", "int4", False)]
        (warning,) = results["join", "int4", False]["warnings"]
        assert "divide_by_initial_world_size=False" in warning
