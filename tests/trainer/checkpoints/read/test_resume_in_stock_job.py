"""A checkpoint of AccumAdam or a stream stops a stock job before its first step, and still opens in torch."""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from transformers import TrainerCallback

from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint.random_states import was_saved_by_one_process
from tests.features.export.exports import assert_holds_nothing_of_ours
from tests.processes import outcomes, run
from tests.trainer import runs

pytestmark = pytest.mark.processes
ERROR = "run_hf_decentral_export_on_this_checkpoint_first"
SAVES = {"max_steps": 2, "save_strategy": "steps", "save_steps": 2, "dropout": 0.1}
STREAM = {"topology": "complete", "averaging": "stream(3, 2)", "hosts": "1,1", "optim": "adamw_torch"}
DDP = {"topology": "allreduce", "optim": "accumadam", "accum": 2}
# The checkpoint's folder, and how many processes saved it.
SAVED = {"alone": 1, "ddp0/out": 2, "ddp1/out": 2, "stream0/out": 2, "stream1/out": 2}


def save_on_own_disks(rank, root):
    for name, settings in {"ddp": DDP, "stream": STREAM}.items():
        (disk := Path(root, f"{name}{rank}")).mkdir()
        os.chdir(disk)
        runs.trainer("out", **SAVES, **settings).train()
        runs.trainer("out", **SAVES | {"max_steps": 3, "save_strategy": "no"}, **settings).train("auto")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("guard")
    run(2, save_on_own_disks, str(root))
    runs.trainer(root / "alone", **SAVES, **DDP).train()
    return root


@pytest.fixture
def without_package():
    allowed = torch.serialization.get_safe_globals()
    torch.serialization.clear_safe_globals()
    yield
    torch.serialization.add_safe_globals(allowed)


class NoteStep(TrainerCallback):
    def on_pre_optimizer_step(self, args, *_, **__):
        Path(args.output_dir, "stepped").touch()


def resume_stock_job(checkpoint, output):
    torch.serialization.clear_safe_globals()  # as in a process without this package
    trainer = runs.stock(output, max_steps=3)
    trainer.add_callback(NoteStep())
    trainer.train(str(checkpoint))


@pytest.mark.usefixtures("without_package")
@pytest.mark.parametrize("name", SAVED)
def test_one_stock_process_reads_the_schedule_but_resumes_only_from_an_export(root, name, tmp_path):
    folder = root / name / "checkpoint-2"
    assert was_saved_by_one_process(folder) == (SAVED[name] == 1)
    with pytest.raises(Exception, match=ERROR):
        resume_stock_job(folder, tmp_path)
    assert not (tmp_path / "stepped").exists()
    assert torch.load(folder / "scheduler.pt")["last_epoch"] == 2 and torch.load(folder / "optimizer.pt")
    export_checkpoint(folder, export := tmp_path / "export")
    assert_holds_nothing_of_ours(export)
    assert (export / "rng_state.pth").exists() == (SAVED[name] == 1) != (export / "rng_state_0.pth").exists()
    assert not any(ERROR.encode() in path.read_bytes() for path in export.iterdir())
    resume_stock_job(export, tmp_path)
    assert (tmp_path / "stepped").exists()


def resume_on_all(rank, checkpoint, output):
    dist.barrier()
    resume_stock_job(checkpoint, output)


@pytest.mark.parametrize(("name", "processes"), [("alone", 2), ("stream1/out", 3)])
def test_more_stock_processes_than_have_saved_take_no_step(root, name, processes, tmp_path):
    ended = outcomes(processes, resume_on_all, str(root / name / "checkpoint-2"), str(tmp_path))
    assert ERROR in ended[0].error and all(outcome.error for outcome in ended)
    assert not (tmp_path / "stepped").exists()
