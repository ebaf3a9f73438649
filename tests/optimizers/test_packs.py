"""Packing small tensors changes no result, whatever a script does between two steps."""

import gc
import io
import pickle
import sys
import weakref
from copy import deepcopy

import pytest
import torch
from safetensors.torch import save as save_safetensors
from torch import nn

from hf_decentral import AccumAdam, AccumAdamW, decentralize, gossip
from hf_decentral.optimizers import accum_adam, accum_kernel, accum_members, accum_packs, accum_plan
from hf_decentral.optimizers.accum_rule import MOMENTS
from tests.processes import run

SHAPES = [(16, 16), (16,), (7,), (64, 16), (), (3, 1, 5), (90, 70), (16, 64), (33,), (2, 3, 4, 5)] * 2
STEPS, CHANGED_STEP = 12, 4


class Job:
    """An optimizer with two param groups, and gradients that depend only on the worker and the step."""

    def __init__(self, kind=AccumAdamW, dtype=torch.float32, worker=0, has_one_group=False, **settings):
        draw = torch.Generator().manual_seed(0)
        self.params = [nn.Parameter(torch.randn(shape, generator=draw).to(dtype)) for shape in SHAPES]
        matrices = [p for p in self.params if p.dim() > 1]
        vectors = [p for p in self.params if p.dim() < 2]
        groups = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0, "lr": 0.03}]
        if has_one_group:  # small and large tensors then alternate in gossip's buckets
            groups = [{"params": list(self.params)}]
        self.optimizer = kind(groups, 0.1, weight_decay=0.1, accum=3, **settings)
        self.state = self.optimizer.state
        self.worker = worker

    def set_gradients(self, step):
        draw = torch.Generator().manual_seed(100 * self.worker + step)
        for p in self.params:
            gradient = torch.randn(p.shape, generator=draw)
            p.grad = torch.empty_like(p).copy_(gradient) if p.requires_grad else None

    def train(self, steps):
        for step in steps:
            self.set_gradients(step)
            self.optimizer.step()

    def list_results(self):
        states = [self.optimizer.state[p] for p in self.params]
        tensors = [*self.params, *(tensor for state in states for tensor in state.values())]
        return [tensor.detach().clone() for tensor in tensors]

    def count_packed(self):
        states = [self.optimizer.state[p] for p in self.params]
        moments = [state["exp_avg"] for state in states if state]
        return sum(moment.untyped_storage().nbytes() > moment.nbytes for moment in moments)


def replace_data(job):
    for p in job.params:
        p.data = 0.9 * p.data


def clamp_weights(job):
    for p in job.params:
        p.data.clamp_(-1, 1)


def transpose_weights(job):
    job.params[0].data = job.params[0].data.T


def transpose_a_gradient(job):
    job.params[0].grad = job.params[0].grad.T


def drop_a_gradient(job):
    job.params[3].grad = None


def replace_a_moment(job):
    job.state[job.params[3]]["exp_avg"] = 0.5 * job.state[job.params[3]]["exp_avg"]


def transpose_a_moment(job):
    job.state[job.params[0]]["exp_avg"] = job.state[job.params[0]]["exp_avg"].T


def replace_a_moments_data(job):
    moment = job.state[job.params[3]]["exp_avg_sq"]
    moment.data = 2 * moment.data


def scale_a_moment_in_place(job):
    job.state[job.params[3]]["exp_avg_sq"].mul_(2)


def delete_a_state(job):
    del job.state[job.params[1]]


def reset_a_step(job):
    job.state[job.params[2]]["step"].zero_()


def reload_the_state(job):
    file = io.BytesIO()
    torch.save(job.optimizer.state_dict(), file)
    job.optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))


def add_a_group(job):
    job.params.append(nn.Parameter(torch.ones(5)))
    job.optimizer.add_param_group({"params": job.params[-1:]})


def move_to_another_group(job):
    first, second = job.optimizer.param_groups
    second["params"].insert(0, first["params"].pop())


def change_the_rate(job):
    job.optimizer.param_groups[-1]["lr"] *= 0.7


def freeze(job):
    job.params[7].requires_grad_(False)
    job.params[7].grad = None


def tie(job):
    job.params[10].data = job.params[0].data


def overlap(job):
    job.params[1].data = job.params[0].data[3]


def prune_rows(job):
    p = job.params[3]
    for tensor in (p, p.grad, *(job.state[p][name] for name in MOMENTS)):
        tensor.data = tensor.data[:40]


def convert_to_float64(job):
    for p in job.params:
        p.data = p.data.double()
        p.grad = p.grad.double()
    job.optimizer.load_state_dict(job.optimizer.state_dict())


REPEATED = [
    replace_data, clamp_weights, transpose_a_gradient, drop_a_gradient, replace_a_moment, change_the_rate,
    reload_the_state,
]  # fmt: skip
ONCE = [
    *REPEATED, transpose_weights, transpose_a_moment, replace_a_moments_data, scale_a_moment_in_place,
    delete_a_state, reset_a_step, add_a_group, move_to_another_group, freeze, tie, overlap,
    prune_rows, convert_to_float64,
]  # fmt: skip
HABITS = [(habit, "once") for habit in ONCE] + [(habit, "always") for habit in REPEATED]


def train_with_habit(job, habit, when):
    for step in range(STEPS):
        job.set_gradients(step)
        if step == CHANGED_STEP or (step > CHANGED_STEP and when == "always"):
            habit(job)
        job.optimizer.step()
    return job.list_results()


def train_with_and_without_packs(train):
    packed = train()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(accum_members.MAX_ELEMENTS, "cpu", 0)
        return packed, train()


@pytest.mark.parametrize("horizon", ["windows", "short"])
@pytest.mark.parametrize(("habit", "when"), HABITS)
def test_a_scripts_habit_gives_the_same_bits(habit, when, horizon):
    results = train_with_and_without_packs(lambda: train_with_habit(Job(horizon=horizon), habit, when))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
@pytest.mark.parametrize("eps", [1e-8, 0.0])
def test_several_batches_with_an_l2_penalty_give_the_same_bits(dtype, eps, monkeypatch):
    monkeypatch.setitem(accum_packs.SCRATCH_BYTES, "cpu", 1 << 14)
    results = train_with_and_without_packs(
        lambda: train_with_habit(Job(AccumAdam, dtype, eps=eps, horizon="short"), clamp_weights, "always")
    )
    torch.testing.assert_close(*results, rtol=0, atol=0)


GOSSIP = {
    "one bucket": {"topology": "complete"},
    "many buckets": {"topology": "complete", "bucket_mb": 0.004},
    "idle rounds": {"topology": "every(2, complete)", "bucket_mb": 0.004},
    "gaps": {"topology": "every(2, complete)"},
    "quantized": {"topology": "complete", "averaging": "int8"},
    "streamed": {"topology": "complete", "averaging": "stream(3, 1)"},
}
GOSSIP_CASES = [(name, clamp_weights, "always") for name in GOSSIP]
GOSSIP_CASES += [
    (name, habit, when)
    for name in ("many buckets", "gaps")
    for habit, when in HABITS
    if habit not in (overlap, prune_rows) and (name, habit) != ("gaps", move_to_another_group)
]


def gossip_with_habits(rank):
    def train(name, habit, when):
        accum_kernel.MIN_ELEMENTS["cpu"] = 200 if name == "gaps" else 1 << 15
        job = Job(worker=rank, horizon="short", has_one_group=name == "gaps")
        decentralize(job.optimizer, hosts=(0, 1), **GOSSIP[name])
        results = train_with_habit(job, habit, when)
        packed.append(job.count_packed())
        handle = gossip(job.optimizer)
        if name != "streamed":
            results += [
                bucket.flat_copy.clone() for bucket in handle.wait_and_get_buckets()
            ]  # with their padding
        handle.remove()
        return results

    packed = []
    results = [train_with_and_without_packs(lambda case=case: train(*case)) for case in GOSSIP_CASES]
    return results, packed[: 2 * len(GOSSIP)]


@pytest.mark.exhaustive
@pytest.mark.processes
def test_gossip_gives_the_same_bits_and_sends_the_same_buckets():
    for results, packed in run(2, gossip_with_habits):
        assert min(packed[::2]) >= 10 and max(packed[1::2]) == 0
        for case, pair in zip(GOSSIP_CASES, results, strict=True):
            torch.testing.assert_close(*pair, rtol=0, atol=0, msg=str(case))


def gossip_with_the_compiled_kernel(rank):
    from torch._inductor import config

    def train():
        job = Job(worker=rank, has_one_group=True, fused=True)
        decentralize(job.optimizer, "complete")
        results = train_with_habit(job, clamp_weights, "always")
        packed.append(job.count_packed())
        gossip(job.optimizer).remove()
        return results

    packed = []
    accum_kernel.MIN_ELEMENTS["cpu"] = 200
    with config.patch({"cpp.vec_isa_ok": True, "cpp.simdlen": 256, "compile_threads": 1}):
        return train_with_and_without_packs(train), packed, dict(accum_kernel.failures)


@pytest.mark.exhaustive
@pytest.mark.needs("g++")
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_the_compiled_kernel_gives_the_same_bits_across_gaps():
    for results, packed, failures in run(2, gossip_with_the_compiled_kernel, timeout=850):
        assert packed[0] >= 16 and packed[1] == 0 and not failures
        torch.testing.assert_close(*results, rtol=0, atol=0)


def test_the_compiled_kernel_gets_the_same_elements_as_without_packs(monkeypatch):
    def count_elements(rule, parts):
        elements.append(sum(part.parameter.numel() for part in parts))
        return False

    def train():
        elements.clear()
        job = Job(fused=True)
        job.train(range(4))
        return sum(elements)

    elements = []
    monkeypatch.setitem(accum_kernel.MIN_ELEMENTS, "cpu", 100)
    monkeypatch.setattr(accum_adam, "try_compiled_step", count_elements)
    assert train_with_and_without_packs(train) == (4 * 2 * (256 + 1024 + 6300 + 1024 + 120),) * 2


def test_a_script_keeps_the_state_tensors_that_it_holds():
    job = Job()
    job.train(range(1))
    held = dict(job.state[job.params[0]])
    job.train(range(1, 4))
    assert job.count_packed() == 18
    assert all(held[name] is tensor for name, tensor in job.state[job.params[0]].items())


def test_autograd_notices_a_packed_step_between_forward_and_backward():
    job = Job()
    job.train(range(3))
    loss = job.params[0].square().sum()
    job.train(range(3, 4))
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_a_state_in_the_scripts_own_buffer_stays_there():
    job = Job()
    job.train(range(1))
    buffer = torch.zeros(2, 16, 16)
    job.state[job.params[0]]["exp_avg"] = buffer[1]
    job.train(range(1, 5))
    assert buffer[1].any() and torch.equal(buffer[1], job.state[job.params[0]]["exp_avg"])


@pytest.mark.parametrize("save", [AccumAdamW.state_dict, pickle.dumps, deepcopy])
def test_saved_tensors_share_no_memory(save):
    job = Job()
    job.train(range(3))
    save(job.optimizer)
    assert job.count_packed() == 0
    save_safetensors({f"{id(p)} {name}": x for p in job.params for name, x in job.state[p].items()})
    job.train(range(3, 8))
    assert job.count_packed() == 18


def test_a_save_in_the_middle_of_a_step_loses_nothing(monkeypatch):
    """A script's signal handler may save at any time."""
    expected = train_with_habit(Job(), clamp_weights, "once")
    job = Job()
    run_kernels = accum_adam._update_contiguous_operands

    def save_and_run(*args, **kwargs):
        job.optimizer.state_dict()
        run_kernels(*args, **kwargs)

    monkeypatch.setattr(accum_adam, "_update_contiguous_operands", save_and_run)
    torch.testing.assert_close(train_with_habit(job, clamp_weights, "once"), expected, rtol=0, atol=0)


@pytest.mark.parametrize("how", ["clear", "replace", "data"])
def test_a_script_that_moves_the_state_away_frees_its_memory(how):
    job = Job()
    job.train(range(3))
    storages = [weakref.ref(job.state[job.params[0]][name].untyped_storage()) for name in MOMENTS]
    for state in job.state.values():
        for name in MOMENTS:
            if how == "data":
                state[name].data = state[name].clone()
            elif how == "replace":
                state[name] = state[name].clone()
    if how == "clear":
        del state
        job.state.clear()
    gc.collect()
    assert all(storage() is None for storage in storages)


def test_changing_gradients_leave_no_outdated_pack_and_cause_little_packing(monkeypatch):
    def record(packs):
        packings.append(len(packs))
        return accum_packs.divide_into_batches(packs)

    packings = []
    monkeypatch.setattr(accum_plan, "divide_into_batches", record)
    job = Job()
    job.train(range(1))
    for step in range(60):
        job.set_gradients(step)
        job.params[step // 3].grad = None
        job.optimizer.step()
    assert len(packings) == 2 and job.count_packed() == 0


def count_calls_in_a_step(tensors):
    params = [nn.Parameter(torch.ones(32)) for _ in range(tensors)]
    optimizer = AccumAdamW(params, horizon="short")
    for p in params:
        p.grad = torch.ones(32)
    optimizer.step()
    optimizer.step()
    files = []
    sys.setprofile(
        lambda frame, event, _: files.append(frame.f_code.co_filename) if event == "call" else None
    )
    try:
        optimizer.step()
    finally:
        sys.setprofile(None)
    return sum("/hf_decentral/optimizers/" in file for file in files)


def test_more_small_tensors_take_no_more_python_calls():
    assert count_calls_in_a_step(200) == count_calls_in_a_step(2)
