"""The look-ahead against its definition in float64, with many optimizers and ways to call them."""

import copy

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.optim import LBFGS, SGD, Adafactor, AdamW, Muon
from transformers.optimization import Adafactor as TransformersAdafactor

from hf_decentral import AccumAdamW
from hf_decentral.errors import SettingsError
from hf_decentral.sync.allreduce import list_updates
from hf_decentral.sync.allreduce.look_ahead import OFFSET, LookAhead
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.utils.log import warn_once
from tests.operations import Operations

ROWS = torch.randn(16, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Subclass(AdamW):
    def step(self, closure=None):
        return super().step(closure)


class Wrapper(torch.optim.Optimizer):
    """Shares the groups and state of an inner optimizer; both have hooks."""

    def __init__(self, params):
        self.inner = AdamW(params, 0.02)
        super().__init__(self.inner.param_groups, {})
        self.state = self.inner.state

    def step(self):
        self.inner.step()


OPTIMIZERS = {
    "SGD": lambda params: SGD(params, 0.05),
    "SGD with momentum": lambda params: SGD(params, 0.05, momentum=0.9, weight_decay=0.1),
    "AdamW": lambda params: AdamW(params, 0.02, weight_decay=0.1),
    "AccumAdamW": lambda params: AccumAdamW(params, 0.02),
    "Muon": lambda params: Muon(params, 0.02),
    "Adafactor": lambda params: Adafactor(params, 0.05),
    "transformers' Adafactor": lambda params: TransformersAdafactor(params, 0.05, relative_step=False),
    "subclass": lambda params: Subclass(params, 0.02),
    "wrapper": Wrapper,
}


def make(name="AdamW", share=0.5, dtype=torch.float64):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(6, 8, bias=False), nn.Tanh(), nn.Linear(8, 2, bias=False)).to(dtype)
    optimizer = (OPTIMIZERS[name] if isinstance(name, str) else name)(list(model.parameters()))
    if share:
        LookAhead(optimizer, share)
    return model, optimizer


def compute_loss(model):
    rows = ROWS.to(model[0].weight)
    return (model(rows) - rows[:, :2]).square().mean()


def backward(model):
    model.zero_grad()
    (loss := compute_loss(model)).backward()
    return loss


def train(model, optimizer, steps):
    for _ in range(steps):
        backward(model)
        optimizer.step()
    return weights(model)


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def follow_definition(name, share, steps):
    """Return the point ahead, from one model for the iterate and another for the gradients."""
    (iterate, optimizer), (ahead, _) = make(name, 0), make(name, 0)
    for _ in range(steps):
        backward(ahead)
        for x, p in zip(iterate.parameters(), ahead.parameters(), strict=True):
            x.grad = p.grad
        before = weights(iterate)
        optimizer.step()
        nn.utils.vector_to_parameters((1 + share) * weights(iterate) - share * before, ahead.parameters())
    return weights(ahead)


@pytest.mark.parametrize("share", [0.3, 0.5])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_it_follows_its_definition(name, share):
    model, optimizer = make(name, share)
    if name == "wrapper":
        LookAhead(optimizer.inner, share)
    start = compute_loss(model)
    torch.testing.assert_close(
        train(model, optimizer, 12), follow_definition(name, share, 12), rtol=0, atol=1e-12
    )
    assert compute_loss(model) < start


def test_bf16_weights_do_not_drift_from_the_iterate():
    gradients = torch.randn(300, 512, generator=torch.Generator().manual_seed(0)).bfloat16() + 0.3
    plain, ahead = (nn.Parameter(torch.linspace(2, 8, 512).bfloat16()) for _ in range(2))
    optimizers = SGD([plain], 0.01), SGD([ahead], 0.01)
    LookAhead(optimizers[1], 0.5)
    for plain.grad in gradients:
        ahead.grad = plain.grad
        for optimizer in optimizers:
            optimizer.step()
    assert torch.equal(ahead - optimizers[1].state[ahead][OFFSET], plain) and not torch.equal(ahead, plain)


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_the_scaler_skips_changes_nothing(fused):
    def run(overflows):
        model, optimizer = make(lambda params: AdamW(params, 0.02, fused=fused), dtype=torch.float32)
        scaler = torch.amp.GradScaler("cpu")
        for overflow in overflows:
            before = weights(model)
            model.zero_grad()
            scaler.scale(compute_loss(model) * (torch.inf if overflow else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            assert torch.equal(weights(model), before) == bool(overflow)
        return weights(model)

    assert torch.equal(run([1, 0, 0, 1, 1, 0]), run([0, 0, 0]))
    torch.testing.assert_close(run([0, 0, 0]), follow_definition(lambda p: AdamW(p, 0.02), 0.5, 3).float())


@pytest.mark.parametrize("found_inf", [None, torch.zeros((), device="meta")])
def test_no_value_is_read_from_the_device(found_inf):
    p = nn.Parameter(torch.empty(3, 3, device="meta"))  # reading a meta tensor raises
    p.grad, optimizer = torch.empty_like(p), SGD([p], 0.1)
    LookAhead(optimizer, 0.5)
    optimizer.register_step_pre_hook(lambda *_: setattr(optimizer, "found_inf", None))
    optimizer.found_inf = found_inf
    optimizer.step()
    assert optimizer.state[p][OFFSET].is_meta


def test_a_parameter_without_a_gradient_stays_and_can_start_late():
    model, optimizer = make()
    for frozen in (model[0], model[2]):
        model.requires_grad_(True)
        before = weights(frozen.requires_grad_(False))
        train(model, optimizer, 2)
        assert torch.equal(weights(frozen), before)
    assert all(state.keys() >= {OFFSET, "exp_avg"} for state in optimizer.state.values())


def test_a_write_to_the_weights_moves_the_iterate_with_it():
    model, optimizer = make("SGD")
    train(model, optimizer, 3)
    p = model[0].weight
    iterate = p.detach().clamp_(-0.1, 0.1) - optimizer.state[p][OFFSET]
    train(model, optimizer, 1)
    torch.testing.assert_close(p, iterate - 1.5 * 0.05 * p.grad)


def test_an_earlier_hook_of_the_user_has_the_last_word():
    model, optimizer = make(share=0)
    optimizer.register_step_post_hook(lambda *_: model[0].weight.data[0].zero_())
    LookAhead(optimizer, 0.5)
    train(model, optimizer, 3)
    assert not model[0].weight[0].any()


def test_a_later_hook_of_the_user_reads_and_writes_the_point_ahead():
    def halve(model):
        model[0].weight.data.mul_(0.5)
        model[2].weight.grad = None

    (model, optimizer), (other, plain) = make(), make()
    optimizer.register_step_pre_hook(lambda *_: halve(model))
    for _ in range(3):
        backward(other)
        halve(other)
        plain.step()
    assert torch.equal(train(model, optimizer, 3), weights(other))
    optimizer.load_state_dict(optimizer.state_dict())  # AdamW refuses a state that has only an offset


@pytest.mark.parametrize("fused", [False, True])
def test_an_infinite_weight_stays_infinite(fused):
    p = nn.Parameter(torch.tensor([0, 1, -torch.inf]))
    optimizer, scaler = AdamW([p], 0.1, fused=fused), torch.amp.GradScaler("cpu")
    LookAhead(optimizer, 0.5)
    for factor in (1, torch.inf, 1):
        optimizer.zero_grad()
        scaler.scale(p.softmax(0)[0] * factor).backward()
        scaler.step(optimizer)
        scaler.update()
    assert p[0] < -0.2 and p[2] == -torch.inf


def test_a_second_look_ahead_replaces_the_first():
    model, optimizer = make(share=0.3)
    LookAhead(optimizer, 0.5)
    assert torch.equal(train(model, optimizer, 4), train(*make(), 4))


@pytest.mark.parametrize(("setting", "warns"), [(None, False), (0.5, True)])
def test_the_scripts_own_look_ahead_stays_in_every_run(setting, warns, caplog):
    warn_once.cache_clear()
    model, optimizer = make(share=0.3)
    for _ in range(2):
        handler = AllReduceHandler(SyncConfig(1, "int1", look_ahead=setting))
        handler.prepare_optimizer(optimizer, [model])
        train(model, optimizer, 2)
    assert torch.equal(weights(model), train(*make(share=0.3), 4))
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert any("0.3" in warning for warning in warnings) == warns


@pytest.mark.filterwarnings("ignore:.*duplicate parameters")
def test_a_parameter_that_is_listed_twice_keeps_its_offset():
    def twice(params):
        return SGD([*params, params[0]], 0.05)

    torch.testing.assert_close(train(*make(twice), 4), follow_definition(twice, 0.5, 4), rtol=0, atol=1e-12)


@pytest.mark.parametrize("averaging", ["plain", "int1"])  # one worker does not look ahead in either
def test_a_run_without_look_ahead_passes_no_old_offsets_on(averaging):
    (model, optimizer), (again, fresh) = make(), make(share=0)
    train(model, optimizer, 2)
    handler = AllReduceHandler(SyncConfig(1, averaging))
    handler.prepare_optimizer(fresh, [again])
    fresh.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    train(again, fresh, 1)
    assert [set(state) for state in fresh.state.values()] == [{"step", "exp_avg", "exp_avg_sq"}] * 2


@pytest.mark.parametrize("name", ["SGD", "AdamW", "Adafactor"])
@pytest.mark.parametrize(("saved", "loaded"), [(0.5, 0.5), (0, 0.5), (0.5, 0)])
def test_states_load_with_or_without_offsets(name, saved, loaded):
    (model, optimizer), (again, fresh) = make(name, saved), make(name, loaded)
    before = train(model, optimizer, 3)
    again.load_state_dict(model.state_dict())
    fresh.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    whole, resumed = train(model, optimizer, 1), train(again, fresh, 1)
    assert torch.equal(whole, resumed) == (saved == loaded)
    if not saved:
        torch.testing.assert_close(resumed - before, 1.5 * (whole - before))


def test_distributed_checkpoints_need_no_offsets_and_keep_those_that_they_get():
    (model, optimizer), (again, fresh) = make(), make()
    assert all(OFFSET not in own for own in get_optimizer_state_dict(again, fresh)["state"].values())
    train(model, optimizer, 2)
    again.load_state_dict(model.state_dict())
    set_optimizer_state_dict(again, fresh, copy.deepcopy(get_optimizer_state_dict(model, optimizer)))
    assert torch.equal(train(model, optimizer, 2), train(again, fresh, 2))


def test_a_closure_sees_the_point_ahead():
    (model, optimizer), expected = make(), train(*make(), 4)
    for _ in range(2):
        loss = compute_loss(model)
        assert optimizer.step(lambda: backward(model)) == loss
        optimizer.step(closure=lambda: backward(model))
    assert torch.equal(weights(model), expected)


class ScheduleFree(AdamW):
    train = eval = None


@pytest.mark.parametrize("kind", [LBFGS, ScheduleFree, Subclass])
def test_optimizers_with_points_of_their_own_are_left_alone(kind, caplog):
    warn_once.cache_clear()
    runs = make(kind), make(kind, 0)
    for model, optimizer in runs:
        optimizer.step(lambda model=model: backward(model))
    assert torch.equal(*(weights(model) for model, _ in runs)) and kind.__name__ in caplog.text


def test_a_share_out_of_range_is_refused():
    with pytest.raises(SettingsError, match=r"1\.5"):
        make(share=1.5)


@pytest.mark.parametrize("rate", [0.0, torch.tensor(0.0)])
def test_a_step_at_rate_0_moves_no_weight(rate):
    model, optimizer = make()
    train(model, optimizer, 3)
    model[2].weight.data.zero_()
    optimizer.param_groups[0]["lr"] = rate
    assert torch.equal(weights(model), train(model, optimizer, 1))


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("name", "key"), [("AdamW", "exp_avg"), ("SGD with momentum", "momentum_buffer")])
def test_a_reset_of_the_momentum_resets_the_offset(name, key, resumes):
    def run(resets):
        model, optimizer = make(name)
        train(model, optimizer, 3)
        backward(model)
        p = model[2].weight
        for tensor in (p.data, p.grad, optimizer.state[p][key]) if resets else ():
            tensor[0] = 0
        if resumes:
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        optimizer.step()
        return p

    assert not run(True)[0].any() and torch.equal(run(True)[1], run(False)[1])


def test_a_step_that_may_constrain_the_weights_is_pointed_out(caplog):
    warn_once.cache_clear()
    train(*make("subclass"), 1)
    assert "Subclass.step()" in caplog.text


@pytest.mark.parametrize(("taken", "kernels"), [(None, 8), (torch.ones((), dtype=bool, device="meta"), 17)])
def test_kernels_do_not_grow_with_the_number_of_tensors(taken, kernels):
    params, buffers = ([torch.empty(128, 128, device="meta") for _ in range(148)] for _ in range(2))
    with Operations() as operations:
        list_updates.subtract_offsets(params, buffers, taken)
        list_updates.extrapolate(params, buffers, taken, 0.5, returns=False)
    assert operations.total == kernels
    assert "_foreach_addcmul_" not in operations.counts  # with scalar tensors it loops


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("taken", [None, torch.tensor(True)])
def test_packed_tensors_get_the_bits_of_single_ones(taken, dtype):
    torch.manual_seed(0)
    shapes = [(), (0,), (7, 5), (200, 100), (33,), (90, 101), (91, 99), (3,)]
    params, buffers = ([torch.randn(shape).to(dtype).t() for shape in shapes] for _ in range(2))
    iterates = [p - offset for p, offset in zip(params, buffers, strict=True)]
    list_updates.subtract_offsets(params, buffers, taken)
    for p in params:
        p.mul_(0.9)
    list_updates.extrapolate(params, buffers, taken, 0.5, returns=False)
    for x, p, offset in zip(iterates, params, buffers, strict=True):
        assert torch.equal(offset, x.lerp(0.9 * x, 1.5) - 0.9 * x) and torch.equal(p, 0.9 * x + offset)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_subtracting_an_offset_and_adding_it_again_are_exact(dtype):
    seed = torch.Generator().manual_seed(0)
    before, p = (torch.randn(2, 100_000, generator=seed) * 10 ** torch.randn(2, 100_000, generator=seed)).to(
        dtype
    )
    list_updates.extrapolate([p], [offset := before], None, 1.0, returns=False)
    assert torch.equal((p - offset).double(), p.double() - offset.double())
