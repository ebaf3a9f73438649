"""Front ends that edit the Trainer's methods, and models whose loss the stock Trainer multiplies."""

import ast
import inspect
import pickle
import sys
import textwrap
from unittest.mock import patch

import pytest
import torch
import transformers.trainer
from transformers import BertConfig, BertForSequenceClassification

from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.script_patches import patch_trainer_classes
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments, losses
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from hf_decentral.trainer.upstream import StockTrainer
from tests.processes import run
from tests.trainer import runs
from tests.trainer.signals import SignalAt

pytestmark = pytest.mark.processes


OVERRIDDEN = [
    name for name in vars(DecentralizedTrainerMixin) if inspect.isfunction(getattr(StockTrainer, name, None))
]


def inspect_trainer():
    found = transformers.trainer.Trainer
    assert found is DecentralizedTrainer and pickle.loads(pickle.dumps(found)) is found
    assert inspect.signature(found) == inspect.signature(StockTrainer)
    assert inspect.getsource(found).count("class Trainer:") == 1
    for name in OVERRIDDEN:
        for read in (inspect.signature, inspect.getsource, inspect.getmodule):
            assert read(getattr(found, name)) == read(getattr(StockTrainer, name)), name


def recompile(name, called):
    """Edit a method's source to note its calls, and compile it in the class's module, as Axolotl does."""
    found = transformers.trainer.Trainer
    tree = ast.parse(textwrap.dedent(inspect.getsource(getattr(found, name))))
    tree.body[0].body[1:1] = ast.parse(f"called.append({name!r})").body
    scope = vars(sys.modules[found.__module__]) | {"called": called}
    exec(ast.unparse(tree), scope)
    setattr(found, name, scope[name])


def train_gossip(folder):
    trainer = runs.shallow_trainer(folder, topology="ring", optim="accumadam", max_steps=2)
    trainer.train()
    return runs.weights(trainer.model)


def edit_every_override(folder):
    expected, called = train_gossip(folder), []
    create = StockTrainer.create_accelerator_and_postprocess
    with patch.object(DecentralizedTrainer, create.__name__, create):  # as a subclass without super()
        assert torch.equal(train_gossip(folder), expected)
    scope = {"train": DecentralizedTrainer.train}
    exec("def wrapper(self): return train(self)", scope)  # compiled from a string, but no copy
    with patch.object(DecentralizedTrainer, "train", scope["wrapper"]):
        assert torch.equal(train_gossip(folder), expected)
    for name in OVERRIDDEN:
        recompile(name, called)
    assert torch.equal(train_gossip(folder), expected)
    for name in ("__init__", create.__name__, "create_optimizer", "train", "_finalize_training"):
        assert called.count(name) == 1, name
    assert StockTrainer.create_accelerator_and_postprocess is create


def recompiled_methods(folder):
    """Edit the methods that Axolotl and Unsloth always edit."""
    unsloth = ("get_batch_samples", "compute_loss", "training_step", "_inner_training_loop")
    names, called = {"evaluation_loop", "_maybe_log_save_evaluate", *unsloth}, []
    for name in names:
        recompile(name, called)
    trainer = runs.trainer(folder, topology="ring", logging_steps=1, callbacks=[SignalAt(2)])
    with pytest.raises(Preempted):
        trainer.train()
    assert "loss_worker_min" in trainer.state.log_history[0]
    assert len(runs.trainer(folder, topology="ring").predict(runs.Rows(9)).label_ids) == 9
    assert set(called) == names


def first_loss(folder, **how):
    """Return the first logged loss of a classifier, and whether a warning named the flag."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    model = BertForSequenceClassification(BertConfig(vocab_size=4, **sizes))
    rows = [{"input_ids": [k % 4], "labels": k % 2} for k in range(4)]
    args = DecentralizedTrainingArguments(**runs.settings(folder, max_steps=1, logging_steps=1, **how))
    trainer = DecentralizedTrainer(model, args, train_dataset=rows)
    with patch.object(losses, "warn_once_per_terminal") as warn:
        trainer.train()
    return trainer.state.log_history[0]["loss"], "average_tokens_across_devices" in str(warn.call_args_list)


def _both(rank, folder):
    gossip, stock = first_loss(folder, topology="ring"), first_loss(folder, topology="allreduce")
    advised = first_loss(folder, topology="allreduce", average_tokens_across_devices=False)
    assert stock[0] == pytest.approx(2 * gossip[0], rel=0.01)
    assert advised[0] == pytest.approx(gossip[0], rel=0.01)
    assert (gossip[1], stock[1], advised[1]) == (rank == 0, rank == 0, False)
    patch_trainer_classes()
    inspect_trainer()
    edit_every_override(folder)
    recompiled_methods(folder)


def test_multiplied_losses_are_named_and_recompiled_methods_keep_our_behaviour(tmp_path):
    run(2, _both, str(tmp_path))


@pytest.mark.parametrize("name", OVERRIDDEN)
def test_an_override_takes_the_stock_keywords(name):
    keywords = dict.fromkeys(inspect.signature(getattr(StockTrainer, name)).parameters)
    inspect.signature(getattr(DecentralizedTrainerMixin, name)).bind(**keywords)
