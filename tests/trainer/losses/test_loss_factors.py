"""A factor on the loss is refused if only some workers have it, and else stated correctly."""

import pytest
import torch
from accelerate import Accelerator
from transformers import ResNetConfig, ResNetForImageClassification

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import MismatchError
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from tests import processes
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.tiny_models import build
from tests.trainer import runs


def scale_on_one_worker(rank, folder):
    def make_trainer(is_scaled, **settings):
        trainer = runs.shallow_trainer(folder, max_steps=1, **settings)
        # On a CPU, Accelerate creates none for fp16.
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu") if is_scaled else None
        return trainer

    message = "(?i)worker 1 scales its loss for fp16, and worker 0 does not"
    for averaging in ("plain", "int8"):
        with pytest.raises(MismatchError, match=message):
            make_trainer(rank, topology="allreduce", averaging=averaging).train()
    assert make_trainer(True, topology="allreduce").train().global_step == 1
    assert make_trainer(rank, topology="ring").train().global_step == 1
    plugin = DecentralizedPlugin("allreduce")
    for attach in (plugin.attach, lambda accelerator: PlainDDPLoopPatches(accelerator, plugin.settings)):
        attach(accelerator := Accelerator(cpu=True))
        accelerator.scaler = torch.amp.GradScaler("cpu", enabled=bool(rank))
        with pytest.raises(MismatchError, match=message):
            accelerator.prepare(torch.nn.Linear(1, 1))


@pytest.mark.processes
def test_scaled_and_unscaled_gradients_are_not_averaged(tmp_path):
    processes.run(2, scale_on_one_worker, str(tmp_path))


def gossip_with_accumulation(rank, folder):
    take_warnings = record_fallback_warnings("ignores num_items_in_batch")
    script = runs.settings(folder, topology="ring", max_steps=1, gradient_accumulation_steps=2)
    model, ids = build("BertForSequenceClassification", num_labels=2), runs.Rows().ids[:1]
    mean = model(ids, labels=torch.tensor([1])).loss.item()
    samples = [{"input_ids": ids[0], "labels": 1}] * 8
    trainer = DecentralizedTrainer(model, DecentralizedTrainingArguments(**script), train_dataset=samples)
    return trainer.train().training_loss / mean, take_warnings()


@pytest.mark.processes
def test_the_warning_states_the_factor_that_gossip_keeps(tmp_path):
    factor, (warning,) = processes.run(2, gossip_with_accumulation, str(tmp_path))[0]
    assert factor == pytest.approx(2) and "the sum of 2 micro-batches, not their mean" in warning
    assert "training loss, evaluation loss and gradients by the 2 processes" in warning


def train_a_resnet(rank, folder):
    take_warnings = record_fallback_warnings("ignores num_items_in_batch")
    samples = [{"pixel_values": torch.linspace(0, 1, 192).view(3, 8, 8), "labels": 1}] * 16
    losses = []
    for topology in ("ring", "allreduce"):
        torch.manual_seed(0)
        model = ResNetForImageClassification(ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1]))
        arguments = DecentralizedTrainingArguments(**runs.settings(folder, topology=topology, max_steps=1))
        losses.append(DecentralizedTrainer(model, arguments, train_dataset=samples).train().training_loss)
    return losses[1] / losses[0], take_warnings()


@pytest.mark.processes
def test_a_model_that_no_table_lists_gets_the_warning_too(tmp_path):
    factor, (gossip, all_reduce) = processes.run(2, train_a_resnet, str(tmp_path))[0]
    assert factor == pytest.approx(2)
    assert "only the evaluation loss has that factor" in gossip and "That holds for this run" in all_reduce
