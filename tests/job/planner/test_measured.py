"""A measured cluster: its lines, written and read again, refused where broken, and stretched."""

from __future__ import annotations

import json
import math
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from hf_decentral import topology
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.cluster import Cluster, parse_distribution
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_breakdown
from hf_decentral.job.planner.measured import (
    EQUAL_LAYERS,
    ClusterProfile,
    CompressionCost,
    MessageTiming,
    ModelWorkload,
    fit_latency_and_seconds_per_byte,
    fit_link_estimate,
    read_cluster_file,
    summarize_message_timings,
    write_cluster_file,
)
from hf_decentral.job.planner.units import parse_bit_rate
from tests.characters import CHARACTERS

seconds = st.floats(0, 1e4)
above = st.floats(1e-6, 1e6)
rates = st.one_of(st.just("none"), st.integers(1, 900).map("{}mbit".format), st.just("1.5gbit"))
laws = st.sampled_from(["0.1", "gaussian(0.1, 0.01)", "lognormal(0.1, 0.3)", "empirical(0.1, 0.2, 0.9)"])


@st.composite
def pieces(draw: Any) -> tuple[tuple[float, float], ...]:
    parts = draw(st.lists(st.integers(1, 1000), min_size=1, max_size=20))
    times = sorted(draw(st.lists(st.floats(0, 1), min_size=len(parts), max_size=len(parts))))
    return tuple((time, part / sum(parts)) for time, part in zip(times, parts, strict=True))


@st.composite
def clusters(draw: Any) -> ClusterProfile:
    workers = draw(st.integers(1, 9))
    cluster = Cluster(
        draw(laws),
        draw(st.dictionaries(st.integers(0, workers - 1), above, max_size=3)),
        draw(rates),
        draw(seconds),
        draw(st.none() | st.lists(st.integers(0, 3), min_size=workers, max_size=workers).map(tuple)),
        draw(rates),
        draw(seconds),
        draw(st.booleans()),
        collective=draw(above),
        contention=draw(above),
        correlation=draw(st.floats(0, 1)),
        alone=draw(above),
    )
    codings = st.dictionaries(
        st.text(CHARACTERS, max_size=9), st.builds(CompressionCost, above, seconds, seconds), max_size=3
    )
    handled = {
        field.name: draw(seconds) for field in fields(ModelWorkload) if field.name.endswith("_seconds")
    }
    shape = {"pieces": draw(pieces()), "codings": draw(codings)}
    work = ModelWorkload(draw(above), draw(st.floats(0, 0.99)), **handled, **shape)
    about = draw(
        st.dictionaries(
            st.text(CHARACTERS, max_size=9), st.text(CHARACTERS, max_size=9) | st.lists(seconds, max_size=3)
        )
    )
    spread = draw(st.dictionaries(st.sampled_from(["compute", "link", "inside"]), st.floats(0, 2)))
    return ClusterProfile(workers, cluster, work, draw(st.text(CHARACTERS, max_size=20)), spread, about)


@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(measured=clusters())
def test_what_is_written_is_read(measured: ClusterProfile, tmp_path: Path):
    path = tmp_path / "cluster.json"
    write_cluster_file(path, measured)
    assert read_cluster_file(path) == measured
    assert [item.name for item in tmp_path.iterdir()] == [path.name]


KNOWN = ClusterProfile(
    4,
    Cluster("gaussian(0.1, 0.01)", {1: 2.0}, "1gbit", 0.001, (0, 0, 1, 1), "10gbit", 0.0001, correlation=0.5),
    ModelWorkload(4e6, 0.25, 0.01, 0.002, codings={"int8": CompressionCost(0.27, 0.001, 0.002)}),
    "a model",
    {"compute": 0.02},
)


@pytest.fixture
def content(tmp_path: Path) -> dict[str, Any]:
    write_cluster_file(tmp_path / "cluster.json", KNOWN)
    return json.loads((tmp_path / "cluster.json").read_text(encoding="utf-8"))


def remove(content: dict[str, Any], *keys: str) -> None:
    for key in keys[:-1]:
        content = content[key]
    del content[keys[-1]]


BROKEN = {
    "no version": lambda c: remove(c, "version"),
    "no cluster": lambda c: remove(c, "cluster"),
    "no work": lambda c: remove(c, "work"),
    "no workers": lambda c: remove(c, "workers"),
    "no pieces": lambda c: remove(c, "work", "pieces"),
    "something more": lambda c: c.update(colour="red"),
    "something more of the cluster": lambda c: c["cluster"].update(colour="red"),
    "workers as text": lambda c: c.update(workers="four"),
    "half a worker": lambda c: (c.update(workers=4.5), c["cluster"].update(hosts=None)),
    "hosts of others": lambda c: c["cluster"].update(hosts=[0, 1]),
    "hosts that are no list": lambda c: c["cluster"].update(hosts=3),
    "a straggler that is not there": lambda c: c["cluster"].update(slow={"4": 2.0}),
    "a straggler without a number": lambda c: c["cluster"].update(slow={"first": 2.0}),
    "bytes for bits": lambda c: c["cluster"].update(link="25GB/s"),
    "a rate as a number": lambda c: c["cluster"].update(link=25e9),
    "a law of nothing": lambda c: c["cluster"].update(compute="soon"),
    "a latency below 0": lambda c: c["cluster"].update(latency=-1.0),
    "a latency as text": lambda c: c["cluster"].update(latency="1 ms"),
    "no bytes": lambda c: c["work"].update(parameter_bytes=0),
    "pieces that are more than all": lambda c: c["work"].update(pieces=[[0.5, 0.5], [1.0, 0.6]]),
    "pieces in no order": lambda c: c["work"].update(pieces=[[1.0, 0.5], [0.5, 0.5]]),
    "a piece that is no number": lambda c: c["work"].update(pieces=[[1.0, math.nan]]),
    "a piece before the others": lambda c: c["work"].update(pieces=[[-0.5, 0.5], [1.0, 0.5]]),
    "a piece below 0": lambda c: c["work"].update(pieces=[[0.5, -0.5], [1.0, 1.5]]),
    "a piece without a time": lambda c: c["work"].update(pieces=[[0.5]]),
    "a coding without a size": lambda c: c["work"].update(codings={"int8": {}}),
    "a coding below 0": lambda c: c["work"].update(codings={"int8": {"payload": -1.0}}),
    "a list in the place of codings": lambda c: c["work"].update(codings=[1]),
}


@pytest.mark.parametrize("broken", BROKEN)
def test_a_broken_file_is_refused_by_its_name(broken: str, content: dict[str, Any], tmp_path: Path):
    BROKEN[broken](content)
    path = tmp_path / "broken.json"
    path.write_text(json.dumps(content), encoding="utf-8")
    with pytest.raises(SettingsError, match=r"broken\.json") as error:
        read_cluster_file(path)
    assert "calibrate" in str(error.value)


def test_whole_numbers_may_end_in_a_zero_decimal(content: dict[str, Any], tmp_path: Path):
    content["work"]["shapes"] = [[2, 3]]
    (tmp_path / "a.json").write_text(json.dumps(json.loads(json.dumps(content), parse_int=float)))
    read = read_cluster_file(tmp_path / "a.json")
    assert repr((read.workers, read.hosts, read.work.shapes)) == "(4, (0, 0, 1, 1), ((2, 3),))"
    assert read.cluster == KNOWN.cluster


@pytest.mark.parametrize(
    ("section", "key", "value", "problem"),
    [
        (None, "workers", 4.5, "workers is 4.5. Input should be a valid integer"),
        (None, "work", None, "work is null. Input should be a dictionary"),
        (None, "about", [], "about is []. Input should be a valid dictionary"),
        (None, "uncertainty", {"link": "5%"}, 'uncertainty.link is "5%". Input should be a valid number'),
        ("cluster", "latency", None, "cluster.latency is null. Input should be a valid number"),
        ("cluster", "link", None, "cluster.link is null. Input should be a valid string"),
        ("cluster", "half_duplex", "half", 'cluster.half_duplex is "half". Input should be a valid boolean'),
        ("cluster", "hosts", [0, 0, 1, 1.5], "cluster.hosts.3 is 1.5. Input should be a valid integer"),
        ("cluster", "slow", {"first": 2}, 'cluster.slow.first.[key] is "first". Input should be a valid int'),
        ("cluster", "latncy", 0, "cluster.latncy is not one of the keys compute, slow, link, latency"),
        ("work", "pieces", [[1]], "work.pieces.0.1 is missing"),
        ("work", "codings", {"int8": {}}, "work.codings.int8.payload is missing"),
        ("work", "codings", {"int8": {"payload": -1}}, "in work.codings.int8, payload=-1.0 was given"),
    ],
)
def test_a_wrong_value_is_named_by_its_key(
    content: dict[str, Any], tmp_path: Path, section, key, value, problem
):
    (content[section] if section else content)[key] = value
    (tmp_path / "a.json").write_text(json.dumps(content))
    with pytest.raises(SettingsError) as error:
        read_cluster_file(tmp_path / "a.json")
    assert problem in str(error.value)


@pytest.mark.parametrize("name", ["compute", "link"])
def test_a_missing_measurement_is_refused_by_name(name: str, content: dict[str, Any], tmp_path: Path):
    remove(content, "cluster", name)
    (tmp_path / "a.json").write_text(json.dumps(content))
    with pytest.raises(SettingsError, match=f"has no '{name}'"):
        read_cluster_file(tmp_path / "a.json")


def test_other_missing_numbers_are_named(content: dict[str, Any], tmp_path: Path, caplog):
    read_cluster_file(Path(__file__).parents[2] / "fixtures" / "cluster_without_shapes.json")
    assert not caplog.text
    remove(content, "cluster", "latency")
    remove(content, "work", "local_seconds")
    (tmp_path / "a.json").write_text(json.dumps(content))
    assert read_cluster_file(tmp_path / "a.json").cluster.latency == 0
    assert "assuming latency=0.0, local_seconds=0.0" in caplog.text


@pytest.mark.parametrize("text", ["", "{", "[]", "3", "null", '{"version": 1}', b"\xff\xfe"])
def test_what_is_no_such_file_is_refused(text: str | bytes, tmp_path: Path):
    path = tmp_path / "cluster.json"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(SettingsError, match=r"cluster\.json"):
        read_cluster_file(path)
    with pytest.raises(SettingsError, match=r"other\.json"):
        read_cluster_file(tmp_path / "other.json")


@pytest.mark.parametrize(
    "wrong",
    [
        {"parameter_bytes": 0.0},
        {"parameter_bytes": math.inf},
        {"forward_share": 1.0},
        {"local_seconds": -1.0},
        {"combine_seconds": math.nan},
        {"pieces": ()},
        {"pieces": ((1.5, 1.0),)},
    ],
)
def test_invalid_work_is_refused(wrong: dict[str, Any]):
    with pytest.raises(SettingsError):
        ModelWorkload(**{"parameter_bytes": 1.0, **wrong})


def test_zero_workers_are_refused():
    with pytest.raises(SettingsError, match="workers"):
        ClusterProfile(0, Cluster(), ModelWorkload(1.0))


def test_hosts_are_named_or_one_each():
    assert ClusterProfile(3, Cluster(), ModelWorkload(1.0)).hosts == (0, 1, 2)
    assert KNOWN.hosts == (0, 0, 1, 1)
    assert sum(share for _, share in EQUAL_LAYERS) == pytest.approx(1) and EQUAL_LAYERS[-1][0] == 1


@pytest.mark.parametrize("text", ["0.1", "gaussian(0.1, 0.01)", "lognormal(0.1, 0.5)", "empirical(0.1, 0.5)"])
def test_a_cluster_twice_as_slow_takes_twice_as_long(text: str):
    """Where local work is none: the same draws, stretched."""
    measured = ClusterProfile(
        4, Cluster(text, {}, "1gbit", 1e-3, (0, 0, 1, 1), "10gbit", 1e-4), ModelWorkload(1e7)
    )
    slow = measured.stretched(2, 2, 2)
    assert slow.cluster.distribution.mean == pytest.approx(2 * parse_distribution(text).mean)
    assert parse_bit_rate(slow.cluster.link) == pytest.approx(0.5e9)
    for method in (
        SyncMethodSpec(),
        SyncMethodSpec(topology.build("aer", 4, measured.hosts), bucket_bytes=4e6, order="awc"),
    ):
        times = [simulate_step_breakdown(item, method).step_seconds for item in (measured, slow)]
        assert times[1] == pytest.approx(2 * times[0], rel=1e-6)


def test_stretching_by_nothing_changes_no_time_and_no_link_stays_none():
    measured = ClusterProfile(2, Cluster("0.1"), ModelWorkload(1e6))
    assert measured.stretched() == ClusterProfile(2, Cluster("constant(0.1)"), ModelWorkload(1e6))
    assert measured.stretched(link=3).cluster.link == "none"


SIZES = [1024 * 4**k for k in range(8)]


def test_a_straight_line_is_found_exactly():
    latency, per_byte = fit_latency_and_seconds_per_byte(SIZES, [2e-3 + size * 4e-8 for size in SIZES])
    assert latency == pytest.approx(2e-3) and per_byte == pytest.approx(4e-8)


@pytest.mark.parametrize(("which", "factor"), [(1, 5), (3, 5), (6, 2), (7, 1.2)])
def test_one_size_that_is_off_changes_little(which: int, factor: float):
    seconds = [2e-3 + size * 4e-8 for size in SIZES]
    seconds[which] *= factor
    latency, per_byte = fit_latency_and_seconds_per_byte(SIZES, seconds)
    assert latency == pytest.approx(2e-3, rel=0.1) and per_byte == pytest.approx(4e-8, rel=0.12)


def test_a_burst_that_passes_unshaped_gives_no_negative_latency():
    burst = 64 * 1024
    seconds = [1e-4 + max(0, size - burst) * 4e-8 for size in SIZES]
    latency, per_byte = fit_latency_and_seconds_per_byte(SIZES, seconds)
    assert 0 <= latency <= 1e-3 and per_byte == pytest.approx(4e-8, rel=0.05)


def test_links_too_fast_to_be_seen_have_a_rate_all_the_same():
    latency, per_byte = fit_latency_and_seconds_per_byte([1024, 4096, 16384], [1e-3, 0.9e-3, 0.8e-3])
    assert latency >= 0 and per_byte > 0


def test_repeats_that_were_disturbed_do_not_make_a_link_slower():
    undisturbed = {size: 1e-3 + size * 4e-8 for size in SIZES}
    rows = [
        summarize_message_timings(size, [once, 3 * once, once, 2 * once, once])
        for size, once in undisturbed.items()
    ]
    rows[-1] = summarize_message_timings(
        SIZES[-1], [undisturbed[SIZES[-1]] * factor for factor in (1, 1.5, 1.4, 1, 1.3)]
    )
    result = fit_link_estimate(rows, [1.0])
    assert result.bits_per_second == pytest.approx(2e8, rel=1e-6) and result.latency == pytest.approx(1e-3)


def test_a_row_has_quartiles_and_a_line_the_spread_of_its_largest_sizes():
    small = summarize_message_timings(1000, [1.0, 2.0, 9.0])
    assert (small.seconds, small.low, small.high, small.repeats) == (2.0, 1.5, 5.5, 3)
    assert small.relative_iqr == pytest.approx(2.0)
    rows = [small, MessageTiming(2000, 4.0, 3.9, 4.1, 5), MessageTiming(4000, 8.0, 7.8, 8.6, 5)]
    result = fit_link_estimate(rows, [1.0])
    assert result.spread == pytest.approx(0.1)
    assert result.bits_per_second == pytest.approx(8 / 2e-3, rel=0.1)


@pytest.mark.parametrize(("section", "key"), [("cluster", "latency"), ("work", "parameter_bytes")])
def test_a_boolean_is_not_read_as_a_number(section, key, tmp_path):
    path = tmp_path / "cluster.json"
    write_cluster_file(path, ClusterProfile(2, Cluster("1"), ModelWorkload(1e6)))
    content = json.loads(path.read_text())
    content[section][key] = True
    path.write_text(json.dumps(content))
    with pytest.raises(SettingsError, match=rf"{section}\.{key} is true, but must be a number"):
        read_cluster_file(path)
