"""The folder of finished runs."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.tools.simulator.sweep import SweepRunStore
from hf_decentral.utils.files import to_jsonable

ABOUT = {"algorithm": "dadam", "topology": "ring", "workers": 4, "seed": 0, "lr": 0.1}
RUN = {"loss": 1.5, "points": [{"step": 0, "loss": 2.0}]}


def test_what_is_written_is_read(tmp_path: Path):
    store = SweepRunStore(tmp_path / "new" / "folder")
    assert store.read(ABOUT) is None
    assert store.write(ABOUT, RUN) == RUN
    assert SweepRunStore(tmp_path / "new" / "folder").read(ABOUT) == RUN
    assert store.read({**ABOUT, "lr": 0.2}) is None


def test_a_finished_run_deletes_its_checkpoint(tmp_path: Path):
    store = SweepRunStore(tmp_path)
    store.get_checkpoint_path(ABOUT).write_text("half")
    store.write(ABOUT, RUN)
    assert not store.get_checkpoint_path(ABOUT).exists()
    store.delete_checkpoint(ABOUT)  # nothing there is no fault


@pytest.mark.parametrize("text", ["", '{"about": ', "[]", '{"about": {}, "run": {}}', '{"run": {}}'])
def test_a_file_that_is_damaged_or_another_run_is_none(tmp_path: Path, text: str):
    store = SweepRunStore(tmp_path)
    store.write(ABOUT, RUN)
    (file,) = (tmp_path / "runs").iterdir()
    file.write_text(text)
    assert store.read(ABOUT) is None


def test_json_has_no_nan():
    result = to_jsonable({"a": math.nan, "b": [math.inf, 1.0], "c": ({"d": -math.inf},), "e": "nan"})
    assert result == {"a": None, "b": [None, 1.0], "c": [{"d": None}], "e": "nan"}
    json.dumps(result, allow_nan=False)


def test_an_unwritable_folder_is_rejected(tmp_path: Path):
    (tmp_path / "file").write_text("")
    with pytest.raises(SettingsError, match="cannot be written"):
        SweepRunStore(tmp_path / "file")
