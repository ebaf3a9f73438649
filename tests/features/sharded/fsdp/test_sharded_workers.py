"""Accelerate's FSDP2 inside workers, and neighbours between them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.tensor import DTensor
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import DecentralizedPlugin
from tests.plugin.sharded_accelerator import accelerator
from tests.processes import outcomes, run

pytestmark = pytest.mark.processes
# Few distinct shapes, since DTensor is slow the first time it meets each.
CONFIG = GPT2Config(
    vocab_size=60, n_embd=16, n_inner=16, n_layer=2, n_head=2, n_positions=16, bos_token_id=0, eos_token_id=0,
    resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0,
)  # fmt: skip


class Loop:
    """A training loop as people write them, on batches that a worker's processes share."""

    def __init__(
        self,
        rank: int,
        devices: int,
        topology: str = "ring",
        width: int = 16,
        layers: int = 2,
        **settings: Any,
    ) -> None:
        self.worker, self.part = divmod(rank, devices)
        self.devices = devices
        self.accelerator = accelerator(2, devices)
        self.plugin = DecentralizedPlugin(topology, **settings).attach(self.accelerator)
        torch.manual_seed(rank)  # the workers begin with worker 0's weights all the same
        sizes = {"n_embd": width, "n_inner": width, "n_layer": layers}
        model = GPT2LMHeadModel(GPT2Config.from_dict(CONFIG.to_dict() | sizes))
        optimizer = self.plugin.optimizer(model, "adamw", lr=1e-2, weight_decay=0.0)
        self.model, self.optimizer = self.accelerator.prepare(model, optimizer)
        self.step = 0

    def train(self, steps: int) -> None:
        size = 4 // self.devices
        for _ in range(steps):
            draw = torch.Generator().manual_seed(10 * self.step + self.worker)
            ids = torch.randint(0, 60, (4, 8), generator=draw)[self.part * size :][:size]
            self.accelerator.backward(self.model(input_ids=ids, labels=ids).loss)
            self.accelerator.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1

    def weights(self) -> torch.Tensor:
        """This worker's own."""
        for handle in self.plugin.handles:
            handle.wait_for_exchange()
        parameters = (p.full_tensor() if isinstance(p, DTensor) else p for p in self.model.parameters())
        return torch.cat([p.detach().flatten() for p in parameters])


def trained(rank: int, devices: int, folder: str) -> dict[str, Any]:
    loop = Loop(rank, devices)
    loop.train(3)
    result = {"own": loop.weights(), "distance": loop.plugin.distance(), "workers": loop.plugin.workers}
    with loop.plugin.averaged(loop.model):
        result["mean"] = loop.weights()
    state = loop.accelerator.get_state_dict(loop.model)
    result["names"] = sorted(state)
    loop.accelerator.save_state(f"{folder}/{devices}")
    loop.train(2)
    result["later"] = loop.weights()
    loop.accelerator.load_state(f"{folder}/{devices}")
    loop.step = 3
    loop.train(2)
    result["again"] = loop.weights()
    return result


def _before_sharding(rank: int, folder: str) -> dict[str, Any]:
    return {"gossip": trained(rank, 1, folder), "allreduce": trained_plainly(rank, 1, f"{folder}/whole")}


def _sharded(rank: int, folder: str) -> dict[str, Any]:
    width = 128  # small shards are not quantized
    return {
        "gossip": trained(rank, 2, folder) | {"of whole workers": resumed_sharded(rank, f"{folder}/1")},
        "allreduce": saved_and_resumed_sharded(rank, folder),
        "exact": reduced(rank, "plain", 2, f"{folder}/exact", width),
        "coded": reduced(rank, "int8", 2, f"{folder}/coded", width),
        "together": reduced(rank, "int8", 1, "", width),
    }


def _after_sharding(rank: int, folder: str) -> dict[str, Any]:
    return {
        "gossip": resumed_otherwise(rank, f"{folder}/2"),
        "allreduce": resumed_reducing(rank, 1, "int8", f"{folder}/plain"),
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("sharded")


@pytest.fixture(scope="module")
def results(folder: Path) -> dict[tuple[str, str], list[Any]]:
    """Return each rank's result, by launch and scenario. DTensor's first operations in a process are slow."""
    launches = {"before": (2, _before_sharding), "sharded": (4, _sharded), "after": (2, _after_sharding)}
    results = {}
    for launch, (processes, function) in launches.items():
        ranks = run(processes, function, str(folder), timeout=400)
        results |= {(launch, name): [own[name] for own in ranks] for name in ranks[0]}
    return results


@pytest.mark.exhaustive
def test_workers_of_two_processes_train_as_whole_ones_and_resume_from_each_other(results, folder: Path):
    whole, sharded = results["before", "gossip"], results["sharded", "gossip"]
    for rank, result in enumerate(sharded):
        expected = whole[rank // 2]
        for name in ("own", "mean", "later"):
            torch.testing.assert_close(result[name], expected[name], rtol=0, atol=1e-4)
        assert torch.equal(result["again"], result["later"])
        assert result["distance"] == pytest.approx(expected["distance"], rel=1e-3)
        assert result["workers"] == 2
    assert sharded[0]["names"] == whole[0]["names"]
    assert not torch.equal(sharded[0]["own"], sharded[2]["own"])
    model, saved = GPT2LMHeadModel(CONFIG), load_file(folder / "2" / "model.safetensors")
    assert saved.keys() == load_file(folder / "1" / "model.safetensors").keys()  # tied weights once
    model.load_state_dict(saved, strict=False)
    values = torch.cat([p.detach().flatten() for p in model.parameters()])
    torch.testing.assert_close(values, sharded[0]["mean"], rtol=0, atol=1e-6)
    # Another mesh goes on from the consensus.
    for own in results["after", "gossip"]:
        torch.testing.assert_close(own, sharded[0]["mean"], rtol=0, atol=1e-6)
    for result in sharded:
        torch.testing.assert_close(result["of whole workers"], whole[0]["mean"], rtol=0, atol=1e-6)


def resumed_otherwise(rank: int, folder: str) -> torch.Tensor:
    loop = Loop(rank, 1)
    loop.accelerator.load_state(folder)
    return loop.weights()


def resumed_sharded(rank: int, folder: str) -> torch.Tensor:
    loop = Loop(rank, 2)
    loop.accelerator.load_state(folder)
    return loop.weights()


def reduced(rank: int, averaging: str, hosts: int, folder: str, width: int) -> dict[str, Any]:
    how = {"hosts": hosts, "workers_per_host": 4 // hosts}
    loop = Loop(rank, 2, "allreduce", width, averaging=averaging, **({} if averaging == "plain" else how))
    loop.train(2)
    result = {"own": loop.weights(), "bytes": loop.plugin.sent_bytes, "workers": loop.plugin.workers}
    if not folder:
        return result
    loop.accelerator.save_state(folder)
    loop.train(1)
    result["later"] = loop.weights()
    loop.accelerator.load_state(folder)
    loop.step = 2
    loop.train(1)
    result["again"] = loop.weights()
    return result


@pytest.mark.exhaustive
def test_gradients_travel_in_codes_between_workers(results):
    (exact, *_), coded, together = (results["sharded", name] for name in ("exact", "coded", "together"))
    assert torch.equal(exact["again"], exact["later"]) and exact["workers"] == 2
    assert exact["bytes"] == 2 * 4 * len(exact["own"]) / 2  # a process of two sends half of the gradients
    for result in coded:
        assert torch.equal(result["own"], coded[0]["own"])
        assert (
            0 < (result["own"] - exact["own"]).norm() < 0.2 * exact["own"].norm()
        )  # Adam makes much of little
        assert torch.equal(result["again"], result["later"])
    assert 0 < coded[0]["bytes"] < 0.3 * exact["bytes"]
    assert torch.equal(together[0]["own"], exact["own"])  # on one host they travel as they are


def resumed_reducing(rank: int, devices: int, averaging: str, folder: str) -> torch.Tensor:
    loop = Loop(rank, devices, "allreduce", layers=1, averaging=averaging, hosts=2, workers_per_host=devices)
    loop.accelerator.load_state(folder)
    weights = loop.weights()
    loop.train(1)  # the moments fit too
    return weights


def saved_and_resumed_sharded(rank: int, folder: str) -> list[torch.Tensor]:
    saved = trained_plainly(rank, 2, f"{folder}/plain")
    # In codes, as FSDP2 cuts the model otherwise then.
    return [saved, *(resumed_reducing(rank, 2, "int8", f"{folder}/{name}") for name in ("plain", "whole"))]


@pytest.mark.exhaustive
def test_all_reduce_goes_on_from_what_others_saved(results):
    whole, sharded = results["before", "allreduce"][0], results["sharded", "allreduce"]
    saved = sharded[0][0]
    for _, of_sharded, of_whole in sharded:
        assert torch.equal(of_sharded, saved) and torch.equal(of_whole, whole)
    for own in results["after", "allreduce"]:
        assert torch.equal(own, saved)


def trained_plainly(rank: int, devices: int, folder: str) -> torch.Tensor:
    loop = Loop(rank, devices, "allreduce", layers=1)
    loop.train(1)
    loop.accelerator.save_state(folder)
    return loop.weights()


def refused(rank: int, workers: int, version: int, topology: str) -> None:
    sharding = accelerator(workers, 2, version)
    torch.distributed.barrier()  # a worker that ends at once would strand one that still connects the mesh
    DecentralizedPlugin(topology).attach(sharding)


@pytest.mark.parametrize(
    ("workers", "version", "topology", "message"),
    [
        (0, 2, "aer", "4 processes of a single node"),
        (0, 1, "aer", "DECENTRAL_HOSTS=2"),
        (2, 2, "then(aer, 5, allreduce)", "='then(aer, 5, allreduce)'"),
    ],
)
def test_unsupported_sharding_is_refused_before_training(
    workers: int, version: int, topology: str, message: str
):
    for outcome in outcomes(4, refused, workers, version, topology):
        assert message in outcome.error
