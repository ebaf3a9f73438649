"""The benchmark of compression's cost prints its ratios."""

import re

import pytest

from tests.scripts.launches import ROOT, begin, finish, torchrun

pytestmark = [pytest.mark.exhaustive, pytest.mark.processes]


def test_it_prints_each_format_beside_its_rivals(tmp_path):
    flags = "--parts formats --models lora --interfaces loop trainer --formats int4 --rounds 1 --steps 1"
    command = [*torchrun(2), str(ROOT / "benchmarks" / "compression_cost.py"), *flags.split()]
    code, output = finish(begin(command, tmp_path / "run"), tmp_path / "run")
    assert code == 0, output
    rows = re.findall(r"lora\W+(\w+)\W+(\w+)\W+[\d.]+", output)
    assert rows == [
        ("loop", "stock"),
        ("loop", "PowerSGD"),
        ("loop", "int4"),
        ("trainer", "stock"),
        ("trainer", "int4"),
    ]
