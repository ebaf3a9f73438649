"""Plans, the advice in them, curves over the number of workers, and launch files."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path

import pytest
import yaml
from accelerate.commands.config.config_args import load_config_from_file

import hf_decentral
from hf_decentral import averaging
from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner import plan
from hf_decentral.job.planner.assumed import NominalClusterSpec, build_nominal_cluster_profile
from hf_decentral.job.planner.candidates import list_candidates
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_breakdown
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.launch_file import format_launch_file
from hf_decentral.job.planner.measured import read_cluster_file, write_cluster_file
from hf_decentral.job.planner.planning import (
    Recommendation,
    choose_automatic,
    predict_stream,
    recommend_strategy,
)
from hf_decentral.job.planner.predict import predict_step_time
from hf_decentral.job.planner.ranking import TIE_RATIO
from hf_decentral.job.planner.scaling import SCALING_TOPOLOGIES, predict_scaling
from hf_decentral.tools.bench import doctor
from tests.job.planner.clusters import CODINGS, GPT2, cluster


@cache
def plan_for(**changes):
    """Return the default plan for ``cluster(**changes)``; cached, since several tests look at one plan."""
    return plan(cluster(**changes))


def rows(result):
    return {(row.topology, row.codec): row for row in result.rows}


def test_rows_are_sorted_and_compared_with_all_reduce():
    planned = plan(cluster(codings=CODINGS), steps=1000, global_batch=64, price=2.0)
    steps = [row.step_seconds * row.steps_to_same_loss for row in planned.rows]
    assert steps == sorted(steps)
    base = rows(planned)["allreduce", "plain"]
    assert base.speedup_over_allreduce == base.steps_to_same_loss == 1
    for row, seconds_to_loss in zip(planned.rows, steps, strict=True):
        assert row.speedup_over_allreduce == pytest.approx(base.step_seconds / seconds_to_loss)
        assert row.hours_to_same_loss == pytest.approx(1000 * seconds_to_loss / 3600)
        assert row.low <= row.step_seconds <= row.high
        assert row.throughput == pytest.approx(64 / row.step_seconds)
        assert row.hours == pytest.approx(1000 * row.step_seconds / 3600)
        assert row.cost == pytest.approx(row.hours * 2.0 * 4)
        assert row.limited_by in ("compute", "wire", "stragglers")
        assert row.step_seconds >= 0.25 * 0.999
    assert json.loads(json.dumps(asdict(planned)))["rows"][0]["topology"] == planned.rows[0].topology


def test_hours_and_cost_need_their_inputs():
    row = plan_for().rows[0]
    assert row.hours is None and row.cost is None and row.hours_to_same_loss is None
    assert row.throughput == pytest.approx(1 / row.step_seconds)


def test_a_step_that_hides_its_exchange_is_all_computing():
    """20 MB over 1 Gbit/s are 0.16 s, computing takes 0.25 s; an all-reduce of 0.24 s cannot hide whole."""
    result = rows(plan_for())
    one_peer = result["one_peer_exponential", "plain"]
    assert one_peer.step_seconds == pytest.approx(0.25, rel=0.03)
    assert one_peer.limited_by == "compute"
    assert result["allreduce", "plain"].limited_by == "wire"
    assert result["allreduce", "plain"].sent_bytes == pytest.approx(2 * 3 / 4 * 20e6)
    assert one_peer.sent_bytes == pytest.approx(20e6)


def test_gossip_pays_where_its_steps_are_so_much_faster_that_it_may_take_more_of_them():
    """At 500 Mbit/s All-Reduce in 8 bits nearly hides behind backward."""
    measured = cluster(link="500mbit", codings=CODINGS)
    advice = plan(measured).recommendation
    assert (advice.topology, advice.codec) == ("allreduce", "int8")
    assert advice.method == "auto" and "(decentral_method: auto)" in advice.why
    free = plan(measured, topologies=["aer"], prices={"gossip": 0.8}).recommendation
    assert free.method is None and "(--topology aer" in free.why
    assert free.topology != "allreduce" and "0.8 times as many steps" in free.why


def test_on_a_slow_wire_fewer_bytes_are_recommended():
    planned = plan(cluster(link="50mbit", codings=CODINGS))
    advice = planned.recommendation
    assert advice.codec != "plain"
    assert advice.speedup_over_allreduce > 5
    assert "times as fast" in advice.why
    chosen = rows(planned)[advice.topology, advice.codec]
    assert chosen.speedup_over_allreduce == advice.speedup_over_allreduce
    assert chosen.mark == ""


@pytest.mark.parametrize(
    ("link", "expected"),
    [("400gbit", "plain"), ("500mbit", "int8"), ("60mbit", "split"), ("1mbit", "stream")],
)
def test_the_plan_recommends_what_auto_takes(link, expected):
    measured = cluster(hosts=2, link=link)
    chosen = choose_automatic(Job.from_profile(measured))
    row = plan(measured).recommended_row
    assert chosen.codec.startswith(expected) and chosen.optim is None
    assert replace(row, low=chosen.low, high=chosen.high) == chosen


def test_a_job_of_an_unmeasured_kind_keeps_4_bits_and_gives_the_stream_the_worst_ratio():
    job = Job.from_profile(cluster(link="100mbit"), is_measured_below_4_bits=False)
    assert choose_automatic(job).codec == "int4"
    assert predict_stream(job).steps_to_same_loss == 4 and predict_stream(job).is_ratio_assumed


def test_all_reduce_has_the_buckets_that_hide_it_best():
    """Torch's own ones leave most gradients of a small model for the end of backward."""
    planned = plan(cluster(link="5gbit"), averagings=["plain", "bf16"])
    base, advice = rows(planned)["allreduce", "plain"], planned.recommendation
    assert base.ddp_bucket_mb == 1
    assert base.step_seconds < simulate_step_breakdown(cluster(link="5gbit"), SyncMethodSpec()).step_seconds
    assert "(--topology allreduce --ddp_bucket_cap_mb 1)" in advice.why
    assert rows(plan_for(link="400gbit"))["allreduce", "plain"].ddp_bucket_mb is None


def test_on_a_fast_wire_it_advises_to_stay():
    planned = plan_for(link="400gbit", latency=1e-6)
    assert (planned.recommendation.topology, planned.recommendation.codec) == ("allreduce", "plain")
    assert planned.recommendation.speedup_over_allreduce == 1
    assert "stay with All-Reduce" in planned.recommendation.why
    why = plan(cluster(link="400gbit", latency=1e-6), topologies=["aer"]).recommendation.why
    assert "%" in why or "nothing" in why


def test_a_gain_that_may_be_a_loss_comes_with_a_warning():
    """To read codes takes 200 ms on any wire; on one twice as fast they cost more than they save."""
    slow = replace(CODINGS["int8"], before_seconds=0.15, after_seconds=0.2 / 1.75)  # 4 hosts: 1 + 3/4
    sure = cluster(link="1000mbit", codings={"int8": slow}, uncertainty={})
    names = {"topologies": ["one_peer_exponential"], "averagings": ["int8"]}
    result = plan(sure, **names).recommendation
    assert (result.topology, result.codec) == ("allreduce", "int8")
    assert result.speedup_over_allreduce > TIE_RATIO
    unsure = plan(replace(sure, uncertainty={"link": 1.0}), **names)
    assert unsure.recommendation.topology == "allreduce"
    assert re.search(r"lose 2\d %, so calibrate", unsure.recommendation.why) and "lose" not in result.why
    coded = rows(unsure)["allreduce", "int8"]
    assert coded.speedup_over_allreduce == result.speedup_over_allreduce


def test_where_every_other_row_is_marked_it_advises_to_stay():
    planned = plan(cluster(link="100mbit"), topologies=["every(32, ring)"], averagings=["plain"])
    assert rows(planned)["every(32, ring)", "plain"].speedup_over_allreduce > 2
    assert planned.recommendation.topology == "allreduce"
    assert "likely to train badly" in planned.recommendation.why


def test_an_unsure_measurement_has_wide_intervals():
    unsure = cluster(link="700mbit", uncertainty={"link": 1.0, "compute": 0.5})
    row = rows(plan(unsure, topologies=["one_peer_exponential"]))["one_peer_exponential", "plain"]
    assert row.high > 1.3 * row.step_seconds and row.low < 0.8 * row.step_seconds


def test_intervals_have_zero_width_where_all_is_certain():
    for row in plan(cluster(uncertainty={})).rows:
        assert row.low == row.step_seconds == row.high


def test_stragglers_are_reported():
    result = rows(plan_for(link="100gbit", compute="exponential(0.1, 0.15)"))
    base = result["allreduce", "plain"]
    assert base.limited_by == "stragglers"
    assert base.straggler_seconds > 0.1 > base.wire_seconds
    assert result["one_peer_exponential", "plain"].step_seconds < base.step_seconds


def test_names_that_are_asked_for_are_compared_and_no_others():
    planned = plan(cluster(), topologies=["ring", "every(8, ring)"], averagings=["plain"])
    assert {row.topology for row in planned.rows} == {"allreduce", "ring", "every(8, ring)"}
    assert {row.codec for row in planned.rows} == {"plain"}
    coded = plan(cluster(), topologies=["ring"], averagings=["int8"])
    assert set(rows(coded)) == {("allreduce", "plain"), ("allreduce", "int8"), ("ring", "int8")}


def test_of_two_workers_all_names_are_one_unless_they_are_asked_for():
    names = ["complete", "ring", "one_peer_exponential", "base_graph(1)", "base_graph"]
    planned = plan(cluster(hosts=2), topologies=names, averagings=["plain", "int8"])
    assert {row.topology for row in planned.rows} == {"allreduce", *names} - {"base_graph(1)"}
    assert {row.codec for row in planned.rows if row.topology == "ring"} == {"plain", "int8"}
    assert "ring" not in {row.topology for row in plan_for(hosts=2).rows}


def test_unusable_configurations_are_skipped_with_a_reason():
    planned = plan(cluster(hosts=3), topologies=["hypercube", "ring"], averagings=["plain", "scalecom"])
    assert "power of two" in planned.left_out["hypercube"]
    assert "scalecom" in planned.left_out["ring + scalecom"]
    assert ("ring", "plain") in rows(planned)


def test_nothing_that_can_be_compared_is_a_reason_to_stay():
    planned = plan(cluster(hosts=3), topologies=["hypercube"], averagings=["plain"])
    assert planned.recommendation.topology == "allreduce"
    assert "nothing else to compare" in planned.recommendation.why


@pytest.mark.parametrize(
    ("name", "value"), [("steps", 0), ("global_batch", -1), ("price", -0.5), ("price", float("nan"))]
)
def test_numbers_out_of_range(name, value):
    with pytest.raises(SettingsError, match=name):
        plan(cluster(), **{name: value})


@pytest.mark.parametrize("names", [{"topologies": ["rign"]}, {"averagings": ["int9"]}])
def test_unknown_names(names):
    with pytest.raises(SettingsError, match="Unknown"):
        plan(cluster(), **names)


def test_one_worker_trains_plainly():
    planned = plan_for(hosts=1)
    assert planned.recommendation.topology == "allreduce"
    assert "nobody to average with" in planned.recommendation.why
    assert planned.rows[0].step_seconds == pytest.approx(0.25)
    assert recommend_strategy(cluster(hosts=1)) == ("complete", "plain")


def test_a_single_host_has_only_its_own_links():
    planned = plan_for(hosts=1, each=4, inside="800gbit")
    names = {row.topology for row in planned.rows}
    assert "complete" in names and "aer" not in names and "hierarchical" not in names
    assert planned.recommendation.topology == "allreduce"


def test_more_vectors_than_the_parameters_take_longer():
    result = rows(plan(cluster(link="200mbit"), topologies=["ring"], averagings=["plain", "amsgrad"]))
    plain, tracking = result["ring", "plain"], result["ring", "amsgrad"]
    assert tracking.sent_bytes == pytest.approx(2 * plain.sent_bytes)
    assert tracking.step_seconds == pytest.approx(2 * plain.step_seconds, rel=0.1)


def test_measured_codings_are_taken():
    slow = {"int8": replace(CODINGS["int8"], before_seconds=3.0)}
    names = {"topologies": ["ring"], "averagings": ["int8"]}
    quick = rows(plan(cluster(codings=CODINGS), **names))["ring", "int8"]
    late = rows(plan(cluster(codings=slow), **names))["ring", "int8"]
    assert late.step_seconds > 3 > 10 * quick.step_seconds


def test_choose_is_the_best_decentralized_row_and_pure():
    for changes in ({}, {"link": "50mbit"}, {"hosts": 2, "each": 2}, {"link": "400gbit"}):
        item = cluster(**changes)
        choice = recommend_strategy(item)
        assert choice == recommend_strategy(item)
        topologies.build(choice[0], item.workers, item.hosts)
        averaging.build(choice[1])
        result = rows(plan_for(**changes))
        row = result[choice]
        others = [r for r in result.values() if r.topology not in ("allreduce", "auto")]
        others = [r for r in others if not r.mark and not r.is_streamed]
        assert row.loss_adjusted_step_seconds <= TIE_RATIO * min(r.loss_adjusted_step_seconds for r in others)


def test_choose_among_some():
    choice = recommend_strategy(cluster(link="50mbit"), topologies=["aer", "complete"], averagings=["plain"])
    assert choice == ("aer", "plain")
    assert recommend_strategy(cluster(), topologies=["allreduce"]) == ("complete", "plain")


def test_choose_what_goes_with_an_order_and_a_delay():
    tracking = recommend_strategy(
        cluster(), topologies=["ring"], averagings=["gradient_tracking"], order="atc"
    )
    assert tracking == ("ring", "gradient_tracking")
    assert recommend_strategy(cluster(), delay=3)[0].startswith("every(4, ")
    for candidate in list_candidates(cluster(), delay=2)[0]:
        assert (candidate.order, candidate.late_by) == ("awc", 0 if candidate.rounds is None else 1)


def test_an_order_that_hides_nothing_takes_longer_and_a_delay_hides_more():
    """A mean of 20 MB takes 0.48 s at 500 Mbit/s, where a step computes for 0.25 s."""

    def took(order: str, delay: int) -> float:
        result, _ = list_candidates(cluster(link="500mbit"), ["every(2, complete)"], ["plain"], order, delay)
        return predict_step_time(cluster(link="500mbit"), result[-1])

    assert took("atc", 0) == pytest.approx((2 * 0.25 + 0.48) / 2, rel=0.05)
    assert took("awc", 1) == pytest.approx((0.25 + 0.48) / 2, rel=0.05)
    assert took("awc", 2) == pytest.approx(0.25, rel=0.05)


def test_a_plan_does_not_depend_on_the_file_between(tmp_path):
    measured = cluster(hosts=2, each=2, codings=CODINGS, slow={1: 1.5}, compute="lognormal(0.2, 0.1)")
    write_cluster_file(tmp_path / "cluster.json", measured)
    assert plan(read_cluster_file(tmp_path / "cluster.json")) == plan(measured)


def test_it_is_public():
    assert hf_decentral.plan is plan


def test_collectives_sum_half_precision_in_float32():
    """So a mean over three and more workers takes as long as one of float32, messages half as long."""

    def sent(topology: str, dtype: str) -> float:
        result = cluster(about={"dtype": dtype}, parameter_bytes=GPT2 / (2 if dtype == "bfloat16" else 1))
        outcome = plan(result, topologies=[topology], averagings=["plain"]).rows
        return next(row.sent_bytes for row in outcome if row.topology == topology)

    assert sent("complete", "bfloat16") == pytest.approx(sent("complete", "float32"))
    assert sent("ring", "bfloat16") == pytest.approx(sent("ring", "float32") / 2)


def test_half_precision_parameters_gain_nothing_by_bf16():
    half = cluster(about={"dtype": "bfloat16"}, parameter_bytes=GPT2 / 2)
    assert not [row for row in plan(half).rows if row.codec == "bf16"]


def test_hosts_double():
    points = predict_scaling(cluster(hosts=3, each=2), max_hosts=64)
    assert sorted({point.workers for point in points}) == [2, 4, 8, 16, 32, 64]
    assert {point.topology for point in points} == {"allreduce", *SCALING_TOPOLOGIES}
    assert all(0 < point.efficiency <= 1.0001 for point in points)


def test_a_paired_exchange_costs_the_same_with_many():
    points = predict_scaling(cluster(link="200mbit"), max_hosts=512, topologies=["one_peer_exponential"])
    pairs = [point.step_seconds for point in points if point.topology == "one_peer_exponential"]
    assert max(pairs) == pytest.approx(min(pairs), rel=0.01)
    reduced = [point.step_seconds for point in points if point.topology == "allreduce"]
    assert reduced[-1] > reduced[0]
    # A tree's latency grows with the logarithm, a ring's would be 1,022 messages of 0.1 ms for each bucket.
    assert reduced[-1] < 1.25 * reduced[3]


def test_only_what_was_asked_for_where_it_can_be_had():
    points = predict_scaling(cluster(hosts=4), ["hypercube", "ring"], ["int8"], max_hosts=8)
    assert {(point.topology, point.codec) for point in points} == {
        ("allreduce", "plain"),
        ("allreduce", "int8"),
        ("hypercube", "int8"),
        ("ring", "int8"),
    }
    odd = predict_scaling(cluster(hosts=2, each=3), ["hypercube"], max_hosts=12)
    assert {point.topology for point in odd} == {"allreduce"}


def test_one_host_tells_nothing_of_a_network():
    with pytest.raises(SettingsError, match="--link"):
        predict_scaling(cluster(hosts=1, each=4, link="none"))
    assert predict_scaling(cluster(hosts=1, each=4), max_hosts=8)


def test_slow_workers_stay_slow():
    points = predict_scaling(cluster(slow={0: 2.0}), max_hosts=16, topologies=["ring"])
    assert all(point.efficiency < 0.55 for point in points)


SEVERAL = cluster(hosts=4, each=2)


def advice(topology: str, codec: str = "plain") -> Recommendation:
    return Recommendation(topology, codec, "why", 1.5)


def written(text: str, folder: Path) -> Path:
    path = folder / "launch.yaml"
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    ("topology", "codec"),
    [
        ("aer", "plain"),
        ("every(4, hierarchical)", "int8"),
        ("base_graph(2)", "int4"),
        ("allreduce", "plain"),
        ("allreduce", "bf16"),
        ("allreduce", "int4"),
    ],
)
def test_accelerate_and_the_package_read_it(topology, codec, tmp_path):
    path = written(format_launch_file(SEVERAL, advice(topology, codec)), tmp_path)
    config = load_config_from_file(str(path))
    assert (config.num_machines, config.num_processes) == (4, 8)
    [check] = doctor.check_launch_file({}, path)
    assert check.status == "ok", check
    result = resolve_settings({}, {"DECENTRAL_CONFIG": str(path)})
    assert (result.topology, result.averaging) == (topology, codec)


def test_the_file_of_a_default_plan_lets_the_run_choose(tmp_path):
    automatic = replace(advice("allreduce", "int4"), method="auto")
    path = written(format_launch_file(SEVERAL, automatic), tmp_path)
    assert load_config_from_file(str(path)).mpirun_config == {"decentral_method": "auto"}
    assert resolve_settings({}, {"DECENTRAL_CONFIG": str(path)}).chooses_method


def test_one_machine_and_one_worker(tmp_path):
    for item in (1, 4):
        content = yaml.safe_load(format_launch_file(cluster(hosts=1, each=item), advice("complete")))
        assert (content["num_machines"], content["num_processes"]) == (1, item)
        assert content["main_process_port"] == 0
        load_config_from_file(str(written(yaml.safe_dump(content), tmp_path)))


def test_the_precision_is_that_of_the_calibration(tmp_path):
    for about, expected in (({}, "no"), ({"mixed_precision": "bf16"}, "bf16")):
        path = written(format_launch_file(cluster(about=about), advice("aer")), tmp_path)
        assert load_config_from_file(str(path)).mixed_precision == expected


def test_hosts_must_be_even():
    uneven = replace(cluster(hosts=3), cluster=replace(cluster(hosts=3).cluster, hosts=(0, 0, 1)))
    with pytest.raises(SettingsError, match="2,1"):
        format_launch_file(uneven, advice("aer"))


@pytest.mark.parametrize("link", ["1gbit", "4gbit"])
def test_the_advice_flips_at_the_break_even_step_ratio(link):
    cluster = build_nominal_cluster_profile(
        NominalClusterSpec(parameter_bytes=496e6, hosts=4, link=link, step_seconds=0.245)
    )
    compared = {"topologies": ["one_peer_exponential"], "averagings": ["int4"]}
    price = plan(cluster, **compared).gossip_break_even
    advice = [plan(cluster, **compared, prices={"gossip": p}).recommendation for p in (price, price + 0.01)]
    assert [a.topology for a in advice] == ["one_peer_exponential", "allreduce"]


def test_no_step_ratio_favours_gossip_on_a_fast_network():
    cluster = build_nominal_cluster_profile(
        NominalClusterSpec(parameter_bytes=4e6, hosts=4, link="100gbit", step_seconds=0.5, step_cv=0.0)
    )
    assert plan(cluster, topologies=["ring"]).gossip_break_even is None
