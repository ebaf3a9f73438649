"""Train a bf16 adapter in ``subbit-idle`` on two virtual GPUs, and watch which threads use the solver.
Then repair a replica there.
"""

import threading
from copy import deepcopy
from unittest.mock import patch

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.tools.bench.models import init_worker_context
from hf_decentral.tools.bench.settings import WorkloadSettings
from tests.plugin.skipped_steps import skip_steps
from tests.virtual_gpu import events

GPU = init_worker_context(WorkloadSettings()).device
threads: set[int] = set()
factorize = torch.linalg.cholesky_ex


def record_thread(matrices):
    assert matrices.device == GPU
    threads.add(threading.get_ident())
    return factorize(matrices)


def train(model, begin_step=lambda: None) -> tuple[float, float]:
    """Return the first and the last loss."""
    LookAhead(optimizer := torch.optim.AdamW(model.parameters(), 3e-3), 0.5)
    x = torch.randn(4, 512, generator=torch.Generator().manual_seed(dist.get_rank())).to(GPU, torch.bfloat16)
    losses = []
    for _ in range(12):
        begin_step()
        (loss := (model(x) - x).float().square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.detach())
    return float(losses[0]), float(losses[-1])


def main() -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(512, 16), torch.nn.Linear(16, 512)).to(GPU, torch.bfloat16)
    first, exact = train(DistributedDataParallel(deepcopy(model)))
    QuantizedAllReduce("int4").attach(DistributedDataParallel(deepcopy(model)))
    assert not threads

    (reducer := QuantizedAllReduce("subbit-idle")).attach(wrapped := DistributedDataParallel(model))
    reserved = len(threads)
    threads.clear()
    _, last = train(wrapped, reducer.send_residuals)
    assert len(threads) == reserved == 2, (threads, reserved)
    assert first - last > 0.8 * (first - exact) > 0.2, (first, exact, last)
    waits = [key for key in events.steps[-2] if key.startswith("sync")]
    assert all("transport/" in key for key in waits), waits
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    dist.broadcast(of_first := weights.clone(), 0)
    assert weights.dtype == torch.bfloat16 and torch.equal(weights, of_first)


if __name__ == "__main__":
    with patch.object(torch.linalg, "cholesky_ex", record_thread):
        main()
    assert skip_steps(dist.get_rank(), torch.optim.AdamW, torch.bfloat16, build=Accelerator)[0]
