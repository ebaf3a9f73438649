"""AccumAdam's compiled kernel and its slices: equal results, and when it is compiled."""

import logging
from collections import defaultdict
from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.overrides import TorchFunctionMode

from hf_decentral import AccumAdam, AccumAdamW, decentralize, gossip
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import accum_adam, accum_kernel
from hf_decentral.sync.replicas.deferred import DeferredAverage
from tests.processes import run
from tests.trainer import runs

SHAPES = (300, 501), (1 << 15,), (7,)  # several slices, the kernel's smallest tensor, and a smaller one
needs_compiler = pytest.mark.needs("g++")  # for torch.compile


def make_params(dtype=torch.float64, shapes=SHAPES):
    draw = torch.Generator().manual_seed(0)
    return [nn.Parameter(torch.randn(shape, generator=draw).to(dtype)) for shape in shapes]


def train(optimizer, steps, worker=0):
    """Step with a changing learning rate, and return the weights."""
    (group,) = optimizer.param_groups
    for step in steps:
        draw = torch.Generator().manual_seed(100 * worker + step)
        group["lr"] = 0.1 / (1 + step)
        for p in group["params"]:
            p.grad = torch.randn(p.shape, generator=draw).to(p.dtype)
        optimizer.step()
        group["params"][0].data.clamp_(-2, 2)  # a script may write between steps
    return [p.detach().clone() for p in group["params"]]


def resume(optimizer, fused):
    """Return a new optimizer with copies of this one's parameters and state."""
    params = [nn.Parameter(p.detach().clone()) for p in optimizer.param_groups[0]["params"]]
    resumed = type(optimizer)(params, fused=fused)
    resumed.load_state_dict(deepcopy(optimizer.state_dict()))
    return resumed


@pytest.fixture
def compiled_steps(monkeypatch):
    """The windows of each step that asks for the kernel, which is then not compiled."""
    asked = []
    monkeypatch.setattr(accum_adam, "try_compiled_step", lambda rule, _: asked.append(rule.window_number))
    return asked


@pytest.mark.parametrize("kind", [AccumAdam, AccumAdamW])
def test_slices_and_layouts_give_the_same_step(kind):
    whole = train(kind(make_params(), accum=3, weight_decay=0.1), range(7))
    with_gaps = [nn.Parameter(torch.stack([p.data, p.data], -1)[..., 0]) for p in make_params()]
    by_formula = train(kind(with_gaps, accum=3, weight_decay=0.1), range(7))
    torch.testing.assert_close(whole, by_formula, rtol=0, atol=1e-12)


@pytest.mark.parametrize("horizon", ["windows", "short"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_an_element_rounds_alike_at_every_position(dtype, horizon):
    (whole,) = make_params(dtype, [(640,)])
    pieces = [nn.Parameter(piece.clone()) for piece in whole.data.split(5)]
    optimizers = [AccumAdamW(params, lr=0.1, accum=2, horizon=horizon) for params in ([whole], pieces)]
    for _ in range(5):
        whole.grad = torch.randn_like(whole)
        for piece, gradient in zip(pieces, whole.grad.split(5), strict=True):
            piece.grad = gradient
        for optimizer in optimizers:
            optimizer.step()
    assert torch.equal(whole, torch.cat(pieces))


class CallRecorder(TorchFunctionMode):
    """Records the arguments of torch's functions, by their names."""

    def __init__(self):
        self.calls = defaultdict(list)

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.calls[function.__name__].append(args)
        return function(*args, **kwargs or {})


@pytest.mark.parametrize("horizon", ["windows", "short"])
def test_small_tensors_take_no_views_one_padding_and_only_the_scratch_they_need(horizon):
    optimizer = AccumAdamW(make_params(shapes=[(8, 8), (3, 5), (7,)] * 5), horizon=horizon)
    with CallRecorder() as recorder:
        train(optimizer, range(1))
    assert not recorder.calls["as_strided"] and len(recorder.calls["pad"]) == 4  # one for each operand
    assert [size for _, size in recorder.calls["new_empty"]] == [2 * 5 * (64 + 15 + 7)]


def test_a_step_follows_weights_that_were_given_other_memory():
    params = make_params()
    optimizer = AccumAdamW(params, accum=2)
    train(optimizer, range(3))
    params[0].data, params[1].data = params[0].data.T.contiguous().T, params[1].data.clone()
    expected = train(AccumAdamW(make_params(), accum=2), range(6))
    torch.testing.assert_close(train(optimizer, range(3, 6)), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", ["exp_avg", "exp_avg_sq", "accum_grad"])
def test_a_step_follows_a_state_that_was_replaced_by_one_of_another_layout(name):
    params = make_params()
    optimizer = AccumAdamW(params, accum=2)
    train(optimizer, range(3))
    state = optimizer.state[params[0]]
    state[name] = state[name].T.contiguous().T
    expected = train(AccumAdamW(make_params(), accum=2), range(6))
    torch.testing.assert_close(train(optimizer, range(3, 6)), expected, rtol=0, atol=1e-12)


def test_a_parameter_gets_the_same_bits_whatever_else_its_group_holds():
    others = make_params(shapes=[(), (0,), (1, 5)]) + make_params(torch.bfloat16, [(7,)])
    alone, among_others = (train(AccumAdamW(make_params() + more), range(5)) for more in ([], others))
    torch.testing.assert_close(among_others[: len(alone)], alone, rtol=0, atol=0)


def test_a_step_between_forward_and_backward_is_noticed():
    (p,) = make_params(shapes=[(64,)])
    loss = (p * p).sum()
    p.grad = torch.ones_like(p)
    AccumAdamW([p]).step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.parametrize(
    ("fused", "declared", "compiles"),
    [(None, 0, False), (None, 10_000, False), (None, 10**6, True), (False, 10**6, False), (True, 0, True)],
)
def test_only_a_long_run_compiles_by_default(compiled_steps, fused, declared, compiles):
    optimizer = AccumAdamW(make_params(), fused=fused)
    optimizer.declare_steps(declared)
    train(deepcopy(optimizer), range(1))
    assert bool(compiled_steps) == compiles


def test_a_run_of_unknown_length_compiles_in_the_same_step_when_resumed(compiled_steps, monkeypatch):
    monkeypatch.setitem(accum_kernel.BREAK_EVEN_UPDATES, "cpu", 4.5 * (300 * 501 + (1 << 15)))
    optimizer = AccumAdamW(make_params(), accum=1)
    train(optimizer, range(3))
    resumed = resume(optimizer, None)
    train(optimizer, range(3, 6))
    train(resumed, range(3, 6))
    assert compiled_steps == [5, 6, 5, 6]


def test_fused_is_no_part_of_a_checkpoint(compiled_steps):
    optimizer = AccumAdamW(make_params(), fused=False)
    train(optimizer, range(1))
    assert "fused" not in optimizer.state_dict()["param_groups"][0]
    optimizer.param_groups[0]["fused"] = True  # as in a state that came from Adam
    train(resume(optimizer, None), range(1, 2))
    assert not compiled_steps


def test_fused_takes_only_truth_values():
    with pytest.raises(SettingsError, match="fused.*'yes'"):
        AccumAdamW(make_params(), fused="yes")


def compile_quickly():
    """Return a context in which Inductor starts no trial programs and no pool of interpreters."""
    from torch._inductor import config

    return config.patch({"cpp.vec_isa_ok": True, "cpp.simdlen": 256, "compile_threads": 1})


class ApproximateArithmetic(TorchFunctionMode):
    """Moves roots and quotients by two units in the last place, in the directions in which they add up."""

    def __init__(self, sign):
        self.directions = {"sqrt": -sign * torch.inf, "div": sign * torch.inf}

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        for _ in range(2 * (function.__name__ in self.directions)):
            result = result.nextafter(result.new_tensor(self.directions[function.__name__]))
        return result


def measure_kernel_error(kernel, is_short, dtype=torch.float32):
    variant = accum_kernel._Variant(torch.device("cpu"), dtype, dtype, True, is_short)
    rule = accum_kernel._CHECKED_RULE._replace(commits=True, is_short=is_short)
    return accum_kernel._measure_kernel_error(partial(kernel, True, variant), variant, rule)


@pytest.mark.parametrize("is_short", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_the_self_check_has_a_margin_for_a_gpus_arithmetic(dtype, is_short):
    def step(sign, *args):
        with ApproximateArithmetic(sign):
            accum_kernel._step(*args)

    assert max(measure_kernel_error(partial(step, sign), is_short, dtype) for sign in (-1, 1)) <= 0.25


@pytest.mark.parametrize("is_short", [False, True])
def test_the_self_check_notices_any_missing_term(is_short):
    def step(missing, commits, variant, scalars, *tensors):
        scalars[missing] = 0
        accum_kernel._step(commits, variant, scalars, *tensors)

    terms = range(15 if is_short else 14)  # the last one is the floor
    assert min(measure_kernel_error(partial(step, missing), is_short) for missing in terms) > 10


def lack_compiler(graph, inputs):
    raise OSError("no compiler\nand a long trace")


@pytest.mark.parametrize(
    ("compiler", "stance", "reason"),
    [
        (lack_compiler, "default", "no compiler"),
        (lack_compiler, "force_eager", "torch.compile is disabled"),
        (lambda graph, inputs: lambda *args: (), "default", "disagrees with eager torch"),
    ],
)
def test_a_failure_to_compile_costs_one_line_and_no_weights(compiler, stance, reason, monkeypatch, caplog):
    monkeypatch.setattr(accum_kernel, "failures", {})
    monkeypatch.setattr(accum_kernel, "_compile_kernels", accum_kernel._compile_kernels.__wrapped__)
    monkeypatch.setattr("torch._inductor.compile", compiler)
    with torch.compiler.set_stance(stance):
        weights = [train(AccumAdamW(make_params(), fused=fused), range(5)) for fused in (True, False)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    (line,) = (record.message for record in caplog.records if record.levelno > logging.DEBUG)
    assert reason in line and "\n" not in line


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.slow
@pytest.mark.timeout(900)  # an empty compiler cache on busy cores
@pytest.mark.parametrize("horizon", ["steps", "short"])
def test_the_kernel_compiles_once_and_agrees_with_the_slices(monkeypatch, horizon):
    with compile_quickly():
        train(AccumAdamW(make_params(), horizon=horizon, fused=True), range(1))
    assert not accum_kernel.failures
    with monkeypatch.context() as patch:
        patch.setattr("torch._inductor.compile", lack_compiler)
        for kind in (AccumAdam, AccumAdamW):
            settings = {"accum": 3, "weight_decay": 0.3, "horizon": horizon}
            fused, unfused = (kind(make_params(), fused=on, **settings) for on in (True, False))
            first = [train(optimizer, range(4)) for optimizer in (fused, unfused)]
            assert not torch.equal(first[0][0], first[1][0])  # so the kernel has run
            resumed = [resume(fused, True), resume(fused, False), resume(unfused, True), unfused]
            expected = train(fused, range(4, 8))
            for optimizer, tolerance in zip(resumed, (0, 1e-12, 1e-12, 1e-12), strict=True):
                torch.testing.assert_close(train(optimizer, range(4, 8)), expected, rtol=0, atol=tolerance)
    assert not accum_kernel.failures


@needs_compiler
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_kernel_only_reads_the_message_of_a_pair():
    results = []
    for fused in (True, False):
        p, sent, received = (x.data for x in make_params(shapes=[SHAPES[0]] * 3))
        message, optimizer = received.clone(), AccumAdamW([p], accum=2, fused=fused)
        for step in range(2):
            average = DeferredAverage(p, sent, received.copy_(message), 0.5, True)
            optimizer.set_deferred_averages({id(p): average})
            with compile_quickly():
                train(optimizer, [step])
            assert not fused or torch.equal(received, message)
        results.append([p, sent])
    torch.testing.assert_close(*results, rtol=0, atol=1e-12)


def train_with_gossip(rank):
    """Return, for each dtype, the weights of a fused run, of its resumed twin, and of an unfused run."""
    results = {}
    for dtype in (torch.float32, torch.bfloat16):
        fused, twin, unfused = (
            decentralize(AccumAdamW(make_params(dtype), accum=3, fused=on), "complete")
            for on in (True, True, False)
        )
        with compile_quickly():
            halfway = train(fused, range(4), rank)
        for p, saved in zip(twin.param_groups[0]["params"], halfway, strict=True):
            p.data.copy_(saved)
        twin.load_state_dict(deepcopy(fused.state_dict()))
        plans = [(fused, range(4, 7)), (twin, range(4, 7)), (unfused, range(7))]
        results[dtype] = [train(optimizer, steps, rank) for optimizer, steps in plans]
        for optimizer, _ in plans:
            gossip(optimizer).remove()
    return results, list(accum_kernel.failures.values()), accum_kernel._compile_kernels.cache_info().currsize


def train_with_fsdp(rank, workers, fused):
    """Return a layer's weights after training, and the kernel's elements in each step."""
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (workers, 2 // workers), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(nn.Linear(256, 301), mesh=mesh["shard"])
    optimizer = AccumAdamW(model.parameters(), lr=0.01, accum=2, fused=fused)
    decentralize(optimizer, "complete", model=model, mesh=mesh["replicate"])
    elements = []

    def count_elements(rule, parts):
        has_run = accum_kernel.try_compiled_step(rule, parts)
        elements.append(has_run * sum(part.parameter.numel() for part in parts))
        return has_run

    with compile_quickly(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(accum_adam, "try_compiled_step", count_elements)
        for step in range(3):
            x = torch.randn(4, 256, generator=torch.Generator().manual_seed(10 * step + rank))
            model(x).sum().backward()  # its gradients do not depend on how the weights are rounded
            optimizer.step()
            optimizer.zero_grad()
    gossip(optimizer).remove()
    return model.weight.full_tensor().detach(), elements


def train_in_all_ways(rank):
    with_gossip = train_with_gossip(rank)
    with_fsdp = {workers: [train_with_fsdp(rank, workers, on) for on in (True, False)] for workers in (1, 2)}
    return with_gossip, with_fsdp


@pytest.fixture(scope="module")
def two_processes():
    return run(2, train_in_all_ways, timeout=850)


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("workers", "rows"), [(1, (151, 150)), (2, (301, 301))], ids=["shards", "gossip"])
def test_the_kernel_updates_the_shards_of_fsdp2(two_processes, workers, rows):
    for rank, (_, results) in enumerate(two_processes):
        (fused, elements), (unfused, _) = results[workers]
        assert elements == [256 * rows[rank]] * 3
        torch.testing.assert_close(fused, unfused, rtol=0, atol=1e-6)


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_the_kernel_averages_and_resumes_exactly_under_gossip(two_processes):
    for (results, failures, kernels), _ in two_processes:
        assert (failures, kernels) == ([], 2)
        for dtype, (fused, resumed, unfused) in results.items():
            torch.testing.assert_close(resumed, fused, rtol=0, atol=0)
            torch.testing.assert_close(unfused, fused, rtol=0, atol=32 * torch.finfo(dtype).eps)


@pytest.mark.parametrize(
    ("optim_args", "steps", "compiles"), [("", 2, False), ("", 3, True), ("fused=False", 3, False)]
)
def test_a_trainer_declares_its_length(compiled_steps, monkeypatch, tmp_path, optim_args, steps, compiles):
    trainer = runs.trainer(tmp_path, optim="accumadam", optim_args=optim_args, max_steps=steps)
    elements = sum(p.numel() for p in trainer.model.parameters())
    monkeypatch.setitem(accum_kernel.MIN_ELEMENTS, "cpu", 1)
    monkeypatch.setitem(accum_kernel.BREAK_EVEN_UPDATES, "cpu", 2.5 * elements)
    trainer.train()
    assert len(compiled_steps) == compiles * steps * len(trainer.optimizer.param_groups)
