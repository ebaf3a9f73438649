"""A flag may be spelled with hyphens or with underscores."""

from __future__ import annotations

import sys

import pytest

from hf_decentral.cli import main


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("simulate --link fast", "'fast'"),
        ("simulate --slow_worker x", "--slow-worker='x'"),
        ("simulate --batch_size 0", "--batch-size=0"),
        ("plan --params 7B --step_seconds 0.00245", "--step-seconds 2.45"),
        ("demo --output-dir unused --steps 0", "--steps=0"),
        ("demo --output_dir unused --steps 0", "--steps=0"),
    ],
)
def test_both_spellings(
    words: str, told: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setattr(sys, "argv", ["hf-decentral", *words.split()])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2 and told in capsys.readouterr().err
