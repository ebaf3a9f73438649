"""What a Trainer can do besides: precision, checkpointing, compiled models, losses of the user's own."""

from __future__ import annotations

import os
import signal
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from accelerate.utils import is_compiled_module
from torch import Tensor
from transformers import TrainerCallback

from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import outcomes, run, run_cases
from tests.trainer.runs import Replicas, Rows, model, settings, shallow_trainer, stock, trainer, weights
from tests.versions import IS_OLD, needs_exact_losses

CHECKPOINTING = "gradient_checkpointing" if IS_OLD else "activation_checkpointing"
pytestmark = pytest.mark.processes


def _trained(rank: int, folder: str, changed: dict[str, Any]) -> tuple[Tensor, float, list[Any]]:
    result = trainer(folder, **{"topology": "ring", "optim": "dadamw", "max_steps": 4, **changed})
    if rank and changed.get("torch_compile"):  # it has the same wrappers, and would only trace the same code
        torch.compiler.set_stance("force_eager")
    before = result.evaluate()["eval_loss"]
    result.train()
    assert is_compiled_module(result.model_wrapped) == ("torch_compile" in changed)
    predicted = result.predict(Rows(5)).predictions
    after = result.evaluate()["eval_loss"]
    assert after < before and len(predicted) in (4, 5)  # 4: one row of 5 is dropped
    return weights(result.model), after, [line["loss"] for line in result.state.log_history if "loss" in line]


FEATURES = {
    "reentrant": {
        CHECKPOINTING: True,
        f"{CHECKPOINTING}_kwargs": {"use_reentrant": True},
    },
    "not reentrant": {
        CHECKPOINTING: True,
        f"{CHECKPOINTING}_kwargs": {"use_reentrant": False},
    },
    "by length": {"train_sampling_strategy": "group_by_length"},
    "drop last": {"dataloader_drop_last": True, "per_device_eval_batch_size": 1},
    "plateau": {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "steps", "eval_steps": 2},
    "noise and smoothing": {"neftune_noise_alpha": 1.0, "label_smoothing_factor": 0.1},
    "bf16": {"bf16": True},
    "compiled": {"torch_compile": True, "torch_compile_backend": "eager"},  # last, since it patches torch
}


def test_what_a_trainer_can_do_works_with_gossip(tmp_path: Path) -> None:
    cases = {name: (str(tmp_path / name), changed) for name, changed in FEATURES.items()}
    for name, (first, second) in run_cases(2, _trained, cases).items():
        assert torch.equal(first[0], second[0]) and first[1:] == second[1:], name


def _alone(rank: int, folder: str) -> tuple[Tensor, Tensor]:
    theirs = stock(folder, optim="adamw_torch")
    theirs.train()
    ours = trainer(folder, optim="adamw_torch", topology="ring")
    ours.train()
    return weights(theirs.model), weights(ours.model)


def test_one_worker_with_a_topology_is_the_stock_trainer(tmp_path: Path) -> None:
    ((theirs, ours),) = run(1, _alone, str(tmp_path))
    assert torch.equal(theirs, ours)


def _searched(rank: int, folder: str) -> list[tuple[Tensor, int]]:
    """A stock run and one of ours that have memory for one row at a time."""

    def collate(rows: list[Any]) -> dict[str, Tensor]:
        if len(rows) > 1:
            raise RuntimeError("CUDA out of memory.")
        return {name: rows[0][name][None] for name in rows[0]}

    results = []
    for make, own in ((stock, {}), (trainer, {"topology": "ring"})):
        result = make(folder, optim="adamw_torch", auto_find_batch_size=True, **own)  # type: ignore[operator]
        result.data_collator = collate
        result.train()
        results.append((weights(result.model), result._train_batch_size))
    return results


def test_one_worker_may_search_for_its_batch_size(tmp_path: Path) -> None:
    (((theirs, size), (ours, same)),) = run(1, _searched, str(tmp_path))
    assert torch.equal(theirs, ours) and size == same == 1


def test_several_workers_cannot_search_for_a_batch_size(tmp_path: Path) -> None:
    for outcome in outcomes(2, _searched, str(tmp_path)):
        assert "SettingsError: auto_find_batch_size=True" in outcome.error


class Own(DecentralizedTrainer):
    """A loss of the user's own, as a mean over the batch."""

    loss_is_scaled_for_ga = False

    def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        inputs = {"input_ids": inputs["input_ids"], "labels": inputs["input_ids"]}
        return model(**inputs).loss


def _sum(outputs: Any, labels: Any, num_items_in_batch: Any = None) -> Any:
    logits = outputs.logits[:, :-1].flatten(0, 1)
    loss = torch.nn.functional.cross_entropy(
        logits, labels[:, 1:].flatten(), ignore_index=-100, reduction="sum"
    )
    return loss / num_items_in_batch


def _one_window(rank: int, folder: str, kind: str) -> tuple[Tensor, Tensor]:
    """A worker's own step on a window of two micro-batches, and the same by hand on one batch."""
    replicas, rows = Replicas(), []
    args = DecentralizedTrainingArguments(
        **settings(folder, optim="dsgd", topology="complete", gradient_accumulation_steps=2, max_steps=1,
                   max_grad_norm=0.0, lr_scheduler_type="constant")
    )  # fmt: skip

    def collate(batch: list[Any]) -> dict[str, Tensor]:
        rows.extend(batch)
        return {name: torch.stack([row[name] for row in batch]) for name in batch[0]}

    result = (Own if kind == "compute_loss" else DecentralizedTrainer)(
        model(), args, collate, Rows(), callbacks=[replicas],
        compute_loss_func=_sum if kind == "compute_loss_func" else None,
    )  # fmt: skip
    result.train()
    by_hand = model()
    start = weights(by_hand)
    ids = torch.stack([row["input_ids"] for row in rows[:4]])
    labels = ids if kind == "compute_loss" else torch.stack([row["labels"] for row in rows[:4]])
    by_hand(input_ids=ids, labels=labels).loss.backward()
    gradient = torch.cat([p.grad.flatten() for p in by_hand.parameters() if p.grad is not None])
    return replicas.seen[0] - start, -1e-2 * gradient


@needs_exact_losses
def test_an_accumulated_window_is_one_batch_of_the_worker_s_own_tokens(tmp_path: Path) -> None:
    cases = {kind: (str(tmp_path), kind) for kind in ("the model's", "compute_loss", "compute_loss_func")}
    for kind, results in run_cases(2, _one_window, cases).items():
        for step, by_hand in results:
            torch.testing.assert_close({kind: step}, {kind: by_hand}, atol=1e-7, rtol=1e-4)


def _quiet(rank: int, folder: str) -> list[str]:
    calls: list[str] = []
    result = trainer(folder, optim="dsgd", topology="ring", max_steps=6, logging_steps=100)

    class Watch(TrainerCallback):
        decides_alike = True

        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 2:
                start = Channel.start
                Channel.start = lambda *a, **k: calls.append("channel") or start(*a, **k)
                for name in (
                    "all_gather",
                    "all_gather_into_tensor",
                    "all_reduce",
                    "all_to_all_single",
                    "all_gather_object",
                    "broadcast",
                ):
                    own = getattr(dist, name)
                    setattr(
                        dist, name, lambda *a, own=own, name=name, **k: calls.append(name) or own(*a, **k)
                    )

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 4:
                calls.append("end")

    result.add_callback(Watch())
    result.train()
    return calls[: calls.index("end")]


def test_no_step_gathers_anything(tmp_path: Path) -> None:
    assert run(4, _quiet, str(tmp_path)) == [[]] * 4  # on fewer the ring is a mean, by an all_reduce


def _bad(rank: int, folder: str) -> Any:
    class Bad(TrainerCallback):
        def on_pre_optimizer_step(
            self, args: Any, state: Any, control: Any, model: Any = None, **k: Any
        ) -> None:
            if rank == 1 and state.global_step == 2:
                next(model.parameters()).grad.fill_(float("nan"))

    result = trainer(folder, optim="dadamw", topology="ring", max_grad_norm=0.0, callbacks=[Bad()])
    result.train()
    return weights(result.model), [handle.skipped for handle in result.plugin.handles]


def test_a_nan_of_one_worker_costs_its_own_update_only(tmp_path: Path) -> None:
    (first, none), (second, one) = run(2, _bad, str(tmp_path))
    assert torch.isfinite(first).all() and torch.equal(first, second)
    assert (none, one) == ([0], [1])


def _killed(rank: int, folder: str) -> None:
    class Dies(TrainerCallback):
        decides_alike = True

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if rank == 1 and state.global_step == 3:
                os.kill(os.getpid(), signal.SIGKILL)

    trainer(folder, optim="dsgd", topology="ring", comm_timeout=20.0, callbacks=[Dies()]).train()


def test_a_killed_worker_is_named(tmp_path: Path) -> None:
    first, second = outcomes(2, _killed, str(tmp_path))
    assert "PeerLost" in first.error and "worker 1" in first.error.lower()
    assert second.exit_code == -signal.SIGKILL


def _twice(rank: int, folder: str) -> list[tuple[Tensor, list[dict[str, float]]]]:
    result = trainer(folder, optim="dadamw", topology="ring")
    results = []
    for _ in range(2):
        result.train()
        results.append((weights(result.model), [line for line in result.state.log_history if "loss" in line]))
    return results


def test_a_trainer_may_train_twice_and_restarts_its_counters(tmp_path: Path) -> None:
    first, second = run(2, _twice, str(tmp_path))
    (before, _), (after, logs) = first
    assert torch.equal(after, second[1][0]) and not torch.equal(before, after)
    size = after.numel() * after.element_size()
    # On two workers a round sends the model once. That before the first step was under way already.
    assert list(accumulate(line["sent_bytes"] for line in logs)) == [size * line["step"] for line in logs]
    assert all(line["waited_seconds"] >= 0 for line in logs)


def _train_twice_compiled(rank, folder, topology):
    torch.compiler.set_stance("force_eager")  # only the wrapper matters here
    compiled = {"torch_compile": True, "torch_compile_backend": "eager"}
    result = shallow_trainer(folder, topology=topology, optim="adamw_torch", max_steps=1, **compiled)
    result.evaluate()
    for _ in range(2):
        result.train()
        assert is_compiled_module(result.model_wrapped)
    return weights(result.model)


@pytest.mark.exhaustive
def test_a_compiled_model_is_compiled_and_averaged_after_an_evaluation_or_a_training(tmp_path):
    cases = {name: (str(tmp_path), name) for name in ("ring", "then(ring, 1, allreduce)", "allreduce")}
    for name, (first, second) in run_cases(2, _train_twice_compiled, cases).items():
        assert torch.equal(first, second), name
    run_cases(1, _train_twice_compiled, cases)
