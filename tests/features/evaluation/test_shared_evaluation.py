"""An evaluation between hosts gives the stock Trainer's results, without an exchange in each batch."""

import os
import weakref
from itertools import product
from unittest.mock import patch

import pytest
import torch
import transformers
from accelerate.utils import operations
from datasets import Dataset
from tokenizers.pre_tokenizers import WhitespaceSplit

from hf_decentral import trainer as ours
from hf_decentral.features.evaluation import limits as known_evaluation
from hf_decentral.features.evaluation import rounds as evaluation_rounds
from hf_decentral.features.evaluation.plan import Costs, Delivery, make_plan
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests.cells import mark_exhaustive, select_cases
from tests.features.balance.tiny_models import build, make_tokenizer, trl
from tests.features.evaluation.evaluation_cases import (
    CASES,
    CONDITIONS,
    MOVABLE,
    PINNED,
    ROUNDS,
    SMALL,
    WORKERS,
    _make_trainer,
    _predict,
    list_rows,
)
from tests.processes import run, run_cases
from tests.trainer.runs import settings

TRL = ("SFT", "DPO")
# Of these, CI runs a similar case here or in same_batch/test_evaluation.py.
FURTHER = (
    "loss",
    "offloaded",
    "communicating loss",
    "stream",
    "drop last",
    "sampling",
    "other weights",
    "SFT",
)
MOVING = ("slow host", "slow link")


CAUSES = {
    "argmax": "preprocess_logits_for_metrics",
    "sampling": "generate()",
    "collective": "compute_loss()",
    "other weights": "set_seed()",
    "other statistics": "BatchNorm",
    "own hook": "a hook of Linear",
    "own step": "prediction_step()",
    **dict.fromkeys(("communicating loss", "compiled collective", "rare collective"), "communicates"),
}


def _observe(rank, trainer, case, condition, evaluate=_predict):
    (costs, rate, seconds), handler, made, alive = CONDITIONS[condition], trainer.plugin.handler, [], []
    compute, exchanges = evaluation_rounds.SharedRounds._compute, []

    def count_exchanges(gather):  # a mock would keep the logits alive
        return lambda value: exchanges.append(gather) or gather(value)

    def count_batches(rounds, batch):
        is_new, result = batch.result is None, compute(rounds, batch)
        if is_new:
            made.append(weakref.ref(evaluation_rounds.list_leaves(result[:2])[-1]))
            alive.append(sum(logits() is not None for logits in made))
        return result

    with (
        patch.object(
            evaluation_rounds, "make_plan", lambda *given: make_plan(costs, rate, given[2], seconds)
        ),
        patch.object(evaluation_rounds.SharedRounds, "_compute", count_batches),
        patch.object(handler, "gather", count_exchanges(handler.gather)),
        patch.object(operations, "_gpu_gather", count_exchanges(operations._gpu_gather)),
    ):
        result = evaluate(rank, trainer, case)
    return {"result": result, "batches": len(made), "alive": max(alive), "exchanges": len(exchanges)}


def _compare_trl(rank, folder, name):
    texts = [" ".join(f"w{1 + token % 30}" for token in row["input_ids"]) for row in list_rows(25)]
    data = Dataset.from_dict(
        {"text": texts}
        if name == "SFT"
        else {"prompt": ["w1 "] * 25, "chosen": texts, "rejected": texts[::-1]}
    )
    tokenizer = make_tokenizer()
    tokenizer.backend_tokenizer.pre_tokenizer = WhitespaceSplit()
    os.environ.update(DECENTRAL_HOSTS="1,1,1", DECENTRAL_AVERAGING="int4")

    def make(*mixins):
        args = getattr(trl, f"{name}Config")(**settings(folder, per_device_eval_batch_size=2, bf16=False))
        kind = type("Trainer", (*mixins, getattr(trl, f"{name}Trainer")), {})
        net = build("LlamaForCausalLM", lora=True)
        return kind(net, args=args, train_dataset=data, eval_dataset=data, processing_class=tokenizer)

    def evaluate(rank, trainer, case):
        trainer.evaluate()
        return {k: v for k, v in trainer.state.log_history[-1].items() if not k.endswith(("time", "second"))}

    stock, trainer = evaluate(rank, make(), {}), make(DecentralizedTrainerMixin)
    return {"stock": stock} | {each: _observe(rank, trainer, {}, each, evaluate) for each in MOVING}


def _compare(rank, folder, name):
    if name in TRL:
        return _compare_trl(rank, folder, name)
    case = CASES[name]
    stock = _make_trainer(rank, folder, case, transformers)
    with patch.object(stock, "evaluation_loop", _without_padding_rows(stock)):
        found = {"stock": _predict(rank, stock, case)}
    strategy = {"topology": "allreduce", "averaging": case.get("averaging", "int4"), "hosts": "1,1,1"}
    trainer = _make_trainer(rank, folder, case, ours, "Decentralized", **strategy)
    conditions = CONDITIONS if name in ("logits", "argmax", "by batch", "stream") else MOVING
    with patch.object(known_evaluation, "print_notice_once_per_terminal") as warn:
        found |= {condition: _observe(rank, trainer, case, condition) for condition in conditions}
    said = {call.args[0] for call in warn.call_args_list}
    return found | {"measured": {"result": _predict(rank, trainer, case), "said": said}}


def _without_padding_rows(stock):
    """The stock Seq2SeqTrainer would keep them."""
    loop = stock.evaluation_loop

    def run_loop(*args, **kwargs):
        stock.gather_function = stock.accelerator.gather_for_metrics
        return loop(*args, **kwargs)

    return run_loop


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("run"))
    cases = {name: (folder, name) for name in (*CASES, *TRL)}
    return run_cases(WORKERS, _compare, select_cases(request, cases))


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", mark_exhaustive(CASES, FURTHER))
def test_predictions_metrics_and_random_state_are_stock(runs, name):
    for worker in runs[name]:
        for condition in worker.keys() - {"stock"}:
            torch.testing.assert_close(worker[condition]["result"], worker["stock"], rtol=0, atol=0)


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", mark_exhaustive(MOVABLE, FURTHER))
def test_batches_go_where_they_are_quickest_without_exchanges_of_their_own(runs, name):
    expected = {"slow host": [7, 1, 7], "slow link": [WORKERS * ROUNDS] * 3}
    for condition, batches in expected.items():
        assert [worker[condition]["batches"] for worker in runs[name]] == batches
        # The checks, the first round's labels, the plan, the inputs, and the results or metrics.
        assert runs[name][0][condition]["exchanges"] <= 5


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", mark_exhaustive(PINNED, FURTHER))
def test_a_batch_that_depends_on_its_worker_stays_there(runs, name):
    assert {worker[condition]["batches"] for worker in runs[name] for condition in MOVING} == {ROUNDS}
    assert name != "argmax" or runs[name][0]["slow host"]["exchanges"] <= 6  # the case of small results


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", mark_exhaustive(CASES, FURTHER))
def test_one_line_says_why_batches_stay(runs, name):
    said = runs[name][0]["measured"]["said"]
    assert len(said) == (name in CAUSES) and all(CAUSES[name] in line for line in said)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_own_prediction_step_shares_exchanges_after_the_first_round(runs):
    assert {worker["slow host"]["batches"] for worker in runs["own step"]} == {ROUNDS - 1}


class ReturnsNothing:
    def prediction_step(self, *args, **kwargs):
        return None, None, None


class LoopsAlone:
    def evaluation_loop(self, loader, *args, **kwargs):
        return transformers.trainer_utils.EvalLoopOutput(None, None, {}, len(loader.dataset))


def _evaluate_on_one_worker(rank, folder):
    for averaging, bases in product(("plain", "int4"), ((ReturnsNothing,), (LoopsAlone,), ())):
        case = {
            "bases": bases,
            "args": {"prediction_loss_only": True, "average_tokens_across_devices": False},
        }
        strategy = {"topology": "allreduce", "averaging": averaging, "hosts": "1,1", "comm_timeout": 20}
        trainer = _make_trainer(rank, folder, case, ours, "Decentralized", **strategy)
        if not bases:
            trainer.gather_function = lambda value: value
        if not rank:
            assert ("eval_loss" in trainer.evaluate(list_rows())) == (not bases)
        torch.distributed.barrier()


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_evaluation_without_stock_collectives_may_run_on_one_worker(tmp_path):
    run(2, _evaluate_on_one_worker, str(tmp_path))


@pytest.mark.exhaustive
@pytest.mark.processes
def test_large_logits_are_kept_for_one_round(runs):
    for worker in runs["by batch"]:
        assert (worker["slow link"]["alive"], worker["fast link"]["alive"]) == (WORKERS, 1)


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", mark_exhaustive(TRL, FURTHER))
def test_the_metrics_of_trl_do_not_depend_on_who_computes(runs, name):
    assert [runs[name][0][condition]["batches"] for condition in MOVING] == [7, WORKERS * ROUNDS]
    for worker in runs[name]:
        for condition in MOVING:
            assert worker[condition]["result"] == pytest.approx(worker["stock"], rel=1e-5, abs=1e-6)
            assert worker[condition]["exchanges"] <= 8


def test_a_worker_with_long_rows_does_not_count_as_slow():
    plan = make_plan([SMALL, Costs(1, 4.0, 400, 100)], 1e8, True, 20)
    assert (plan.delivery, plan.rounds, plan.reassign_batches(range(5))) == (Delivery.TOGETHER, 5, {})


def test_results_that_wait_for_an_exchange_are_bounded():
    assert make_plan([Costs(1, 0.01, 100, 2**20)] * 2, 1e10, True, 20).rounds == 8


def test_round_trips_count_against_sending_large_results():
    costs = [Costs(1, 0.1, 100, 2**23)] * 2
    near, far = (make_plan(costs, 1e10, True, 20, round_trip).delivery for round_trip in (0.001, 0.05))
    assert (near, far) == (Delivery.EACH_ROUND, Delivery.RECOMPUTED)
