"""The pages of algorithms and topologies agree with the code, and what they show runs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from hf_decentral import averaging, decentralize, gossip, topology
from hf_decentral.cli.app import build_app
from hf_decentral.optimizers import table
from hf_decentral.optimizers.algorithms import TABLE, build
from hf_decentral.sync.transport import InMemoryTransport

DOCS = Path(__file__).resolve().parents[2] / "docs"
INDEX, ACCUMADAM, TOPOLOGIES = (
    (DOCS / name).read_text(encoding="utf-8").partition("\n## The simulator")[0]
    for name in ("methods/algorithms.md", "methods/accumadam.md", "methods/gossip.md")
)


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, flags=re.S)


def rows(text: str, heading: str) -> list[list[str]]:
    """The cells of the table that begins with a heading."""
    lines = text[text.index(f"| {heading} |") :].splitlines()[2:]
    results = []
    for line in lines:
        if not line.startswith("|"):
            break
        results.append([cell.strip() for cell in line.split("|")[1:-1]])
    return results


def code(cell: str) -> list[str]:
    return re.findall(r"`([^`]*)`", cell)


def commands(text: str, program: str) -> Iterator[list[str]]:
    for block in blocks(text, "bash"):
        for line in block.replace("\\\n", " ").splitlines():
            words = shlex.split(line, comments=True)
            if words and words[0] == program:
                yield words[1:]


@cache
def _build_commands() -> dict[str, Any]:
    import typer

    return typer.main.get_command(build_app()).commands  # type: ignore[attr-defined]


def test_the_table_has_every_algorithm_with_its_source_and_limits():
    listed, group = [], ""
    for names, rule, source, reduced in rows(INDEX, "name"):
        group = group if rule else names
        for name in code(names):
            listed.append(name)
            assert TABLE[name].source.endswith(f"arXiv {source.rstrip('†')}"), name
            assert reduced or "reduced" not in TABLE[name].summary, name
            assert ("simulator" in group) == bool(TABLE[name].alone), name
    assert sorted(listed) == sorted(TABLE)


@pytest.mark.slow
def test_the_commands_parse_and_the_simulation_runs_with_every_algorithm(tmp_path: Path):
    from hf_decentral.cli.simulate import SimulateCommand
    from hf_decentral.tools.simulator.sweep import SweepRunStore, run_sweep

    parsed = {
        verb: _build_commands()[verb].make_context(verb, words).params
        for verb, *words in commands(INDEX, "hf-decentral")
    }
    [launch] = commands(ACCUMADAM, "accelerate")
    assert launch[launch.index("--optim") + 1] in table.names()
    settings = replace(SimulateCommand(**parsed["simulate"]), steps=2, output_dir=tmp_path)
    settings.check()
    runs, refused = run_sweep(replace(settings, algorithms="all"), SweepRunStore(tmp_path))
    assert not refused and {item["algorithm"] for item in runs} == {*TABLE}


def test_the_trainer_flags_are_valid(tmp_path: Path):
    from transformers import HfArgumentParser

    from hf_decentral.job.config.sources import resolve_settings
    from hf_decentral.trainer import DecentralizedTrainingArguments

    [words] = commands(INDEX, "torchrun")
    flags = words[words.index("train.py") + 1 :]
    flags[flags.index("--output_dir") + 1] = str(tmp_path)
    [arguments] = HfArgumentParser((DecentralizedTrainingArguments,)).parse_args_into_dataclasses(flags)
    assert arguments.algorithm in TABLE
    resolve_settings(
        {key: getattr(arguments, key) for key in ("algorithm", "topology", "order", "period", "delay")}
    )


def test_the_custom_method_example_runs(capsys: pytest.CaptureFixture[str]):
    x = torch.zeros(4, 10, requires_grad=True)
    try:
        exec(*blocks(INDEX, "python"), {})
        how = build("timid").to_decentralize_kwargs("complete")
        optimizer = decentralize(torch.optim.SGD([x], lr=1), **how, transport=InMemoryTransport(4))
        (-x * torch.arange(4.0)[:, None]).sum().backward()
        optimizer.step()
    finally:
        averaging.TABLE.pop("part_way", None)
        TABLE.pop("timid", None)
    assert float(capsys.readouterr().out) > 0
    assert x[:, 0].tolist() == [0.375, 1.125, 1.875, 2.625]  # a quarter of the way from 0, 1, 2, 3 to 1.5


def test_the_accumadam_example_takes_a_step():
    names: dict[str, Any] = {}
    exec(*blocks(ACCUMADAM, "python"), names)
    names["model"](torch.ones(8)).backward()
    names["optimizer"].step()
    assert gossip(names["optimizer"]).step == 1


@pytest.mark.parametrize("workers", [2, 7, 8])
def test_the_topologies_and_schedules_can_be_built(workers: int):
    for name, *_ in rows(TOPOLOGIES, "name") + rows(TOPOLOGIES, "schedule"):
        assert topology.build(name.strip("`"), workers).workers == workers
