"""A worker that dies or errs, data that is not there, calls of one worker: all are told, and nobody hangs."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
from torch.utils.data import Subset
from transformers import TrainerCallback

from tests.processes import outcomes, run
from tests.trainer.runs import Rows, shallow_trainer

pytestmark = pytest.mark.processes
GOSSIP = {"topology": "ring", "optim": "dsgd", "comm_timeout": 20.0}
OFTEN = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}


def _dies(rank: int, folder: str, worker: int, event: str) -> None:
    def at(self: Any, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step == 3 or event == "on_train_begin":
            os.kill(os.getpid(), signal.SIGKILL)

    dies: TrainerCallback = type("Dies", (TrainerCallback,), {event: at, "decides_alike": True})()
    shallow_trainer(folder, callbacks=[dies] if rank == worker else [], **GOSSIP, **OFTEN).train()


@pytest.mark.parametrize(
    ("worker", "event"),
    [
        (1, "on_train_begin"),
        (0, "on_step_begin"),
        (2, "on_prediction_step"),
        (1, "on_save"),
    ],
)
def test_a_worker_killed_at_any_time_is_named_by_the_others(tmp_path: Path, worker: int, event: str) -> None:
    result = outcomes(3, _dies, str(tmp_path), worker, event, timeout=60)
    assert result[worker].exit_code == -signal.SIGKILL
    for outcome in [item for rank, item in enumerate(result) if rank != worker]:
        last = " ".join(outcome.error.splitlines()[-3:]).lower()
        assert f"worker {worker} did not answer" in last, outcome.error
        assert "gloo/" not in last  # where in its sources the wire failed helps nobody


def _outside(rank: int, folder: str, when: str) -> None:
    result = shallow_trainer(folder, **GOSSIP)
    if when == "after training":
        result.train()
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    result.train() if when == "before training" else result.evaluate()


@pytest.mark.parametrize("when", ["before training", "before an evaluation", "after training"])
def test_a_worker_killed_outside_of_training_is_named(tmp_path: Path, when: str) -> None:
    result = outcomes(3, _outside, str(tmp_path), when, timeout=60)
    for outcome in (result[0], result[2]):
        assert "worker 1 did not answer" in " ".join(outcome.error.splitlines()[-3:]).lower(), outcome.error


def _errs(rank: int, folder: str, where: str) -> None:
    result = shallow_trainer(folder, **GOSSIP, **OFTEN)
    collate, calls = result.data_collator, 0

    def broken(rows: Any) -> Any:
        nonlocal calls
        calls += 1
        if rank == 1 and calls == (3 if where == "in training" else 1):
            raise KeyError("a row without labels")
        return collate(rows)

    result.data_collator = broken
    result.evaluate() if where == "in an evaluation" else result.train()


@pytest.mark.parametrize("where", ["in training", "in an evaluation"])
def test_an_error_of_one_worker_is_its_own_and_the_others_name_it(tmp_path: Path, where: str) -> None:
    result = outcomes(3, _errs, str(tmp_path), where, timeout=60)
    assert "KeyError: 'a row without labels'" in result[1].error
    for outcome in (result[0], result[2]):
        assert "worker 1 did not answer" in " ".join(outcome.error.splitlines()[-3:]).lower(), outcome.error


def _empty(rank: int, folder: str, workers: list[int]) -> None:
    data = Subset(Rows(), []) if rank in workers else Rows()
    shallow_trainer(folder, train_dataset=data, **GOSSIP).train()


@pytest.mark.parametrize("workers", [[1], [0, 1, 2]])
def test_an_empty_data_set_raises_on_all(tmp_path: Path, workers: list[int]) -> None:
    for outcome in outcomes(3, _empty, str(tmp_path), workers):
        output = f"holds no samples (workers {', '.join(map(str, workers))} of 3)"
        assert output in outcome.error and "DataError" in outcome.error


def test_an_empty_data_set_of_one_worker(tmp_path: Path) -> None:
    (outcome,) = outcomes(1, _empty, str(tmp_path), [0])
    assert "DataError: train_dataset holds no samples" in outcome.error


def _alone(rank: int, folder: str, when: str) -> None:
    class Alone(TrainerCallback):
        decides_alike = True

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if rank == 0 and state.global_step == 2:
                result.predict(Rows(3))

    result = shallow_trainer(
        folder, callbacks=[Alone()] if when == "in training" else [], **{**GOSSIP, "comm_timeout": 4.0}
    )
    if rank == 0 and when == "before training":
        result.evaluate()
    result.train()
    if rank == 0 and when == "after training":
        result.evaluate()


@pytest.mark.parametrize("when", ["before training", "in training", "after training"])
def test_an_evaluation_of_one_worker_alone_is_reported(tmp_path: Path, when: str) -> None:
    first, second = outcomes(2, _alone, str(tmp_path), when, timeout=60)
    assert "MismatchError: Worker 0" in first.error and "evaluate()" in first.error
    assert second.error or when == "after training"  # it had all it wanted


def _predicted(rank: int, folder: str, rows: list[int]) -> int:
    return len(shallow_trainer(folder, **GOSSIP).predict(Rows(rows[rank])).predictions)


def test_workers_that_evaluate_different_data_are_reported(tmp_path: Path) -> None:
    for outcome in outcomes(3, _predicted, str(tmp_path), [9, 9, 70], timeout=60):
        assert "MismatchError" in outcome.error and "worker 2 has 3 batches of 70 samples" in outcome.error
        assert "1 batch of 9 samples" in outcome.error


def _counted(rank: int, folder: str) -> list[Any]:
    """Predictions for few rows and many, as a dictionary of lists, and the labels that came with them."""
    result = shallow_trainer(folder, **GOSSIP)
    outputs = result.model.forward

    def nested(input_ids: Any, labels: Any, **_: Any) -> dict[str, Any]:
        results = outputs(input_ids=input_ids, labels=labels)
        return {"loss": results.loss, "parts": {"logits": results.logits, "first": [input_ids[:, 0]]}}

    result.model.forward = nested
    results = []
    for rows in (1, 7, 26):
        output = result.predict(Rows(rows))
        assert len(output.predictions["logits"]) == len(output.label_ids) == rows
        first = output.predictions["first"][0]
        results.append(first.tolist())
    return results


def test_every_row_is_predicted_once_and_in_order(tmp_path: Path) -> None:
    """Also where outputs are nested, and where there are more workers than rows."""
    results = run(5, _counted, str(tmp_path))
    expected = [Rows(rows).ids[:, 0].tolist() for rows in (1, 7, 26)]
    assert results == [expected] * 5
