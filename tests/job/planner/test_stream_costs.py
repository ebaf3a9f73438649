"""Streamed gossip in the planner."""

from dataclasses import replace

import pytest

from hf_decentral.job.planner import stream
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import format_launch_flags, pick_best_prediction, plan
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_stream_ratio,
)
from hf_decentral.job.planner.stream import fit_stream, format_stream
from hf_decentral.job.planner.stream_costs import derive_conditions
from tests.job.planner.clusters import cluster

SLOW = cluster(hosts=2, link="2mbit")


def find_stream(profile, **arguments):
    """Return the stream of gossip, and not the one that ``method=auto`` takes with the script's optimizer."""
    streams = [row for row in plan(profile, **arguments).rows if row.is_streamed]
    return next((row for row in streams if row.optim == "accumadam"), None)


@pytest.mark.parametrize(
    ("period", "factorizing_seconds", "expected"),
    [
        (25, 0.0, "stream(25, 2)"),  # too few turns
        (100, 0.0, "stream(100, 2, 20)"),
        (100, 0.99, "stream(100, 2, 25)"),  # as often as 4 % of a step allow
        (100, 2.0, "stream(100, 2)"),
    ],
)
def test_a_long_period_gets_factors_if_steps_have_time_for_them(period, factorizing_seconds, expected):
    payload = (period - 0.5) * 1e5  # a step has room for 100 kB
    conditions = stream.StreamConditions(2, 32 * payload, payload, 1e6, 0.05, 1.0, 0.0, factorizing_seconds)
    assert format_stream(fit_stream(conditions)) == expected


@pytest.mark.parametrize(("hosts", "each"), [(2, 1), (4, 1), (2, 4)])
def test_the_row_has_the_schedule_and_ratio_of_a_run(hosts, each):
    profile = cluster(hosts, each, "2mbit")
    conditions, row = derive_conditions(Job.from_profile(profile).merge_nodes()), find_stream(profile)
    schedule = fit_stream(conditions)
    assert conditions.payload_bytes == pytest.approx(20e6 / 32, rel=0.2)
    assert (row.codec, row.steps_to_same_loss) == (
        format_stream(schedule),
        estimate_stream_ratio(Training(hosts, hosts), schedule.period),
    )
    inside = 3 * (each - 1) / each * 8 * 20e6 / 40e9  # a ring for the gradients, and half one for the slices
    assert row.step_seconds == pytest.approx(0.25 + inside, rel=0.01)
    sent = 2 * (hosts - 1) / hosts * conditions.payload_bytes / schedule.period
    assert each > 1 or row.sent_bytes == pytest.approx(sent * (97 - schedule.delay) / 96)
    assert row.optim == "accumadam"


def test_a_short_run_pays_for_its_few_periods_and_its_end():
    conditions, row = derive_conditions(SLOW), find_stream(SLOW, steps=20)
    assert row.steps_to_same_loss == estimate_stream_ratio(Training(steps=20), fit_stream(conditions).period)
    assert row.steps_to_same_loss > find_stream(SLOW).steps_to_same_loss
    end = stream.estimate_catch_up_seconds(conditions, 20)
    assert row.step_seconds == pytest.approx(0.25 + end, rel=0.01) and end > 0.05


def test_there_is_no_row_where_a_run_would_take_plain_gossip():
    assert find_stream(cluster(hosts=2, link="10gbit")) is None
    assert find_stream(cluster(hosts=1, each=2)) is None


def test_a_named_stream_keeps_its_schedule_and_may_wait():
    row = find_stream(SLOW, topologies=["complete"], averagings=["stream(2, 2)"])
    assert row.step_seconds == pytest.approx(derive_conditions(SLOW).period_transfer_seconds / 2, rel=0.05)
    assert format_launch_flags(row) == "--topology complete --averaging 'stream(2, 2)' --optim accumadam"


def test_given_prices_replace_its_ratio():
    assert find_stream(SLOW, prices={"gossip": 1.7}).steps_to_same_loss == 1.7


def test_an_all_reduce_that_is_about_as_soon_is_preferred():
    rows = {row.codec: row for row in plan(SLOW).rows if row.topology == "allreduce"}
    streamed = find_stream(SLOW)
    late = replace(rows["int4"], step_seconds=2 * streamed.loss_adjusted_step_seconds)
    assert pick_best_prediction([streamed, late]) is streamed
    level = replace(late, step_seconds=1.02 * streamed.loss_adjusted_step_seconds)
    assert pick_best_prediction([streamed, level]) is level


@pytest.mark.parametrize(
    ("machines", "is_relayed", "messages", "turn", "delay"),
    [(2, False, 1, 102, 2), (2, True, 1, 102, 2), (4, False, 1.5, 129, 3), (4, True, 3, 210, 3)],
)
def test_parts_have_owners_from_three_machines_on(machines, is_relayed, messages, turn, delay):
    conditions = stream.StreamConditions(machines, 32e6, 1e6, 1e6, 0.05, 1.0, is_relayed=is_relayed)
    assert conditions.period_transfer_seconds == 8 * messages
    assert conditions.estimate_turn_seconds(encoding=100, decoding=1) == turn
    assert fit_stream(conditions).delay == delay
    assert bool(fit_stream(replace(conditions, bandwidth=1e5)).interval) == (machines == 2)
