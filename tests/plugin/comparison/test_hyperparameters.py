"""Machines with other hyperparameters are named with both values, and train on."""

import logging
import os
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from hf_decentral.script_patches.ddp import DDPPatches
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from tests.job.elastic import hosts
from tests.plugin.loops import accelerator
from tests.plugin.machines import GOSSIP, MODES, PLAIN, attach, become_machine, observe
from tests.processes import run
from tests.trainer import runs

WARNING, STEP = "train with different settings", "a step begins"


@dataclass(repr=False)
class Arguments(runs.DecentralizedTrainingArguments):
    beta: float = 0.1


class MarkSteps(TrainerCallback):
    def on_step_begin(self, *args, **kwargs):
        mark_step()


def mark_step():
    logging.getLogger("hf_decentral").info(STEP)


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
        own = {"learning_rate": [0.01, 0.001][rank], "beta": [0.1, 0.5][rank], "warmup_steps": rank}
        trainer = make_trainer(folder, adapted([64, 16][rank], 0.1 * rank), **settings, **own)
        trainer.add_callback(MarkSteps())
        with observe() as seen:
            assert trainer.train().global_step == 2
        for part in (
            "--learning_rate is 0.001 on rented, but 0.01 on home",
            "--beta is 0.5 on rented, but 0.1 on home",
            "the optimizer's lr is 0.001 on rented, but 0.01 on home",
            "the scheduler's num_warmup_steps is 1 on rented, but 0 on home",
            "the adapter's lora_alpha is 16 on rented, but 64 on home",
            "the model's resid_pdrop is 0.1 on rented, but 0.0 on home",
        ):
            before, _, after = seen.text.partition(STEP)
            assert before.count(part) == after.count(part) == (rank == 0), seen.text
    become_machine(rank, ["arguments"])
    with observe() as seen:
        make_trainer(folder, runs.shallow_model(), **PLAIN, beta=rank).train()
    assert WARNING not in seen.text and ("settings  --beta is 1 on rented" in seen.text) == (rank == 0)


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
            with observe() as seen:
                if is_late:
                    model = own.prepare(model)
                    optimizer, scheduler, loader = own.prepare(optimizer, scheduler, loader)
                else:
                    model, optimizer, scheduler, loader = own.prepare(model, optimizer, scheduler, loader)
                mark_step()
                for _ in range(2):
                    own.backward(model(torch.ones(2)).sum())
                    optimizer.step()
                    own.wait_for_everyone()
            for part in (
                "momentum is 0.5 on rented",
                "step_size is 6 on rented",
                "16 samples is 8 on rented",
            ):
                assert rank or seen.text.count(part) == 2 * differs, seen.text
                assert rank or is_late or part in seen.text.partition(STEP)[0]


def _ddp_script(rank):
    DDPPatches(DecentralFlagExtractor({}, [], []))
    with observe() as seen:
        DistributedDataParallel(adapted(8 + rank))
    assert ("lora_alpha is 9 on rented, but 8 on home" in seen.text) == (rank == 0)


def _machines(rank, folder):
    _trainers(rank, folder)
    _right_differences(rank, folder)
    _loops(rank)
    _ddp_script(rank)


@pytest.mark.processes
def test_every_kind_of_script_names_other_hyperparameters(tmp_path):
    run(2, _machines, str(tmp_path))


def _elastic_host(rank, store, folder):
    os.environ["DECENTRAL_SLOTS"] = "2"
    own = {"beta": [0.1, 0.5][rank], "adam_beta2": [0.9, 0.99][rank], "run_name": str(rank)}
    trainer = make_trainer(folder, runs.shallow_model(), **PLAIN, **own)
    with observe() as seen:
        assert trainer.train().global_step == 2
    store.set(f"done {rank}", "")
    store.wait(["done 0", "done 1"])  # the first host serves the lighthouse
    return seen.text, trainer.plugin.handler.state.differences["arguments"]


@pytest.mark.processes
def test_elastic_hosts_warn_of_what_they_do_not_refuse(tmp_path):
    pytest.importorskip("torchft")
    for text, differences in hosts.run(2, _elastic_host, str(tmp_path)):
        labels = [own.partition(" is ")[0] for own in differences]
        assert labels == ["--adam_beta2", "--beta", "the optimizer's betas"]
        assert WARNING in text and text.count(differences[1]) == 2
        assert "0.1 on" in differences[1] and "0.5 on" in differences[1]
