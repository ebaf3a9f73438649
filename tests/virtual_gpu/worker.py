"""Scripts for ``hf-decentral launch`` on virtual GPUs. The first argument names one."""

import os
import sys
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import GPT2Config, GPT2LMHeadModel, HfArgumentParser, Trainer, TrainingArguments

from hf_decentral.errors import PeerLost
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.low_bit_rule import RunConditions
from hf_decentral.sync.transport.collectives import (
    CollectiveKind,
    CollectivePipeline,
    CollectiveRequest,
    Steps,
)
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.lost import is_connection_error
from hf_decentral.tools.bench import verify
from hf_decentral.tools.bench.models import init_worker_context
from hf_decentral.tools.bench.settings import WorkloadSettings
from tests.virtual_gpu import collectives, events

GPU = torch.device("cuda", int(os.environ["LOCAL_RANK"]))


def train() -> Trainer:
    """Use a Trainer, with a barrier as the first collective."""
    (args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
    with args.main_process_first():
        rows = [dict.fromkeys(("input_ids", "labels"), torch.arange(k, k + 8) % 16) for k in range(96)]
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows[:12])
    trainer.train()
    assert model.device == GPU and trainer.evaluate()["eval_loss"] < 2.6  # guessing: 2.77
    torch.save(torch.nn.utils.parameters_to_vector(model.parameters()).cpu(), f"weights{dist.get_rank()}.pt")
    return trainer


def stream_between_nodes() -> None:
    """Train with a stream, whose group must carry nothing else: NCCL would make that wait for a fragment."""
    plugin = train().plugin
    (handle,), node = plugin.handles, plugin.handler.node
    assert "cuda:nccl" in dist.get_backend_config(node.group) and type(node.group) is dist.ProcessGroup
    if (between := handle.transport._process_groups.rounds) is not None:
        assert set(dist.get_process_group_ranks(between)) & set(node.ranks) == {dist.get_rank()}
    assert handle.sent_bytes < sum(p.nbytes for p in handle.exchanged_params) / 2


def select_no_gpu() -> None:
    """Use plain DDP without ``torch.cuda.set_device``."""
    dist.init_process_group("nccl")
    dist.barrier()
    model = DistributedDataParallel(torch.nn.Linear(64, 64).to(GPU), device_ids=[GPU])
    for _ in range(150):  # beyond the choice of a format
        model.zero_grad()
        model(torch.full((1, 64), float(dist.get_rank()), device=GPU)).sum().backward()
        assert model.module.weight.grad.mean().item() == pytest.approx(1, abs=0.05)


def communicate() -> None:
    """Use every collective and every method on two machines of two GPUs, and then lose the second."""
    world = init_worker_context(WorkloadSettings())
    assert (world.device, dist.get_backend()) == (GPU, "nccl")
    collectives.check_reductions(GPU)
    collectives.check_transfers(GPU)
    collectives.check_small_collectives(GPU)
    stock = collectives.check_ddp(GPU)
    check_traffic()
    check_overlap()
    check_adapter()
    passed, report = verify.run_accuracy_checks(world)
    assert passed, report
    assert any(key.startswith("nccl|reduce_scatter") for step in events.steps for key in step)  # FSDP2's
    check_lost_machine(stock)


def check_traffic() -> None:
    def count_received_bytes() -> int:
        dist.barrier()
        rows = [line.split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
        dist.barrier()
        return sum(int(row[1]) for row in rows if row[0] != "lo:")

    tensor, before = torch.randn(2**19, device=GPU), count_received_bytes()
    dist.all_reduce(tensor)
    assert 0.9 < (count_received_bytes() - before) / tensor.nbytes < 1.2  # a ring of four has 1.5


def check_overlap() -> None:
    """Submit a chunk on one machine before the other does; a call that waits for the link would hang."""
    pipeline = CollectivePipeline.open(ShardLayout.from_mesh(None), (0, 0, 1, 1), None)
    tensor = torch.full((4,), float(dist.get_rank()), device=GPU)

    def add_up() -> Steps:
        part = (yield CollectiveRequest(CollectiveKind.SCATTER_INSIDE, tensor)).view(2, 2).sum(0)
        part = (yield CollectiveRequest(CollectiveKind.SCATTER, part)).sum(0, keepdim=True)
        part = yield CollectiveRequest(CollectiveKind.GATHER, part)
        tensor.copy_((yield CollectiveRequest(CollectiveKind.GATHER_INSIDE, part)))

    for machine in range(2):
        if dist.get_rank() // 2 == machine:
            pipeline.submit(add_up(), tensor)
        dist.barrier()
    pipeline.wait()
    assert tensor.tolist() == [6] * 4
    pipeline.close()


def check_adapter() -> None:
    """Let ``auto`` take an adapter below 4 bits; only the transport then waits, and the means add up."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(*x, bias=False) for x in [(1024, 16), (16, 1024)] * 4)).to(
        GPU
    )
    exact, wrapped = DistributedDataParallel(deepcopy(model)), DistributedDataParallel(model)
    (reducer := QuantizedAllReduce("auto", (0, 0, 1, 1))).attach(wrapped)
    reducer._mean.get_conditions = lambda: RunConditions(LinkBandwidth(1e3, False), has_known_optimizer=True)
    x, total = torch.randn(2, 1024, device=GPU) + dist.get_rank(), 0
    exact(x).square().sum().backward()
    for _ in range(12):
        model.zero_grad()
        before = events.steps[-1].copy()
        wrapped(x).square().sum().backward()
        waits = [key for key in events.steps[-1] - before if key.startswith("sync")]
        total += torch.cat([p.grad.flatten() for p in model.parameters()])
    expected = 12 * torch.cat([p.grad.flatten() for p in exact.parameters()])
    assert reducer._mean.chosen == "subbit" and all("transport/" in key for key in waits), waits
    assert (total - expected).norm() < 0.1 * expected.norm()
    reducer.close()


def check_lost_machine(stock: DistributedDataParallel) -> None:
    quantized = DistributedDataParallel(deepcopy(stock.module))
    QuantizedAllReduce("int4", (0, 0, 1, 1)).attach(quantized)
    losses = [model(torch.ones(2, device=GPU)).sum() for model in (stock, quantized)]
    dist.barrier()
    store = dist.distributed_c10d._get_default_store()
    store.set(f"ready{dist.get_rank()}", "")
    if dist.get_rank() >= 2:
        store.wait([f"ready{rank}" for rank in range(4)])
        os._exit(0)
    with pytest.raises((RuntimeError, PeerLost)) as caught:
        losses[0].backward()
    assert caught.type is PeerLost or is_connection_error(caught.value), caught.value
    with pytest.raises(PeerLost):
        losses[1].backward()
    print(f"rank {dist.get_rank()} outlived the other machine", flush=True)
    os._exit(0)


SCRIPTS: dict[str, Callable[[], object]] = {
    f.__name__: f for f in (train, stream_between_nodes, select_no_gpu, communicate)
}

if __name__ == "__main__":
    SCRIPTS[sys.argv.pop(1)]()
