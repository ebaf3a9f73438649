"""The benchmark of the host's work prints its ratios and counts."""

import re

import pytest

from tests.scripts.launches import ROOT, begin, finish, torchrun

pytestmark = [pytest.mark.exhaustive, pytest.mark.processes]


def run_benchmark(tmp_path, *flags):
    command = [*torchrun(2), str(ROOT / "benchmarks" / "host_work.py"), *flags]
    code, output = finish(begin(command, tmp_path / "run"), tmp_path / "run")
    assert code == 0, output
    return output


def test_it_prints_the_ratios_with_quartiles(tmp_path):
    output = run_benchmark(tmp_path, "--blocks=1", "--steps=1", "--warmup=2")
    assert len(re.findall(r"\d\.\d{3} to \d+\.\d{3}", output)) == 5


def test_it_counts_the_calls_of_a_loop_and_of_a_trainer(tmp_path):
    output = run_benchmark(tmp_path, "--count", "--steps=2")
    counts = re.findall(r"(?:decentralize\(\)|our Trainer)\W+([\d,]+\.\d)", output)
    in_loop, in_trainer = (float(count.replace(",", "")) for count in counts)
    assert 0 < in_loop < in_trainer
