"""The paper's method on one page trains the same weights as the package."""

import copy
import re
import runpy
import subprocess

import pytest
import torch
from torch import nn

from hf_decentral import AccumAdam, decentralize, gossip, topology
from hf_decentral.rounds import Round
from tests import warm
from tests.manual import ROOT
from tests.processes import run

SCRIPT = str(ROOT / "scripts/examples/paper_method.py")


@pytest.mark.parametrize(("count", "size"), [(1, 2), (2, 1), (4, 4), (8, 2), (16, 1)])
def test_its_rounds_are_those_of_aer(count, size):
    workers = count * size
    rounds = runpy.run_path(SCRIPT)["list_aer_rounds"](torch.arange(workers).view(count, size).tolist())
    aer = topology.build("aer", workers, hosts=[rank // size for rank in range(workers)])
    for step, groups in enumerate(rounds * 2):
        assert Round.from_averaging_groups(groups, workers).rows == aer(step).rows


def test_it_refuses_hosts_that_do_not_pair_up():
    with pytest.raises(ValueError, match="3 hosts"):
        runpy.run_path(SCRIPT)["list_aer_rounds"]([[0], [1], [2]])


def train_both(rank, hosts):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3)).double()
    example = copy.deepcopy(model)
    torch.manual_seed(1 + rank)
    batches = [(x, x.sin()) for x in torch.randn(18, 4, 3, dtype=torch.float64)]
    runpy.run_path(SCRIPT)["train"](example, batches, hosts)

    host_of_rank = [host for host, ranks in enumerate(hosts) for _ in ranks]
    optimizer = decentralize(AccumAdam(model.parameters(), lr=0.01), "aer", model=model, hosts=host_of_rank)
    for inputs, targets in batches:
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    gossip(optimizer).average_parameters(model)
    return [[p.tolist() for p in trained.parameters()] for trained in (example, model)]


@pytest.mark.processes
@pytest.mark.parametrize("hosts", [[[0], [1], [2], [3]], [[0, 1], [2, 3]]], ids=["four hosts", "two hosts"])
def test_it_ends_with_the_engines_weights(hosts):
    for example, engine in run(4, train_both, hosts):
        torch.testing.assert_close(example, engine, rtol=0, atol=1e-12)


@pytest.mark.processes
def test_its_command_learns_the_sine():
    command = [warm.PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4", SCRIPT]
    output = subprocess.check_output(command, text=True, timeout=120)
    assert float(re.search(r"Validation loss ([\d.]+)", output)[1]) < 0.01
