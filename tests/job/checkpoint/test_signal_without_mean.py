"""After a signal no weights cross the network, and the mean is taken by the run that needs it."""

import os
import shutil
import signal
import socket
import struct
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import peft
import psutil
import pytest
import torch
import torch.distributed as dist
from accelerate.parallelism_config import ParallelismConfig
from safetensors.torch import load_file
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback

from hf_decentral import (
    DecentralizedPlugin,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
    use_local_weights,
)
from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.job.checkpoint import preemption
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import is_checkpoint_complete, lacks_averaged_weights
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.sync.transport import PendingExchange, messages
from hf_decentral.sync.transport.combine import get_own_decoded_payload
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs
from tests.trainer.sharded_runs import weights

pytestmark = pytest.mark.processes
FEW_BYTES = 60_000  # the messages of a save; the trained weights have 0.2 MB and more
STOP, STEPS = 3, 5
TCP_BYTES_RECEIVED = struct.Struct("128xQ")  # of Linux's tcp_info


def read_connections():
    """Return the bytes that each TCP connection of this process has received, by its two ports."""
    received = {}
    for connection in psutil.Process().net_connections("tcp"):
        if connection.raddr:
            with socket.socket(fileno=os.dup(connection.fd)) as own:
                info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES_RECEIVED.size)
            (received[connection.laddr.port, connection.raddr.port],) = TCP_BYTES_RECEIVED.unpack(info)
    return received


class Wire:
    """Signals every process, as a launcher does, and counts what the kernel receives from other hosts."""

    def __init__(self, plugin):
        self.plugin, self.devices = plugin, plugin.processes // plugin.workers

    def signal(self):
        for handle in self.plugin.handles:
            handle.wait_for_exchange()  # the round that this step needs
        dist.barrier()
        self.before = read_connections()
        dist.barrier()
        signal.raise_signal(signal.SIGTERM)

    def count(self):
        dist.barrier()
        now, host = read_connections(), dist.get_rank() // self.devices
        everybody = enumerate(self.plugin.handler.gather(list(now)))
        remote = {(b, a) for rank, ends in everybody if rank // self.devices != host for a, b in ends}
        return sum(now[ends] - self.before.get(ends, 0) for ends in remote & now.keys())


class Stop(TrainerCallback):
    decides_alike = True

    def __init__(self, plugin):
        self.wire = Wire(plugin)

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        if state.global_step + 1 == STOP:
            self.wire.signal()


class Start(TrainerCallback):
    """Keeps the weights with which a run begins, and ends it."""

    def on_train_begin(self, args, state, control, model=None, **kwargs):
        raise StopIteration(weights(model))


def build(folder, lora=False, sharded=False, block=False, reference=False, seed=0, **changed):
    if sharded:
        changed |= {"fsdp": True, "fsdp_config": {"transformer_layer_cls_to_wrap": ["GPT2Block"]}}
        changed["parallelism_config"] = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    settings = runs.settings(folder, **{"topology": "ring", "max_steps": STEPS, **changed})
    args = DecentralizedTrainingArguments(**settings)
    if sharded:
        assert args.device.type == "cpu"
        take_processors_for_accelerators()
    torch.manual_seed(seed)
    sizes = {"vocab_size": 33, "n_positions": runs.LENGTH, "n_embd": 96, "n_layer": 1, "n_head": 2}
    if sharded or block:  # DTensor is slow the first time it meets each shape
        sizes["n_inner"] = 96
    elif not lora:  # as many weights in fewer tensors, which are quicker
        sizes |= {"vocab_size": 1201, "n_layer": 0}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    model.transformer.wpe.requires_grad_(False)
    if lora:
        config = peft.LoraConfig(r=128, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
        model = peft.get_peft_model(model, config)
    trainer = DecentralizedTrainer(model, args, train_dataset=runs.Rows(), eval_dataset=runs.Rows(4))
    if reference:  # as in TRL, it is prepared before the trained model
        trainer.accelerator.prepare_model(runs.shallow_model(), evaluation_mode=True)
    return trainer


def stop(folder, **how):
    """Return the weights of all workers at the signal."""
    trainer = build(folder, **how)
    trainer.add_callback(callback := Stop(trainer.plugin))
    with pytest.raises(Preempted):
        trainer.train()
    assert 0 < callback.wire.count() < FEW_BYTES, how
    return trainer.plugin.handler.gather(weights(trainer.model))[:: callback.wire.devices]


def evaluations(trainer):
    return [(line["step"], line["eval_loss"]) for line in trainer.state.log_history if "eval_loss" in line]


def stop_and_resume(folder, **how):
    whole = build(f"{folder}-whole", **how)
    whole.train()
    replicas = stop(folder, **how)
    checkpoint = Path(folder, f"checkpoint-{STOP}")
    assert is_checkpoint_complete(checkpoint) and lacks_averaged_weights(checkpoint) == (
        how.get("topology") != "allreduce"
    )
    again = build(folder, seed=0 if how.get("lora") else 1, **how)
    again.train(True)
    assert torch.equal(weights(again.model), weights(whole.model)), how
    assert evaluations(again) == evaluations(whole)
    return replicas


def first_weights(folder, **how):
    trainer = build(folder, **how)
    trainer.add_callback(Start())
    with pytest.raises(StopIteration) as start:
        trainer.train(True)
    return start.value.value


def mean(replicas):
    assert not torch.equal(*replicas)
    return torch.stack(replicas).double().mean(0).float()


@contextmanager
def own_disk(root, host):
    Path(root, f"disk{host}").mkdir(exist_ok=True)
    os.chdir(Path(root, f"disk{host}"))
    yield
    os.chdir(root)


def due_work_is_postponed():
    due = {"eval_strategy": "steps", "eval_steps": STOP, "save_strategy": "steps", "save_steps": STOP}
    stop_and_resume("due", **due, load_best_model_at_end=True)
    saved, whole = (load_file(f"{name}/checkpoint-{STOP}/model.safetensors") for name in ("due", "due-whole"))
    assert all(torch.equal(saved[name], whole[name]) for name in whole)
    assert not lacks_averaged_weights(Path("due", f"checkpoint-{STOP}"))
    stop_and_resume("epoch", per_device_train_batch_size=4, eval_strategy="epoch")


def a_killed_rewrite_is_recovered():
    due = {"save_strategy": "steps", "save_steps": STOP}
    (whole := build("undisturbed")).train()
    for name, resume in (("killed", "auto"), ("named", f"named/checkpoint-{STOP}")):
        stop(name, **due)
        CheckpointWriter(
            Path(name, f"checkpoint-{STOP}"), dist.get_rank(), messages.gather, in_place=True
        ).elect_writers_and_create_folder()
        trainer = build(name, seed=1, **due)
        trainer.train(resume)
        assert torch.equal(weights(trainer.model), weights(whole.model)), resume


def another_topology_leaves_the_checkpoint_intact():
    due = {"eval_strategy": "steps", "eval_steps": STOP, "save_strategy": "steps", "save_steps": STOP}
    stop("other", **due)
    folder = Path("other", f"checkpoint-{STOP}")
    assert "resume_from_checkpoint" in (folder / "NO_MODEL_HERE.txt").read_text()
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    for strategy in ("steps", "best"):
        how = {**due, "save_strategy": strategy, "metric_for_best_model": "loss", "topology": "allreduce"}
        trainer = build("other", **how)
        trainer.train(str(folder))
        assert evaluations(trainer)[0][0] == STOP
        assert before == {path.name: path.read_bytes() for path in folder.iterdir()}
    build("other", **due, topology="allreduce").train()  # a new run overwrites it with a stock checkpoint
    dist.barrier()
    assert (
        is_checkpoint_complete(folder)
        and not lacks_averaged_weights(folder)
        and not list(folder.glob("decentral*"))
    )


def it_is_never_taken_for_the_mean():
    replicas = stop("kept", save_strategy="steps", save_steps=1, save_total_limit=1)
    assert sorted(os.listdir("kept")) == ["checkpoint-2", "checkpoint-3"]
    with pytest.raises(OSError, match="checkpoint-3"):
        GPT2LMHeadModel.from_pretrained("kept/checkpoint-3")
    trainer = build("kept")
    trainer.state.best_model_checkpoint = "kept/checkpoint-3"
    trainer._load_best_model()
    assert torch.equal(weights(trainer.model), mean(replicas))

    pushed = []
    trainer = build("pushed")
    trainer.args.push_to_hub, trainer._push_from_checkpoint = True, pushed.append
    trainer.add_callback(Stop(trainer.plugin))
    with pytest.raises(Preempted):
        trainer.train()
    assert not pushed and trainer._push_from_checkpoint == pushed.append


def _trainers(rank, root):
    os.chdir(root)
    results = {"shared": stop_and_resume("shared"), "lora": stop_and_resume("lora", lora=True)}
    stop_and_resume("before", topology="then(ring, 4, allreduce)", reference=True)
    due_work_is_postponed()
    a_killed_rewrite_is_recovered()
    another_topology_leaves_the_checkpoint_intact()
    it_is_never_taken_for_the_mean()
    with own_disk(root, rank):
        results["disk0/out"] = stop_and_resume("out", averaging="int8", save_workers=False)
        for averaging in ("plain", "int4"):
            begins = first_weights("out", topology="allreduce", averaging=averaging, seed=1)
            assert torch.equal(begins, mean(results["disk0/out"]))
    return results


def _one_worker(rank, root, results):
    os.chdir(root)
    with pytest.raises(CheckpointError, match=r"decentral_worker_1\.pt"):
        first_weights("disk0/out")
    needed = f"out/checkpoint-{STOP}/decentral_worker_1.pt"
    shutil.copy(f"shared/checkpoint-{STOP}/decentral_worker_1.pt", f"disk0/{needed}")  # of another run
    with pytest.raises(CheckpointError, match=r"decentral_worker_1\.pt"):
        first_weights("disk0/out")
    shutil.copy(f"disk1/{needed}", f"disk0/{needed}")
    for folder, replicas in results.items():
        how = {"averaging": "int8"} if folder == "disk0/out" else {"lora": folder == "lora"}
        assert torch.equal(first_weights(folder, **how), mean(replicas))
    assert build("shared").train(True).global_step == STEPS


@pytest.mark.exhaustive
def test_trainers_send_no_weights_resume_exactly_and_give_others_the_mean(tmp_path):
    results = run(2, _trainers, str(tmp_path), timeout=400)[0]
    run(1, _one_worker, str(tmp_path), results)


def _sharded(rank, root):
    with own_disk(root, rank // 2):
        replicas = stop_and_resume("out", sharded=True)
        begins = first_weights("out", sharded=True, topology="allreduce", averaging="int4", seed=1)
        assert torch.equal(begins, mean(replicas))
    return replicas


def _unsharded(rank, root, replicas):
    with own_disk(root, rank):
        assert torch.equal(first_weights("out", block=True, seed=1), mean(replicas))


@pytest.mark.exhaustive
def test_sharded_workers_on_two_disks(tmp_path):
    replicas = run(4, _sharded, str(tmp_path), timeout=400)[0]
    run(2, _unsharded, str(tmp_path), replicas)


class Loop:
    def __init__(self, **how):
        self.accelerator = accelerator()
        self.plugin = DecentralizedPlugin(**{"topology": "ring", **how}).attach(self.accelerator)
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256), nn.Linear(256, 256))
        self.model, self.optimizer = self.accelerator.prepare(net, torch.optim.Adam(net.parameters(), 0.01))

    def train(self, steps, folder=None, wire=None):
        for step in steps:
            seed = 10 * step + self.accelerator.process_index
            x = torch.randn(4, 256, generator=torch.Generator().manual_seed(seed))
            self.accelerator.backward((self.model(x) - x).square().mean())
            if wire and step + 1 == STOP:
                wire.signal()
            self.optimizer.step()
            self.optimizer.zero_grad()
            if folder:
                self.plugin.exit_if_preempted(folder)
        return self.state()

    def state(self):
        with use_local_weights():
            return torch.cat([t.flatten().float() for t in self.model.state_dict().values()])


LOOPS = {
    "plain": {},
    "coded": {"averaging": "int4"},
    "cta": {"order": "cta"},
    "after the switch": {"topology": "then(ring, 1, allreduce)"},
}


def _loops(rank, root):
    os.chdir(root)
    Path("plain").mkdir(exist_ok=True)
    Path("plain/model.safetensors").write_text("of an earlier step")
    results = {}
    for name, how in LOOPS.items():
        whole, loop, again = Loop(**how).train(range(STEPS)), Loop(**how), Loop(**how)
        wire = Wire(loop.plugin)
        with pytest.raises(Preempted):
            loop.train(range(STEPS), name, wire)
        assert 0 < wire.count() < FEW_BYTES, name
        assert not list(Path(name).glob("*.safetensors"))
        results[name] = loop.plugin.handler.gather(loop.state())
        again.accelerator.load_state(name)
        assert torch.equal(again.train(range(STOP, STEPS)), whole), name
        assert torch.equal(loop.train(range(STOP, STEPS)), whole), name  # a script may catch Preempted
    return results["plain"]


def _loop_alone(rank, root):
    loop = Loop()
    loop.accelerator.load_state(f"{root}/plain")
    return loop.state()


@pytest.mark.exhaustive
def test_loops_send_no_weights_resume_exactly_and_give_others_the_mean(tmp_path):
    replicas = run(2, _loops, str(tmp_path), timeout=240)[0]
    assert torch.equal(run(1, _loop_alone, str(tmp_path))[0], mean(replicas))


def send_nothing(request, *_):
    """Stand for a link that never delivers to the neighbour."""
    return PendingExchange(request.round, lambda: None, lambda: get_own_decoded_payload(request))


def _stalled(rank, root):
    os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"], preemption._WAIT_SECONDS = "0", 0.0
    for name in ("plain", "coded"):
        loop, again, folder = Loop(**LOOPS[name]), Loop(**LOOPS[name]), f"{root}/{name}"
        loop.train([0], folder)
        (handle,) = loop.plugin.handles
        handle.wait_for_exchange()
        with patch.object(handle.transport, "start", send_nothing if rank == 1 else handle.transport.start):
            loop.train([1], folder)
            if rank == 1:
                handle.wait_for_exchange()
        dist.barrier()
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(Preempted):
            loop.train(range(2, STEPS), folder)
        assert handle.gave_up is not None and handle.step == STOP
        again.accelerator.load_state(folder)
        assert torch.equal(again.state(), loop.state())
        assert again.train(range(STOP, STEPS)).isfinite().all() and again.plugin.sent_bytes > 0
        with pytest.raises(LaunchError):
            loop.train([STOP])


def test_an_exchange_that_does_not_arrive_is_given_up(tmp_path):
    run(2, _stalled, str(tmp_path))


def _hooks(rank, root):
    def save(models, weights, folder):
        Path(folder, f"extra{rank}").write_text("kept")

    loop, read = Loop(), []
    loop.accelerator.register_save_state_pre_hook(save)
    loop.accelerator.register_load_state_pre_hook(
        lambda models, folder: read.append(Path(folder, f"extra{rank}").read_text())
    )
    with pytest.raises(Preempted):
        loop.train(range(STEPS), root, Wire(loop.plugin))
    loop.accelerator.load_state(root)
    assert read == ["kept"] and not Path(root, f"extra{rank}").exists()


def test_what_save_hooks_write_of_a_replica_is_set_apart_and_found_again(tmp_path):
    run(2, _hooks, str(tmp_path / "state"))
