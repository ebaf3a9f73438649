"""``hf-decentral export`` of the checkpoints that releases have written."""

import json
import pickle
import shutil
import zipfile
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils._pytree import tree_map_only

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.features.export import fsdp_format, memory
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.folder import MANIFEST, SHARDS, WORKER, read_manifest
from tests.features.export.exports import assert_holds_nothing_of_ours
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
    assert_holds_nothing_of_ours(output)
    assert (output / "training_args.bin").is_file() == (folder / "training_args.bin").is_file()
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


def unpack(name, tmp_path):
    shutil.unpack_archive(Path(__file__).parents[2] / f"fixtures/{name}.zip", tmp_path / "saved")
    return min((tmp_path / "saved").rglob(MANIFEST)).parent


def list_keys(folder):
    optimizer = torch.load(folder / "optimizer.pt")
    arguments = torch.load(folder / "training_args.bin", weights_only=False)
    callbacks = json.loads((folder / "trainer_state.json").read_text())["stateful_callbacks"]
    return {
        "groups": {key for group in optimizer["param_groups"] for key in group},
        "entries": {key for entry in optimizer["state"].values() for key in entry},
        "scheduler": set(torch.load(folder / "scheduler.pt")),
        "random": set(torch.load(min(folder.glob("rng_state*.pth")), weights_only=False)),
        "arguments": {type(arguments), *vars(arguments)},
        "callbacks": {name: set(saved["attributes"]) for name, saved in callbacks.items()},
    }


def test_an_export_has_the_keys_of_a_stock_checkpoint(tmp_path):
    runs.stock(tmp_path, max_steps=1, save_strategy="steps", save_steps=1).train()
    export_checkpoint(unpack("released_0.6.0/warmup", tmp_path), tmp_path / "export")
    assert list_keys(tmp_path / "export") == list_keys(tmp_path / "checkpoint-1")


def test_weights_that_an_older_release_saved_ahead_are_named(tmp_path):
    folder = unpack("released_e906e03/trainer_subbit_adapter", tmp_path)
    assert "ahead of the optimizer's own" in " ".join(export_checkpoint(folder, tmp_path / "export"))
    export_checkpoint(folder, tmp_path / "copy", for_resume=True)
    assert "look_ahead_offset" in list_keys(tmp_path / "copy")["entries"]


def test_arguments_with_an_unknown_class_are_left_out(tmp_path):
    runs.stock(tmp_path, max_steps=1, save_strategy="steps", save_steps=1).train()
    saved = SimpleNamespace(optim="accumadam", save_workers=True, folder=tmp_path)
    torch.save(saved, tmp_path / "checkpoint-1/training_args.bin")
    assert "no training_args.bin" in " ".join(
        export_checkpoint(tmp_path / "checkpoint-1", tmp_path / "export")
    )
    assert not (tmp_path / "export/training_args.bin").exists()


@pytest.mark.parametrize(("swap", "model_only"), [(0, False), (0, True), (10**9, False)])
def test_only_an_export_that_cannot_fit_is_refused(swap, model_only, tmp_path, monkeypatch):
    folder, output, warnings = unpack("released_0.6.0/warmup", tmp_path), tmp_path / "export", []
    monkeypatch.setattr(memory, "read_free_host_memory", lambda: 100)
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(free=swap))
    monkeypatch.setattr(memory, "warn_once", warnings.append)
    if swap or model_only:
        export_checkpoint(folder, output, model_only)
        assert output.is_dir() and "0.0 GB are free" in warnings[0]
    else:
        with pytest.raises(CheckpointError, match=r"(?s)GB of memory.*0.0 GB are free.*--model-only"):
            export_checkpoint(folder, output)
        assert not output.exists()


def cut_short(path):
    path.write_bytes(path.read_bytes()[:-50])


def test_the_model_is_exported_although_the_workers_files_hold_an_unknown_class(tmp_path):
    folder = unpack("released_0.7.0/nodes_plain", tmp_path)
    manifest, path = read_manifest(folder), folder / WORKER.format(0)
    torch.save(torch.load(path) | {"schedulers": [{"share": Fraction(1, 3)}]}, path)
    (folder / MANIFEST).unlink()
    write_manifest(folder, manifest | {"crc32": {}})
    export_checkpoint(folder, tmp_path / "export", model_only=True)
    exported, saved = (load_file(each / "model.safetensors") for each in (tmp_path / "export", folder))
    torch.testing.assert_close(exported, saved, rtol=0, atol=0)


def test_an_export_copies_a_scripts_further_files_without_reading_them(tmp_path):
    runs.stock(tmp_path, max_steps=1, save_strategy="steps", save_steps=1).train()
    (tmp_path / "checkpoint-1/ema.safetensors").write_bytes(b"unfinished")
    export_checkpoint(tmp_path / "checkpoint-1", tmp_path / "export")
    assert (tmp_path / "export/ema.safetensors").read_bytes() == b"unfinished"
    cut_short(tmp_path / "checkpoint-1/model.safetensors")
    with pytest.raises(CheckpointError, match="cannot be exported"):
        export_checkpoint(tmp_path / "checkpoint-1", tmp_path / "damaged")


def drop_a_shard(path):
    metadata = pickle.loads(path.read_bytes())
    metadata.state_dict_metadata["optimizer.state.w.exp_avg"].chunks.clear()
    path.write_bytes(pickle.dumps(metadata))


def shorten_a_moment(path):
    state = torch.load(path)
    state["state"]["w"]["exp_avg"] = torch.ones(3)
    torch.save(state, path)


@pytest.mark.parametrize(
    ("name", "damage", "message"),
    [
        ("optimizer_0/.metadata", Path.unlink, "optimizer_0/.metadata is missing"),
        ("optimizer_0/.metadata", drop_a_shard, "0 of the 4 elements of optimizer.state.w.exp_avg"),
        ("optimizer_0/__0_0.distcp", Path.unlink, "__0_0.distcp is missing"),
        ("optimizer_0/__0_0.distcp", cut_short, "__0_0.distcp is cut short"),
        ("optimizer_0/__0_0.distcp", lambda path: path.write_bytes(bytes(10**5)), "optimizer_0 is damaged"),
        ("optimizer.bin", cut_short, "optimizer.bin is cut short"),
        ("optimizer.bin", shorten_a_moment, "exp_avg of w has 3 of 4 elements"),
    ],
)
def test_a_missing_piece_of_fsdps_files_is_named(name, damage, message, tmp_path):
    (folder := tmp_path / "checkpoint-1").mkdir()
    (folder / "trainer_state.json").write_text(json.dumps({"global_step": 1}))
    entry = {"step": torch.tensor(1.0), "exp_avg": torch.ones(4), "exp_avg_sq": torch.ones(4)}
    optimizer = {"state": {"w": entry}, "param_groups": [{"params": ["w"], "betas": (0.9, 0.99)}]}
    for kind, state in {"model": {"w": torch.ones(4)}, "optimizer": optimizer}.items():
        fsdp_format.write_state_dict(state, folder, kind, 0, "/" in name)
    damage(folder / name)
    with pytest.raises(CheckpointError, match=message):
        export_checkpoint(folder, tmp_path / "export")
    assert not (tmp_path / "export").exists()
