"""``hf-decentral algorithms``."""

from __future__ import annotations

import json
import re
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


def test_the_table_fits_80_columns_with_whole_names_and_delays(monkeypatch) -> None:
    monkeypatch.setattr(console, "_width", 80)
    output = CliRunner().invoke(build_app(), ["algorithms"]).output
    assert max(map(len, output.splitlines())) <= 80 and "…" not in output
    entries = {entry.split()[0]: entry for entry in re.split(r"\n(?=\w)", output.strip())}
    for name, row in TABLE.items():
        assert f"averaging: {row.averaging} " in entries[name]
    for name, order in (("lasgd", "awc, delay=4"), ("dasgd", "atc, delay=1"), ("layup", "async")):
        assert f"order: {order} " in entries[name], name
