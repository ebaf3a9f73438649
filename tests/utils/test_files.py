"""Files are written whole or not at all, and what cannot be written is known before."""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.utils import files

RESULT = {"cases": [{"variant": "none", "step_seconds": 0.5}], "left_out": {}}


def test_json_is_written_whole_or_not_at_all(tmp_path: Path):
    file = tmp_path / "deep" / "step.json"
    files.write_json(file, RESULT)
    assert json.loads(file.read_text()) == RESULT
    with pytest.raises(TypeError):
        files.write_json(file, {"cases": object()})
    assert json.loads(file.read_text()) == RESULT
    assert os.listdir(file.parent) == ["step.json"]
    files.write_json(None, RESULT)  # no path: nothing is written


def test_an_interrupted_write_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def interrupted(*names: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "replace", interrupted)
    with pytest.raises(KeyboardInterrupt):
        files.write_json(tmp_path / "step.json", RESULT)
    assert not os.listdir(tmp_path)


def test_a_place_that_takes_no_file(tmp_path: Path):
    (tmp_path / "file").write_text("")
    for path in (tmp_path, tmp_path / "file" / "step.json"):
        with pytest.raises(SettingsError, match="cannot be written"):
            files.check_writable(path)


def test_a_pipe_is_written_to_and_a_link_followed(tmp_path: Path) -> None:
    pipe, there, link = tmp_path / "pipe", tmp_path / "there.json", tmp_path / "link.json"
    os.mkfifo(pipe)
    link.symlink_to(there)
    received: list[str] = []
    reader = threading.Thread(target=lambda: received.append(pipe.read_text()))
    reader.start()
    files.check_writable(pipe)
    files.write_json(pipe, RESULT)
    reader.join()
    files.write_json(link, RESULT)
    assert json.loads(received[0]) == json.loads(there.read_text()) == json.loads(json.dumps(RESULT))
    assert pipe.is_fifo()
    assert link.is_symlink()


def test_a_folder_that_takes_no_file_is_seen_before_the_run() -> None:
    with pytest.raises(SettingsError, match="cannot be written"):
        files.check_writable(Path("/proc/step.json"))
