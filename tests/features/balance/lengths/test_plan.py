"""Plans keep every sample, stay within the script's memory, and follow the workers' learned costs."""

import random

import pytest

from hf_decentral.features.balance.lengths.costs import ASSUMED_OVERHEAD, TimedPass, TokenCost, TokenCostModel
from hf_decentral.features.balance.lengths.plan import BatchLengths, group_without_more_passes, plan_step


def make_batch(*lengths, is_divisible=True, pool=1):
    needed = lengths if is_divisible else (max(lengths),) * len(lengths)
    return BatchLengths(len(lengths) * max(lengths), needed, is_divisible, pool)


def draw_batches(draw):
    return [
        make_batch(
            *(2 + int(draw.lognormvariate(4, 1)) for _ in range(draw.randint(1, 6))),
            is_divisible=draw.random() < 0.8,
            pool=draw.choice([None, 1, 1, 2]),
        )
        for _ in range(draw.randint(1, 6))
    ]


def check_groups(groups, batches):
    computed = [(s.batch, s.place) for group in groups if not group.is_padding for s in group.samples]
    assert sorted(computed) == [(k, place) for k, b in enumerate(batches) for place in range(len(b.lengths))]
    for group in groups:
        length, sources = (
            max(s.length for s in group.samples),
            [batches[k] for k in set(group.batch_indices)],
        )
        assert group.tokens == group.size * length
        assert any(group.tokens <= stock.tokens and length <= stock.padded_length for stock in batches)
        if len(sources) > 1:
            assert {(b.pool, b.is_divisible) for b in sources} in ({(1, True)}, {(2, True)})
        elif not sources[0].is_divisible:
            assert group.size == len(sources[0].lengths)


def test_any_plan_has_each_sample_once_and_no_larger_pass():
    draw = random.Random(0)
    for _ in range(500):
        batches, workers = draw_batches(draw), draw.sample(range(9), draw.randint(1, 6))
        costs = {k: TokenCost(draw.choice([1, 1.1, 4, 50]), draw.choice([4, 60, 5000])) for k in workers}
        is_measured = draw.random() < 0.7
        plan = plan_step(batches, costs, is_measured)
        assert plan.keys() == costs.keys() and all(plan.values())
        assert plan == plan_step(batches, dict(reversed(costs.items())), is_measured)
        check_groups([group for own in plan.values() for group in own], batches)


def test_one_worker_gets_no_more_passes_and_no_more_tokens():
    draw = random.Random(1)
    for _ in range(200):
        groups = group_without_more_passes(batches := draw_batches(draw))
        check_groups(groups, batches)
        assert len(groups) <= len(batches)
        assert sum(group.tokens for group in groups) <= sum(batch.tokens for batch in batches)


@pytest.mark.parametrize(
    ("is_divisible", "costs", "expected"),
    [
        (True, [(1, 30), (1, 30)], [[60, 400], [100, 400]]),
        (True, [(1, 30), (5, 30)], [[40, 400, 400], [120]]),
        (True, [(1, 5000), (1, 5000)], [[760], [800]]),  # a GPU that small passes leave idle
        (False, [(1, 30), (1, 30)], [[380, 400], [800]]),
    ],
)
def test_passes_follow_the_costs(is_divisible, costs, expected):
    batches = [make_batch(*pair, is_divisible=is_divisible) for pair in ((400, 50), (60, 200), (190, 40))]
    plan = plan_step(batches, {k: TokenCost(*cost) for k, cost in enumerate(costs)}, is_measured=True)
    assert sorted([group.tokens for group in own] for own in plan.values()) == sorted(expected)


def add_steps(model, cost, steps, draw, encoding=0.0):
    for _ in range(steps):
        sizes = sorted(draw.randint(20, 600) for _ in range(3))
        seconds = [cost.predict_seconds([size]) * draw.uniform(0.98, 1.02) for size in sizes]
        seconds[-1] += encoding
        model.add_step(list(map(TimedPass, sizes, seconds)))


@pytest.mark.parametrize("overhead", [10, 100, 2000])
def test_a_cost_is_learned_despite_a_pause_and_follows_a_slowdown(overhead):
    model, draw = TokenCostModel(), random.Random(0)
    add_steps(model, TokenCost(0.001, overhead), 12, draw)
    model.add_step([TimedPass(30, 60.0), TimedPass(400, 0.5)])
    assert model.fit_cost() == pytest.approx((0.001, overhead), rel=0.25)
    add_steps(model, slow := TokenCost(0.003, overhead), 4, draw)
    assert model.fit_cost().predict_seconds([300]) == pytest.approx(slow.predict_seconds([300]), rel=0.1)


def test_encoding_is_not_taken_for_the_overhead_of_each_pass():
    model = TokenCostModel()
    add_steps(model, TokenCost(0.001, 30), 16, random.Random(0), encoding=0.3)
    assert model.fit_cost().overhead == pytest.approx(30, rel=0.25)


def test_equal_passes_leave_the_assumed_overhead():
    model = TokenCostModel()
    model.add_step([TimedPass(100, 1.0), TimedPass(100, 1.2), TimedPass(100, 0.9)])
    assert model.fit_cost().overhead == pytest.approx(ASSUMED_OVERHEAD)
