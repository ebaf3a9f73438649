"""Check on virtual GPUs what must work while NCCL's kernel waits, and what must not wait for it."""

import os
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback

from hf_decentral import decentralize, gossip
from hf_decentral.job.checkpoint.launcher_files import RescueFolder
from hf_decentral.sync.gossip import stopping
from hf_decentral.sync.transport import routes
from hf_decentral.sync.transport.collectives import CollectiveKind, CollectivePipeline, CollectiveRequest
from hf_decentral.sync.transport.groups import TransportGroups, create_ring_group
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.sync.transport.link_test import ring_all_reduce_mean_
from hf_decentral.sync.transport.processes import get_backend
from hf_decentral.utils.launched import FOLDER_VARIABLE
from tests.virtual_gpu import events
from tests.virtual_gpu.libraries import connect, open_trainer

RANK = int(os.environ["RANK"])


class ReadsAlone(TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        if RANK == 0:
            model.state_dict()


class AsksForRescue(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 3:
            folder = RescueFolder.find()
            folder.request.touch()
            while folder.read_statuses()[os.getpid()].is_ready:
                time.sleep(0.05)
            status = folder.read_statuses()[os.getpid()]
            assert status.is_rescued, status


def answer():
    """The virtual GPUs print a finding if the answering threads could wait for NCCL."""
    with open_trainer("ddp", sys.argv[3]) as (trainer, _):
        trainer.add_callback(ReadsAlone())
        trainer.train()


def rescue():
    os.environ[FOLDER_VARIABLE] = f"{sys.argv[1]}/launcher{RANK}"
    Path(os.environ[FOLDER_VARIABLE], "rescue").mkdir(parents=True)
    with open_trainer("ddp", sys.argv[3], save_strategy="steps") as (trainer, _):
        trainer.add_callback(AsksForRescue())
        trainer.train()


def send_far():
    """NCCL runs its calls one after the other, so each would cost a round trip."""
    with patch.object(routes, "_WORTHWHILE_SECONDS", 0.001):  # this model has only two chunks
        for method in ("stock", "int4", "split", "plain", "stream"):
            with open_trainer("ddp", method, width=128, depth=4, logging_steps=100) as (trainer, log):
                trainer.train()
            assert events.count(log.events[-1], "nccl") <= 1, (method, log.events[-1])  # the Trainer's own


def choose_routes():
    """Two machines of two GPUs, with a round trip of 20 ms. Gloo repays from 11 chunks in flight on."""
    os.environ["GROUP_RANK"] = str(RANK // 2)
    with patch.object(routes, "_measure_round_trip", return_value=0.02):
        pipeline = CollectivePipeline.open(ShardLayout.from_mesh(None), (0, 0, 1, 1), None)
    all_to_all = dist.all_to_all_single

    def count_nccl_calls(chunks):
        tensors = torch.full((chunks, 1024), float(RANK), device="cuda")
        nccl_threads = []

        def record(received, sent, group, **options):
            if sent.is_cuda:
                assert get_backend(sent.device, group) == "nccl"
                nccl_threads.append(threading.current_thread())
            else:
                assert sent.nbytes == 2  # only a barrier takes gloo inside a machine
            return all_to_all(received, sent, group=group, **options)

        with patch.object(dist, "all_to_all_single", record):
            for tensor in tensors:
                pipeline.submit(add_up(tensor), tensor, nbytes=1 << 30)
            pipeline.wait()
        assert (tensors == 6).all() and set(nccl_threads) == {threading.current_thread()}
        return len(nccl_threads) / chunks

    def add_up(tensor):
        part = (yield CollectiveRequest(CollectiveKind.SCATTER_INSIDE, tensor)).view(2, -1).sum(0)
        part = (yield CollectiveRequest(CollectiveKind.GATHER, part)).view(2, -1).sum(0)
        tensor.copy_((yield CollectiveRequest(CollectiveKind.GATHER_INSIDE, part)))

    # Each wait follows the one before. FSDP2 waits for each module, and DDP for a step's chunks.
    assert [count_nccl_calls(chunks) for chunks in (1, 1, 10, 11, 11, 11)] == [2, 3, 3, 3, 2, 2]

    model = DistributedDataParallel(torch.nn.Linear(2, 2, device="cuda"))
    gpu = torch.device("cuda")
    assert get_backend(gpu, create_ring_group(model, 60)) == "nccl"
    timeout = timedelta(seconds=60)
    by_gpu = TransportGroups.open(ShardLayout.from_mesh(None), timeout)
    by_machine = TransportGroups.open(ShardLayout.from_nodes([(0, 1), (2, 3)]), timeout)
    assert get_backend(gpu, by_gpu.rounds) == "nccl"
    assert get_backend(gpu, by_machine.rounds) == routes.STAGED_BACKEND


def start():
    """NCCL connects a pair at its first message, and between two nodes its All-Reduce may be a tree."""
    for topology, averaging in (("complete", "bf16"), ("one_peer_exponential", "plain")):
        weight = torch.nn.Parameter(torch.ones(64, device="cuda"))
        weight.grad = torch.ones_like(weight)
        optimizer = torch.optim.SGD([weight], lr=0.1)
        with patch.object(dist, "P2POp", wraps=dist.P2POp) as message:
            decentralize(optimizer, topology, averaging=averaging, hosts=(0, 1, 2, 3))
            connected = {call.kwargs["group_peer"] for call in message.call_args_list}
            message.reset_mock()
            for _ in range(4):
                optimizer.step()
            used = {call.kwargs["group_peer"] for call in message.call_args_list}
        assert connected == used == {0, 1, 2, 3} - {RANK}, (topology, connected, used)

    # A kernel would wait for a worker that holds its message back after a signal.
    stopping.set_stop_signal_callback(lambda: RANK == 1)
    optimizer.step()
    assert not any(transfer.is_postponed for transfer in gossip(optimizer).exchange.transfers.values())
    stopping.set_stop_signal_callback(None)

    events.steps[-1].clear()
    values = torch.arange(7.0, device="cuda") * RANK
    ring_all_reduce_mean_(values)
    assert values.tolist() == [1.5 * k for k in range(7)]
    assert not events.count(events.steps[-1], "nccl|allreduce"), events.steps[-1]


if __name__ == "__main__":
    connect()
    globals()[sys.argv[2]]()
