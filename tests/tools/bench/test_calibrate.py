"""Steps whose workers talk, and which take a known time longer than was predicted."""

from __future__ import annotations

import pytest

from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.measured import ClusterProfile, ModelWorkload
from hf_decentral.tools.bench.calibrate import measure_communication_overheads, shrink_emulated_workload
from hf_decentral.tools.bench.models import WorkerContext
from hf_decentral.tools.bench.settings import WorkloadSettings
from hf_decentral.tools.bench.variants import BenchmarkVariant
from tests.processes import run

PREDICTED = 0.05
LONGER = {
    "one_peer_exponential": 0.1,
    "aer": 0.05,
    "ring": 0.2,
    "lazy(ring)": 0.2,
    "complete": 0.15,
    "ddp": 0.08,
}
PARAMETERS = 64 * 1024  # bytes: next to nothing on the wire


class Timed:
    """Takes as long as was predicted, and what its variant is to add."""

    def __init__(self, variant: BenchmarkVariant) -> None:
        self._seconds = PREDICTED + LONGER[variant.name]

    def time_steps(self, first_step: int, warmup: int, count: int) -> tuple[float, None]:
        return self._seconds, None

    def close(self) -> None:
        pass


def longer(rank: int, hosts: tuple[int, ...]) -> dict[str, float]:
    measured = ClusterProfile(len(hosts), Cluster(str(PREDICTED), hosts=hosts), ModelWorkload(PARAMETERS))
    return measure_communication_overheads(
        measured, Timed, WorkerContext(rank, len(hosts)), 1.0, lambda what: None
    )


@pytest.mark.processes
@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        # Under aer a worker of two sends half a copy in a step, on average, and one of three 2 / 3.
        ((0, 1), (0.1, None, None, 0.08)),
        # Two copies on a ring, and 2 (W - 1) / W where all average.
        ((0, 1, 2), (0.0875, 0.1, 0.1125, 0.08)),
        ((0, 0, 1, 1), (0.1, 0.1, 0.1, 0.08)),
    ],
    ids=["two", "ring of three", "two hosts of two"],
)
def test_overheads_are_measured_per_copy_sent(hosts: tuple[int, ...], expected: tuple[float | None, ...]):
    results = run(len(hosts), longer, hosts)
    assert all(item == results[0] for item in results)
    names = (
        "message_overhead_seconds",
        "fanout_overhead_seconds",
        "collective_overhead_seconds",
        "allreduce_overhead_seconds",
    )
    known = {name: rest for name, rest in zip(names, expected, strict=True) if rest is not None}
    assert results[0] == pytest.approx(known, abs=1e-3)


def test_a_smaller_workload_takes_a_share_of_the_bytes_and_of_the_time():
    measured = ClusterProfile(2, Cluster("0.2", slow={1: 3.0}), ModelWorkload(4e6))
    for settings, worker, seconds in (
        (WorkloadSettings(model="gpt2-nano"), 0, 0.05),
        (WorkloadSettings(model="gpt2-nano"), 1, 0.15),
        (WorkloadSettings(step_seconds=0.1, slow_worker="1=3"), 1, 0.025),
    ):
        less = shrink_emulated_workload(settings, measured, worker, 0.25)
        assert less.step_seconds == pytest.approx(seconds) and less.parameter_bytes == 1e6
