"""One name for a flag in every verb; what it was called before still works."""

from __future__ import annotations

import sys

import pytest

from hf_decentral.cli import main


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("simulate --link fast", "'fast'"),
        ("simulate --bandwidth fast", "'fast'"),
        ("simulate --slow_worker x", "--slow-worker='x'"),
        ("simulate --batch 0", "--batch-size=0"),
        ("plan --params 7B --step-ms 2.45", "--step-seconds 2.45"),
        ("plan --latency-us -1", "--latency-us=-1"),
        ("demo --output-dir unused --steps 0", "--steps=0"),
        ("demo --output_dir unused --steps 0", "--steps=0"),
    ],
)
def test_old_names_and_both_spellings(
    words: str, told: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setattr(sys, "argv", ["hf-decentral", *words.split()])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2 and told in capsys.readouterr().err
