"""AccumAdam's first steps with windows of one step: their oracle, who gets them, and their checkpoints."""

from copy import deepcopy

import pytest
import torch
from transformers import AutoModelForCausalLM, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments, decentralize
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import conversion
from hf_decentral.optimizers.accum_adam import TrainerAccumAdam
from hf_decentral.sync.transport import InMemoryTransport
from tests.features.sharded.deepspeed import runs

GRADIENTS = torch.randn(24, 4000, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
WARM = {"horizon": "steps", "accum_warmup": 8}


class StopAtOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = True


def build(kind=TrainerAccumAdam, **options):
    return kind([torch.zeros(4000, dtype=torch.float64, requires_grad=True)], **options)


def train(optimizer, gradients):
    (weight,) = optimizer.param_groups[0]["params"]
    before = weight.detach().clone()
    for weight.grad in gradients:
        optimizer.step()
    return weight.detach() - before


def test_the_rule_is_the_papers_with_shorter_first_windows():
    x = m = v = end = 0
    for window in GRADIENTS.split([1] * 8 + [4] * 4):
        b1, b2, end = 0.9 ** len(window), 0.999 ** len(window), end + len(window)
        for g in window:
            root = ((b2 * v + (1 - b2) * g**2) / (1 - 0.999**end)).sqrt() + 1e-8
            x = x - 1e-3 * (b1 * m + (1 - b1) * g) / (1 - 0.9**end) / root
        m, v = b1 * m + (1 - b1) * window.mean(0), b2 * v + (1 - b2) * window.mean(0) ** 2
    torch.testing.assert_close(train(build(**WARM), GRADIENTS), x, rtol=0, atol=1e-13)


@pytest.mark.parametrize(("saved", "new"), [(WARM, {}), ({"horizon": "steps"}, WARM)])
def test_a_resumed_run_keeps_the_rule_of_its_checkpoint(saved, new):
    whole, resumed = build(**saved), build(**new)
    train(whole, GRADIENTS[:3])
    resumed.load_state_dict(deepcopy(whole.state_dict()))
    torch.testing.assert_close(*(train(own, GRADIENTS[3:]) for own in (whole, resumed)), rtol=0, atol=1e-15)


@pytest.mark.parametrize("steps", [3, 8, 12, 24])
def test_a_conversion_gives_adams_second_moment(steps):
    ours, adam = build(**WARM), build(torch.optim.Adam)
    for optimizer in ours, adam:
        train(optimizer, GRADIENTS[:steps])
    converted = conversion.convert_state(ours.state_dict(), adam.param_groups)
    assert converted["param_groups"][0].keys() <= adam.param_groups[0].keys()
    found, expected = (
        float(state["state"][0]["exp_avg_sq"].mean()) for state in (converted, adam.state_dict())
    )
    assert found == pytest.approx(expected, rel=1e-12 if steps <= 8 else 0.1)


@pytest.mark.parametrize(
    ("arguments", "warmup"),
    [
        ({}, 16),
        ({"max_steps": 100}, 12),
        ({"max_steps": 20}, 0),
        ({"max_steps": 10_000}, 16),
        ({"accum": 4}, 0),
        ({"gradient_accumulation_steps": 1}, 0),
        ({"is_pretrained": False}, 0),
        ({"horizon": "windows"}, 0),
        ({"optim_args": "accum=3"}, 0),
        ({"optim_args": "horizon=windows"}, 0),
        ({"optim_args": "accum_warmup=40"}, 40),
    ],
)
def test_only_a_fine_tune_with_large_batches_and_the_default_window_warms_up(tmp_path, arguments, warmup):
    options = {
        "max_steps": 300,
        "per_device_train_batch_size": 32,
        "gradient_accumulation_steps": 2,
    } | arguments
    runs.write_model(tmp_path)
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    if not options.pop("is_pretrained", True):
        model = AutoModelForCausalLM.from_config(model.config)
    args = DecentralizedTrainingArguments(str(tmp_path / "out"), optim="accumadam", use_cpu=True, **options)
    trainer = DecentralizedTrainer(model, args, train_dataset=runs.make_samples(), callbacks=[StopAtOnce()])
    trainer.train()
    assert trainer.optimizer.param_groups[0].get("accum_warmup", 0) == warmup


@pytest.mark.parametrize("options", [{"accum_warmup": 6}, {"accum_warmup": -4}, {"horizon": "windows"}])
def test_a_warmup_that_does_not_fit_the_window_is_refused(options):
    with pytest.raises(SettingsError, match="a multiple of accum=4"):
        build(**WARM | options)


@pytest.mark.parametrize(
    ("dtype", "averaging", "warms_up"),
    [
        (torch.float32, "stream(4, 1)", True),
        (torch.float32, "stream(5, 1)", False),
        (torch.bfloat16, "plain", False),
    ],
)
def test_16_bit_weights_and_long_periods_keep_the_papers_rule(dtype, averaging, warms_up):
    moves = []
    for warmup in 0, 8:
        weight = torch.nn.Parameter(torch.zeros(2, 40, 50, dtype=dtype))
        optimizer = TrainerAccumAdam([weight], horizon="steps", accum_warmup=warmup)
        decentralize(optimizer, "complete", averaging=averaging, transport=InMemoryTransport(2))
        moves.append(train(optimizer, GRADIENTS.view(-1, *weight.shape).to(dtype)))
    assert torch.equal(*moves) != warms_up
