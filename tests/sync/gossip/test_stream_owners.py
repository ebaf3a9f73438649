"""Streamed gossip on three or more machines: the owners, their residuals, and AccumAdam's outer step."""

import math
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_decentral import AccumAdamW
from hf_decentral.sync.gossip.attach import restore_plan
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.stream.rule import (
    Turns,
    assign_owners,
    count_message_bytes,
    list_chunks,
    split_by_owner,
)
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from tests.streamed import skip_warm_up
from tests.sync.gossip.streaming import (
    GPT2_SHAPES,
    LARGER_SHAPES,
    LR,
    Training,
    are_equal,
    assert_follows,
    distance,
    find_destination,
    follow_rule,
    means,
)

FOUR = (0, 1, 2, 3)
OUTER_LR = 1.5
WARM_UP = 10  # steps, which are two periods
EPS = 4.0  # so that a period changes the weights little, as in a fine-tune


def without_moments(params):
    """Return an AccumAdam whose direction is g / (|g| + EPS)."""
    return AccumAdamW(params, LR, betas=(0.0, 0.0), eps=EPS, weight_decay=0.0)


def make(averaging="stream(5, 3)", optimizer=without_moments, **how):
    return Training(FOUR, averaging, optimizer, shapes=LARGER_SHAPES, **how)


def use_ssh(monkeypatch):
    monkeypatch.setattr("hf_decentral.sync.gossip.stream.machines.is_tunnelled", lambda: True)


def send_without_updates(training, steps):
    training.optimizer.zero_grad()
    for _ in range(steps):
        training.optimizer.step()
    return training


def measure_scale(training):
    """Return the length of a step over the learning rate's, from the elements that no fragment changes."""
    before = []  # read after gossip's hook, in which a new outer learning rate moves the weights
    with training.optimizer.register_step_pre_hook(lambda *_: before.extend(training.weights())):
        after, g = training.train(1).weights()[0], training.model[0].grad
    return round(float(((before[0] - after) * (g.abs() + EPS) / g).median()) / LR, 6)


@pytest.mark.parametrize("owners", [4, 1], ids=["direct", "ssh"])
def test_accumadam_takes_shorter_steps_and_their_mean_is_lengthened(owners, monkeypatch):
    if owners == 1:
        use_ssh(monkeypatch)
    rule = FOUR, StreamSchedule(5, 3), 40, LARGER_SHAPES, owners
    training = make().train(40)
    assert_follows(training, *follow_rule(*rule, lambda g: g / (g.abs() + EPS), OUTER_LR))
    assert training.optimizer.param_groups[0]["lr"] == LR


@skip_warm_up
def test_accumadam_takes_whole_steps_on_two_machines_and_after_the_stream():
    assert measure_scale(Training((0, 1), "stream(9, 3)", without_moments)) == 1
    training = make().train(3)
    training.handle.remove()
    assert measure_scale(training) == 1


@pytest.mark.parametrize("machines", [3, 4, 8, 16])
def test_a_machine_sends_less_than_two_messages(machines):
    two, more = (
        Training(tuple(range(count)), "stream(4, 3)", shapes=[(256, 128)]).train(4) for count in (2, machines)
    )
    one_message, sent = (-each.handle.sent_bytes + each.train(4).handle.sent_bytes for each in (two, more))
    assert one_message < sent < 2 * one_message


@pytest.mark.parametrize("machines", [3, 4, 8])
def test_the_owners_of_gpt2_get_equal_parts_in_every_step(machines):
    even = count_message_bytes(list_chunks(GPT2_SHAPES)) / 40 / machines
    turns = Turns(GPT2_SHAPES, StreamSchedule(40, 3), machines)
    for step in range(40):
        for part in split_by_owner(turns.get_fragment(step), machines):
            assert 0.85 * even < count_message_bytes(part) < 1.1 * even


@settings(max_examples=60)
@given(
    st.lists(st.lists(st.integers(0, 40), max_size=3), min_size=1, max_size=5),
    st.integers(1, 9),
    st.integers(1, 8),
)
def test_a_period_sends_every_row_once_to_an_owner_that_no_schedule_changes(shapes, period, owners):
    def list_rows(fragments):
        chunks = [chunk for fragment in fragments for chunk in fragment]
        return sorted((c.parameter, c.first_row + r, c.owner) for c in chunks for r in range(c.rows))

    sent = list_rows(map(Turns(shapes, StreamSchedule(period, 1), owners).get_fragment, range(period)))
    assert sent == list_rows(assign_owners(list_chunks(shapes), owners))
    assert len(sent) == sum(math.prod(shape[:1]) for shape in shapes if math.prod(shape))


def change_schedule(training):
    shared = training.handle.exchange.release_model()
    restore_plan(training.optimizer, "complete", "stream(4, 2)", hosts=FOUR)
    training.handle.exchange.continue_from(shared)


def accept_a_preview(training):
    training.evaluated()
    assert training.handle.exchange.model.preview is not None
    training.handle.catch_up()


EVENTS = {
    "nothing": lambda training: None,
    "discard": lambda training: training.handle.discard_exchange(),
    "catch up": lambda training: training.handle.catch_up(),
    "preview": accept_a_preview,
    "another schedule": change_schedule,
}


@pytest.mark.ci_cells("nothing")
@pytest.mark.slow
@pytest.mark.parametrize("event", EVENTS)
def test_no_progress_is_lost(event):
    training = send_without_updates(make(), WARM_UP).train(7)
    destination = find_destination(training, OUTER_LR)
    lag = distance(means(training.shared()), destination)
    EVENTS[event](training)
    assert distance(find_destination(training, OUTER_LR), destination) < 1e-12
    assert distance(means(send_without_updates(training, 150).shared()), destination) < 0.1 * lag


@pytest.mark.slow
@pytest.mark.parametrize(
    ("period", "start", "loads_other_weights", "last_lr"),
    [(25, 1000.0, False, OUTER_LR), (5, 0.0, False, 1.0), (5, 1000.0, True, OUTER_LR)],
    ids=["the scaling begins", "it ends", "it follows a pause"],
)
def test_a_steady_gradient_moves_the_model_by_60_in_60_steps(period, start, loads_other_weights, last_lr):
    optimizer = partial(AccumAdamW, lr=1.0, betas=(0.0, 0.0), eps=1e-12, weight_decay=0.0)
    training = Training((0, 1, 2), f"stream({period}, 3)", optimizer, shapes=[(75, 64)])
    (x,) = training.model
    x.data.fill_(start)
    for step in range(60):
        if loads_other_weights and step == 4:
            x.data.add_(1.0)
            start += 1.0
            training.load(training.save())
        x.grad = torch.ones_like(x)
        training.optimizer.step()
    assert start - float(find_destination(training, last_lr)[0].mean()) == pytest.approx(60, abs=1e-6)
    send_without_updates(training, 2 * period).handle.average_parameters()
    assert start - float(x.detach().mean()) == pytest.approx(60, abs=0.5)


def test_a_run_takes_whole_steps_for_two_periods_also_across_a_resume():
    training = make().load(make().train(WARM_UP - 1).save())
    assert [measure_scale(training), measure_scale(training)] == [1, round(1 / OUTER_LR, 6)]


def test_the_steps_before_auto_has_chosen_are_sent_unscaled_for_two_periods():
    training = make("plain")
    params = training.handle.wait_and_get_buckets().list_deduplicated_params()
    initial = SharedModel(params, training.handle.transport)
    mean = means(training.train(4).weights())
    restore_plan(training.optimizer, "complete", "stream(5, 3)", hosts=FOUR)
    training.handle.exchange.continue_from(initial)
    assert distance(find_destination(send_without_updates(training, WARM_UP), 1.0), mean) < 1e-12


def test_what_a_script_writes_is_not_lengthened_and_whole_steps_follow():
    training = make().train(WARM_UP + 4)
    training.model[0].data.fill_(100.0)
    assert float(send_without_updates(training, 40).weights()[0].mean()) == pytest.approx(100, abs=0.5)
    assert measure_scale(training) == measure_scale(make().load(training.save())) == 1


def test_other_weights_beside_a_saved_optimizer_are_not_lengthened():
    weights, optimizer = make().train(WARM_UP + 4).save()
    weights["0"].fill_(100.0)
    training = send_without_updates(make().load((weights, optimizer)), 60)
    assert float(training.weights()[0].mean()) == pytest.approx(100, abs=0.5)


def test_the_outer_lr_returns_once_the_shared_model_has_followed_other_weights():
    weights, optimizer = make().train(WARM_UP + 4).save()
    weights["0"].mul_(1.01)
    training = make().load((weights, optimizer))
    assert measure_scale(training) == 1
    assert measure_scale(training.train(30)) == round(1 / OUTER_LR, 6)


def test_whole_steps_follow_where_a_period_changes_the_weights_much():
    training = make()
    for p in training.model:
        p.data.mul_(0.02)  # as before pre-training
    assert measure_scale(training.train(14)) == round(1 / OUTER_LR, 6)
    assert measure_scale(training) == 1


@pytest.mark.ci_cells(
    "stream(2, 1)-dtype0-1",
    "stream(2, 1)-dtype1-14",
    "stream(5, 5)-dtype0-14",
    "stream(5, 5)-dtype1-6",
    "stream(6, 3, 3)-dtype0-6",
)
@pytest.mark.parametrize("stop", [1, 6, 14])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("averaging", ["stream(2, 1)", "stream(5, 5)", "stream(6, 3, 3)"])
def test_a_resume_is_exact_with_fragments_on_both_hops(stop, dtype, averaging):
    whole, first, resumed = (make(averaging, "accumadamw", dtype=dtype) for _ in range(3))
    resumed.train(1).load(first.train(stop).save())
    assert are_equal(resumed.evaluated(), first.evaluated())
    for training, steps in ((whole, 18), (resumed, 18 - stop)):
        training.train(steps).handle.average_parameters()
    assert are_equal(resumed.weights(), whole.weights())


@pytest.mark.parametrize("began_large", [False, True])
def test_a_run_keeps_the_size_of_its_chunks_across_a_resume_and_a_new_schedule(began_large, monkeypatch):
    module = "hf_decentral.sync.gossip.stream.rule"
    monkeypatch.setattr(f"{module}._MAX_CHUNK_ELEMENTS", 400)
    monkeypatch.setattr(f"{module}._LARGE_MODEL_ELEMENTS", 0 if began_large else math.inf)
    saved = (whole := make().train(4)).save()
    largest = max(chunk.rows * chunk.columns for chunk in whole.handle.exchange.model.list_chunks())
    assert (largest > 400) == began_large
    change_schedule(whole.train(3))
    monkeypatch.setattr(f"{module}._LARGE_MODEL_ELEMENTS", math.inf if began_large else 0)
    change_schedule(resumed := make().load(saved).train(3))
    assert are_equal(resumed.train(4).weights(), whole.train(4).weights())


def test_a_run_with_direct_connections_resumes_through_ssh(monkeypatch):
    whole = make().train(20)
    saved, before = whole.save(), whole.shared()
    use_ssh(monkeypatch)
    resumed = make().load(saved)
    resumed.evaluated()  # which restores the loaded state
    assert are_equal(resumed.shared(), before)
    assert are_equal(resumed.weights(), whole.weights())
    destination = find_destination(resumed, OUTER_LR)
    assert distance(find_destination(send_without_updates(resumed, 9), OUTER_LR), destination) < 1e-12


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "limit"), [(torch.optim.AdamW, 0.05), (AccumAdamW, 0.2)])
def test_the_shared_model_settles_where_the_machines_converge_within_a_period(kind, limit):
    torch.manual_seed(0)
    training = Training(FOUR, "stream(25, 3)", partial(kind, lr=0.002, weight_decay=0.0), shapes=[(32, 64)])
    (x,) = training.model
    error = 0.01 * torch.randn_like(x[0])
    optimum = x[0].detach() + error
    for _ in range(400):
        x.grad = x.detach() - optimum + 0.01 * torch.randn_like(x)
        training.optimizer.step()
    assert (training.evaluated()[0][0] - optimum).square().sum() < limit * error.square().sum()


@skip_warm_up
def test_bf16_weights_take_the_steps_of_two_machines():
    four, two = (Training(hosts, optimizer="accumadamw", dtype=torch.bfloat16) for hosts in (FOUR, (0, 1)))
    assert are_equal([x[:2] for x in four.train(2).weights()], two.train(2).weights())


def test_a_resume_is_exact_and_a_write_is_found_directly_after_a_change_of_the_schedule():
    change_schedule(whole := make().train(WARM_UP + 7))
    resumed = make("stream(4, 2)").load(whole.save())
    assert are_equal(resumed.train(6).weights(), whole.train(6).weights())
    change_schedule(whole)
    whole.model[0].data.fill_(100.0)
    assert float(send_without_updates(whole, 40).weights()[0].mean()) == pytest.approx(100, abs=0.5)


def test_nan_on_one_machine_reaches_all():
    training = make(optimizer=None).train(2)
    training.model[0].data[2, 5, 5] = math.nan
    assert send_without_updates(training, 8).weights()[0][:, 5, 5].isnan().all()
