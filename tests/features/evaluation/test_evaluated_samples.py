"""The baseline and our methods are scored on the same rows."""

import pytest
import torch

from hf_decentral.trainer import DecentralizedSeq2SeqTrainer, DecentralizedSeq2SeqTrainingArguments
from tests.processes import run
from tests.trainer.runs import Rows, model, settings, stock, trainer

pytestmark = pytest.mark.processes
METHODS = [("allreduce", "plain"), ("allreduce", "int4"), ("ring", "plain")]


def _evaluate(rank, folder):
    results = []
    for topology, averaging in METHODS:
        how = {"topology": topology, "averaging": averaging, "per_device_eval_batch_size": 2}
        args = DecentralizedSeq2SeqTrainingArguments(**settings(folder, **how))
        labels = DecentralizedSeq2SeqTrainer(model(), args).predict(Rows(9)).label_ids
        objects = trainer(folder, eval_use_gather_object=True, **how).predict(Rows(9)).label_ids
        results.append((torch.equal(torch.tensor(labels), Rows(9).labels), type(objects)))
    return results


def test_each_row_counts_once_and_eval_use_gather_object_holds(tmp_path):
    assert run(2, _evaluate, str(tmp_path)) == [[(True, list)] * len(METHODS)] * 2


def _evaluate_losses(rank, folder):
    for counts_all_tokens in (True, False):
        how = {"per_device_eval_batch_size": 2, "average_tokens_across_devices": counts_all_tokens}
        expected = stock(folder, **how).evaluate()["eval_loss"]
        for hosts in ("2", "1,1"):
            gossiping = trainer(folder, topology="ring", hosts=hosts, max_steps=1, learning_rate=0.0, **how)
            assert gossiping.evaluate()["eval_loss"] == pytest.approx(expected, rel=1e-6)
            gossiping.train()
            assert gossiping.evaluate()["eval_loss"] == pytest.approx(expected, rel=1e-6)


def test_equal_weights_have_the_stock_evaluation_loss_under_gossip(tmp_path):
    run(2, _evaluate_losses, str(tmp_path))
