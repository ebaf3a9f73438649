"""The Trainer's own ``--fsdp`` inside workers, and neighbours between them."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from accelerate import ParallelismConfig
from safetensors.torch import load_file
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_decentral.features.export.export import export_checkpoint
from tests.cells import select_cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.processes import run, run_cases
from tests.streamed import forbid_exact_means, launched
from tests.trainer import runs
from tests.trainer.sharded_runs import build_model, trainer, weights
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus, pytest.mark.exhaustive]


def trained(rank: int, folder: str, resume: bool, how: dict[str, Any]) -> dict[str, Any]:
    run = trainer(folder, save_strategy="no" if resume else "steps", save_steps=2, **how)
    run.train(resume_from_checkpoint=f"{folder}/checkpoint-2" if resume else None)
    loss = run.evaluate()["eval_loss"]
    run.save_model(f"{folder}/final")
    return {"weights": weights(run.model), "loss": loss, "logs": run.state.log_history}


_build_mesh = ParallelismConfig.build_device_mesh
_meshes: dict[tuple[int, int], Any] = {}


def _build_mesh_once(config: ParallelismConfig, device_type: str) -> Any:
    """Nothing destroys a mesh's process groups, and each keeps a thread that polls."""
    if (shape := (config.dp_replicate_size, config.dp_shard_size)) not in _meshes:
        _meshes[shape] = _build_mesh(config, device_type)
    return _meshes[shape]


def _call(rank: int, function: Callable[..., Any], *args: Any) -> Any:
    with patch.object(ParallelismConfig, "build_device_mesh", _build_mesh_once):
        return function(rank, *args)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("sharded")


@pytest.fixture(scope="module")
def whole_workers(folder: Path) -> tuple[Tensor, float]:
    return run(2, began, 1, f"{folder}/1")[0]


@pytest.fixture(scope="module")
def sharded(
    request: pytest.FixtureRequest, folder: Path, whole_workers: tuple[Tensor, float]
) -> dict[str, list[Any]]:
    """Return each rank's result by scenario. One launch: DTensor's first operations in a process are slow."""
    int4 = {"topology": "allreduce", "averaging": "int4"}
    cases: dict[str, tuple[Any, ...]] = {}
    for name, how in {"gossip": {"max_steps": 4}, "int4": {**int4, "hosts": "2,2", "max_steps": 3}}.items():
        cases[name] = trained, f"{folder}/{name}", False, how
        cases[f"{name} again"] = trained, f"{folder}/{name}", True, how
    cases["stream"] = _train_with_auto_on_a_slow_link, f"{folder}/stream"
    cases["first"] = began, 2, f"{folder}/2"
    for devices in (2, 1):
        cases[f"from {devices}"] = began, 2, f"{folder}/{devices}/again", f"{folder}/{devices}/checkpoint-3"
    cases["balanced"] = _train_with_unequal_shares, f"{folder}/balanced"
    cases["look-ahead"] = _resume_with_look_ahead, f"{folder}/look-ahead"
    cases["switch"] = _switch_methods, f"{folder}/switch"
    cases["two disks"] = _on_two_disks, str(folder), int4  # last, since it changes the working folder
    return run_cases(4, _call, select_cases(request, cases, ["int4", "int4 again", "stream"]), timeout=400)


def test_it_trains_resumes_and_saves_the_consensus(sharded, folder: Path):
    results, again = sharded["gossip"], sharded["gossip again"]
    for result, other in zip(results, again, strict=True):
        assert torch.equal(result["weights"], results[0]["weights"])  # the consensus, after train()
        assert torch.equal(other["weights"], result["weights"])
        assert other["loss"] == result["loss"]
    losses = [line["loss"] for line in results[0]["logs"] if "loss" in line]
    assert losses[-1] < losses[0]
    assert all(line["consensus_distance"] > 0 for line in results[0]["logs"] if "loss" in line)
    saved = load_file(folder / "gossip" / "final" / "model.safetensors")
    model = build_model()
    model.load_state_dict(saved, strict=False)
    assert torch.equal(runs.weights(model), results[0]["weights"])


@forbid_exact_means()
def _train_with_auto_on_a_slow_link(rank: int, folder: str) -> list[dict[str, Any]]:
    how = {"topology": "auto", "hosts": "2,2", "max_steps": 5}
    with launched(2e4, [2, 2]):
        return [trained(rank, folder, resume, how) for resume in (False, True)]


def test_streamed_gossip_resumes_exactly_and_saves_the_final_model(sharded, folder: Path):
    first = sharded["stream"][0][0]
    assert any(line.get("averaging", "").startswith("stream(") for line in first["logs"])
    for results in sharded["stream"]:
        assert all(torch.equal(result["weights"], first["weights"]) for result in results)
    model = build_model()
    model.load_state_dict(load_file(folder / "stream" / "final" / "model.safetensors"), strict=False)
    assert torch.equal(runs.weights(model), first["weights"])


def began(rank: int, devices: int, folder: str, resume: str | None = None) -> tuple[Tensor, float | None]:
    only_model = {"save_strategy": "steps", "save_steps": 3, "save_only_model": True, "save_workers": True}
    run = trainer(folder, devices, max_steps=3, per_device_eval_batch_size=4 // devices, **only_model)
    run.train(resume_from_checkpoint=resume)
    # One full batch, since the stock loss of a padded one depends on the number of processes.
    return weights(run.model), None if resume else run.evaluate(runs.Rows(8))["eval_loss"]


def test_two_devices_train_as_one_and_resume_from_each_other(sharded, whole_workers, folder: Path):
    whole, loss = whole_workers
    shared, same = sharded["first"][0]
    # Though rows have different numbers of tokens.
    torch.testing.assert_close(shared, whole, rtol=0, atol=1e-4)
    assert same == pytest.approx(loss, abs=1e-4)
    assert torch.equal(sharded["from 2"][0][0], shared) and torch.equal(sharded["from 1"][0][0], whole)
    assert torch.equal(run(2, began, 1, f"{folder}/2/again", f"{folder}/2/checkpoint-3")[0][0], shared)


def _train_with_unequal_shares(rank, folder):
    take_warnings = record_fallback_warnings()
    run = trainer(folder, max_steps=3, balance="3,1")
    run.train()
    return weights(run.model), take_warnings()


def test_balancing_keeps_equal_shares_and_says_so(sharded):
    trained, (warning,) = sharded["balanced"][0]
    assert torch.equal(trained, sharded["first"][0][0]) and "FSDP" in warning


def test_quantized_gradients_resume_bit_for_bit(sharded):
    whole, again = sharded["int4"], sharded["int4 again"]
    for result, other in zip(whole, again, strict=True):
        assert torch.equal(result["weights"], whole[0]["weights"])
        assert torch.equal(other["weights"], result["weights"])


def _resume_with_look_ahead(rank: int, folder: str) -> list[Tensor]:
    def train(name: str, share: float | None, checkpoint: str | None = None) -> Tensor:
        config = {"transformer_layer_cls_to_wrap": ["GPT2Block"], "state_dict_type": "SHARDED_STATE_DICT"}
        how = {"topology": "allreduce", "averaging": "int1", "hosts": "2,2", "look_ahead": share}
        how |= {"fsdp_config": config, "max_steps": 3, "save_strategy": "no" if checkpoint else "steps"}
        run = trainer(f"{folder}/{name}", **how, save_steps=1)
        run.train(checkpoint and f"{folder}/{checkpoint}/checkpoint-1")
        return weights(run.model)

    return [
        train("ahead", None),
        train("again", None, "ahead"),
        train("without", 0),
        train("later", None, "without"),
    ]


def test_sharded_checkpoints_resume_with_look_ahead_offsets_and_without(sharded):
    for ahead, again, without, later in sharded["look-ahead"]:
        assert torch.equal(ahead, again)
        assert 0 < (without - later).abs().max() < 0.01


def _switch_methods(rank: int, folder: str) -> dict[str, tuple[Tensor, int | None]]:
    """Return the mean first moment after each resume, without its bias, and the window."""

    def train(
        name: str, checkpoint: str | None, files: str = "FULL", **how: Any
    ) -> tuple[Tensor, int | None]:
        config = {"transformer_layer_cls_to_wrap": ["GPT2Block"], "state_dict_type": f"{files}_STATE_DICT"}
        how |= {"fsdp_config": config, "max_steps": 2, "save_strategy": "steps", "save_steps": 2}
        run = trainer(f"{folder}/{name}", **how)
        run.train(checkpoint and f"{folder}/{checkpoint}/checkpoint-2")  # no step is left after a resume
        entries = [run.optimizer.state[p] for group in run.optimizer.param_groups for p in group["params"]]
        moments = (entry["exp_avg"] / (1 - 0.9 ** int(entry["step"])) for entry in entries)
        local = torch.cat([(m.full_tensor() if isinstance(m, DTensor) else m).flatten() for m in moments])
        return torch.stack(run.plugin.gather(local)).mean(0), run.optimizer.param_groups[0].get("accum")

    gossip, plain = {"optim": "accumadam", "accum": 2, "horizon": "steps"}, {"topology": "allreduce"}
    results = {}
    for files in ("FULL", "SHARDED"):
        results[files] = train(files, None, files, **plain, averaging="plain")
        results[f"{files} to gossip"] = train("unused", files, files, **gossip)
    # These files lack a step_scale.
    scaled = {"optim": "accumadam", "optim_args": "step_scale=0.7"}
    results["SHARDED to scaled"] = train("unused", "SHARDED", "SHARDED", **scaled)
    results["window"] = train("window", None, "SHARDED", **gossip, **plain, averaging="plain")
    results["window to gossip"] = train("unused", "window", "SHARDED", **scaled)
    results["gossip"] = train("gossip", None, **gossip)
    results["gossip to plain"] = train("unused", "gossip", **plain, averaging="plain")
    results["gossip to int8"] = train("unused", "gossip", **plain, averaging="int8", hosts="2,2")
    return results


def test_sharded_workers_switch_methods_with_their_moments(sharded, folder: Path):
    windows = {"gossip": 2, "window": 2, "scaled": 4}
    for results in sharded["switch"]:
        for name, (moment, window) in results.items():
            source, _, target = name.partition(" to ")
            torch.testing.assert_close(moment, results[source][0], rtol=1e-4, atol=1e-8)
            assert moment.any() and window == windows.get(target or source)
    export_checkpoint(folder / "switch/gossip/checkpoint-2", folder / "switch/stock")
    state = torch.load(folder / "switch/stock/optimizer.pt")["state"]
    exported = torch.cat([entry["exp_avg"].flatten() for entry in state.values()]) / (1 - 0.9**2)
    torch.testing.assert_close(exported, results["gossip"][0], rtol=1e-4, atol=1e-8)


def _on_two_disks(rank: int, root: str, how: dict[str, Any]) -> list[Tensor]:
    Path(root, str(rank // 2)).mkdir(exist_ok=True)
    os.chdir(Path(root, str(rank // 2)))
    os.environ.update(LOCAL_RANK=str(rank % 2), GROUP_RANK=str(rank // 2))
    whole, again = (trainer("out", save_strategy="steps", save_steps=2, max_steps=3, **how) for _ in range(2))
    whole.train()
    again.train("out/checkpoint-2")
    if rank == 0:
        os.remove("out/checkpoint-2/scheduler.pt")
    (restarted := trainer("out", max_steps=3, learning_rate=0.005, **how)).train("out/checkpoint-2")
    assert restarted.lr_scheduler.base_lrs[0] == 0.005
    return [weights(whole.model), weights(again.model)]


def test_hosts_that_share_no_disk_resume_bit_for_bit(sharded):
    for whole, again in sharded["two disks"]:
        assert torch.equal(again, whole)


def test_no_checkpoint_holds_a_pickled_mesh(sharded, folder: Path):
    files = [*folder.rglob("*.pt"), *folder.rglob("optimizer.bin"), *folder.rglob("pytorch_model*.bin")]
    assert any(path.name == "decentral_worker_3.pt" for path in files)
    assert not [path for path in files if b"torch.distributed" in path.read_bytes()]
