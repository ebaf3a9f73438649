"""What a node's checkpoints take of the disk, and what a slow or a full disk does to them."""

import os
import shutil
import time
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from transformers import HfArgumentParser, LlamaConfig, MixtralConfig

from hf_decentral import DecentralizedTrainingArguments
from hf_decentral.errors import CheckpointError
from hf_decentral.features.nodes.node_copy import copy_to_host
from hf_decentral.job.checkpoint import file_sums, workers
from hf_decentral.job.checkpoint.folder import WORKER, read_manifest
from hf_decentral.job.checkpoint.shards import read_state, write_state
from hf_decentral.trainer.checkpoints.write.disk_space import estimate_checkpoint_bytes
from hf_decentral.trainer.checkpoints.write.worker_files import saves_workers
from tests.cells import select_cases
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.deepspeed.runs import INT4, SAVES, STREAM
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus]
WIDTH = 256
PARAMETERS = 7 * WIDTH**2 + 40 * WIDTH
KINDS = {
    "exact": STREAM,
    "no workers": STREAM | {"save_workers": False},
    "only the model": STREAM | {"save_only_model": True},
    "compressed": INT4,
}
# Bytes a parameter of each kind. The model file has 2 under ZeRO, and all other tensors 4.
BYTES = {"ZeRO-3": (38, 10, 2, 22), "FSDP2": (40, 12, 4, 24), "DDP": (44, 12, 4, 20)}
TIMEOUT = 12


def measure_save(folder, library, **options):
    """Return a checkpoint's size, its estimate, and the files that this process has read back."""
    with (
        jobs.open_trainer(
            folder, library, suffix="-wide", bf16=True, max_steps=3, **SAVES, **options
        ) as trainer,
        patch.object(file_sums, "compute_checksum", wraps=file_sums.compute_checksum) as read,
    ):
        trainer.train()
        size = sum(read_manifest(folder / "checkpoint-2")["files"].values())
        names = {call.args[0].name for call in read.call_args_list}
        return size / PARAMETERS, estimate_checkpoint_bytes(trainer, 1) / PARAMETERS, names


def train_and_resume(folder, library, has_own_disk=False, **options):
    folder = runs.enter_own_disk(folder) if has_own_disk else folder
    whole = jobs.train(folder, library, **SAVES, **options)
    return whole, jobs.train(folder, library, folder / "checkpoint-2", **options)


def save_to_slow_disk(folder):
    delays, flush = [TIMEOUT + 4] * (dist.get_rank() == 3), os.fsync
    with patch("os.fsync", lambda file: (time.sleep(delays.pop() if delays else 0), flush(file))):
        return train_and_resume(folder, jobs.UNSHARDED, comm_timeout=TIMEOUT)


def fill_disk(folder):
    options = SAVES | STREAM | {"save_total_limit": 1}
    jobs.train(folder, "ZeRO-3", max_steps=2, **options)
    fail = patch.object(workers, "write_state", lambda state, _: write_state(state, Path("/dev/full")))
    with (
        patch("shutil.disk_usage", return_value=shutil.disk_usage(folder)._replace(free=1000)),
        pytest.raises(CheckpointError, match="will not fit the disk: 1 of about"),
    ):
        jobs.train(folder, "ZeRO-3", folder / "checkpoint-2", **options)
    with (
        fail if dist.get_rank() == 1 else nullcontext(),
        pytest.raises(CheckpointError, match="No space left"),
    ):
        jobs.train(folder, "ZeRO-3", folder / "checkpoint-2", **options)
    jobs.train(folder, "ZeRO-3", folder / "checkpoint-2", **STREAM)
    return os.listdir(folder)


def resume_edited_model(folder):
    jobs.train(folder, "FSDP2", **SAVES, **STREAM)
    if dist.get_rank() == 0:
        path = folder / "checkpoint-2/model.safetensors"
        save_file({name: x.bfloat16() for name, x in load_file(path).items()}, path, {"format": "pt"})
    dist.barrier()
    with runs.record_warnings() as read_warnings:
        jobs.train(folder, "FSDP2", folder / "checkpoint-2", **STREAM)
    return read_warnings()


def resume_from_weights(folder):
    with runs.record_warnings() as read_warnings:
        train_and_resume(folder, "FSDP2", save_only_model=True)
    return read_warnings()


def return_to_stock_fsdp(folder):
    jobs.train(folder, "FSDP1", **SAVES)
    with jobs.open_trainer(folder, "FSDP1", **jobs.STOCK) as trainer:
        trainer.train(str(folder / "checkpoint-2"))
        return {int(state["step"]) for state in trainer.optimizer.state.values() if state}


def resume_moved_folder(folder):
    """Return the steps in the moments, after a subclass has renamed a checkpoint inside its save."""

    class Moving(runs.DecentralizedTrainer):
        def _save_checkpoint(self, *args):
            super()._save_checkpoint(*args)
            dist.barrier()
            if dist.get_rank() == 0:
                (folder / "checkpoint-2").rename(folder / "checkpoint-moved")
            dist.barrier()

    with patch.object(runs, "DecentralizedTrainer", Moving):
        jobs.train(folder, "FSDP2", max_steps=2, **SAVES)
    with jobs.open_trainer(folder, "FSDP2") as trainer:
        trainer.train(str(folder / "checkpoint-moved"))
        return {int(state["step"]) for state in trainer.optimizer.state.values()}


def save_adapter(folder):
    jobs.train(
        folder,
        "FSDP2",
        variables={"FSDP_ACTIVATION_CHECKPOINTING": "true"},
        has_lora=True,
        max_steps=2,
        **SAVES,
    )
    return list(read_state(folder / "checkpoint-2" / WORKER.format(0))["models"][0])


def resume_engine(folder, **settings):
    results = []
    for first in (0, 3):
        plugin, engine, optimizer, loader = runs.prepare_loop(3, **settings)
        if first:
            engine.load_checkpoint(folder)
        for step, batch in islice(enumerate(loader), first, 6):
            runs.take_step(plugin.accelerator, engine, optimizer, batch)
            if step == 2:
                engine.save_checkpoint(folder)
        results.append(runs.read_weights(engine.module))
    return results


def back_up_weights(folder):
    tensors = [torch.ones(3), torch.full([3], dist.get_rank())]
    copies = copy_to_host(tensors, dist.group.WORLD)
    torch._foreach_zero_(tensors)
    return [(x.tolist(), x.untyped_storage().resizable()) for x in copies]


RESUMES = {
    "slow disk": (save_to_slow_disk, {}),
    "Mixtral": (train_and_resume, {"library": "FSDP2", "suffix": "-mixtral", "has_own_disk": True, **STREAM}),
    "packed residuals": (train_and_resume, {"library": jobs.UNSHARDED, "suffix": "-wide", **INT4}),
    "engine": (resume_engine, STREAM),
}
OTHERS = (
    fill_disk,
    resume_edited_model,
    resume_from_weights,
    return_to_stock_fsdp,
    save_adapter,
    resume_moved_folder,
    back_up_weights,
)


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("cost")
    runs.write_model(root / "model")
    runs.write_model(
        root / "model-wide", LlamaConfig(**runs.SIZES | {"hidden_size": WIDTH, "intermediate_size": WIDTH})
    )
    runs.write_model(root / "model-mixtral", MixtralConfig(**runs.SIZES | {"intermediate_size": 24}))
    cases = {
        f"{name} {kind}": (measure_save, KINDS[kind] | {"library": name}) for name in BYTES for kind in KINDS
    }
    cases["DDP compressed"][1]["library"] = jobs.UNSHARDED
    further = [f"{name} {kind}" for name in ("ZeRO-3", "DDP") for kind in KINDS if kind != "exact"]
    cases |= RESUMES | {case.__name__: (case, {}) for case in OTHERS}
    return runs.run_on_nodes(2, root, select_cases(request, cases, [*further, "FSDP2 exact"]))


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("library", BYTES)
def test_a_checkpoint_has_the_expected_size_and_no_process_reads_anothers_file(results, library, kind):
    expected = dict(zip(KINDS, BYTES[library], strict=True))[kind]
    for rank, (size, estimate, read) in enumerate(results[f"{library} {kind}"]):
        assert size == pytest.approx(expected, rel=0.05)
        assert estimate == pytest.approx(size, rel=0.12)
        written = {f"rng_state_{rank}.pth"} if rank else {"rng_state_0.pth", "rng_state.pth"}
        assert {name for name in read if rank or name.startswith(("decentral", "rng"))} <= written


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", RESUMES)
def test_a_resume_is_exact(results, case):
    for whole, resumed in results[case]:
        runs.assert_close(resumed, whole)


@pytest.mark.exhaustive
def test_a_full_disk_is_refused_and_costs_no_earlier_checkpoint(results):
    assert results["fill_disk"][0] == ["checkpoint-2"]


@pytest.mark.exhaustive
def test_a_resume_says_what_it_has_lost(results):
    assert "has changed since its save (model.safetensors)" in results["resume_edited_model"][0]
    assert "holds only weights" in results["resume_from_weights"][0]


@pytest.mark.exhaustive
def test_stock_fsdp1_with_the_package_keeps_the_moments_of_gossip(results):
    assert set().union(*results["return_to_stock_fsdp"]) == {4 + 2}  # from the end of the saved window


@pytest.mark.exhaustive
def test_a_folder_that_the_script_moves_has_moments(results):
    assert min(set().union(*results["resume_moved_folder"])) >= runs.STEPS


@pytest.mark.exhaustive
def test_activation_checkpointing_saves_no_frozen_layer(results):
    assert {"lora_" in name for name in results["save_adapter"][0]} == {True}


@pytest.mark.exhaustive
def test_a_node_shares_the_backup_only_of_equal_weights(results):
    assert results["back_up_weights"] == [[([1] * 3, False), ([k] * 3, k > 0)] for k in range(4)]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", True),
        ("--no_save_workers", False),
        ("--save_only_model", False),
        ("--save_only_model --save_workers", True),
    ],
)
def test_the_flags_decide_whether_workers_are_saved(tmp_path, flags, expected):
    words = ["--output_dir", str(tmp_path), *flags.split()]
    (args,) = HfArgumentParser(DecentralizedTrainingArguments).parse_args_into_dataclasses(words)
    assert saves_workers(args) is expected
