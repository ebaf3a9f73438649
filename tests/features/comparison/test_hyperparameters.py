"""Machines with other hyperparameters are refused before the first step, unless those may be harmless."""

import os
from contextlib import nullcontext
from dataclasses import dataclass
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

from hf_decentral.errors import MismatchError
from hf_decentral.script_patches.ddp import DDPPatches
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from tests.features.elastic import hosts
from tests.plugin.loops import accelerator
from tests.plugin.machines import GOSSIP, MODES, PLAIN, attach, become_machine, observe
from tests.processes import run
from tests.trainer import runs

WARNING = "The machines differ, which may change the result"


@dataclass(repr=False)
class Arguments(runs.DecentralizedTrainingArguments):
    beta: float = 0.1
    login: str = ""


def adapted(alpha=8, dropout=0.0, targets=("c_attn", "c_fc")):
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(lora_alpha=alpha, target_modules=list(targets), fan_in_fan_out=True)
    return get_peft_model(runs.model(dropout), config)


def make_trainer(folder, model, **changed):
    args = Arguments(**runs.settings(folder, max_steps=2, **changed))
    return runs.DecentralizedTrainer(model, args, train_dataset=runs.Rows())


def _trainers(rank, folder):
    become_machine(rank)
    for settings in (*MODES[:3], {"optim": "accumadam"}):
        own = {"learning_rate": [0.01, 0.001][rank], "warmup_steps": rank}
        own["lr_scheduler_type"] = ["linear", "cosine"][rank]
        trainer = make_trainer(folder, runs.shallow_model(), **settings, **own)
        with pytest.raises(MismatchError, match="--allow-different arguments") as error:
            trainer.train()
        assert trainer.state.global_step == 0 and error.value.is_permanent
        for part in (
            "--learning_rate is 0.001 on rented, but 0.01 on home",
            "--lr_scheduler_type has another value on rented than on home",
            "the optimizer's lr is 0.001 on rented, but 0.01 on home",
            "the scheduler's num_warmup_steps is 1 on rented, but 0 on home",
        ):
            assert part in str(error.value)
    with pytest.raises(
        MismatchError, match="resid_pdrop is 0.1 on rented.*lora_alpha is 16 on rented, but 64"
    ):
        make_trainer(folder, adapted([64, 16][rank], 0.1 * rank), **GOSSIP).train()

    # The meaning of a script's own arguments is unknown, and one of them may be a secret.
    trainer = make_trainer(folder, runs.shallow_model(), **PLAIN, beta=rank, login=f"sesame{rank}")
    with observe() as seen:
        trainer.train()
    expected = f"{WARNING}: --beta is 1 on rented, but 0 on home; --login has another value on rented"
    assert (expected in seen.text) == (rank == 0)
    assert "sesame" not in seen.text + trainer.plugin.lifecycle.comparison.encode_arguments(dict)

    become_machine(rank, ["arguments"])
    with observe() as seen:
        make_trainer(folder, runs.shallow_model(), **GOSSIP, max_grad_norm=rank).train()
    assert WARNING not in seen.text and ("settings  --max_grad_norm is 1 on rented" in seen.text) == (
        rank == 0
    )


def _right_differences(rank, folder):
    become_machine(rank)
    own = {
        "seed": rank, "run_name": f"run {rank}", "hub_token": f"sesame{rank}",
        "dataloader_num_workers": rank, "per_device_eval_batch_size": 1 + rank, "save_total_limit": 1 + rank,
        "optim": ["adamw_torch", "adamw_torch_fused"][rank], "comm_timeout": 50 + rank,
    }  # fmt: skip
    model = adapted(targets=("c_attn", "c_fc")[:: 1 - 2 * rank])
    model.config.name_or_path = f"models{rank}"
    trainer = make_trainer(f"{folder}/{rank}", model, **GOSSIP, **own)
    with observe() as seen:
        trainer.train()
        trainer.train()
    assert "settings" not in seen.text, seen.text
    # Another seed must not give the workers their shares of different orders.
    sampler = trainer.callback_handler.train_dataloader.batch_sampler.batch_sampler.sampler
    first_order, other_order = trainer.plugin.handler.gather(list(sampler))
    assert first_order == other_order
    assert "sesame" not in trainer.plugin.lifecycle.comparison.encode_arguments(dict)


def _loops(rank):
    become_machine(rank)
    for settings in (None, GOSSIP, MODES[1]):
        for is_late, differs in ((False, True), (True, True), (True, False)):
            other = rank * differs
            attach(own := accelerator(), settings)
            model, loader = nn.Linear(2, 1), DataLoader(torch.zeros(16, 2), 2 + 2 * other)
            optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5 * other)
            scheduler = StepLR(optimizer, 5 + other)
            refusal = "16 samples is 8 on rented.*momentum is 0.5 on rented.*step_size is 6 on rented"
            with pytest.raises(MismatchError, match=refusal) if differs else nullcontext():
                if is_late:
                    model = own.prepare(model)
                    optimizer, scheduler, loader = own.prepare(optimizer, scheduler, loader)
                else:
                    model, optimizer, scheduler, loader = own.prepare(model, optimizer, scheduler, loader)
                own.backward(model(torch.ones(2)).sum())
            assert all((weight.grad is None) == differs for weight in model.parameters())
            own.wait_for_everyone()


def _ddp_script(rank):
    DDPPatches(DecentralFlagExtractor({}, [], []))
    with pytest.raises(MismatchError, match="lora_alpha is 9 on rented, but 8 on home"):
        DistributedDataParallel(adapted(8 + rank))
    with patch.dict(os.environ, {} if rank else {"HF_DECENTRAL_ALLOW_DIFFERENT": "arguments"}):
        DistributedDataParallel(adapted(8 + rank))


def _machines(rank, folder):
    _trainers(rank, folder)
    _right_differences(rank, folder)
    _loops(rank)
    _ddp_script(rank)


@pytest.mark.processes
def test_every_kind_of_script_refuses_other_hyperparameters(tmp_path):
    run(2, _machines, str(tmp_path))


def _elastic_host(rank, store, folder, differing):
    os.environ["DECENTRAL_SLOTS"] = "2"
    own = {differing: [0.1, 0.5][rank], "run_name": str(rank)}
    trainer = make_trainer(folder, runs.shallow_model(), **PLAIN, **own)
    try:
        with observe() as seen:
            trainer.train()
    except MismatchError as error:
        seen.text = str(error)
    store.set(f"done {rank}", "")
    store.wait(["done 0", "done 1"])  # the first host serves the lighthouse
    return trainer.state.global_step, seen.text


@pytest.mark.exhaustive
@pytest.mark.python313
@pytest.mark.processes
@pytest.mark.parametrize(("differing", "steps"), [("beta", 2), ("adam_beta2", 0)])
def test_elastic_hosts_refuse_what_spoils_the_result_and_warn_of_the_rest(tmp_path, differing, steps):
    for taken, text in hosts.run(2, _elastic_host, str(tmp_path), differing):
        assert taken == steps and (WARNING in text) == bool(steps)
        assert f"--{differing} is" in text and "0.1 on" in text and "0.5 on" in text
