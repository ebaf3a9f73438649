"""The Trainer: stock under All-Reduce, gossip elsewhere, the consensus wherever somebody looks."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import GPT2LMHeadModel, TrainerCallback

from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.trainer import DecentralizedTrainer
from tests.processes import run, run_cases
from tests.trainer.runs import Replicas, stock, trainer, weights
from tests.versions import needs_exact_losses

pytestmark = pytest.mark.processes


def _against_stock(rank: int, folder: str, changed: dict[str, Any]) -> tuple[Any, ...]:
    results = []
    for make in (stock, trainer):
        own = {"topology": "allreduce"} if make is trainer else {}
        result = make(Path(folder) / f"{make.__name__}", **changed, **own)
        result.train()
        logs = [{k: v for k, v in line.items() if not any(own in k for own in ("second", "runtime", "sync_"))}
                for line in result.state.log_history]  # fmt: skip
        results.append((weights(result.model), logs, result.evaluate()["eval_loss"]))
    return tuple(results)


def test_allreduce_is_the_stock_trainer_bit_for_bit(tmp_path: Path) -> None:
    cases = {
        optim: (str(tmp_path / optim), {"optim": optim, "gradient_accumulation_steps": window})
        for optim, window in (("adamw_torch", 1), ("sgd", 2))
    }
    for optim, results in run_cases(2, _against_stock, cases).items():
        for theirs, ours in results:
            assert torch.equal(theirs[0], ours[0]), optim
            assert theirs[1:] == ours[1:], optim


def _unnamed(rank: int, folder: str) -> list[str]:
    heard: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: heard.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("hf_decentral").addHandler(handler)
    for topology in (None, "allreduce", "ring"):
        trainer(folder, optim="adamw_torch", topology=topology)
    return heard


def test_all_reduce_that_nobody_asked_for_is_reported_once(tmp_path: Path) -> None:
    first, second = run(2, _unnamed, str(tmp_path))
    (line,) = [line for line in first if "--topology aer" in line]
    assert "adamw_torch" in line and "All-Reduce" in line and second == []


def _gradients_as(rank: int, folder: str) -> list[torch.Tensor]:
    results = []
    for averaging in ("plain", "bf16"):
        result = trainer(Path(folder) / averaging, topology="allreduce", optim="sgd", averaging=averaging)
        result.train()
        results.append(weights(result.model))
    return results


def test_allreduce_may_send_its_gradients_as_bf16(tmp_path: Path) -> None:
    results = run(2, _gradients_as, str(tmp_path))
    for exact, rounded in results:
        assert not torch.equal(exact, rounded) and torch.equal(rounded, results[0][1])
        torch.testing.assert_close(exact, rounded, atol=1e-3, rtol=0.01)


def _trained(rank: int, folder: str, changed: dict[str, Any]) -> dict[str, Any]:
    replicas = Replicas()
    result = trainer(folder, callbacks=[replicas], **changed)
    result.train()
    after = weights(result.model)
    evaluated = result.evaluate()["eval_loss"]
    result.save_model(str(Path(folder) / "model"))
    return {"last": replicas.seen[-1], "after": after, "eval": evaluated, "logs": result.state.log_history}


def _assert_apart_then_equal(name: str, results: list[dict[str, Any]]) -> None:
    assert not torch.equal(results[0]["last"], results[1]["last"]), name
    for item in results:
        assert torch.equal(item["after"], results[0]["after"]), name
        assert item["eval"] == results[0]["eval"], name


def test_workers_differ_while_they_train_and_end_as_the_consensus(tmp_path: Path) -> None:
    cases = {
        optim: (str(tmp_path / optim), {"optim": optim, "topology": "ring", "max_steps": 4})
        for optim in ("accumadam", "adamw_torch", "dsgd", "dmuon")
    }
    for optim, results in run_cases(3, _trained, cases).items():
        _assert_apart_then_equal(optim, results)
        # the exchange that is under way at the end keeps the mean
        mean = torch.stack([item["last"] for item in results]).mean(0)
        torch.testing.assert_close({optim: results[0]["after"]}, {optim: mean}, atol=1e-6, rtol=0)
        saved = GPT2LMHeadModel.from_pretrained(tmp_path / optim / "model")
        assert torch.equal(weights(saved), results[0]["after"]), optim


def test_logs_tell_of_all_workers(tmp_path: Path) -> None:
    results = run(2, _trained, str(tmp_path), {"optim": "dadamw", "topology": "complete"})
    lines = [line for line in results[0]["logs"] if "loss" in line]
    assert len(lines) == 3
    for line in lines:
        assert line["loss_worker_min"] < line["loss"] < line["loss_worker_max"]
        assert line["consensus_distance"] > 0 and line["sent_bytes"] > 0 and line["waited_seconds"] >= 0
    assert lines[1]["sent_bytes"] == lines[2]["sent_bytes"]


def _evaluated(rank: int, folder: str) -> dict[str, Any]:
    replicas = Replicas()
    every = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
    result = trainer(folder, topology="ring", optim="dadamw", callbacks=[replicas], **every)
    result.train()
    oracle = stock(f"{folder}/stock")
    oracle.model.load_state_dict(GPT2LMHeadModel.from_pretrained(f"{folder}/checkpoint-3").state_dict())
    return {"seen": replicas.seen, "logs": result.state.log_history, "stock": oracle.evaluate()["eval_loss"]}


@needs_exact_losses
def test_evaluation_and_checkpoints_in_training_hold_the_consensus(tmp_path: Path) -> None:
    results = run(3, _evaluated, str(tmp_path))
    saved = load_file(tmp_path / "checkpoint-3" / "model.safetensors")
    model = GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-3").eval()
    mean = torch.stack([item["seen"][2] for item in results]).mean(0)
    torch.testing.assert_close(weights(model), mean, atol=1e-6, rtol=0)
    assert "lm_head.weight" not in saved  # tied, as transformers writes it
    output = next(line["eval_loss"] for line in results[0]["logs"] if "eval_loss" in line)
    assert output == pytest.approx(results[0]["stock"], abs=1e-6)


def _saved_alone(rank: int, folder: str, when: str) -> str:
    class Alone(Replicas):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if rank == 0 and state.global_step == 2 and when == "in training":
                result.save_model(folder)

    result: DecentralizedTrainer = trainer(
        folder, topology="ring", optim="dsgd", comm_timeout=5.0, callbacks=[Alone()]
    )
    result.train()
    if rank == 0 and when == "after training":
        result.save_model(folder)
    return "ended"


@pytest.mark.parametrize("when", ["in training", "after training"])
def test_one_worker_may_save_alone(tmp_path: Path, when: str) -> None:
    assert run(2, _saved_alone, str(tmp_path), when) == ["ended", "ended"]
    assert (tmp_path / "model.safetensors").is_file()


def test_an_algorithm_by_name(tmp_path: Path) -> None:
    """Its optimizer, order and rounds are taken where nothing else is asked for."""
    cases = {
        name: (str(tmp_path / name), {"algorithm": name, "period": period, "max_steps": 5})
        for name, period in (("slowmo", 2), ("osgp", None), ("oldsgd", 2))
    }
    for name, results in run_cases(3, _trained, cases).items():
        _assert_apart_then_equal(name, results)


class Distances(TrainerCallback):
    """How far the workers are apart after each step."""

    def __init__(self) -> None:
        self.seen: list[float] = []

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self.seen.append(sum(handle.distance() for handle in list_gossip_handles()))


def _switching(rank: int, folder: str) -> list[float]:
    distances = Distances()
    result = trainer(
        folder, topology="then(ring, 3, allreduce)", averaging="int8", callbacks=[distances], hosts="1,1",
        gradient_accumulation_steps=2, eval_strategy="steps", eval_steps=2,
    )  # fmt: skip
    result.train()
    return distances.seen


def test_gossip_first_and_then_the_mean_of_the_gradients(tmp_path: Path) -> None:
    for distances in run(2, _switching, str(tmp_path)):
        assert len(distances) == 6 and min(distances[:2]) > 1e-4 and max(distances[2:]) < 1e-6
