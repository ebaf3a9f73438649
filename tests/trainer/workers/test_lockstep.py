"""Decisions of one worker, and data of different lengths: all take the same steps, and nobody hangs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import IterableDataset, Subset
from transformers import EarlyStoppingCallback, TrainerCallback

from tests.processes import outcomes, run, run_cases
from tests.trainer.runs import Rows, shallow_trainer, weights

pytestmark = pytest.mark.processes
GOSSIP = {"topology": "ring", "optim": "dsgd", "max_steps": 8, "comm_timeout": 20.0}


def _wants(event: str, flag: str) -> TrainerCallback:
    """A callback that sets a flag at one event of step 3."""

    def at(self: Any, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step == 3:
            setattr(control, flag, True)

    result: TrainerCallback = type("Wants", (TrainerCallback,), {event: at})()
    return result


def _one_worker_wants(rank: int, folder: str, event: str, flag: str, changed: dict[str, Any]) -> Any:
    callbacks = [_wants(event, flag)] if rank == 1 else []
    result = shallow_trainer(folder, callbacks=callbacks, **{**GOSSIP, **changed})
    result.train()
    evaluated = [line["step"] for line in result.state.log_history if "eval_loss" in line]
    return result.state.global_step, evaluated, weights(result.model)


STOPS = {
    "on_step_end": {},
    "on_step_begin": {"gradient_accumulation_steps": 2},
    "on_substep_end": {"gradient_accumulation_steps": 2},
    "on_optimizer_step": {},
    "on_log": {"logging_steps": 3},
    "on_evaluate": {"eval_strategy": "steps", "eval_steps": 3},
    "on_save": {"save_strategy": "steps", "save_steps": 3},
}


def test_a_stop_of_one_worker_stops_all_at_the_same_step(tmp_path: Path) -> None:
    cases = {event: (str(tmp_path / event), event, "should_training_stop", STOPS[event]) for event in STOPS}
    for event, results in run_cases(3, _one_worker_wants, cases).items():
        assert len({steps for steps, _, _ in results}) == 1 and results[0][0] in (3, 4), event
        assert torch.equal(results[0][2], results[2][2]), event


def test_other_wishes_are_common_too(tmp_path: Path) -> None:
    flags = ("should_evaluate", "should_save", "should_log", "should_epoch_stop")
    cases = {flag: (str(tmp_path / flag), "on_step_end", flag, {}) for flag in flags}
    results = run_cases(2, _one_worker_wants, cases)
    for flag in flags:
        assert [steps for steps, _, _ in results[flag]] == [8, 8], flag
    assert all(3 in evaluated for _, evaluated, _ in results["should_evaluate"])
    assert (tmp_path / "should_save" / "checkpoint-3" / "decentral.json").is_file()


class Watches(TrainerCallback):
    """A user's callback that wants nothing, and says so."""

    decides_alike = True

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        pass


def _counted(rank: int, folder: str) -> int:
    result = shallow_trainer(folder, callbacks=[Watches()], **GOSSIP)
    gathers = 0
    gather = result.plugin.gather

    def counting(value: Any) -> Any:
        nonlocal gathers
        gathers += 1
        return gather(value)

    result.plugin.gather = counting  # type: ignore[method-assign]
    result.train()
    return gathers


def test_without_callbacks_that_may_want_something_no_step_waits_for_all(tmp_path: Path) -> None:
    for gathers in run(2, _counted, str(tmp_path)):
        # At the start: settings twice, disks thrice; data, resuming, steps and callbacks once.
        assert gathers <= 9 + 4  # then one for each line of the log


def _early(rank: int, folder: str) -> int:
    def step() -> int:
        return int(result.state.global_step)

    result = shallow_trainer(
        folder, eval_strategy="steps", eval_steps=1, metric_for_best_model="own", greater_is_better=True,
        load_best_model_at_end=False, compute_metrics=lambda _: {"own": float(rank == 0) * step()},
        callbacks=[EarlyStoppingCallback(2)], **GOSSIP,
    )  # fmt: skip
    result.train()
    return step()


def test_early_stopping_on_a_worker_s_own_metric_stops_all(tmp_path: Path) -> None:
    assert set(run(2, _early, str(tmp_path))) == {3}


class Stream(IterableDataset):
    """A worker's own stream, of its own length."""

    def __init__(self, rows: int) -> None:
        self.rows = Rows(rows)

    def __iter__(self) -> Iterator[Any]:
        return (self.rows[k] for k in range(len(self.rows)))


def _streamed(rank: int, folder: str, rows: list[int], changed: dict[str, Any]) -> Any:
    result = shallow_trainer(
        folder, train_dataset=Stream(rows[rank]), save_strategy="epoch",
        accelerator_config={"dispatch_batches": False}, **{**GOSSIP, **changed},
    )  # fmt: skip
    # Each worker reads its own stream, as with datasets.distributed.split_dataset_by_node.
    result.accelerator.prepare_data_loader = lambda loader, **_: loader  # type: ignore[method-assign]
    result.train()
    return result.state.global_step, weights(result.model)


STREAMS = {
    "one ends early": ([20, 6, 12], {}),
    "in the middle of a window": ([10, 18, 18], {"gradient_accumulation_steps": 3, "max_steps": 3}),
    "longer than the run": ([40, 40, 40], {}),
}


def test_streams_of_unknown_length(tmp_path: Path) -> None:
    cases = {name: (str(tmp_path / name), *case) for name, case in STREAMS.items()}
    for name, results in run_cases(3, _streamed, cases).items():
        assert {steps for steps, _ in results} == {STREAMS[name][1].get("max_steps", 8)}, name
        assert torch.equal(results[0][1], results[2][1]), name


class Once(Stream):
    """A stream that goes on where it was left, as an open file does."""

    def __init__(self, rows: int) -> None:
        super().__init__(rows)
        self.left = super().__iter__()

    def __iter__(self) -> Iterator[Any]:
        return self.left


def _read_once(rank: int, folder: str, rows: list[int]) -> Any:
    result = shallow_trainer(
        folder, train_dataset=Once(rows[rank]), accelerator_config={"dispatch_batches": False}, **GOSSIP
    )
    result.accelerator.prepare_data_loader = lambda loader, **_: loader  # type: ignore[method-assign]
    result.train()
    return result.state.global_step, weights(result.model)


def test_streams_that_end_for_good_end_the_training(tmp_path: Path) -> None:
    """One has rows left when the others have none; what was trained stays."""
    results = run(3, _read_once, str(tmp_path), [20, 6, 12])
    assert {steps for steps, _ in results} == {3}
    assert torch.equal(results[0][1], results[2][1])


def test_a_stream_too_short_for_a_step_raises_on_all(tmp_path: Path) -> None:
    for outcome in outcomes(2, _streamed, str(tmp_path), [4, 9], {"gradient_accumulation_steps": 3}):
        assert all(part in outcome.error for part in ("DataError", "workers 0 ", "2 batches"))


def _uneven(rank: int, folder: str, rows: list[int]) -> Any:
    data = Subset(Rows(), range(rows[rank]))
    result = shallow_trainer(folder, train_dataset=data, **{**GOSSIP, "max_steps": -1, "num_train_epochs": 2})
    result.accelerator.prepare_data_loader = lambda loader, **_: loader  # type: ignore[method-assign]
    result.train()
    return result.state.global_step


def test_loaders_of_different_lengths_take_the_steps_of_the_shortest(tmp_path: Path) -> None:
    assert run(2, _uneven, str(tmp_path), [20, 7]) == [8, 8]


def test_a_worker_without_a_batch_is_named(tmp_path: Path) -> None:
    for outcome in outcomes(2, _nothing, str(tmp_path)):
        assert "DataError" in outcome.error and "2 workers, 0, 1 " in outcome.error


def _nothing(rank: int, folder: str) -> None:
    shallow_trainer(folder, train_dataset=Rows(1), dataloader_drop_last=True, **GOSSIP).train()
