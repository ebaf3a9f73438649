"""Nodes of one process export their checkpoints, and ``--save_only_model`` keeps the schedule."""

import os

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, TrainerCallback

from hf_decentral.features.export.export import export_checkpoint
from tests.features.export.exports import assert_holds_nothing_of_ours
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus]
WARMUP = {"scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 1e-2, "warmup_num_steps": 4}}}
# The processes of a node, and the job.
MODEL_ONLY = {
    "gossip": (1, {"library": jobs.UNSHARDED}),
    "DeepSpeed's scheduler": (1, {"library": "ZeRO-2", "config": WARMUP, "warmup_steps": 4}),
    "FSDP2": (2, {"library": "FSDP2", **runs.STREAM}),
}
EXPORTS = {
    "int4": {"library": "ZeRO-2", **runs.INT4},
    "split": {"library": "ZeRO-3", **runs.INT4, "averaging": "split"},
    "no mean": {"library": "ZeRO-2", **runs.INT4, "optim": "rmsprop"},
}


def select(names, cheap):
    return [name if name in cheap else pytest.param(name, marks=pytest.mark.exhaustive) for name in names]


def resume_from_model(folder, job):
    """Return the learning rates and warnings of a whole run and of a resumed one, and the saved files."""
    results = []
    for checkpoint in (None, str(folder / "checkpoint-2")):
        with (
            runs.record_warnings() as read_warnings,
            jobs.open_trainer(folder, save_only_model=True, logging_steps=1, **runs.SAVES, **job) as trainer,
        ):
            trainer.train(checkpoint)
            results += [[line["learning_rate"] for line in trainer.state.log_history[:-1]], read_warnings()]
    return *results, os.listdir(folder / "checkpoint-2")


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", select(MODEL_ONLY, ["gossip"]))
def test_a_checkpoint_of_only_the_model_continues_the_schedule(name, tmp_path):
    runs.write_model(tmp_path / "model")
    size, job = MODEL_ONLY[name]
    results = runs.run_on_nodes(size, tmp_path, {name: (resume_from_model, {"job": job})})[name]
    for whole, _, resumed, _, files in results:
        assert resumed == whole and len(set(whole)) > 2
        assert not [file for file in files if file.startswith(("optimizer", "decentral_", "rng"))]
    _, at_save, _, at_resume, _ = results[0]
    assert at_save.count("lack the optimizer's moments, so") == 1
    assert "so the moments restart" in at_resume and "schedule restart" not in at_resume


def export_and_resume_stock_job(folder, job):
    """Return the final weights of a whole run, and of stock ZeRO after the export of its middle."""
    whole = jobs.train(folder, **runs.SAVES, **job)
    if dist.get_rank() == 0:
        export_checkpoint(folder / "checkpoint-2", folder / "export")
    dist.barrier()
    stock = job | jobs.STOCK | {"averaging": "plain", "optim": job["optim"]}
    return whole, jobs.train(folder, checkpoint=folder / "export", **stock)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", select(EXPORTS, ["int4"]))
def test_stock_zero_resumes_from_the_export_of_nodes_with_one_process(name, tmp_path):
    runs.write_model(tmp_path / "model")
    cases = {"run": (export_and_resume_stock_job, {"job": EXPORTS[name]})}
    whole, resumed = runs.run_on_nodes(1, tmp_path, cases)["run"][0]
    # This model is too small to be quantized. The stock job lacks only the gradients that split sends late.
    runs.assert_close(resumed, whole, 1.5e-2 if name == "split" else 1e-5)
    AutoModelForCausalLM.from_pretrained(export := tmp_path / "run on 1/export")
    assert_holds_nothing_of_ours(export)
    steps = [entry["step"] for entry in torch.load(export / "optimizer.pt")["state"].values()]
    assert {int(step) for step in steps} == {2}
    assert len({step.data_ptr() for step in steps}) == len(steps)  # or each would count all their steps


def export_after_looking_ahead(folder, library):
    """Return the weights after step 2, the export's, its notes, and whether the checkpoint has offsets."""
    seen = []

    class ReadWeights(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            seen.append(jobs.read_weights(model))

    with jobs.open_trainer(folder, library, **runs.SAVES, **runs.INT4 | {"averaging": "split"}) as trainer:
        trainer.add_callback(ReadWeights())
        trainer.train()
    if dist.get_rank():
        return None
    notes = export_checkpoint(folder / "checkpoint-2", folder / "export")
    assert_holds_nothing_of_ours(folder / "export")
    has_offsets = any(b"look_ahead_pending" in path.read_bytes() for path in folder.glob("checkpoint-2/*.pt"))
    return seen[1], load_file(folder / "export/model.safetensors"), " ".join(notes), has_offsets


@pytest.mark.exhaustive
@pytest.mark.parametrize("library", select([jobs.UNSHARDED, "ZeRO-2"], [jobs.UNSHARDED]))
def test_an_export_of_split_has_the_optimizers_own_weights_and_no_offsets(library, tmp_path):
    runs.write_model(tmp_path / "model")
    cases = {"run": (export_after_looking_ahead, {"library": library})}
    own, exported, notes, has_offsets = runs.run_on_nodes(1, tmp_path, cases)["run"][0]
    assert has_offsets and "ahead" not in notes
    runs.assert_close(exported, {name: own[name] for name in exported}, 1e-7)
