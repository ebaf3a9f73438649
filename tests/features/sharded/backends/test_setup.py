"""How the backends form nodes, and which files they resume from when the job changes."""

import re
import shutil
from datetime import timedelta

import pytest
import torch
from accelerate import ParallelismConfig

from hf_decentral.errors import CheckpointError, LaunchError
from tests.cells import select_cases
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus, pytest.mark.exhaustive]


def train_on_flat_mesh(folder):
    mesh = ParallelismConfig(dp_replicate_size=1, dp_shard_size=4)
    return jobs.train(folder, "FSDP2", parallelism_config=mesh), jobs.train(folder, "FSDP2")


def read_mesh_timeouts(folder):
    """Return how long the mesh's groups wait, in a job whose default group has ``--ddp_timeout 7200``."""
    torch.distributed.group.WORLD.set_timeout(
        timedelta(seconds=7200)
    )  # the tests make that group before the arguments
    with jobs.open_trainer(folder, "FSDP2") as trainer:
        groups = trainer.plugin.axis.get_group(), trainer.plugin.backend.get_worker_group()
    torch.distributed.group.WORLD.set_timeout(timedelta(seconds=60))
    return {group._get_backend(torch.device("cpu")).options._timeout.total_seconds() for group in groups}


def count_steps_in_moments(folder, saving, resuming, has_own_disk=False):
    """Return the optimizer's step counts after a resume, which are lower if it has lost its state."""
    folder = runs.enter_own_disk(folder) if has_own_disk else folder
    jobs.train(folder, **saving, **runs.SAVES)
    with jobs.open_trainer(folder, **saving | resuming) as trainer:
        trainer.train(str(folder / "checkpoint-2"))
        state = trainer.accelerator._optimizers[0].state_dict()["state"]
    return {int(entry["step"]) for entry in state.values()}


def leave_gossip_with_scattered_shards(folder):
    folder, options = (
        runs.enter_own_disk(folder),
        {"variables": {"FSDP_STATE_DICT_TYPE": "SHARDED_STATE_DICT"}},
    )
    jobs.train(folder, "FSDP2", **runs.SAVES, **options)
    with pytest.raises(CheckpointError) as caught:
        jobs.train(folder, "FSDP2", folder / "checkpoint-2", **runs.INT4, **options)
    return str(caught.value)


def leave_gossip_with_an_adapter(folder):
    """Return the final weights of gossip, and those that All-Reduce loads from two disks."""
    folder, options = runs.enter_own_disk(folder), {"has_lora": True, "max_steps": 2}
    trained = jobs.train(folder, "FSDP2", **runs.SAVES, **options)
    return trained, jobs.train(folder, "FSDP2", folder / "checkpoint-2", **runs.INT4, **options)


def resume_without_workers_files(root):
    """Return the weights of a resume without workers' files on two disks, and on one."""
    folder = runs.enter_own_disk(root)
    for output in (folder, root):
        jobs.train(output, "FSDP2", **runs.SAVES, save_workers=False)
    jobs.train(folder, "FSDP2", folder / "checkpoint-2")
    with pytest.raises(CheckpointError, match=r"optimizer\.pt from the first node"):
        jobs.train(folder, "FSDP2", folder / "checkpoint-2", **jobs.STOCK)
    if torch.distributed.get_rank() == 0:
        shutil.copy(folder / "checkpoint-2/optimizer.pt", root / "disk1/run/checkpoint-2")
    torch.distributed.barrier()
    return [
        [jobs.train(output, "FSDP2", output / "checkpoint-2", **options) for options in ({}, jobs.STOCK)]
        for output in (folder, root)
    ]


def leave_gossip_without_workers_files(root):
    folder = runs.enter_own_disk(root)
    jobs.train(folder, "ZeRO-2", **runs.SAVES, save_workers=False)
    return jobs.train(folder, "ZeRO-2", folder / "checkpoint-2", **runs.INT4)


def train_with_weight_penalty(folder, library):
    """Give the penalty a backward pass of its own, which reaches FSDP2's shards directly."""
    with jobs.open_trainer(folder, library, max_steps=2) as trainer:
        training_step = trainer.training_step

        def penalize_and_step(model, *args, **kwargs):
            penalty = sum(p.square().sum() for p in model.parameters())
            trainer.accelerator.backward(penalty.full_tensor() if library == "FSDP2" else penalty)
            return training_step(model, *args, **kwargs)

        trainer.training_step = penalize_and_step
        trainer.train()
        return jobs.read_weights(trainer.model)


SCHEDULER = {
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}}
}
WITHOUT_WORKERS = {"library": "ZeRO-2", "save_workers": False}
RESUMES = {
    "compressed ZeRO as DDP": {
        "saving": {"library": "ZeRO-2", **runs.INT4},
        "resuming": {"library": jobs.UNSHARDED},
    },
    "a stream on two disks": {
        "saving": WITHOUT_WORKERS | runs.STREAM | {"bf16": True},
        "resuming": {},
        "has_own_disk": True,
    },
    "DeepSpeed's schedule, and another stage": {
        "saving": WITHOUT_WORKERS | {"config": SCHEDULER},
        "resuming": {"library": "ZeRO-3"},
    },
}


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("setup")
    runs.write_model(root / "model")
    cases = {"flat": (train_on_flat_mesh, {}), "timeouts": (read_mesh_timeouts, {})}
    cases |= {"adapter": (leave_gossip_with_an_adapter, {}), "copied": (resume_without_workers_files, {})}
    cases |= {f"{name} penalty": (train_with_weight_penalty, {"library": name}) for name in ("DDP", "FSDP2")}
    cases["left"] = leave_gossip_without_workers_files, {}
    cases["scattered"] = leave_gossip_with_scattered_shards, {}
    cases |= {name: (count_steps_in_moments, row) for name, row in RESUMES.items()}
    return runs.run_on_nodes(2, root, select_cases(request, cases, ["flat"]))


def test_a_mesh_that_only_shards_trains_as_no_mesh(results):
    runs.assert_close(*results["flat"][0])


def test_the_mesh_waits_as_long_as_the_stock_job(results):
    assert results["timeouts"] == [{7200}] * 4


@pytest.mark.parametrize("name", RESUMES)
def test_a_resume_keeps_the_moments(results, name):
    assert results[name] == [{runs.STEPS}] * 4


def test_a_resume_that_finds_no_full_weights_is_refused(results):
    assert all("from every node to every other" in error for error in results["scattered"])


@pytest.mark.parametrize("name", ["adapter", "copied"])
def test_fsdp_loads_the_saved_weights_from_separate_disks(results, name):
    for found, expected in results[name]:
        runs.assert_close(found, expected, 1e-7)


def test_all_reduce_takes_one_disks_moments(results):
    runs.assert_close(results["left"][0], results["left"][-1])


def test_fsdp_keeps_the_gradient_of_a_weight_penalty(results):
    runs.assert_close(results["FSDP2 penalty"], results["DDP penalty"], 1e-6)


def split_two_processes_as_advised(folder):
    with pytest.raises(LaunchError, match="2 processes of a single node") as caught:
        jobs.train(folder, "ZeRO-2", variables={"DECENTRAL_HOSTS": 1})
    advised = dict(re.findall(r"(DECENTRAL_HOSTS)=([\d,]+)", str(caught.value)))
    return jobs.train(folder, "ZeRO-2", variables=advised), jobs.train(folder, jobs.UNSHARDED)


def test_the_advice_for_zero_on_two_processes_works(tmp_path):
    runs.write_model(tmp_path / "model")
    results = runs.run_on_nodes(1, tmp_path, {"advice": (split_two_processes_as_advised, {})})
    runs.assert_close(*results["advice"][0], 1e-5)
