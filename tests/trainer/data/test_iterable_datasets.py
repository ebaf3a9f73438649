"""Streams of unknown length from `datasets`: every row is read, and a run goes on where it stopped."""

from __future__ import annotations

import multiprocessing
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from tests.processes import run, run_cases
from tests.trainer.runs import LENGTH, VOCABULARY, Replicas, shallow_trainer, weights

pytestmark = pytest.mark.processes
ROWS = 10  # in a shard


def _rows(shards: list[int]) -> Iterator[dict[str, list[int]]]:
    for shard in shards:
        for row in range(ROWS):
            ids = [(shard * ROWS + row + k) % VOCABULARY for k in range(LENGTH)]
            yield {"input_ids": ids, "labels": ids}


def _stream(shards: int) -> Any:
    # What the generator is given is cut into shards, as files are.
    result = datasets.IterableDataset.from_generator(_rows, gen_kwargs={"shards": list(range(shards))})
    return result.shuffle(seed=5, buffer_size=4)


def _seen(folder: str, resume: Any, changed: dict[str, Any]) -> list[Tensor]:
    replicas = Replicas()
    result = shallow_trainer(
        folder, train_dataset=_stream(2), callbacks=[replicas], topology="ring", optim="dsgd",
        save_strategy="no" if resume else "steps", **changed,
    )  # fmt: skip
    result.train(resume_from_checkpoint=resume)
    return [*replicas.seen, weights(result.model)]


def _stopped(rank: int, folder: str, changed: dict[str, Any]) -> list[list[Tensor]]:
    """The parameters after each step: of a whole run, of one that had ended, and of one that goes on."""
    multiprocessing.set_start_method("fork", force=True)  # as in a launched script; saves all imports
    whole = _seen(folder, None, changed)
    dist.barrier()
    ended = _seen(folder, True, changed)
    dist.barrier()
    if rank == 0:
        for checkpoint in Path(folder).glob("checkpoint-*"):
            if checkpoint.name != f"checkpoint-{changed['save_steps']}":
                shutil.rmtree(checkpoint)
    dist.barrier()
    return [whole, ended, _seen(folder, True, changed)]


OWN_BATCHES = {"accelerator_config": {"dispatch_batches": False}}
STOPS = {
    "two loader processes": {"max_steps": 8, "save_steps": 3, "dataloader_num_workers": 2},
    "second epoch": {"max_steps": 9, "save_steps": 7, **OWN_BATCHES},
    "between two epochs": {"max_steps": 8, "save_steps": 5, **OWN_BATCHES},
    "a rest of no whole step": {
        "max_steps": 6,
        "save_steps": 4,
        "gradient_accumulation_steps": 2,
        **OWN_BATCHES,
    },
}


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Any]]:
    folder = tmp_path_factory.mktemp("streams")
    return run_cases(2, _stopped, {name: (str(folder / name), changed) for name, changed in STOPS.items()})


@pytest.mark.parametrize("name", STOPS)
def test_a_run_on_a_stream_resumes_bit_for_bit(stopped: dict[str, list[Any]], name: str) -> None:
    """An epoch has 5 batches for each of the two workers; one that had ended takes no further step."""
    changed = STOPS[name]
    for whole, ended, again in stopped[name]:
        assert len(whole) == changed["max_steps"] + 1
        assert len(ended) == 1 and torch.equal(ended[0], whole[-1])
        assert len(again) == len(whole) - changed["save_steps"]
        assert all(torch.equal(a, b) for a, b in zip(whole[changed["save_steps"] :], again, strict=True))


def _read(rank: int, folder: str, shards: int, dispatch: bool, steps: int, **changed: Any) -> list[int]:
    """The first tokens of the rows that this worker trains on."""
    results: list[int] = []
    result = shallow_trainer(
        folder, train_dataset=_stream(shards), topology="ring", optim="dsgd",
        max_steps=steps, accelerator_config={"dispatch_batches": dispatch}, **changed,
    )  # fmt: skip
    forward = result.model.forward

    def noting(**inputs: Any) -> Any:
        results.extend(inputs["input_ids"][:, 0].tolist())
        return forward(**inputs)

    result._set_signature_columns_if_needed()
    result.model.forward = noting
    result.train()
    return results


@pytest.mark.exhaustive
@pytest.mark.parametrize(("shards", "workers", "steps"), [(2, 3, 4), (3, 2, 8)])
def test_no_row_is_lost_where_shards_are_no_multiple_of_the_workers(
    tmp_path: Path, shards: int, workers: int, steps: int
) -> None:
    """The last step of an epoch has two rows, and is filled up to a row for each worker or a full batch."""
    cases = {dispatch: (str(tmp_path), shards, dispatch, steps) for dispatch in (False, True)}
    for dispatch, results in run_cases(workers, _read, cases).items():
        rows = [token for item in results for token in item]
        assert set(rows) == set(range(shards * ROWS)), dispatch
        last = 2 * workers if not dispatch else max(workers, 2)
        assert len(rows) == 2 * workers * (steps - 1) + last, dispatch


def _save_each_epoch(rank: int, folder: str) -> list[int]:
    how = {"gradient_accumulation_steps": 3, "save_strategy": "epoch", "max_steps": 3}
    whole = shallow_trainer(folder, train_dataset=_stream(2), topology="ring", **how, **OWN_BATCHES)
    whole.train()
    resumed = shallow_trainer(folder, train_dataset=_stream(2), topology="ring", **how, **OWN_BATCHES)
    resumed.train(str(min(Path(folder).glob("checkpoint-*"))))
    assert torch.equal(weights(resumed.model), weights(whole.model))
    return _read(rank, f"{folder}/read", 2, False, 3, gradient_accumulation_steps=3, save_strategy="epoch")


@pytest.mark.exhaustive
def test_a_save_at_the_end_of_an_epoch_leaves_out_no_row(tmp_path: Path) -> None:
    """An epoch has five batches for each worker, and a step takes three."""
    first, second = run(2, _save_each_epoch, str(tmp_path))
    assert sorted(first[:ROWS] + second[:ROWS]) == list(range(2 * ROWS))
    assert first[ROWS:] and set(first[ROWS : 2 * ROWS]).isdisjoint(second[ROWS : 2 * ROWS])
