"""What does not fit is told before it is allocated, and 64 workers of a million parameters fit in 6 GB."""

from __future__ import annotations

import re
import subprocess

import psutil
import pytest

from hf_decentral import simulate
from hf_decentral.errors import SettingsError
from hf_decentral.tools.simulator import problems
from tests.scripts.launches import environment
from tests.warm import PYTHON

RUN = """
import re, sys
from pathlib import Path
from hf_decentral.tools.simulator import problems, footprint
from hf_decentral.tools.simulator.lockstep import LockstepSimulation, make_decentralize_arguments
from hf_decentral.tools.simulator.lockstep import build_gossip_plan
from hf_decentral.tools.simulator.results import SimulationSettings, make_optimizer_factory
from hf_decentral.optimizers import algorithms

def peak():
    # Not getrusage, which also counts what the process took that started this one.
    return 1024 * int(re.search(r"VmHWM:\\s+(\\d+)", Path("/proc/self/status").read_text())[1])

problem = problems.build("quadratic", int(sys.argv[2]))
setup = SimulationSettings(problem, algorithms.build(sys.argv[1]), "ring", 64, 1)
plan = build_gossip_plan(make_decentralize_arguments(setup))
told = footprint.estimate_and_check_memory(problem.model, make_optimizer_factory(setup.algorithm), plan)
before = peak()
simulation = LockstepSimulation(setup)
for _ in range(2):
    simulation.step()
simulation.measure_consensus_distance()
simulation.evaluate()
print(told, peak() - before, peak())
"""


def measured(algorithm: str, dim: int) -> tuple[int, int, int]:
    """Bytes that were told, bytes that it took, bytes of the whole process."""
    done = subprocess.run(
        [PYTHON, "-c", RUN, algorithm, str(dim)],
        capture_output=True,
        text=True,
        timeout=250,
        env=environment(),
    )
    assert done.returncode == 0, done.stderr
    output, took, whole = map(int, done.stdout.split())
    return output, took, whole


@pytest.mark.exhaustive
@pytest.mark.processes
def test_64_workers_of_a_million_parameters_take_what_is_reported_and_less_than_6_gb():
    output, took, whole = measured("accumadamw", 1_000_000)
    assert whole < 6e9
    assert 0.6 * output < took < 1.15 * output


@pytest.mark.parametrize("algorithm", ["dpsgd", "ad_psgd"])
def test_what_does_not_fit_is_reported_with_what_would(algorithm: str):
    dim = 1_000_000
    free = psutil.virtual_memory().available
    workers = max(2, 10 * free // (28 * dim))  # seven times four bytes of each parameter, ten times over
    problem = problems.build("quadratic", dim, samples=workers)
    with pytest.raises(SettingsError) as caught:
        simulate(problem, algorithm, "ring", workers, steps=1)
    output = str(caught.value)
    assert f"{workers} workers x 1,000,000 parameters take about" in output
    fitting = re.search(
        r"(\d+) workers of that size would fit, or (\d+) workers of ([\d,]+) parameters", output
    )
    assert fitting is not None
    assert 0.05 * workers < int(fitting[1]) < 0.2 * workers
    assert 0.05 * dim < int(fitting[3].replace(",", "")) < 0.2 * dim
