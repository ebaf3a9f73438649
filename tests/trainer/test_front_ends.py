"""Front ends that recompile the Trainer's methods, and models whose loss the stock Trainer multiplies."""

import inspect
import textwrap
from unittest.mock import patch

import pytest
import torch
import transformers.trainer
from transformers import BertConfig, BertForSequenceClassification, T5Config, T5ForConditionalGeneration

from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments, losses
from hf_decentral.trainer.losses import ignores_num_items_in_batch
from tests.processes import run
from tests.trainer import runs
from tests.trainer.signals import SignalAt

pytestmark = pytest.mark.processes


def recompiled_methods(folder):
    """Do what axolotl and Unsloth do to the class that they find under the name Trainer."""
    unsloth = ("get_batch_samples", "compute_loss", "training_step", "_inner_training_loop")
    for name in ("evaluation_loop", "_maybe_log_save_evaluate", *unsloth):
        scope = dict(vars(transformers.trainer))
        exec(textwrap.dedent(inspect.getsource(getattr(DecentralizedTrainer, name))), scope)
        setattr(DecentralizedTrainer, name, scope[name])
    trainer = runs.trainer(folder, topology="ring", logging_steps=1, callbacks=[SignalAt(2)])
    with pytest.raises(Preempted):
        trainer.train()
    assert "loss_worker_min" in trainer.state.log_history[0]
    assert len(runs.trainer(folder, topology="ring").predict(runs.Rows(9)).label_ids) == 9


def first_loss(folder, **how):
    """Return the first logged loss of a classifier, and whether a warning named the flag."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    model = BertForSequenceClassification(BertConfig(vocab_size=4, **sizes))
    rows = [{"input_ids": [k % 4], "labels": k % 2} for k in range(4)]
    args = DecentralizedTrainingArguments(**runs.settings(folder, max_steps=1, logging_steps=1, **how))
    trainer = DecentralizedTrainer(model, args, train_dataset=rows)
    with patch.object(losses, "warn_for_all_machines") as warn:
        trainer.train()
    return trainer.state.log_history[0]["loss"], "average_tokens_across_devices" in str(warn.call_args_list)


def _both(rank, folder):
    gossip, stock = first_loss(folder, topology="ring"), first_loss(folder, topology="allreduce")
    advised = first_loss(folder, topology="allreduce", average_tokens_across_devices=False)
    assert stock[0] == pytest.approx(2 * gossip[0], rel=0.01)
    assert advised[0] == pytest.approx(gossip[0], rel=0.01)
    assert (gossip[1], stock[1], advised[1]) == (rank == 0, rank == 0, False)
    recompiled_methods(folder)


def test_multiplied_losses_are_named_and_recompiled_methods_keep_our_behaviour(tmp_path):
    run(2, _both, str(tmp_path))


def test_which_models_ignore_the_label_count():
    t5 = T5ForConditionalGeneration(T5Config(vocab_size=4, d_model=4, d_kv=2, d_ff=4, num_layers=1))
    assert ignores_num_items_in_batch(t5) and not ignores_num_items_in_batch(runs.model())
