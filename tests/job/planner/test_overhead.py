"""What messages and collectives take from the computing: by the copies that a worker sends in each way."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from hf_decentral import migrations, topology
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner import measured as files
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_time
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost, ModelWorkload
from hf_decentral.tools.bench.calibrate import predict_step_time_without_overhead

OVERHEADS = {
    "message_overhead_seconds": 0.01,
    "fanout_overhead_seconds": 0.02,
    "collective_overhead_seconds": 0.03,
    "allreduce_overhead_seconds": 0.07,
}
WORK = ModelWorkload(1e6, **OVERHEADS)
HOSTS = (0, 0, 1, 1)


def step(name: str | None, workers: int = 4, coding: CompressionCost | None = None, hosts=None) -> float:
    """Of workers that compute for a second, on links that take no time."""
    cluster = Cluster("1", hosts=hosts)
    rounds = None if name is None else topology.build(name, workers, hosts)
    method = SyncMethodSpec(rounds, coding, bucket_bytes=1e6, order=None if rounds is None else "awc")
    return simulate_step_time(ClusterProfile(workers, cluster, WORK), method)[0]


@pytest.mark.parametrize(
    ("name", "workers", "longer"),
    [("one_peer_exponential", 4, 1), ("one_peer_exponential", 5, 1), ("ring", 4, 4), ("complete", 2, 1)],
)
def test_messages(name: str, workers: int, longer: float):
    assert step(name, workers) == pytest.approx(1 + 0.01 * longer)


@pytest.mark.parametrize("workers", [3, 4, 7])
def test_collectives(workers: int):
    assert step("complete", workers) == pytest.approx(1 + 0.03 * 2 * (workers - 1) / workers)


def test_gradients_have_an_overhead_of_their_own():
    assert step(None) == pytest.approx(1.07)


def test_encoded_payloads_are_smaller_messages():
    assert step("complete", coding=CompressionCost(0.25)) == pytest.approx(1 + 0.02 * 3 * 0.25)


def test_exchanges_by_shards_are_collectives():
    rounds = topology.build("hierarchical", 4, HOSTS)
    longer = step("hierarchical", hosts=HOSTS) - 1
    method = SyncMethodSpec(rounds, bucket_bytes=1e6, order="awc")
    copies = simulate_step_time(ClusterProfile(4, Cluster("1", hosts=HOSTS), WORK), method)[1] / 1e6
    assert longer == pytest.approx(0.03 * copies) and copies > 0


def test_the_overhead_of_a_variant_brings_its_own_prediction_to_what_was_measured():
    cluster = Cluster("1", link="80mbit")
    there = ClusterProfile(4, cluster, ModelWorkload(1e6, local_seconds=0.01, combine_seconds=0.002))
    for name, overhead, copies in (
        ("one_peer_exponential", "message_overhead_seconds", 1.0),
        ("ring", "fanout_overhead_seconds", 2.0),
        ("complete", "collective_overhead_seconds", 1.5),
    ):
        seconds, by = predict_step_time_without_overhead(there, name)
        assert by == pytest.approx(copies)
        work = replace(there.work, **{overhead: 0.2 / by})
        again, _ = predict_step_time_without_overhead(replace(there, work=work), name)
        assert again == pytest.approx(seconds + 0.2)


def test_they_are_kept_and_are_never_below_0(tmp_path: Path):
    there = ClusterProfile(4, Cluster("1"), WORK)
    files.write_cluster_file(tmp_path / "cluster.json", there)
    assert files.read_cluster_file(tmp_path / "cluster.json").work == WORK
    with pytest.raises(SettingsError, match="collective_overhead_seconds"):
        replace(WORK, collective_overhead_seconds=-0.1)


def test_files_with_the_former_names_are_read(tmp_path: Path):
    there = ClusterProfile(4, Cluster("1", contention=1.3), WORK)
    files.write_cluster_file(tmp_path / "cluster.json", there)
    text = (tmp_path / "cluster.json").read_text(encoding="utf-8")
    for old, new in migrations._RENAMED_CLUSTER_KEYS.items():
        assert f'"{new}"' in text
        text = text.replace(f'"{new}"', f'"{old}"')
    (tmp_path / "cluster.json").write_text(text, encoding="utf-8")
    assert files.read_cluster_file(tmp_path / "cluster.json") == there
