"""Trainers on hosts that share no disk: each worker has a working folder, and all name the same ``out``."""

from __future__ import annotations

import gc
import logging
import os
import shutil
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from transformers import GPT2LMHeadModel, TrainerCallback

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.preemption import Preempted
from tests.cells import both_parts
from tests.processes import run
from tests.trainer import runs

# Hosts 0 and 1 share a disk; host 2 has a disk of its own and two workers.
HOST, LOCAL, DISK = (0, 1, 2, 2), (0, 0, 0, 1), "aabb"
MODES = {
    "plain": {"topology": "allreduce"},
    "int4": {"topology": "allreduce", "averaging": "int4"},
    "gossip": {"topology": "ring"},
    "switch": {"topology": "then(ring, 2, allreduce)"},
}
SAVES = {"save_strategy": "steps", "save_steps": 1, "max_steps": 3, "dropout": 0.1}


class Terminate(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 2 and args.process_index == 3:
            os.kill(os.getpid(), 15)


def trained(folder, resume=None, **settings):
    gc.collect()  # releases the process groups of earlier trainings, whose threads poll
    trainer = runs.shallow_trainer(folder, **SAVES | settings)
    trainer.train(resume)
    dist.barrier()
    return trainer


def same(first, second):
    return torch.equal(runs.weights(first.model), runs.weights(second.model))


def resume_and_rotation(rank, mode):
    how = MODES[mode]
    whole = trained(mode, save_total_limit=2, **how)
    assert sorted(os.listdir(mode)) == ["checkpoint-2", "checkpoint-3"]
    dist.barrier()
    if rank == 2:  # this disk's host was lost one checkpoint earlier
        shutil.rmtree(f"{mode}/checkpoint-3")
    dist.barrier()
    with pytest.raises(CheckpointError):  # different ones, and not because each is its disk's last
        trained(mode, f"{mode}/checkpoint-{3 if rank == 0 else 2}", **how)
    with pytest.raises(CheckpointError, match="checkpoint-2 on worker 2 on "):
        trained(mode, f"{mode}/checkpoint-2" if rank == 2 else None, **how)
    # As a script that calls get_last_checkpoint() on each host; that is taken for True.
    assert same(trained(mode, f"{mode}/{max(os.listdir(mode))}", **how), whole)
    whole.save_model()
    assert torch.equal(runs.weights(GPT2LMHeadModel.from_pretrained(mode)), runs.weights(whole.model))


def best_model(rank, mode):
    best = {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True, "save_total_limit": 1}
    worst = {"metric_for_best_model": "loss", "greater_is_better": True}  # so that it is not the last one
    trainer = trained(f"best-{mode}", max_steps=2, **best, **worst, **MODES[mode])
    (kept,) = Path(f"best-{mode}").iterdir()
    assert kept.name == "checkpoint-1"
    assert torch.equal(runs.weights(trainer.model), runs.weights(GPT2LMHeadModel.from_pretrained(kept)))
    assert len({tuple(w.tolist()) for w in trainer.plugin.gather(runs.weights(trainer.model))}) == 1


def signal(mode):
    how = {**MODES[mode], "save_strategy": "no"}
    with pytest.raises(Preempted):
        trained(f"stop-{mode}", callbacks=[Terminate()], max_steps=4000, lr_scheduler_type="constant", **how)
    (saved,) = os.listdir(f"stop-{mode}")
    how |= {"max_steps": int(saved.split("-")[1]) + 2, "lr_scheduler_type": "constant"}
    assert same(trained(f"stop-{mode}", True, **how), trained("unused", **how))


def explicit_flag(rank, mode):
    """Every disk gets the final model too, and no file is opened by two hosts."""
    written, save = [], torch.save
    torch.save = lambda value, path, **more: (
        written.append(os.path.abspath(path.name if hasattr(path, "fileno") else path)),
        save(value, path, **more),
    )
    trainer = trained(f"each-{mode}", save_on_each_node=True, max_steps=1, **MODES[mode])
    trainer.save_model(f"final-{mode}")
    torch.save = save
    everything = [path for own in trainer.plugin.gather(written) for path in own]
    assert len(everything) == len(set(everything)) and trainer.args.save_on_each_node
    assert torch.equal(
        runs.weights(GPT2LMHeadModel.from_pretrained(f"final-{mode}")), runs.weights(trainer.model)
    )
    assert not [name for name in os.listdir(f"final-{mode}") if name.startswith(".")]


def _scenarios(rank, root, in_ci):
    os.environ.update(GROUP_RANK=str(HOST[rank]), LOCAL_RANK=str(LOCAL[rank]))
    Path(root, DISK[rank]).mkdir(exist_ok=True)
    os.chdir(Path(root, DISK[rank]))
    log = BufferingHandler(1000)
    logging.getLogger("hf_decentral").addHandler(log)
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    for mode in ("plain", "gossip") if in_ci else ("plain", "int4", "switch"):  # plain's warning comes first
        resume_and_rotation(rank, mode)
    first, second = ("plain", "gossip") if in_ci else ("gossip", "plain")
    best_model(rank, second)
    signal(second)
    explicit_flag(rank, first)
    own = Path(root, f"home-{DISK[rank]}", "out")  # a path that only this disk's hosts have
    if DISK[rank] == "a":
        assert trained(own, max_steps=1, **MODES["int4"]).args.output_dir == str(own)
    else:
        isdir, os.path.isdir = os.path.isdir, lambda path: "home-a" not in str(path) and isdir(path)
        assert trained(own, max_steps=1, **MODES["int4"]).args.output_dir == str(own)
    return [text for record in log.buffer if "do not share" in (text := record.getMessage())]


@pytest.mark.exhaustive
@pytest.mark.processes
@both_parts
def test_each_disk_gets_what_its_workers_need(in_ci, tmp_path):
    first, *others = run(4, _scenarios, str(tmp_path), in_ci, timeout=280)
    assert not any(others) and len(first) == len(set(first))
    assert "'plain'" in first[0] and "each gets" in first[0] and "final model" in first[0]
