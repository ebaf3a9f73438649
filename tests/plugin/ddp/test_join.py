"""A worker may run no pass under torch's Join, or one alone, while the others train as under stock DDP."""

import gc
import os

import pytest
import torch
from accelerate import DistributedDataParallelKwargs
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.utils.data import DataLoader

from hf_decentral.features import report
from hf_decentral.features.report import run_record
from tests.plugin.loops import accelerator
from tests.plugin.machines import PLAIN, attach
from tests.processes import run
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes
ROWS = torch.randn(3, 17, 16, 64, generator=torch.Generator().manual_seed(0))  # worker, step, row
MODES = [None, *(PLAIN | {"averaging": name} for name in ("int4", "auto", "bf16"))]


def train(rank, settings, steps, searches):
    """Return how the weights have moved."""
    gc.collect()  # releases the process groups of earlier runs, whose threads poll
    ddp = DistributedDataParallelKwargs(bucket_cap_mb=0.01, find_unused_parameters=searches)
    own = accelerator(kwargs_handlers=[ddp])
    if settings != "stock":
        attach(own, settings)
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.Tanh(), nn.Linear(128, 64))
    start = weights(net)
    model, optimizer = own.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
    own.prepare(DataLoader(ROWS))
    if searches and rank == 1:
        own.backward(torch.ones((), requires_grad=True))
    own.wait_for_everyone()
    for is_uneven in (True, False):
        with Join([model], enable=is_uneven):
            for rows in ROWS[rank, : steps if is_uneven else 2]:
                own.backward((model(rows) - rows).square().mean())
                optimizer.step()
                optimizer.zero_grad()
    report.finish_reports()
    return weights(net) - start


def compare_with_stock(rank):
    os.environ["GROUP_RANK"] = str(rank)
    run_record._PATIENCE_SECONDS = 0  # a worker without a step sends no figures
    # Long enough for the choice of a format, the comparison of replicas and the early report.
    for steps, searches in (((0, 3, 17), False), ((17, 3, 0), True)):
        expected = train(rank, "stock", steps[rank], searches)
        for settings in MODES:
            error = (train(rank, settings, steps[rank], searches) - expected).norm() / expected.norm()
            assert error <= (0.05 if settings else 0), (settings, steps, error)


def test_no_collective_waits_for_a_workers_first_pass():
    run(3, compare_with_stock)
