"""``--topology auto`` of the Trainer: a choice in the first steps, told in the log, kept by checkpoints."""

from __future__ import annotations

import json
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.trainer import DecentralizedTrainingArguments
from tests.features.auto.links import long_steps, only_gossip
from tests.processes import run, run_cases
from tests.trainer.runs import Replicas, settings, shallow_trainer, weights

pytestmark = pytest.mark.processes

CHOSEN_AT = TRIAL_STEPS + 3  # two steps warm a method up, and one is timed
STEPS = TRIAL_STEPS + 7


def _seen(rank: int, folder: str, resume: Any, choice: str) -> dict[str, Any]:
    replicas = Replicas()
    result = shallow_trainer(
        folder, callbacks=[replicas], topology="auto", optim="accumadam", max_steps=STEPS, dropout=0.1,
        save_strategy="no" if resume else "steps", save_steps=4, logging_steps=1, eval_strategy="steps",
        eval_steps=5,
    )  # fmt: skip
    with long_steps(), only_gossip(choice, "int4") if choice else nullcontext():
        result.train(resume_from_checkpoint=resume)
    messages = [(line["step"], line["topology"]) for line in result.state.log_history if "topology" in line]
    return {
        "seen": [*replicas.seen, weights(result.model)],
        "told": messages,
        "topology": result.plugin.topology,
    }


def _same(whole: dict[str, Any], again: dict[str, Any], at: int) -> bool:
    before: list[Tensor] = whole["seen"][at:]
    return len(before) == len(again["seen"]) and all(map(torch.equal, before, again["seen"]))


@pytest.mark.exhaustive
def test_it_chooses_tells_and_resumes_bit_for_bit(tmp_path: Path) -> None:
    whole = run(2, _seen, str(tmp_path / "whole"), None, "ring")
    for r in whole:
        assert r["topology"] == "ring" and r["told"] == [(CHOSEN_AT, "ring")]
    cases = {}
    for at, choice in ((4, "ring"), (CHOSEN_AT + 2, "complete")):  # the other choice is asked for no more
        folder = tmp_path / "whole" / f"checkpoint-{at}"
        manifest = json.loads((folder / "decentral.json").read_text())
        assert (manifest["topology"], manifest["averaging"]) == (
            ("ring", "int4") if at > TRIAL_STEPS else ("auto", "plain")
        )
        shutil.copytree(folder, tmp_path / str(at) / folder.name)
        cases[at] = str(tmp_path / str(at)), True, choice
    for at, again in run_cases(2, _seen, cases).items():
        for before, after in zip(whole, again, strict=True):
            assert after["topology"] == "ring" and _same(before, after, at), at


def test_workers_agree_among_the_real_candidates(tmp_path: Path) -> None:
    first, second = run(2, _seen, str(tmp_path), None, "")
    assert first["topology"] == second["topology"] != "auto"
    assert first["told"] == [(CHOSEN_AT, first["topology"])]


def test_the_flag_and_its_file(tmp_path: Path) -> None:
    args = DecentralizedTrainingArguments(**settings(tmp_path, topology="auto", cluster="cluster.json"))
    assert args.topology == "auto" and args.cluster == "cluster.json"


def _twice(rank: int, folder: str) -> tuple[list[str], bool]:
    result = shallow_trainer(folder, topology="auto", optim="accumadam", max_steps=TRIAL_STEPS - 4)
    names = []
    for _ in range(3):  # the second one ends the trial, and the third has an optimizer of its own
        result.train()
        names.append(result.plugin.topology)
        if len(names) == 2:
            result.optimizer = result.lr_scheduler = None
    [handle] = result.plugin.handles
    return [*names, handle.topology.name], bool(torch.isfinite(weights(result.model)).all())


def test_training_again_resumes_with_the_trial_and_then_with_the_choice(tmp_path: Path) -> None:
    for names, finite in run(2, _twice, str(tmp_path)):
        assert finite and names[0] == "auto" and names[1] != "auto" and names[1:] == [names[1]] * 3
