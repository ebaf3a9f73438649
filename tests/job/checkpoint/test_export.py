"""``hf-decentral export`` of the checkpoints that releases have written."""

import shutil
import zipfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils._pytree import tree_map_only

from hf_decentral.errors import SettingsError
from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.convert.export import export_checkpoint
from hf_decentral.job.checkpoint.folder import MANIFEST, SHARDS
from tests.trainer import runs

ARCHIVES = [
    path
    for path in sorted((Path(__file__).parents[2] / "fixtures").glob("*/*.zip"))
    if any(name.endswith(MANIFEST) for name in zipfile.ZipFile(path).namelist())
]


def read_optimizer(folder):
    if (shards := folder / "optimizer_0").is_dir():  # FSDP's sharded state dict
        dcp_to_torch_save(shards, joined := folder.with_name("joined.pt"))
        return torch.load(joined, weights_only=True)["optimizer"]
    path = max(folder.glob("optimizer.*"))  # FSDP's optimizer.bin stands beside optimizer.pt
    return torch.load(path, weights_only=True)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_released_checkpoint_becomes_a_stock_one(archive, tmp_path):
    shutil.unpack_archive(archive, tmp_path / "saved")
    folder, output = min((tmp_path / "saved").rglob(MANIFEST)).parent, tmp_path / "stock"
    export_checkpoint(folder, output)
    assert not list(output.glob("decentral*"))
    weights = [tensor for path in output.glob("*.safetensors") for tensor in load_file(path).values()]
    assert weights and all(tensor.isfinite().all() for tensor in weights)
    assert not any(b"run_hf_decentral_export" in path.read_bytes() for path in output.glob("*.*"))
    if archive.stem == "only_model":
        return
    state = read_optimizer(output)
    assert state.keys() == {"state", "param_groups"} and "accum" not in state["param_groups"][0]
    assert all("accum_grad" not in entry for entry in state["state"].values())


def test_the_shards_that_survived_a_machine_failure_are_joined(tmp_path):
    trainer = runs.stock(tmp_path, max_steps=1, save_strategy="steps", save_steps=1)
    trainer.train()
    folder, names = tmp_path / "checkpoint-1", [f"decentral_shard_{k}_of_2.pt" for k in range(2)]
    state = {name: torch.load(folder / f"{name}.pt") for name in ("optimizer", "scheduler")}
    state["weights"] = load_file(folder / "model.safetensors")
    for rank, name in enumerate(names):

        def shard(tensor, rank=rank):
            part = {"shape": list(tensor.shape), "placements": [{}, {"dim": 0}]}
            return part | {"decentral_shard": tensor.chunk(2)[rank].clone()} if tensor.dim() else tensor

        torch.save(tree_map_only(torch.Tensor, shard, state), folder / name)
    for name in ("model.safetensors", "optimizer.pt", "scheduler.pt"):
        (folder / name).unlink()
    write_manifest(folder, {"topology": "allreduce", "workers": 2, "processes": 4, SHARDS: names})
    export_checkpoint(folder, tmp_path / "stock")
    model = type(trainer.model).from_pretrained(tmp_path / "stock")
    assert torch.equal(runs.weights(model), runs.weights(trainer.model))
    torch.testing.assert_close(
        torch.load(tmp_path / "stock/optimizer.pt")["state"], state["optimizer"]["state"]
    )


def test_a_job_without_processes_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(SettingsError, match="--processes"):
        export_checkpoint(tmp_path / "checkpoint-1", tmp_path / "stock", processes=0)
    assert not list(tmp_path.iterdir())
