"""Nodes of one process store nothing twice, and resume after a script has changed a checkpoint's files."""

import json
import logging
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import LlamaConfig, TrainerCallback

from hf_decentral.job.checkpoint.folder import MANIFEST, read_manifest
from hf_decentral.trainer.checkpoints.write.disk_space import estimate_checkpoint_bytes
from tests.cells import select_cases
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.deepspeed.runs import INT4, SAVES, STREAM
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
DDP = jobs.UNSHARDED
WIDTH = 256


def on_first_rank(change, *arguments):
    if dist.get_rank() == 0:
        change(*arguments)
    dist.barrier()


def resume(folder, library, **options):
    """Return the weights and the warnings of a run that resumes from the second step."""
    with runs.record_warnings() as read_warnings:
        return jobs.train(folder, library, folder / "checkpoint-2", **options), read_warnings()


def measure_checkpoint(folder, **options):
    """Return a checkpoint's bytes a parameter, and their estimate."""
    with jobs.open_trainer(folder, DDP, suffix="-wide", max_steps=3, **SAVES, **options) as trainer:
        trainer.train()
        size = sum(read_manifest(folder / "checkpoint-2")["files"].values())
        count = trainer.model.num_parameters()
        return size / count, estimate_checkpoint_bytes(trainer, 1) / count


def resume_from_pickled_weights(folder):
    def convert(saved):
        torch.save(load_file(saved / "model.safetensors"), saved / "pytorch_model.bin")
        (saved / "model.safetensors").unlink()

    whole = jobs.train(folder, DDP, **SAVES, **STREAM)
    on_first_rank(convert, folder / "checkpoint-2")
    return whole, *resume(folder, DDP, **STREAM)


def resume_edited_moments(folder, library, saved_by=DDP):
    """Return the results of a library and of DDP, after an edit that changes the steps' length."""

    def edit(path):
        state = torch.load(path)
        for entry in state["state"].values():
            entry["exp_avg_sq"] += 1
        torch.save(state, path)

    jobs.train(folder, saved_by, **SAVES)
    on_first_rank(edit, folder / "checkpoint-2/optimizer.pt")
    return resume(folder, library), resume(folder, saved_by)


def resume_older_rule(folder, library, deleted):
    """Return the horizons after a resume from a checkpoint like those of 0.6.0, which has lost a file."""
    jobs.train(folder, library, horizon="steps", max_steps=2, **SAVES)
    manifest = read_manifest(folder / "checkpoint-2")
    assert manifest.pop("horizon") == "steps"
    dist.barrier()
    on_first_rank(lambda: (folder / "checkpoint-2" / MANIFEST).write_text(json.dumps(manifest)))
    on_first_rank((folder / "checkpoint-2" / deleted).unlink)
    with jobs.open_trainer(folder, library, max_steps=3) as trainer:
        trainer.train(str(folder / "checkpoint-2"))
        return {group["horizon"] for group in trainer.optimizer.param_groups}


class DeleteOldOptimizers(TrainerCallback):
    def on_save(self, args, state, control, **_):
        if state.is_world_process_zero:
            for path in Path(args.output_dir).glob("checkpoint-*/optimizer.pt"):
                if path.parent.name != f"checkpoint-{state.global_step}":
                    path.unlink()


def delete_what_the_run_advises(folder, pattern, **options):
    """Return a run's warnings, and the results of a resume before and after deleting some files."""

    def delete():
        for path in folder.glob(f"checkpoint-2/{pattern}"):
            path.unlink()

    with runs.record_warnings(logging.INFO) as read_warnings:
        jobs.train(folder, DDP, callbacks=[DeleteOldOptimizers], **SAVES | {"save_steps": 1}, **options)
    before, _ = resume(folder, DDP, **options)
    on_first_rank(delete)
    after, _ = resume(folder, DDP, **options)
    return read_warnings(), before, after


def resume_files_without_archives(folder, library):
    """Return the results of resumes from a stock checkpoint, before and after a change of its format."""

    def convert(saved):
        # torch 2.16 lets the stock Trainer read no other file in that format.
        for path in saved.glob("global_step*/*.pt"):
            torch.save(torch.load(path, weights_only=False), path, _use_new_zipfile_serialization=False)

    jobs.train(folder, library, max_steps=2, **SAVES, **jobs.STOCK)
    before, _ = resume(folder, library)
    on_first_rank(convert, folder / "checkpoint-2")
    after, _ = resume(folder, library)
    return before, after


CASES = {
    "stream": (measure_checkpoint, STREAM),
    "plain": (measure_checkpoint, {}),
    "pickled": (resume_from_pickled_weights, {}),
    "ZeRO-2 edited": (resume_edited_moments, {"library": "ZeRO-2"}),
    "unsharded rule": (resume_older_rule, {"library": DDP, "deleted": "optimizer.pt"}),
    "ZeRO-2 rule": (resume_older_rule, {"library": "ZeRO-2", "deleted": "scheduler.pt"}),
    "worker": (delete_what_the_run_advises, {"pattern": "decentral_worker_*.pt", **STREAM}),
    "owed": (delete_what_the_run_advises, {"pattern": "decentral_owed_*.pt", "suffix": "-wide", **INT4}),
    "ZeRO-2 format": (resume_files_without_archives, {"library": "ZeRO-2"}),
}
EXHAUSTIVE = ["plain", "ZeRO-2 rule", "owed"]


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("changed")
    runs.write_model(root / "model")
    wide = LlamaConfig(**runs.SIZES | {"hidden_size": WIDTH, "intermediate_size": WIDTH})
    runs.write_model(root / "model-wide", wide)
    return runs.run_on_nodes(1, root, select_cases(request, CASES, EXHAUSTIVE))


@pytest.mark.parametrize("method", ["stream", "plain"])
def test_a_checkpoint_has_the_size_that_the_manual_gives(results, method):
    for size, estimate in results[method]:
        assert size == pytest.approx({"stream": 44, "plain": 36}[method], rel=0.05)
        assert estimate == pytest.approx(size, rel=0.05)


def test_the_same_weights_in_a_pickle_resume_exactly(results):
    for whole, resumed, warnings in results["pickled"]:
        runs.assert_close(resumed, whole)
        assert "restarts" not in warnings


def test_zero_follows_an_edit_of_unsharded_moments(results):
    (weights, warnings), (expected, _) = results["ZeRO-2 edited"][0]
    runs.assert_close(weights, expected, 1e-5)
    assert "resume from the stock files" in warnings


@pytest.mark.parametrize("library", [DDP, "ZeRO-2"])
def test_a_run_keeps_its_older_rule_after_losing_its_optimizer(results, library):
    assert results[f"{library} rule"] == [{"steps"}] * 2


@pytest.mark.parametrize("kind", ["worker", "owed"])
def test_one_message_names_the_files_that_can_go_with_the_optimizer(results, kind):
    (warnings, before, after), (other_warnings, _, _) = results[kind]
    assert (warnings + other_warnings).count(f"delete decentral_{kind}_*.pt there too") == 1
    if kind == "worker":  # residuals still count while they are there
        runs.assert_close(after, before)


def test_deepspeeds_files_in_the_older_format_of_torch_are_read(results):
    for before, after in results["ZeRO-2 format"]:
        runs.assert_close(after, before)


@needs_fsdp_on_cpus
def test_sharded_nodes_of_two_processes_follow_such_changes_too(tmp_path):
    runs.write_model(tmp_path / "model")
    libraries = ["ZeRO-3", "FSDP2"]
    cases = {name: (resume_edited_moments, {"library": name, "saved_by": "DDP"}) for name in libraries}
    results = runs.run_on_nodes(2, tmp_path, cases)
    for library in libraries:
        (weights, _), (expected, _) = results[library][0]
        runs.assert_close(weights, expected, 1e-5)
