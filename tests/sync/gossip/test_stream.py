"""Streamed gossip: its rule against an oracle in float64, its shared model, and real processes."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_decentral import decentralize, gossip, simulate
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.job.planner.stream import format_stream
from hf_decentral.sync.codecs import signs
from hf_decentral.sync.gossip.attach import switch_topology
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.stream.edits import EditDetector
from hf_decentral.sync.gossip.stream.rule import (
    Turns,
    count_message_bytes,
    list_chunks,
    split_into_fragments,
)
from hf_decentral.sync.transport import InMemoryTransport, pinned
from tests.processes import run
from tests.sync.cases import parameters
from tests.sync.codecs.oracles import approximate_by_signs
from tests.sync.gossip.streaming import (
    CLOSE_ENOUGH,
    GPT2_SHAPES,
    LARGER_SHAPES,
    WITH_FACTORS,
    Training,
    are_equal,
    check_against_rule,
    distance,
    find_destination,
    means,
)


@pytest.mark.ci_cells("*-(0, 1)", "1-1-(0, 1, 2)", "3-2-(0, 0, 0, 1)", "5-5-(0, 1, 0, 1, 2)", "25-2-*")
@pytest.mark.parametrize(
    "hosts", [(0, 1), (0, 1, 2), (0, 0, 0, 1), (0, 1, 0, 1, 2), tuple(range(8))], ids=str
)
@pytest.mark.parametrize(("period", "delay"), [(1, 1), (3, 2), (5, 5), (25, 2)])
def test_weights_and_shared_model_follow_the_rule(hosts, period, delay):
    check_against_rule(hosts, StreamSchedule(period, delay))


# Shares of powers of two: where signs cancel in an owner's mean, rounding must not decide the next sign.
@pytest.mark.ci_cells("*-(0, 1)", "stream(6, 4, 4)-*")
@pytest.mark.parametrize("hosts", [(0, 1), (0, 1, 0, 2, 3, 3, 3, 3)], ids=str)
@pytest.mark.parametrize("schedule", [StreamSchedule(7, 2, 3), StreamSchedule(6, 4, 4)], ids=format_stream)
def test_they_follow_it_with_factors(hosts, schedule):
    turns = Turns(LARGER_SHAPES, schedule)
    assert {bool(chunk.rank) for t in range(7) for chunk in turns.get_fragment(t)} == {True, False}
    check_against_rule(hosts, schedule, LARGER_SHAPES)


@settings(max_examples=60)
@given(
    st.lists(st.lists(st.integers(0, 150), max_size=2), min_size=1, max_size=5),
    st.integers(1, 9),
    st.integers(1, 9),
)
def test_every_row_has_its_turns_at_equal_distances(shapes, interval, more):
    period = interval + more
    turns = Turns(shapes, StreamSchedule(period, 1, interval))
    steps = {(k, r): [] for k, s in enumerate(shapes) if math.prod(s) for r in range(math.prod(s[:1]))}
    distances = {}
    for step in range(3 * period):
        for chunk in turns.get_fragment(step):
            for row in range(chunk.first_row, chunk.first_row + chunk.rows):
                steps[chunk.parameter, row].append(step)
                distances[chunk.parameter, row] = interval if chunk.rank else period
    assert all(set(np.diff(steps[row])) == {distances[row]} for row in steps)


@pytest.mark.parametrize(("period", "interval"), [(16, 8), (25, 10), (75, 18), (300, 35)])
def test_more_turns_take_no_more_bytes_and_fill_the_link_evenly(period, interval):
    with_signs = (
        sum(map(count_message_bytes, split_into_fragments(list_chunks(GPT2_SHAPES), period))) / period
    )
    turns = Turns(GPT2_SHAPES, StreamSchedule(period, 2, interval))
    sizes = [count_message_bytes(turns.get_fragment(step)) for step in range(period)]
    assert sum(sizes) <= period * with_signs
    # Ranks are rounded down, and some steps also send a vector. The link has a fifth of a step to spare.
    assert 0.85 * with_signs < min(sizes) and max(sizes) < 1.1 * with_signs


def test_the_mean_is_that_of_exact_gossip_on_a_quadratic():
    streamed, exact = (Training((0, 0, 1), name).train(20) for name in ("stream(4, 2)", "plain"))
    assert distance(means(streamed.weights()), means(exact.weights())) < 1e-12


@settings(max_examples=60)
@given(st.lists(st.lists(st.integers(0, 40), max_size=3), min_size=1, max_size=5), st.integers(1, 30))
def test_fragments_hold_every_row_once(shapes, count):
    fragments = split_into_fragments(list_chunks(shapes), count)
    rows = [(c.parameter, c.first_row + r) for fragment in fragments for c in fragment for r in range(c.rows)]
    expected = [(k, r) for k, s in enumerate(shapes) if math.prod(s) for r in range(math.prod(s[:1]))]
    assert (len(fragments), rows) == (count, expected)
    assert all(chunk.rows for fragment in fragments for chunk in fragment)


def test_an_embedding_is_spread_over_equally_large_messages():
    sizes = list(map(count_message_bytes, split_into_fragments(list_chunks(GPT2_SHAPES), 25)))
    assert max(sizes) < 1.02 * min(sizes)
    assert 8 * sum(sizes) / sum(map(math.prod, GPT2_SHAPES)) < 1.05


@pytest.mark.parametrize("shape", [(1, 1), (9, 1), (1, 17), (13, 7), (64, 64)])
def test_a_payload_decodes_to_signs_and_scales(shape):
    d = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    payloads = signs.encode(d)
    assert payloads.shape == (2, signs.count_payload_bytes(*shape))
    for matrix, payload in zip(d, payloads, strict=True):
        found = signs.decode(payload, *shape, torch.float32)
        assert np.array_equal(found.numpy(), approximate_by_signs(matrix.numpy()))


def test_unused_rows_stay_zero_and_nan_is_not_hidden():
    d = torch.ones(1, 4, 8)
    d[0, 1] = 0
    assert torch.equal(signs.decode(signs.encode(d)[0], 4, 8, torch.float32), d[0])
    d[0, 2, 3] = math.nan
    assert signs.decode(signs.encode(d)[0], 4, 8, torch.float32)[2, 3].isnan()


def test_a_vector_keeps_its_zeros_and_what_is_not_finite():
    d = torch.tensor([0.0, -1.5, math.nan, -math.inf, 3.0]).view(1, 5, 1)
    found = signs.decode(signs.encode(d)[0], 5, 1, torch.float32)
    torch.testing.assert_close(found, d[0], rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("shape", [(16, 8), (13, 7), (16, 1)])
def test_the_order_of_a_matrix_in_memory_changes_no_bit(shape):
    d = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0))
    assert torch.equal(signs.encode(d.mT.contiguous().mT), signs.encode(d))


def test_a_repeated_evaluation_sends_nothing_and_none_changes_training():
    evaluated, undisturbed = Training((0, 1)).train(7), Training((0, 1)).train(12)
    shared = evaluated.evaluated()
    sent = evaluated.handle.sent_bytes
    with evaluated.handle.averaged(evaluated.model):
        assert are_equal(evaluated.evaluated(), shared)
    assert evaluated.handle.sent_bytes == sent
    assert are_equal(evaluated.train(5).weights(), undisturbed.weights())
    assert are_equal(evaluated.evaluated(), undisturbed.evaluated())


@pytest.mark.parametrize("steps", [1, 4, 30])
@pytest.mark.parametrize("hosts", [(0, 1), (0, 1, 2, 3)], ids=str)
@pytest.mark.parametrize("averaging", ["stream(25, 2)", "stream(25, 2, 10)"])
def test_the_end_is_close_to_the_mean_and_is_the_model_last_evaluated(steps, hosts, averaging):
    training = Training(hosts, averaging, shapes=LARGER_SHAPES).train(steps)
    mean = find_destination(training)
    training.handle.catch_up()
    evaluated = training.evaluated()
    training.handle.average_parameters(training.model)
    assert are_equal(training.weights(), evaluated)
    assert all(torch.equal(x[0], x[1]) for x in evaluated)
    trained = distance(parameters(torch.float64, LARGER_SHAPES), mean)
    assert distance(means(evaluated), mean) < CLOSE_ENOUGH * trained


@pytest.mark.parametrize("stop", [1, 2, 5])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("how", [{}, WITH_FACTORS], ids=["signs", "factors"])
def test_a_resume_is_exact(stop, dtype, how):
    whole, first, resumed = (
        Training((0, 0, 1), optimizer="accumadamw", dtype=dtype, **how) for _ in range(3)
    )
    resumed.train(1).load(first.train(stop).save())
    assert are_equal(resumed.evaluated(), first.evaluated())
    for training, steps in ((whole, 9), (resumed, 9 - stop)):
        training.train(steps).handle.average_parameters()
    assert are_equal(resumed.weights(), whole.weights())


def test_a_shared_model_of_other_parameters_is_refused():
    saved = Training((0, 1)).train(2).handle.state_dict()
    other = Training((0, 1))
    other.model[0].requires_grad_(False)
    other.handle.load_state_dict(saved)
    with pytest.raises(MismatchError, match="a shared model of the shapes"):
        other.train(1)


@pytest.mark.parametrize("steps_after", [0, 2])
def test_weights_that_the_script_writes_are_evaluated_exactly(steps_after):
    training = Training((0, 1)).train(4)
    training.model[0].data[:, :3] = 0  # as by pruning
    weights = training.train(steps_after).weights()
    evaluated = training.evaluated()
    assert torch.equal(evaluated[0][0], weights[0].mean(0))
    assert not torch.equal(evaluated[2][0], weights[2].mean(0))


@pytest.mark.parametrize("first", [0, 4])
@pytest.mark.parametrize(
    ("hosts", "averaging"),
    [((0, 1), "stream(3, 2)"), ((0, 1), "stream(5, 2, 2)"), ((0, 1, 2), "stream(3, 2)")],
)
def test_pruned_weights_stay_zero(hosts, averaging, first):
    training = Training(hosts, averaging, shapes=LARGER_SHAPES).train(first)
    weight = training.model[0]
    mask = torch.rand(weight.shape[1:], generator=torch.Generator().manual_seed(0)) < 0.5
    weight.data.mul_(mask)

    def mask_gradient(*_):
        weight.grad.mul_(mask)

    training.optimizer.register_step_pre_hook(mask_gradient)
    seen = [training.train(12).weights()[0], training.evaluated()[0]]
    training.handle.average_parameters()
    for weights in (*seen, weight):
        assert torch.equal(weights != 0, mask.expand_as(weights))


def test_weights_loaded_before_the_first_step_or_after_the_end_are_the_shared_model():
    training = Training((0, 1), "stream(25, 25)")
    for value in (1.0, 2.0):
        training.model.load_state_dict({k: x * 0 + value for k, x in training.model.state_dict().items()})
        assert all((x == value).all() for x in training.train(2).shared())
        training.handle.average_parameters()


def test_parameters_may_be_frozen_and_unfrozen():
    training = Training((0, 1))
    training.model[0].requires_grad_(False)
    training.train(4).model[0].requires_grad_(True)
    training.train(4).model[2].requires_grad_(False)
    frozen = training.weights()[2].mean(0)
    mean = means(training.train(6).weights())
    training.handle.average_parameters()
    assert all(torch.equal(x, frozen) for x in training.weights()[2])
    assert distance(means(training.weights()), mean) < CLOSE_ENOUGH * distance(
        parameters(torch.float64), mean
    )


def test_an_infinite_mask_stays_as_it_is():
    x = torch.nn.Parameter(torch.tensor([[0.0, -math.inf], [1.0, 2.0]]).repeat(2, 1, 1))
    optimizer = torch.optim.SGD([x], lr=0.1)
    decentralize(optimizer, "complete", averaging="stream(1, 1)", transport=InMemoryTransport(2))
    for _ in range(4):
        x.grad = torch.arange(8.0).view(2, 2, 2)
        optimizer.step()
    gossip(optimizer).average_parameters()
    assert x.isinf().sum() == 2 and not x.isnan().any()


def test_a_run_switches_to_streamed_gossip_and_back():
    switched, exact = (Training((0, 1), "plain").train(3) for _ in range(2))
    switch_topology(switched.optimizer, "complete", "stream(1, 1)")
    switch_topology(switched.train(20).optimizer, "complete", "plain")
    mean = means(exact.train(23).weights())
    assert distance(means(switched.train(3).weights()), mean) < 0.05 * distance(
        parameters(torch.float64), mean
    )


@pytest.mark.parametrize(
    ("how", "message"),
    [
        ({"topology": "ring"}, "Use topology 'complete'"),
        ({"topology": "every(2, complete)"}, "Use topology 'complete'"),
        ({"order": "atc"}, "order='atc'"),
        ({"delay": 3}, r"stream\(PERIOD, 3\)"),
        ({"averaging": "stream(0)"}, "period"),
        ({"averaging": "stream(4, 5)"}, r"stream\(4, 2\)"),
        ({"averaging": "stream(8, 3, 2)"}, "at least the delay of 3"),
        ({"averaging": "stream(8, 3, 8)"}, "less than the period of 8"),
        ({"averaging": "plain; 0: stream"}, "rules"),
    ],
)
def test_what_it_cannot_follow_is_refused(how, message):
    model = torch.nn.ParameterList([torch.zeros(4, 3)])
    how = {"topology": "complete", "averaging": "stream", "transport": InMemoryTransport(4), **how}
    with pytest.raises(SettingsError, match=message):
        decentralize(torch.optim.SGD(model.parameters()), model=model, **how)


def test_the_simulator_runs_it_with_few_bytes():
    how = {"topology": "complete", "workers": 2, "steps": 120}
    streamed, exact = (simulate("logistic", averaging=name, **how).points for name in ("stream(4)", "plain"))
    assert streamed[-1].loss - exact[-1].loss < 0.05 * (exact[0].loss - exact[-1].loss)
    assert streamed[-1].sent_bytes < exact[-1].sent_bytes / 5


HOSTS = [(0, 1, 2, 3), (0, 0, 1, 1), (0, 1, 1, 1), (0, 0, 0, 0), (0, 1, 1, 2)]


def train_save_and_end(hosts, worker=None):
    training = Training(hosts, optimizer="accumadamw", worker=worker, **WITH_FACTORS).train(4)
    with training.handle.postpone_exchange():
        saved = training.train(1).save()
        shared = training.evaluated()
    weights = training.train(3).load(saved).train(4).weights()
    training.handle.average_parameters(training.model)
    return shared, weights, training.weights()


def train_on_each_layout(worker):
    return [train_save_and_end(hosts, worker) for hosts in HOSTS]


@pytest.mark.processes
@pytest.mark.quick
def test_processes_equal_the_simulator_and_a_machines_workers_stay_together():
    for hosts, *workers in zip(HOSTS, *run(4, train_on_each_layout), strict=True):
        for part, expected in enumerate(train_save_and_end(hosts)):
            found = [torch.cat(rows) for rows in zip(*(worker[part] for worker in workers), strict=True)]
            assert distance(found, expected) < 1e-12, hosts
            first = [hosts.index(host) if part == 1 else 0 for host in hosts]
            assert are_equal(found, [x[first] for x in found]), hosts


def test_catching_up_in_several_messages_changes_no_bit(monkeypatch):
    whole = Training((0, 0, 1), "stream(25, 2)").train(5)
    whole.handle.average_parameters()
    monkeypatch.setattr("hf_decentral.sync.gossip.stream.catch_up._ROUND_BYTES", 2)
    in_parts = Training((0, 0, 1), "stream(25, 2)").train(5)
    lagging = in_parts.shared()
    in_parts.handle.average_parameters()
    assert are_equal(in_parts.weights(), whole.weights()) and not are_equal(lagging, whole.weights())


@pytest.mark.parametrize("written", [np.s_[333], np.s_[:, 333], np.s_[::3, ::5]], ids=str)
def test_any_edited_row_or_column_of_a_large_matrix_is_found_from_a_small_part(written, monkeypatch):
    params = [torch.randn(shape, generator=torch.Generator().manual_seed(0)) for shape in [(768, 768), (9,)]]
    norm, read = torch.linalg.vector_norm, []
    monkeypatch.setattr(
        torch.linalg, "vector_norm", lambda x, **how: read.append(x.numel()) or norm(x, **how)
    )
    edits = EditDetector(params, params[0].device, torch.float32)
    edits.record_weights()
    edits.detect()
    assert not edits.list_edited() and 0 < sum(read) < params[0].numel() / 8
    params[0].data[written] = 0
    edits.detect()
    assert edits.list_edited() == [0]


def test_a_weight_that_is_written_over_the_mean_stays_and_the_others_return():
    training = Training((0, 1)).train(4)
    local = training.weights()
    with training.handle.averaged(training.model):
        training.model[0].data[:, 0] = 0
        written = training.weights()
    assert are_equal(training.weights(), [written[0], *local[1:]])


def test_the_pinned_blocks_of_gpt2_waste_little(monkeypatch):
    sizes = []

    def allocate(shape, dtype, for_gpu):
        sizes.append(shape[0])
        return torch.empty(shape, dtype=dtype, device="meta")

    monkeypatch.setattr(pinned, "allocate_on_host", allocate)
    tensors = [torch.empty(shape, device="meta") for shape in sorted(GPT2_SHAPES, key=math.prod)[::-1]]
    pool = pinned.PinnedPool(sum(x.nbytes for x in tensors))
    assert all(pool.copy(x).shape == x.shape for x in tensors)
    assert all(size.bit_count() == 1 for size in sizes)  # which torch does not round up
    assert sum(sizes) < 1.05 * sum(x.numel() for x in tensors)
