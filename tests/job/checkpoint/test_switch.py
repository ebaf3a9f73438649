"""A job moves between DDP, compression and gossip at a checkpoint. One launch for each number of workers."""

import copy
import itertools
import logging
import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import Trainer, TrainerCallback, TrainingArguments
from typer.testing import CliRunner

from hf_decentral import AccumAdamW, DecentralizedPlugin
from hf_decentral.cli.app import build_app
from hf_decentral.errors import CheckpointError
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils.log import print_notice_once
from tests.features.export.exports import assert_holds_nothing_of_ours
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs
from tests.trainer.signals import Signal

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]

SAVED, WINDOW, BATCH = 5, 3, 4  # the checkpoint is in the middle of a window and of an epoch
METHODS = {
    "stock": None,
    "plain": {"topology": "allreduce", "averaging": "plain"},
    "int8": {"topology": "allreduce", "averaging": "int8"},
    "gossip": {"topology": "ring"},
    "stream": {"averaging": "stream(3, 2)"},
}
GOSSIP = ("gossip", "stream")
SOURCES = ("stock", "int8", *GOSSIP)
# Each pair on the two workers that saved, and on one and four those that gossip at one end.
PAIRS = [pair for pair in itertools.product(SOURCES, list(METHODS)[1:]) if pair[0] != pair[1]]
TABLE = {
    2: PAIRS,
    4: [
        ("stock", "gossip"),
        ("int8", "stream"),
        ("gossip", "gossip"),
        ("gossip", "int8"),
        ("stream", "plain"),
    ],
    1: [("stock", "gossip"), ("gossip", "plain"), ("stream", "gossip")],
}


def describe(optimizer, model):
    """Return a copy of the weights and of the optimizer's state."""
    state = copy.deepcopy({key: optimizer.state_dict()[key] for key in ("state", "param_groups")})
    group = state["param_groups"][0]
    return {"group": group, "entries": list(state["state"].values()), "weights": runs.weights(model)}


class Watch(TrainerCallback):
    """Keeps the state at the start and at the checkpoint, and what each step trains on."""

    def __init__(self):
        self.seen = {"batches": [], "rates": []}

    def on_train_begin(self, args, state, control, model, optimizer, **_):
        self.seen["start"] = describe(optimizer, model)
        model.register_forward_pre_hook(
            lambda _, __, inputs: self.seen["batches"].append(inputs["input_ids"].tolist()), with_kwargs=True
        )

    def on_step_end(self, args, state, control, model, optimizer, **_):
        self.seen["rates"].append(optimizer.param_groups[0]["lr"])
        if state.global_step == SAVED:
            self.seen["saved"] = describe(optimizer, model)


def train_trainer(method, output, checkpoint=None, callbacks=(), model=None):
    workers, watch = int(os.environ["WORLD_SIZE"]), Watch()
    settings = runs.settings(output, max_steps=SAVED + 2, per_device_train_batch_size=BATCH // workers)
    settings |= {"max_grad_norm": 0, "save_steps": SAVED, "save_strategy": "no" if checkpoint else "steps"}
    if method in GOSSIP:
        settings |= {"optim": "accumadam", "accum": WINDOW, "horizon": "steps", "hosts": workers}
    kind, arguments = DecentralizedTrainer, DecentralizedTrainingArguments
    if method == "stock":
        kind, arguments = Trainer, TrainingArguments
    args = arguments(**settings, **METHODS[method] or {})
    model = model or runs.model(n_layer=0)
    kind(model, args, train_dataset=runs.Rows(32), callbacks=[watch, *callbacks]).train(checkpoint)
    return watch.seen | {"end": runs.weights(model)}


def train_loop(method, output, checkpoint=None):
    accelerator, seen = loops.accelerator(step_scheduler_with_optimizer=False), {"batches": [], "rates": []}
    if method != "stock":
        DecentralizedPlugin(**METHODS[method], hosts=accelerator.num_processes).attach(accelerator)
    model = runs.model(n_layer=0)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    if method in GOSSIP:
        optimizer = AccumAdamW(model.parameters(), 1e-2, accum=WINDOW, horizon="steps")
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = torch.utils.data.DataLoader(runs.Rows(32), BATCH // accelerator.num_processes)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    if checkpoint:
        accelerator.load_state(checkpoint)
    seen["start"], first = describe(optimizer, model), SAVED if checkpoint else 0
    for step, batch in zip(
        range(first, SAVED + 2), accelerator.skip_first_batches(loader, first), strict=False
    ):
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        seen["batches"].append(batch["input_ids"].tolist())
        seen["rates"].append(optimizer.param_groups[0]["lr"])
        if step + 1 == SAVED:
            seen["saved"] = describe(optimizer, model)
            accelerator.save_state(f"{output}/checkpoint-{SAVED}")
    accelerator.free_memory()
    return seen | {"end": runs.weights(model)}


FRONT_ENDS = {"trainer": train_trainer, "loop": train_loop}


def resume(front_end, method, folder, checkpoint):
    print_notice_once.cache_clear()
    with patch.object(logging.getLogger("hf_decentral.utils.log"), "info") as info:
        seen = FRONT_ENDS[front_end](method, f"{folder}/unused", str(checkpoint))
    lines = [call.args[0].removeprefix("hf-decentral: ") for call in info.call_args_list]
    return seen | {"lines": [line for line in lines if "continues as" in line]}


def with_adapter():
    config = LoraConfig(r=2, target_modules=["c_attn"], modules_to_save=["ln_f"], fan_in_fan_out=True)
    return get_peft_model(runs.model(), config)


def stop(rank, folder, model):
    """Return this worker's trained weights at the signal."""
    with pytest.raises(Preempted):
        train_trainer("gossip", folder, callbacks=[Signal(3)], model=model)
    return runs.weights(model)


def switch_all(rank, folder):
    workers, results = int(os.environ["WORLD_SIZE"]), {}
    for front_end, train in FRONT_ENDS.items():
        for source in SOURCES if workers == 2 else ():
            results[front_end, source] = train(source, f"{folder}/{front_end}/{source}")
            torch.distributed.barrier()
        for source, target in TABLE[workers]:
            checkpoint = folder / front_end / source / f"checkpoint-{SAVED}"
            results[front_end, source, target] = resume(front_end, target, folder, checkpoint)
        for source in SOURCES[1:] if workers == 2 else ():
            exported = folder / front_end / f"exported {source}"
            if rank == 0:
                export_checkpoint(folder / front_end / source / f"checkpoint-{SAVED}", exported, False, 0)
                assert_holds_nothing_of_ours(exported)
            torch.distributed.barrier()
            results[front_end, source, "stock"] = resume(front_end, "stock", folder, exported)
    if workers == 2:
        results["two disks"] = resume_on_two_disks(rank, folder)
        results["stopped"] = stop(rank, folder / "stopped", runs.model())
        results["adapter"] = stop(rank, folder / "adapter", with_adapter())
    return results


def resume_on_two_disks(rank, folder):
    (folder / f"disk{rank}").mkdir()
    os.chdir(folder / f"disk{rank}")
    with patch.dict(os.environ, LOCAL_RANK="0", GROUP_RANK=str(rank), LOCAL_WORLD_SIZE="1"):
        train_trainer("gossip", "out")
        assert not Path(f"out/checkpoint-{SAVED}/decentral_worker_{1 - rank}.pt").exists()
        return train_trainer("plain", "out", f"out/checkpoint-{SAVED}")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("switch")


@pytest.fixture(scope="module")
def results(folder):
    return {workers: run(workers, switch_all, folder, timeout=280) for workers in TABLE}


def correct(state):
    """Return both moments of all parameters without their bias, written out for horizon "steps"."""
    window, (beta1, beta2) = state["group"].get("accum", 1), state["group"]["betas"]
    steps = int(state["entries"][0]["step"])
    extra = steps % window
    mean, square = (
        torch.cat([e[key].flatten() for e in state["entries"]]) for key in ("exp_avg", "exp_avg_sq")
    )
    if extra:
        recent = torch.cat([entry["accum_grad"].flatten() for entry in state["entries"]]) * window / extra
        mean = beta1**extra * mean + (1 - beta1**extra) * recent
    return torch.stack([mean / (1 - beta1**steps), square / (1 - beta2 ** (steps - extra))])


def raise_to_adams_floor(moments, group, steps):
    """Return corrected moments whose second covers the first, as Adam's does after so many steps."""
    mean, square = moments
    if "accum" in group:  # its second moment lacks the begun window
        beta1, beta2 = group["betas"]
        bound = (1 - beta1) ** 2 / ((1 - beta2) * (1 - beta1**2 / beta2))
        square = square.maximum((mean * (1 - beta1**steps)) ** 2 / bound / (1 - beta2**steps))
    return torch.stack([mean, square])


CASES = [(workers, *pair) for workers, pairs in TABLE.items() for pair in pairs]
CASES += [(2, source, "stock") for source in SOURCES[1:]]


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize(("workers", "source", "target"), CASES)
def test_a_job_continues_with_its_moments_schedule_and_data(results, front_end, workers, source, target):
    old = [result[front_end, source] for result in results[2]]
    new = [result[front_end, source, target] for result in results[workers]]
    was_gossip, is_gossip = source in GOSSIP, target in GOSSIP
    factor = (workers / WINDOW if is_gossip else 1) / (2 / WINDOW if was_gossip else 1)
    group = old[0]["saved"]["group"]
    each = torch.stack([raise_to_adams_floor(correct(seen["saved"]), group, SAVED) for seen in old])
    end_of_window = -(-SAVED // WINDOW) * WINDOW  # the step count of the workers' mean
    mean, square = raise_to_adams_floor(each.mean(0), group, end_of_window)
    expected = torch.stack([mean, square + (factor - 1) * (square - mean**2).clamp(min=0)])
    for rank, seen in enumerate(new):
        if was_gossip and is_gossip and workers == 2:  # each worker keeps its own
            expected = correct(old[rank]["saved"])
            assert torch.equal(seen["start"]["weights"], old[rank]["saved"]["weights"])
        elif source != "stream":  # its model is the shared one
            weights = torch.stack([worker["saved"]["weights"] for worker in old]).mean(0)
            torch.testing.assert_close(seen["start"]["weights"], weights)
        torch.testing.assert_close(correct(seen["start"]), expected, rtol=1e-4, atol=1e-8)
        assert seen["start"]["group"].get("accum") == (WINDOW if is_gossip else None)
        assert seen["rates"] == old[0]["rates"][SAVED:]
        assert 0 < (seen["end"] - seen["start"]["weights"]).abs().max() < 0.1
        assert is_gossip or torch.equal(seen["end"], new[0]["end"])
    for step in range(2):
        trained = sorted(sample for seen in new for sample in seen["batches"][step])
        assert trained == sorted(sample for seen in old for sample in seen["batches"][SAVED + step])
    assert len(new[0]["lines"]) == (target != "stock" and (was_gossip or is_gossip))


def test_the_line_says_what_was_converted(results):
    assert results[4][0]["trainer", "stock", "gossip"]["lines"] == [
        "The checkpoint of All-Reduce with Adam continues as gossip on 4 workers with AccumAdam (accum=3, "
        "horizon=steps). The moments are kept, and the noise in the second moment is scaled by 1.33."
    ]


def test_machines_without_a_shared_disk_get_the_same_mean(results):
    for result in results[2]:
        assert torch.equal(result["two disks"]["end"], result["trainer", "gossip", "plain"]["end"])


@pytest.mark.parametrize("name", ["stopped", "adapter"])
def test_a_stopped_runs_checkpoint_gives_its_model(results, folder, tmp_path, name):
    (checkpoint,) = (folder / name).glob("checkpoint-*")
    assert not list(checkpoint.glob("*.safetensors"))
    words = ["export", str(checkpoint), str(tmp_path / "model"), "--model-only"]
    assert "the mean of 2 workers" in CliRunner().invoke(build_app("export"), words).output
    if name == "adapter":
        model = PeftModel.from_pretrained(runs.model(), tmp_path / "model")
    else:
        model = type(runs.model()).from_pretrained(tmp_path / "model")
    expected = torch.stack([result[name] for result in results[2]]).mean(0)
    torch.testing.assert_close(runs.weights(model), expected)
    assert not [
        file for file in os.listdir(tmp_path / "model") if file.startswith(("decentral", "optimizer"))
    ]


def test_a_stock_trainer_resumes_a_stopped_run(results, folder, tmp_path):
    (checkpoint,) = (folder / "stopped").glob("checkpoint-*")
    assert "the mean of 2 of the 2 workers" in export_checkpoint(checkpoint, tmp_path / "stock")[-1]
    trainer = runs.stock(tmp_path, max_steps=SAVED + 2)
    trainer.train(str(tmp_path / "stock"))
    assert trainer.lr_scheduler.last_epoch == SAVED + 2
    assert {int(entry["step"]) for entry in trainer.optimizer.state.values()} == {SAVED + 2}


@pytest.mark.parametrize("damage", ["missing", "truncated", "no checkpoint", "output exists"])
def test_export_refuses_and_writes_nothing(results, folder, tmp_path, damage):
    checkpoint = shutil.copytree(next((folder / "stopped").glob("checkpoint-*")), tmp_path / "checkpoint")
    worker, output = checkpoint / "decentral_worker_1.pt", tmp_path / "new"
    worker.write_bytes(b"") if damage == "truncated" else worker.unlink()
    said = {"no checkpoint": "neither", "output exists": "exists"}.get(damage, worker.name)
    with pytest.raises(CheckpointError, match=said):
        export_checkpoint(
            tmp_path / "x" if said == "neither" else checkpoint, tmp_path if said == "exists" else output
        )
    assert os.listdir(tmp_path) == ["checkpoint"]
