"""A fixture that types ``hf-decentral plan``."""

from __future__ import annotations

import sys

import pytest

from hf_decentral.cli import main
from hf_decentral.cli.plan import WIDTH


@pytest.fixture
def typed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """Types ``hf-decentral plan ...``: the exit code, what was printed, on one line, and the complaint."""

    def run(*words: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["hf-decentral", "plan", *words])
        with pytest.raises(SystemExit) as ended:
            main()
        out, err = capsys.readouterr()
        assert all(len(line) <= WIDTH for line in out.splitlines() if "config_file" not in line)
        return int(ended.value.code or 0), " ".join(out.split()), err

    return run
