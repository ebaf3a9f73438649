"""Checkpoints that earlier versions wrote: a run goes on from them as if it had never been stopped."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch

from tests.fixtures.write_checkpoints import RUNS
from tests.processes import run

FOLDERS = sorted((Path(__file__).parents[1] / "fixtures").glob("checkpoints_*"))
pytestmark = [
    pytest.mark.parametrize("name", RUNS),
    pytest.mark.parametrize("version", FOLDERS, ids=lambda folder: folder.name),
    pytest.mark.processes,
]


def resumed(workers: int, archive: Path, folder: Path) -> torch.Tensor:
    shutil.unpack_archive(archive, folder)
    return torch.tensor(run(workers, RUNS[archive.stem], str(folder), True))


def test_a_run_goes_on_as_if_it_had_never_stopped(tmp_path: Path, version: Path, name: str) -> None:
    expected = json.loads((version / "expected.json").read_text(encoding="utf-8"))[name]
    # Equal on the machine that wrote them. Another processor may round an int8 code otherwise, which is less.
    # A lost memory, moment or random number changes several times as much.
    torch.testing.assert_close(
        resumed(2, version / f"{name}.zip", tmp_path / name), torch.tensor(expected), rtol=0, atol=1e-3
    )


def test_three_workers_go_on_from_the_checkpoint_of_two(tmp_path: Path, version: Path, name: str) -> None:
    assert resumed(3, version / f"{name}.zip", tmp_path / name).isfinite().all()
