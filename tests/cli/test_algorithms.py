"""``hf-decentral algorithms``."""

from __future__ import annotations

import json
from pathlib import Path

from typer.testing import CliRunner

from hf_decentral.cli.app import build_app, console
from hf_decentral.optimizers.algorithms import TABLE


def test_every_algorithm_is_reported_with_its_parts(tmp_path: Path) -> None:
    result = CliRunner().invoke(build_app(), ["algorithms", "--json", str(tmp_path / "a.json")])
    assert result.exit_code == 0
    output = json.loads((tmp_path / "a.json").read_text())["algorithms"]
    assert set(output) == set(TABLE)
    assert output["slowmo"]["topology"] == "every({period}, complete)"


def test_the_table_has_the_delay_that_makes_an_algorithm(monkeypatch) -> None:
    monkeypatch.setattr(console, "_width", 400)
    lines = CliRunner().invoke(build_app(), ["algorithms"]).output.splitlines()
    for name, order in (("lasgd", "awc, delay=4"), ("dasgd", "atc, delay=1"), ("layup", "async")):
        assert any(f" {name} " in line and f" {order} " in line for line in lines), name
