"""At a resume, machines get the files that they lack. Each rank's working folder stands for its disk."""

from __future__ import annotations

import gc
import logging
import os
import shutil
from fractions import Fraction
from logging.handlers import BufferingHandler
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import copies, mean_state, transfer
from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.folder import RESCUED, read_manifest
from hf_decentral.sync.transport.messages import gather
from tests.fixtures.write_two_disks import train
from tests.plugin.loops import Run, same
from tests.processes import run
from tests.trainer import runs
from tests.trainer.runs import weights

RELEASED = Path(__file__).parents[2] / "fixtures/released_8cd76bd/two_disks.zip"


@pytest.mark.parametrize(
    "name",
    [
        *("../x", "/etc/x", "a/../../x", "a//b", "", "..\\x", "decentral.json"),
        *("training_args.bin", "custom_checkpoint_0.pkl", "optimizer_0/.metadata"),
    ],
)
def test_paths_out_of_the_folder_and_pickles_are_not_sent(name):
    assert not transfer.is_sendable(name) and transfer.is_sendable("second/adapter_model.safetensors")


def use_disk(root, name):
    dist.barrier()
    gc.collect()
    Path(root, str(name)).mkdir(exist_ok=True)
    os.chdir(Path(root, str(name)))


def start_log(rank):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    transfer._CHUNK_BYTES = 20_000
    logging.getLogger("hf_decentral").addHandler(log := BufferingHandler(1000))
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    return lambda words: sum(words in record.getMessage() for record in log.buffer)


def is_equal_everywhere(trainer):
    return all(
        torch.equal(other, weights(trainer.model)) for other in trainer.plugin.gather(weights(trainer.model))
    )


def _add_a_machine(rank, root):
    count = start_log(rank)
    use_disk(root, ("new", 0, 1)[rank])
    for mode in ("plain", "int4", "gossip"):
        trainer = train(mode, "auto", max_steps=3)
        assert trainer._globalstep_last_logged == 2 and is_equal_everywhere(trainer)
        assert sorted(os.listdir(mode)) == ["checkpoint-2", "checkpoint-3"]
    return count("by 2 workers and is loaded by 3"), count("each gets every checkpoint")


def _resume_stock_checkpoint(rank, root, count):
    """The stock Trainer leaves the second machine only its random state."""
    use_disk(root, f"stock{rank}")
    runs.stock("out", max_steps=1, save_strategy="steps").train()
    warnings = count("is loaded by")
    for disk in (f"stock{rank}", f"stock{rank * 2}"):  # the same machines, and then a new second one
        use_disk(root, disk)
        runs.trainer("out", max_steps=2).train("out/checkpoint-1")
        assert count("is loaded by") == warnings
        assert Path(root, f"stock{rank}/out/checkpoint-1/rng_state_{rank}.pth").exists()


def _replace_machine_of_stream(rank, root):
    """The new machine gets the model, the shared one, a replica and its three moments, each only once."""
    settings = {"optim": "accumadam", "topology": "complete", "averaging": "stream(4, 2)", "max_steps": 7}
    use_disk(root, f"stream{rank}")
    runs.shallow_trainer("out", save_strategy="steps", save_steps=6, **settings).train()
    Path("out/checkpoint-6/empty.txt").touch()
    use_disk(root, f"stream{rank * 2}")
    trainer = runs.shallow_trainer("out", **settings)
    with (
        patch.object(transfer, "_carry", wraps=transfer._carry) as carry,
        patch.object(mean_state, "rings", wraps=mean_state.rings) as rings,
    ):
        trainer.train("out/checkpoint-6")
    assert is_equal_everywhere(trainer) and not rings.sum_.called
    copy = [
        path for path in Path(root, "stream2/out/checkpoint-6").iterdir() if path.name != "decentral.json"
    ]
    assert all(p.read_bytes() == Path(root, "stream0/out/checkpoint-6", p.name).read_bytes() for p in copy)
    unsent = sum(path.stat().st_size for path in copy) - sum(len(c.args[3]) for c in carry.call_args_list)
    assert unsent >= 3 * weights(trainer.model).nbytes


def _change_two_machines(rank, root):
    count = start_log(rank)
    use_disk(root, ("new", 0)[rank])
    train("plain", True, max_steps=4)
    assert rank or count("by 3 workers and is loaded by 2") == 1
    resume = {"max_steps": 4, "save_strategy": "no"}
    _resume_stock_checkpoint(rank, root, count)
    for mode in ("int4", "gossip"):
        use_disk(root, ("replaced", 1)[rank])
        assert is_equal_everywhere(train(mode, f"{mode}/checkpoint-2", **resume))
        use_disk(root, rank)
        expected = weights(train(mode, f"{mode}/checkpoint-2", **resume).model)
        use_disk(root, 1 - rank)
        assert torch.equal(weights(train(mode, f"{mode}/checkpoint-2", **resume).model), expected)
    assert rank or count("not all of whose files") == 1
    _replace_machine_of_stream(rank, root)

    # As with get_last_checkpoint(), which finds nothing on a new machine.
    use_disk(root, (0, "added")[rank])
    assert train("int4", None if rank else "int4/checkpoint-2", **resume)._globalstep_last_logged == 2
    use_disk(root, 1 - rank)

    # The halves of a cut link have each saved this step.
    folder = Path("int4/checkpoint-3")
    manifest = read_manifest(folder)
    (folder / "decentral.json").unlink()
    write_manifest(folder, manifest | {RESCUED: True, "token": f"half {rank}"})
    (folder / f"notes{rank}.txt").touch()
    train("int4", True, **resume)
    assert read_manifest(folder)["token"] == "half 0" and (folder / f"notes{rank}.txt").exists()

    # A forgotten save of a survivor does not replace the first machine's ordinary one.
    (folder / "decentral.json").unlink()
    write_manifest(folder, manifest | ({RESCUED: True, "token": "stale"} if rank else {"token": "own"}))
    assert set(copies._select_one_save(gather(copies._LocalCopy.read(folder)))) == {0}

    use_disk(root, ("empty", 1)[rank])
    if rank:
        (folder / "optimizer.pt").write_bytes(bytes((folder / "optimizer.pt").stat().st_size))
    with pytest.raises(CheckpointError, match=r"optimizer\.pt"):
        train("int4", True, **resume)
    assert rank or not os.listdir("int4")

    best = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 1, "load_best_model_at_end": True}
    best |= {"metric_for_best_model": "loss", "greater_is_better": True}  # so that it is the first
    use_disk(root, f"best{rank}")
    expected = weights(train("plain", None, **best).model)
    use_disk(root, f"best{2 - rank}")
    assert torch.equal(weights(train("plain", True, max_steps=3, **best).model), expected)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_trainers_machines_are_added_removed_replaced_and_swapped(tmp_path):
    shutil.unpack_archive(RELEASED, tmp_path)
    assert run(3, _add_a_machine, str(tmp_path))[0] == (3, 2)
    run(2, _change_two_machines, str(tmp_path))


class Registered:
    value = 1

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def _loop(rank, root):
    start_log(rank)
    use_disk(root, rank)
    loop, registered = Run("allreduce"), Registered()
    loop.accelerator.register_for_checkpointing(registered)
    loop.train(1)
    loop.accelerator.save_state("saved")
    state, expected, registered.value = loop.state(), weights(loop.model), Fraction(1, 3)
    loop.accelerator.save_state("pickled")
    loop.accelerator.load_state("pickled")
    loop.train(1)
    use_disk(root, ("new", 1)[rank])
    loop.accelerator.load_state("saved")
    assert torch.equal(weights(loop.model), expected) and registered.value == 1
    with pytest.raises(CheckpointError, match=r"decentral_custom_1\.pkl"):
        loop.accelerator.load_state("pickled")
    use_disk(root, 1 - rank)
    loop.accelerator.load_state("saved")
    assert same(state, loop.state())


@pytest.mark.processes
def test_load_state_gets_a_copy_and_unpickles_no_received_object(tmp_path):
    run(2, _loop, str(tmp_path))
