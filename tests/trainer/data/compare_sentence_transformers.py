"""sentence-transformers under ``same_batch``. ``make clients`` installs that library, and runs this file."""

import os
from functools import partial

import pytest
import sentence_transformers as st
from sentence_transformers.sentence_transformer import evaluation, losses, modules

from hf_decentral.errors import DecentralizedError
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from hf_decentral.utils.log import warn_once
from tests import processes
from tests.clients.trainers import make_columns, write_pretrained
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.trainer import runs

pytestmark = pytest.mark.processes


def make_matryoshka(model):
    return losses.MatryoshkaLoss(model, losses.MultipleNegativesRankingLoss(model), [32, 16])


# The loss, the accumulation and balance_loss.
CASES = {
    "undeclared": (losses.MultipleNegativesRankingLoss, 1, ""),
    "declared": (losses.MultipleNegativesRankingLoss, 1, "mean_over_rows"),
    "nested": (make_matryoshka, 1, "mean_over_rows"),
    "accumulated": (losses.MultipleNegativesRankingLoss, 3, "mean_over_rows"),
    "separate samples": (losses.CosineSimilarityLoss, 1, "mean_over_rows"),
}
REFUSED = ("undeclared", "declared", "nested")


def train(rank, folder, name, is_ours):
    make_loss, accumulation, declared = CASES[name]
    os.environ.update(DECENTRAL_SAME_BATCH="true", DECENTRAL_TOPOLOGY="allreduce")
    os.environ.update({"DECENTRAL_BALANCE_LOSS": declared} if declared else {})
    model = st.SentenceTransformer(modules=[modules.Transformer(f"{folder}/bert"), modules.Pooling(32)])
    data = make_columns("a", "b", rows=24, score=lambda k: k % 4 / 4)
    script = {"max_steps": 2, "logging_steps": 1, "per_device_train_batch_size": 4, "optim": "sgd"}
    script = runs.settings(folder, gradient_accumulation_steps=accumulation, **script)
    kind = type("Trainer", (DecentralizedTrainerMixin,) * is_ours + (st.SentenceTransformerTrainer,), {})
    trainer = kind(
        model,
        args=st.SentenceTransformerTrainingArguments(**script),
        train_dataset=data,
        eval_dataset=data,
        loss=make_loss(model),
        evaluator=evaluation.EmbeddingSimilarityEvaluator(*data.to_dict().values()),
    )
    warn_once.cache_clear()
    take_warnings = record_fallback_warnings("evaluation", with_notices=True)
    try:
        trainer.train()
    except DecentralizedError as error:
        return str(error)
    logged, metrics = [line["loss"] for line in trainer.state.log_history[:2]], trainer.evaluate()
    return [*logged, metrics["eval_loss"], metrics["eval_pearson_cosine"]], take_warnings()


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    write_pretrained(folder := tmp_path_factory.mktemp("run"))
    run = partial(processes.run_cases, function=train)
    alone = run(1, cases={name: (str(folder), name, False) for name in CASES if name not in REFUSED})
    return alone, run(2, cases={name: (str(folder), name, True) for name in CASES})


@pytest.mark.parametrize("name", REFUSED)
def test_in_batch_negatives_are_not_split_and_no_declaration_is_advised(found, name):
    for error in found[1][name]:
        assert "MultipleNegativesRankingLoss compares" in error and "balance_loss" not in error


@pytest.mark.parametrize("name", [name for name in CASES if name not in REFUSED])
def test_the_numbers_are_those_of_one_process_and_the_evaluator_causes_no_false_warning(found, name):
    ((expected, _),), ((numbers, warnings), _) = found[0][name], found[1][name]
    assert numbers == pytest.approx(expected, rel=1e-4)
    assert len(warnings) == 1 and "custom evaluation_loop()" in warnings[0]
