"""The setting ``look_ahead`` in Accelerate loops, the Trainer and unmodified scripts."""

import copy
import os
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from hf_decentral.sync.allreduce.look_ahead import OFFSET, PENDING, LookAhead
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs

INT1 = {"topology": "allreduce", "averaging": "int1", "hosts": "1,1"}


@pytest.mark.parametrize("value", [-0.1, 1.5, "nan", True, "half"])
def test_values_outside_0_to_1_are_refused(value):
    with pytest.raises(SettingsError, match=str(value)):
        resolve_settings({"look_ahead": value}, {})


def test_0_is_a_value_in_every_source():
    assert resolve_settings({}, {"DECENTRAL_LOOK_AHEAD": "0"}).look_ahead == 0
    assert resolve_settings({"look_ahead": 0}, {"DECENTRAL_LOOK_AHEAD": "0.5"}).look_ahead == 0


def measure_share(model, optimizer, step):
    """Return how far ahead the gradient after ``step()`` is taken, as a share of the iterate's move in it."""
    p = next(p for p in model.parameters() if p.requires_grad)
    before = p.detach() - optimizer.state.get(p, {}).get(OFFSET, 0)
    step()
    state = optimizer.state.get(p, {})
    offset = state.get(OFFSET, state.get(PENDING, torch.zeros(())))
    return round(float(offset.norm() / (p.detach() - state.get(OFFSET, 0) - before).norm()), 2)


def measure_loop(**settings):
    r = loops.Run(**INT1 | settings)
    return [measure_share(r.model, r.optimizer, lambda: r.train(1)) for _ in range(3)]


def check_loops(rank):
    assert measure_loop() == [0.5] * 3
    assert measure_loop(look_ahead=0) == measure_loop(hosts=1) == measure_loop(averaging="int4") == [0] * 3
    assert measure_loop(averaging="plain", look_ahead=0.3) == [0.3] * 3
    assert measure_loop(topology="then(ring, 2, allreduce)") == [0, 0, 0.5]
    own = loops.Run(**INT1)
    LookAhead(own.optimizer, 0.3)
    assert [measure_share(own.model, own.optimizer, lambda: own.train(1)) for _ in range(2)] == [0.3] * 2
    with pytest.raises(SettingsError, match=r"look_ahead=0\.5"):
        loops.Run("ring", look_ahead=0.5)
    with pytest.raises(MismatchError, match=r"0\.25"):
        loops.Run(**INT1, look_ahead=[None, 0.25][rank])


class Clamping(torch.optim.AdamW):
    def step(self, closure=None):
        super().step(closure)
        self.param_groups[0]["params"][0].data.clamp_(min=0)


def prepare(kind, **settings):
    accelerator, model = loops.accelerator(), nn.Linear(8, 8)
    DecentralizedPlugin(**INT1 | settings).attach(accelerator)
    model, optimizer = accelerator.prepare(model, kind(model.parameters(), lr=0.1))

    def measure():
        optimizer.zero_grad()
        accelerator.backward(model(torch.randn(4, 8)).square().mean())
        return measure_share(model, optimizer, optimizer.step)

    return model, optimizer.optimizer, measure


def check_defaults_by_optimizer():
    assert prepare(torch.optim.Adam)[2]() == 0.5
    for kind in (torch.optim.Adafactor, torch.optim.RMSprop, Clamping):
        model, _, measure = prepare(kind)
        assert [measure(), measure()] == [0, 0]
    assert model.module.weight.min() == 0


def check_distributed_checkpoints():
    """Their dummy step creates offsets, which must not pass for those of a run that looked ahead."""
    for share in (0, 0.5):
        model, optimizer, measure = prepare(torch.optim.RMSprop, look_ahead=share)
        assert measure() == share
        saved = dcp.get_optimizer_state_dict(model, optimizer)
        for broadcasts in (False, True):
            model, optimizer, measure = prepare(torch.optim.RMSprop)
            options = dcp.StateDictOptions(full_state_dict=True, broadcast_from_rank0=broadcasts)
            dcp.set_optimizer_state_dict(model, optimizer, copy.deepcopy(saved), options=options)
            assert [measure(), measure()] == [share] * 2


def check_trainer(folder):
    best = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
    best |= {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
    trainer = runs.trainer(folder, **INT1, **best, max_steps=2, lr_scheduler_type="constant")
    trainer.train()
    assert trainer.state.best_model_checkpoint.endswith("-1")
    saved = load_file(f"{folder}/checkpoint-1/model.safetensors")
    assert all(torch.equal(trainer.model.state_dict()[name], saved[name]) for name in saved)
    assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
    stock = runs.stock(f"{folder}/stock", max_steps=2)
    assert stock.train(f"{folder}/checkpoint-1").global_step == 2


def check_second_training(folder):
    """Twice two steps with the setting equal twice two steps with hooks that stay on the optimizer."""
    results = []
    for share in (0.5, 0):
        trainer = runs.trainer(folder, topology="allreduce", look_ahead=share, max_steps=2)
        trainer.optimizer = torch.optim.AdamW(trainer.model.parameters(), 0.01)
        trainer.lr_scheduler = torch.optim.lr_scheduler.ConstantLR(trainer.optimizer, 1)
        if not share:
            LookAhead(trainer.optimizer, 0.5)
        trainer.train()
        trainer.train()
        for p, state in trainer.optimizer.state.items() if share else ():
            p.data += state[PENDING]  # the script's own hooks leave the weights ahead
        results.append(runs.weights(trainer.model))
    assert torch.equal(*results)


def check_lora_in_bf16(folder):
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    model = get_peft_model(runs.model().bfloat16(), config, autocast_adapter_dtype=False)
    frozen = {p: p.clone() for p in model.parameters() if not p.requires_grad}
    with patch.object(runs, "model", lambda _: model):
        trainer = runs.trainer(folder, **INT1, learning_rate=0.05)
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    assert trainer.evaluate()["eval_loss"] < before and all(torch.equal(*pair) for pair in frozen.items())
    offsets = [own[PENDING] for own in trainer.optimizer.state.values()]
    assert len(offsets) == 2 and all(offset.dtype == torch.bfloat16 and offset.any() for offset in offsets)
    return runs.weights(model)


def check_zero_redundancy_resumes(rank):
    def make():
        torch.manual_seed(0)
        model = nn.Linear(4, 2)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.1)
        return model, optimizer

    def train(model, optimizer):
        optimizer.zero_grad()
        model(torch.ones(4)).square().mean().backward()
        optimizer.step()
        return runs.weights(model)

    (model, optimizer), (again, fresh) = make(), make()
    LookAhead(optimizer, 0.5)
    LookAhead(fresh, 0.5)
    start = runs.weights(model)
    torch.testing.assert_close(train(model, optimizer) - start, 1.5 * (train(*make()) - start))
    for target in range(2):
        optimizer.consolidate_state_dict(target)
        if target == rank:
            fresh.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    again.load_state_dict(model.state_dict())
    assert torch.equal(train(model, optimizer), train(again, fresh))


def check_unmodified_scripts():
    def measure(model, optimizer):
        model(torch.randn(4, 4)).square().mean().backward()
        return measure_share(model, optimizer, optimizer.step)

    ScriptPatches(DecentralFlagExtractor(INT1, []))
    model = DistributedDataParallel(nn.Linear(4, 2))
    assert measure(model, torch.optim.AdamW(model.parameters(), 0.1)) == 0.5
    model = DistributedDataParallel(nn.Linear(4, 2))
    model.register_comm_hook(None, allreduce_hook)
    assert measure(model, torch.optim.AdamW(model.parameters(), 0.1)) == 0
    for variables, share in (({}, 0.5), ({"DECENTRAL_AVERAGING": "plain", "DECENTRAL_LOOK_AHEAD": "1"}, 1)):
        os.environ.update(variables)
        model = nn.Linear(4, 2)
        prepared = loops.accelerator().prepare(model, torch.optim.AdamW(model.parameters(), 0.1))
        assert measure(*prepared) == share


def check_all(rank, folder):
    check_loops(rank)
    check_defaults_by_optimizer()
    check_distributed_checkpoints()
    check_trainer(folder)
    check_second_training(folder)
    weights = check_lora_in_bf16(folder)
    check_zero_redundancy_resumes(rank)
    check_unmodified_scripts()
    return weights


@pytest.mark.exhaustive
@pytest.mark.processes
def test_every_front_end_looks_ahead_as_the_setting_says(tmp_path):
    assert torch.equal(*run(2, check_all, str(tmp_path)))
