"""A script's own code sees, and may keep, the gradients that it sees under stock DDP."""

from functools import partial

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.trainer.bucket_views import use_bucket_views_if_safe
from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.trainers import TWICE, make_trainer
from tests.trainer import runs

QUANTIZED = {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"}


class KeepsGradients(TrainerCallback):
    def __init__(self):
        self.kept = []

    def on_substep_end(self, args, state, control, model, **kwargs):
        self.kept.append(next(model.parameters()).grad.clone())


def read_between_passes(rank, folder):
    take_warnings, kept = record_fallback_warnings(), []
    make = partial(make_trainer, folder, cases.SumOverLabels, cases.Rows, TWICE | {"max_steps": 2})
    for balance in (None, "3,1"):
        callback = KeepsGradients()
        make(balance=balance, callbacks=[callback] if rank else []).train()  # on one worker only
        kept.append(callback.kept)
    assert len(kept[0]) == 2 * rank
    torch.testing.assert_close(*kept, rtol=0, atol=0)
    assert rank or "KeepsGradients.on_substep_end()" in take_warnings()[0]


def has_views(folder, change, accumulation):
    trainer = runs.shallow_trainer(folder, gradient_accumulation_steps=accumulation, **QUANTIZED)
    change(trainer)
    use_bucket_views_if_safe(trainer)
    return trainer.accelerator.ddp_handler.gradient_as_bucket_view


def ignore(*args):
    pass


def hook_the_optimizer(trainer):
    trainer.create_optimizer().register_step_pre_hook(ignore)


# A change of a Trainer, and whether it keeps the views without and with accumulation.
CHANGES = {
    "none": (ignore, [True, True]),
    "a method between steps": (lambda t: setattr(t, "_save_checkpoint", ignore), [True, True]),
    "a substep": (lambda t: t.add_callback(KeepsGradients), [True, False]),
    "a layer": (lambda t: t.model.lm_head.register_forward_hook(ignore), [True, False]),
    "a loss": (lambda t: setattr(t, "compute_loss_func", ignore), [True, False]),
    "inputs": (lambda t: setattr(t, "_prepare_inputs", ignore), [True, False]),
    "clipping": (lambda t: setattr(t, "_clip_grad_norm", ignore), [False, False]),
    "zeroing": (lambda t: setattr(t.model, "zero_grad", ignore), [False, False]),
    "a weight": (lambda t: t.model.lm_head.weight.register_post_accumulate_grad_hook(ignore), [False, False]),
    "a step hook": (hook_the_optimizer, [False, False]),
}


def run_scenarios(rank, folder):
    read_between_passes(rank, folder)
    for name, (change, expected) in CHANGES.items():
        assert [has_views(folder, change, accumulation) for accumulation in (1, 2)] == expected, name


@pytest.mark.processes
def test_own_code_gets_the_passes_and_the_gradient_tensors_of_ddp(tmp_path):
    processes.run(2, run_scenarios, str(tmp_path))
