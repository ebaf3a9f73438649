"""The event model: equal to the clock where it models no more, monotone, and with DDP's own buckets."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import topology
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.clock import RoundTraffic, SimulatedClock
from hf_decentral.job.planner.cluster import Cluster, parse_distribution
from hf_decentral.job.planner.iteration import (
    DDP_BUCKET,
    DDP_FIRST,
    MIB,
    StepTimeBreakdown,
    StepTimeSimulator,
    SyncMethodSpec,
    estimate_quantized_all_reduce_costs,
    plan_ddp_buckets,
    simulate_step_breakdown,
)
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost, ModelWorkload

P = 1e6  # one second a message at 8 Mbit/s
LAWS = ["0.5", "gaussian(0.5, 0.1)", "lognormal(0.5, 0.5)", "exponential(0.2, 0.3)", "empirical(0.3, 0.5, 2)"]
NAMES = ["complete", "ring", "one_peer_exponential", "base_graph", "aer", "hierarchical", "random_matching"]
HOSTS = (0, 0, 0, 1, 1, 1)


def behind(name: str, workers: int, hosts: tuple[int, ...] | None = None, size: float = P) -> SyncMethodSpec:
    """In one piece of ``size`` bytes."""
    return SyncMethodSpec(topology.build(name, workers, hosts), bucket_bytes=size, order="awc")


def steps_of(
    cluster: Cluster, method: SyncMethodSpec, workers: int, steps: int = 40, work: ModelWorkload | None = None
):
    return StepTimeSimulator(cluster, work or ModelWorkload(P), method, workers).simulate_end_times(steps)


def clock_steps(
    cluster: Cluster, method: SyncMethodSpec, workers: int, steps: int = 40, seed: int = 0
) -> np.ndarray:
    """The same by the clock, which is told what workers send."""
    rounds = method.topology
    assert rounds is not None
    clock = SimulatedClock(cluster, workers, method.order or "", seed, method.late_by, rounds)
    results = [np.zeros(workers)]
    for step in range(steps):
        begun = step - method.late_by
        sent = (
            [
                RoundTraffic(
                    rounds(begun), clock.links.get_round_costs(rounds(begun)).mean_payload_copies_sent * P
                )
            ]
            if begun >= 0
            else []
        )
        clock.advance(clock.build_exchange([sent]))
        results.append(clock.next_step_start_times)
    return np.array(results)


@pytest.mark.parametrize("text", LAWS)
@pytest.mark.parametrize("name", NAMES)
def test_one_piece_without_local_work_is_the_clock_step_for_step(name: str, text: str):
    for link, hosts in (("none", None), ("8mbit", None), ("20mbit", HOSTS)):
        cluster = Cluster(text, {2: 1.7}, link, 0.01, hosts, inside="80mbit", inside_latency=0.001)
        method = behind(name, 6, hosts)
        result, expected = steps_of(cluster, method, 6), clock_steps(cluster, method, 6)
        np.testing.assert_allclose(result, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(("order", "late_by"), [("awc", 0), ("awc", 2), ("atc", 0), ("atc", 2), ("cta", 0)])
def test_idle_rounds_and_half_duplex_are_the_clock_too(order: str, late_by: int):
    cluster = Cluster("lognormal(0.5, 0.5)", link="8mbit", half_duplex=True, correlation=0.4)
    rounds = topology.every(3, topology.build("ring", 5))
    method = SyncMethodSpec(rounds, bucket_bytes=P, order=order, late_by=late_by)
    np.testing.assert_allclose(steps_of(cluster, method, 5), clock_steps(cluster, method, 5), rtol=1e-12)


@settings(max_examples=30)
@given(
    workers=st.integers(3, 12),
    seed=st.integers(0, 99),
    text=st.sampled_from(LAWS),
    sparse=st.sampled_from(["one_peer_exponential", "base_graph", "random_matching"]),
    pieces=st.integers(1, 5),
)
def test_fewer_senders_are_never_slower_on_the_same_draws(workers, seed, text, sparse, pieces):
    """With links that cost a sparse round no more than a mean of all: here none do."""
    measured = [Cluster(text), ModelWorkload(P, local_seconds=0.05, combine_seconds=0.0)]
    methods = [
        SyncMethodSpec(topology.build(sparse, workers), bucket_bytes=P / pieces, order="awc"),
        SyncMethodSpec(topology.build("complete", workers), bucket_bytes=P / pieces, order="awc"),
        SyncMethodSpec(topology.build("complete", workers)),  # needs the present gradients
    ]
    ends = [StepTimeSimulator(*measured, method, workers, seed).simulate_end_times(25) for method in methods]
    for less, more in pairwise(ends):
        assert (less <= more + 1e-9).all()


@settings(max_examples=40)
@given(
    st.sampled_from(NAMES),
    st.booleans(),
    st.sampled_from(
        ["compute", "local", "bytes", "link", "latency", "half", "combine", "slow", "payload", "contention"]
    ),
    st.floats(1.01, 5.0),
)
def test_more_of_anything_is_never_faster(name: str, after_all: bool, what: str, factor: float):
    def ends(grown: str) -> np.ndarray:
        f = factor if grown else 1.0
        cluster = Cluster(
            parse_distribution("lognormal(0.5, 0.5)").scaled(f if grown == "compute" else 1.0).spec_string,
            {1: f} if grown == "slow" else {},
            f"{8 / f if grown == 'link' else 8:.6f}mbit",
            0.01 * (f if grown == "latency" else 1.0),
            half_duplex=grown == "half",
            contention=f if grown == "contention" else 1.0,
        )
        work = ModelWorkload(
            P * (f if grown == "bytes" else 1.0),
            local_seconds=0.05 * (f if grown == "local" else 1.0),
            combine_seconds=0.02 * (f if grown == "combine" else 1.0),
        )
        coding = CompressionCost(0.25 * f, 0.03, 0.03) if grown == "payload" else None
        if what == "payload" and coding is None:
            coding = CompressionCost(0.25, 0.03, 0.03)
        # As many pieces whatever the bytes.
        size = work.parameter_bytes / 4
        method = SyncMethodSpec(
            topology.build(name, 6), coding, bucket_bytes=size, order="awc" if after_all else None
        )
        return StepTimeSimulator(cluster, work, method, 6).simulate_end_times(20)

    assert (ends(what) >= ends("") - 1e-9).all()


@pytest.mark.parametrize("name", ["ring", "one_peer_exponential", "aer", "complete"])
def test_a_worker_that_is_always_slow_sets_the_pace(name: str):
    cluster = Cluster("1", slow={3: 2.5})
    assert simulate_step_breakdown(
        ClusterProfile(8, cluster, ModelWorkload(P)), behind(name, 8)
    ).step_seconds == pytest.approx(2.5)


def test_slow_steps_of_the_one_or_the_other_average_out_but_those_of_all_do_not():
    """With correlation 1 everybody has the same times, and nothing is left to gain."""
    text = "lognormal(1, 0.5)"
    methods = [SyncMethodSpec(), behind("complete", 8), behind("ring", 8)]
    own, common = (
        [
            simulate_step_breakdown(
                ClusterProfile(8, Cluster(text, correlation=r), ModelWorkload(1.0)), method, 600
            )
            for method in methods
        ]
        for r in (0.0, 1.0)
    )
    assert own[0].step_seconds > 1.2 * own[1].step_seconds > 1.2 * own[2].step_seconds
    # Above the mean of the law, since a lognormal time of few steps is what it is.
    assert common[1].step_seconds == pytest.approx(common[0].step_seconds, rel=1e-9)
    assert common[2].step_seconds == pytest.approx(common[0].step_seconds, rel=1e-9)


@pytest.mark.parametrize("correlation", [0.0, 0.3, 0.9, 1.0])
@pytest.mark.parametrize("text", LAWS)
def test_correlated_times_have_the_law_that_was_written(text: str, correlation: float):
    """Over many steps, of which each brings one independent draw of what is common."""
    cluster = Cluster(text, correlation=correlation)
    times = cluster.draw_step_seconds(4, 1500)
    assert [cluster.draw_compute_seconds(4, step).tolist() for step in range(0, 1500, 100)] == times[
        ::100
    ].tolist()
    assert [cluster.draw_worker_seconds(2, step) for step in range(5)] == pytest.approx(times[:5, 2].tolist())
    if cluster.distribution.kind == "constant":
        assert (times == 0.5).all()
        return
    u = np.array([0.1, 0.25, 0.5, 0.75, 0.9])
    # The share of times below a quantile: five standard errors of 1,500 independent steps.
    below = (times[:, :, None] <= cluster.distribution.quantile(u)).mean((0, 1))
    assert (np.abs(below - u) <= 5 * np.sqrt(u * (1 - u) / 1500)).all()
    ranks = times.argsort(0).argsort(0)
    # Of ranks it is 6/pi asin(r/2) (Spearman's, of a Gaussian copula).
    expected = 6 / math.pi * math.asin(correlation / 2)
    assert np.corrcoef(ranks.T)[0, 1:] == pytest.approx([expected] * 3, abs=0.1)


def test_an_empirical_law_is_what_was_measured():
    cluster = Cluster("empirical(1, 1, 1, 1, 9)")
    times = cluster.draw_step_seconds(8, 2000)
    assert times.min() == 1 and times.max() <= 9
    assert (times == 1).mean() == pytest.approx(0.75, abs=0.02)
    assert (
        times.mean() == pytest.approx(cluster.distribution.mean, rel=0.03)
        and cluster.distribution.mean == 2.0
    )


def test_a_known_example():
    """Eight workers with 0.5 + Exp(0.5): seconds a step over 400 steps of another generator, whose mean was
    0.994. Within three standard deviations of such runs, of which there are twelve here."""
    cluster = Cluster("exponential(0.5, 0.5)")
    known = {"ring": 1.177, "complete": 1.261, "": 1.819, "alone": 0.994}
    for name, expected in known.items():
        if name == "alone":
            runs = [cluster.draw_step_seconds(8, 400, seed).mean() for seed in range(12)]
        else:
            method = behind(name, 8) if name else SyncMethodSpec()
            runs = [
                StepTimeSimulator(cluster, ModelWorkload(1.0), method, 8, seed).simulate_end_times(400).max()
                / 400
                for seed in range(12)
            ]
        assert abs(np.mean(runs) - expected) <= 3 * np.std(runs, ddof=1), name


@pytest.mark.parametrize("pieces", [2, 4, 10])
@pytest.mark.parametrize("compute", [0.1, 1.6, 9.0])
def test_averaging_hides_behind_the_wire(pieces: int, compute: float):
    """With ``h`` to average one of ``m`` buckets, equal workers take the longest of three ways: all buckets
    after computing, or after the first has come, or the last one after the wire; and then the local step."""
    cluster, work = Cluster(str(compute), link="8mbit", latency=0.05), ModelWorkload(P, 1 / 3, 0.6, 0.4)
    method = behind("one_peer_exponential", 8, size=P / pieces)
    h = 0.4 / pieces
    first, last = 0.05 + 1 / pieces, 0.05 + 1.0
    expected = max(compute + pieces * h, first + pieces * h, last + h) + 0.6
    assert simulate_step_breakdown(ClusterProfile(8, cluster, work), method).step_seconds == pytest.approx(
        expected, rel=1e-9
    )


def test_what_does_not_hide_adds_up():
    """Adapt then combine: computing, the step, the wire, and the average of the last piece."""
    cluster, work = Cluster("0.1", link="8mbit", latency=0.05), ModelWorkload(P, 1 / 3, 0.6, 0.4)
    for order in ("atc", "cta"):
        method = SyncMethodSpec(topology.build("one_peer_exponential", 8), bucket_bytes=P / 4, order=order)
        result = simulate_step_breakdown(ClusterProfile(8, cluster, work), method).step_seconds
        assert result == pytest.approx(0.1 + 0.6 + 0.05 + 1.0 + 0.1)


def test_gossip_encodes_and_decodes_in_sequence():
    cluster, coding = Cluster("0.1", link="8mbit", latency=0.05), CompressionCost(0.25, 0.3, 0.2)
    result = simulate_step_breakdown(
        ClusterProfile(8, cluster, ModelWorkload(P)),
        SyncMethodSpec(topology.build("ring", 8), coding, P, "awc"),
    )
    # Two neighbours share the link; two codes are read, the first one before the second has to be there.
    assert result.step_seconds == pytest.approx(0.3 + 0.05 + 2 * 0.25 + 2 * 0.2)
    assert result.sent_bytes == 2 * 0.25 * P


def test_quantization_overlaps_with_backward():
    """With eight buckets the wire takes them one after the other; the last one is encoded after backward."""
    cluster, coding = Cluster("0.9", link="8mbit"), CompressionCost(0.125, 0.08, 0.16)
    work = ModelWorkload(8 * MIB, forward_share=1 / 3, pieces=tuple(((k + 1) / 8, 1 / 8) for k in range(8)))
    method = SyncMethodSpec(coding=coding, bucket_bytes=MIB, owned=True)
    result = simulate_step_breakdown(ClusterProfile(4, cluster, work), method)
    sent = 2 * 3 / 4 * 0.125 * 8 * MIB
    assert result.sent_bytes == pytest.approx(sent)
    # A bucket is ready every 75 ms, and the wire takes 197 ms for it.
    assert result.step_seconds == pytest.approx(0.3 + 0.075 + 0.01 + sent / 1e6 + 0.02)


def test_a_large_quantized_bucket_is_sent_in_chunks():
    """All gradients are ready at the end of backward; one piece is encoded while others are on the wire."""
    cluster, coding = Cluster("0.9", link="8mbit"), CompressionCost(0.125, 0.08, 0.16)
    work = ModelWorkload(8 * MIB, pieces=((1.0, 1.0),))
    result = simulate_step_breakdown(
        ClusterProfile(4, cluster, work), SyncMethodSpec(coding=coding, bucket_bytes=MIB, owned=True)
    )
    assert result.step_seconds == pytest.approx(0.9 + 0.01 + result.sent_bytes / 1e6 + 0.02)


def test_gradients_are_quantized_only_between_hosts():
    """Sums inside are exact: all bytes go around twice."""
    cluster = Cluster("0.1", link="8mbit", hosts=(0, 0, 1, 1), inside="80mbit")
    costs = estimate_quantized_all_reduce_costs(cluster, 4, 0.125)
    assert costs.mean_payload_copies_sent * 0.125 * P == pytest.approx(2 * P + 0.125 * P / 2)
    assert costs.arrival_times(np.zeros(4), 0.125 * P) == pytest.approx([0.2 + 0.125] * 4)
    # Hosts of unequal size add up nothing inside: two of its workers share the link of a host.
    uneven = estimate_quantized_all_reduce_costs(replace(cluster, hosts=(0, 0, 1)), 3, 0.125)
    assert uneven.arrival_times(np.zeros(3), 0.125 * P) == pytest.approx([2 * 2 * 2 / 3 * 0.125] * 3)


@pytest.mark.parametrize(("hosts", "hops"), [(2, 1), (3, 2), (64, 2)])
def test_quantized_gradients_pay_at_most_two_latencies(hosts, hops):
    costs = estimate_quantized_all_reduce_costs(Cluster("0.1", link="8mbit", latency=0.05), hosts, 0.125)
    assert costs.arrival_times(np.zeros(hosts), 0) == pytest.approx([0.05 * hops] * hosts)


# Sizes of layers, inputs by outputs in float32; 512 by 512 are 1 MiB to the byte.
MODELS = {
    "all in one": [(8, 8), (8, 4)],
    "to the byte": [(512, 512)] * 60,
    "wide at the end": [(64, 4096), (4096, 4096), (4096, 64)],
    "wide at the begin": [(4096, 2048), (2048, 64), (64, 64), (64, 10)],
    "many small": [(100, 100)] * 90,
    "a language model": [(3000, 768)] + [(768, 2304), (768, 768), (768, 3072), (3072, 768)] * 4,
}


def layers(name: str, bias: bool) -> list[nn.Parameter]:
    with torch.device("meta"):
        return [p for a, b in MODELS[name] for p in nn.Linear(a, b, bias=bias).parameters()]


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("size", [25 * MIB, 4 * MIB, 0.5 * MIB])
def test_buckets_are_those_that_torch_makes(name: str, bias: bool, size: float):
    """Backward makes the gradients in the reverse order of the parameters."""
    results = [torch.empty(p.shape) for p in reversed(layers(name, bias))]
    sizes = [p.numel() * p.element_size() for p in results]
    limits = [int(min(DDP_FIRST, size)), int(size)]
    theirs, _ = dist._compute_bucket_assignment_by_size(results, limits)
    work = ModelWorkload(
        sum(sizes), pieces=tuple(((k + 1) / len(sizes), s / sum(sizes)) for k, s in enumerate(sizes))
    )
    ours = plan_ddp_buckets(work, size)
    assert [share * sum(sizes) for _, share in ours] == pytest.approx(
        [sum(sizes[k] for k in bucket) for bucket in theirs]
    )
    assert [time for time, _ in ours] == pytest.approx([(max(b) + 1) / len(sizes) for b in theirs])


def test_ddp_itself_makes_them_after_its_first_step():
    work = MODELS["wide at the begin"]
    model = nn.Sequential(*(nn.Linear(a, b) for a, b in work))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        wrapped = DistributedDataParallel(model)
        for _ in range(3):
            wrapped(torch.zeros(1, 4096)).sum().backward()
        output = wrapped._get_ddp_logging_data()["rebuilt_bucket_sizes"]
    finally:
        dist.destroy_process_group()
    sizes = [4 * p.numel() for p in reversed(list(model.parameters()))]
    pieces = tuple(((k + 1) / len(sizes), size / sum(sizes)) for k, size in enumerate(sizes))
    ours = [
        round(share * sum(sizes))
        for _, share in plan_ddp_buckets(ModelWorkload(sum(sizes), pieces=pieces), DDP_BUCKET)
    ]
    assert ours == [int(size) for size in output.split(",")]


def test_what_limits_a_step():
    def limit(cluster: Cluster, method: SyncMethodSpec) -> StepTimeBreakdown:
        return simulate_step_breakdown(ClusterProfile(8, cluster, ModelWorkload(P)), method)

    assert limit(Cluster("5", link="8mbit"), behind("ring", 8)).limited_by == "compute"
    slow_link = limit(Cluster("0.1", link="8mbit"), behind("ring", 8))
    assert slow_link.limited_by == "wire"
    assert slow_link.wire_seconds == pytest.approx(1.9) and slow_link.straggler_seconds == pytest.approx(0)
    straggler = limit(Cluster("1", slow={0: 2.0}), behind("ring", 8))
    assert straggler.limited_by == "stragglers" and straggler.straggler_seconds == pytest.approx(1.0)
    drawn = limit(Cluster("lognormal(1, 0.5)"), SyncMethodSpec())
    assert drawn.limited_by == "stragglers"
    parts = drawn.compute_seconds + drawn.wire_seconds + drawn.straggler_seconds
    assert parts == pytest.approx(drawn.step_seconds)


def test_the_bytes_of_a_step():
    cluster = Cluster("1", hosts=(0, 0, 0, 0, 1, 1, 1, 1))
    for name, copies in {
        "ring": 2,
        "one_peer_exponential": 1,
        "complete": 1.75,
        "hierarchical": 1.75,
    }.items():
        assert (
            simulate_step_breakdown(
                ClusterProfile(8, cluster, ModelWorkload(P)), behind(name, 8, cluster.hosts)
            ).sent_bytes
            == copies * P
        )
    assert (
        simulate_step_breakdown(ClusterProfile(8, cluster, ModelWorkload(P)), SyncMethodSpec()).sent_bytes
        == 1.75 * P
    )
    rare = SyncMethodSpec(topology.every(4, topology.build("ring", 8)), order="awc")
    assert simulate_step_breakdown(ClusterProfile(8, cluster, ModelWorkload(P)), rare).sent_bytes == 0.5 * P


def test_a_single_worker_waits_for_nobody():
    work = ModelWorkload(P, local_seconds=0.25)
    for method in (SyncMethodSpec(), behind("complete", 1), behind("ring", 1)):
        result = simulate_step_breakdown(
            ClusterProfile(1, Cluster("1", link="8mbit", latency=1.0), work), method
        )
        assert result.step_seconds == pytest.approx(1.25) and result.sent_bytes == 0


def test_what_cannot_be_timed():
    with pytest.raises(SettingsError, match="steps"):
        StepTimeSimulator(Cluster(), ModelWorkload(P), SyncMethodSpec(), 4).simulate_end_times(0)
    with pytest.raises(SettingsError, match="hosts"):
        StepTimeSimulator(replace(Cluster(), hosts=(0, 1)), ModelWorkload(P), SyncMethodSpec(), 4)
