"""How well configurations mix, against closed forms and against the simulator."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from hf_decentral import topology as topologies
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.candidates import CandidateStrategy
from hf_decentral.job.planner.predict import (
    MAX_DRIFT,
    build_sync_method,
    compute_mixing_rate,
    estimate_worker_drift,
    explain_poor_mixing,
)
from hf_decentral.sync.codecs.gradients.tiles import choose_chunk_size
from hf_decentral.tools.simulator import simulate
from hf_decentral.topology.spectrum import spectrum
from tests.job.planner.clusters import cluster


def alone(workers: int) -> tuple[int, ...]:
    return tuple(range(workers))


def built(name: str, workers: int):
    return topologies.build(name, workers), alone(workers)


@pytest.mark.parametrize("rows", [1_000, 1_000_000])
def test_quantized_gradients_use_the_chunk_size_of_the_engine(rows):
    model = nn.Linear(rows, 124, bias=False, device="meta")
    coded = build_sync_method(cluster(parameter_bytes=4 * 124 * rows), CandidateStrategy(ALLREDUCE, "int4"))
    assert coded.bucket_bytes == pytest.approx(
        4 * choose_chunk_size(sum(p.numel() for p in model.parameters()))
    )


@pytest.mark.parametrize("workers", [8, 16, 32])
def test_of_a_ring_it_is_the_sum_over_its_eigenvalues(workers):
    topology, hosts = built("ring", workers)
    others = torch.linalg.eigvalsh(topology(0).matrix())[:-1]
    expected = math.sqrt(float((1 / (1 - others) ** 2).mean()))
    assert estimate_worker_drift(topology, hosts) == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize("every", [1, 4, 8])
def test_of_an_exact_mean_it_is_the_steps_from_one_to_the_next(every):
    topology, hosts = built(f"every({every}, complete)", 8)
    assert estimate_worker_drift(topology, hosts) == pytest.approx(every)


def test_what_a_codec_leaves_adds_up():
    """With ``left`` of each difference outliving a mean of all, ``D = left D + d``."""
    topology, hosts = built("complete", 8)
    assert estimate_worker_drift(topology, hosts, 0.5) == pytest.approx(2, rel=0.01)


def test_marks():
    assert explain_poor_mixing(*built("complete", 16)) == ""
    assert explain_poor_mixing(*built("aer", 16)) == ""
    assert explain_poor_mixing(*built("base_graph", 64)) == ""
    assert explain_poor_mixing(*built("ring", 16)) == ""
    assert explain_poor_mixing(*built("ring", 32)).startswith("mixes slowly")
    assert explain_poor_mixing(*built("every(16, complete)", 4)).startswith("mixes slowly")
    assert explain_poor_mixing(*built("complete", 8), 0.01) == ""
    assert explain_poor_mixing(*built("complete", 8), 0.95).startswith("lossy")
    assert explain_poor_mixing(*built("complete", 1)) == ""


def test_many_workers_are_drawn_and_stay_near_the_exact_value():
    exact, _ = estimate_worker_drift(*built("base_graph", 64)), None
    assert estimate_worker_drift(*built("base_graph", 256)) == pytest.approx(exact, rel=0.2)
    assert estimate_worker_drift(*built("ring", 512)) > MAX_DRIFT


@pytest.mark.parametrize("name", ["ring", "every(4, ring)", "torus", "random_matching", "aer"])
def test_the_gap_is_that_of_a_step(name):
    topology, hosts = built(name, 9 if name == "torus" else 8)
    result, numbers = compute_mixing_rate(topology, hosts), spectrum(topology)
    if topology.period is None:
        assert result.gap is None
    elif numbers.exact:
        assert (result.gap, result.rounds) == (1.0, numbers.exact)
    else:
        assert 1 - result.gap == pytest.approx(numbers.second_eigenvalue ** (1 / topology.period), rel=1e-6)


def test_of_a_large_ring_rounds_come_from_its_eigenvalues():
    result = compute_mixing_rate(*built("ring", 1000))
    assert result.rounds == 813_762
    assert result.gap == pytest.approx(1 - 10 ** (-6 / 813_762), rel=1e-6)


def test_hosts_tell_one_topology_from_another():
    pairs = (0, 0, 1, 1)
    first, second = topologies.build("aer", 4), topologies.build("aer", 4, pairs)
    assert compute_mixing_rate(first, alone(4)).rounds == 4
    assert compute_mixing_rate(second, pairs).rounds == 2
    assert estimate_worker_drift(first, alone(4)) > estimate_worker_drift(second, pairs)


@pytest.mark.slow
def test_the_simulator_finds_the_same_order():
    """The consensus distance of a run on unequal data, a logistic regression, lies in the order predicted. It
    is taken at the end of a step before an average."""
    names = ["complete", "base_graph", "every(8, complete)", "ring", "every(64, complete)"]
    predicted = [estimate_worker_drift(*built(name, 32)) for name in names]
    settings = {"workers": 32, "steps": 119, "record": 119, "skew": 0.1, "lr": 0.1, "order": "awc"}
    results = [simulate("logistic", "dpsgd", name, **settings).consensus_distance for name in names]
    assert predicted == sorted(predicted)
    assert results == sorted(results)
