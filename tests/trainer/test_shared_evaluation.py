"""An evaluation between hosts gives the stock Trainer's results, without an exchange in each batch."""

import os
import weakref
from dataclasses import replace
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
import torch
import transformers
from accelerate.utils import operations
from datasets import Dataset
from tokenizers.pre_tokenizers import WhitespaceSplit
from torch.distributed import _functional_collectives as functional_collectives
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import IterableDataset

from hf_decentral import trainer as ours
from hf_decentral.trainer.evaluation import limits as known_evaluation
from hf_decentral.trainer.evaluation import rounds as evaluation_rounds
from hf_decentral.trainer.evaluation.plan import Costs, Delivery, make_plan
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests.job.balance.test_heads import build, make_tokenizer, trl
from tests.processes import run, run_cases
from tests.trainer.runs import VOCABULARY, Rows, model, settings

WORKERS, ROWS, ROUNDS = 3, 27, 5  # the last round has a full, a half and a repeated batch
SMALL, LARGE = Costs(1, 1.0, 100, 100), Costs(1, 1.0, 100, 10**8)
# What the planner is told in place of measurements: costs, the link's rate, and seconds between exchanges.
CONDITIONS = {
    "long": ([SMALL] * 3, 1e8, 1),
    "slow host": ([SMALL, replace(SMALL, seconds=20.0), SMALL], 1e8, 999),
    "slow link": ([LARGE] * 3, 1e8, 99),
    "fast link": ([LARGE] * 3, 1e11, 99),
}
TRL = ("SFT", "DPO")
MOVING = ("slow host", "slow link")


def list_rows(count=ROWS):
    return [{"input_ids": labels[labels >= 0]} for labels in Rows(count).labels]


class Stream(IterableDataset):
    def __iter__(self):
        return ({"input_ids": ids} for ids in Rows(ROWS).ids)


def collate(rows):
    labels = pad_sequence([row["input_ids"] for row in rows], batch_first=True, padding_value=-100)
    return transformers.BatchEncoding({"input_ids": labels.clamp(min=0), "labels": labels})


def collate_at_random(rows):
    batch = collate(rows)
    return {**batch, "input_ids": torch.randint_like(batch["input_ids"], VOCABULARY)}


class GathersInLoss:
    def compute_loss(self, *args, **kwargs):
        loss, outputs = super().compute_loss(*args, **kwargs)
        return self.accelerator.gather_for_metrics(loss.repeat(2)).mean(), outputs


class ReturnsItsOwnLoss:
    def prediction_step(self, *args, **kwargs):
        loss, *others = super().prediction_step(*args, **kwargs)
        return 2 * loss, *others


def add_collective(net, rounds, all_reduce=torch.distributed.all_reduce):
    """Divide the loss by all workers' labels in these rounds, as the loss of an object detector does."""
    function = net.loss_function

    def compute_loss(logits, labels, **kwargs):
        loss, count = function(logits, labels, **kwargs), labels.ne(-100).sum()
        if labels[0, 0] // 5 in rounds:
            all_reduce(count)
        return loss / count

    net.loss_function = compute_loss  # no layer, so it is as invisible as a library's loss


def list_rows_by_round():
    """Return rows whose first token, divided by 5, is their round."""
    rows = list_rows(2 * WORKERS * ROUNDS)
    for index, row in enumerate(rows):
        row["input_ids"][0] = 5 * (index // (2 * WORKERS))
    return rows


def all_reduce_in_cpp(count):
    count.copy_(functional_collectives.all_reduce(count, "sum", torch.distributed.group.WORLD))


def use_a_hub_kernel(net):
    """Replace a layer's forward as the package kernels does."""
    layer = net.transformer.ln_f
    vars(layer).update(forward=lambda x: torch.nn.LayerNorm.forward(layer, x), _kernel_repo=object())


def add_batch_norm(net, drift):
    """Add running statistics that differ between workers by less than weights may, as after training."""
    norm = torch.nn.BatchNorm2d(1)
    norm.running_mean += drift * torch.distributed.get_rank()
    layers = torch.nn.Unflatten(0, (-1, 1)), norm, torch.nn.Flatten(0, 1)
    net.transformer.ln_f = torch.nn.Sequential(net.transformer.ln_f, *layers)


MOVABLE = {
    "equal statistics": {"change": partial(add_batch_norm, drift=0.0)},
    "kernel": {"change": use_a_hub_kernel},
    "logits": {"args": {"include_for_metrics": ["inputs", "loss"]}},
    "loss": {"args": {"prediction_loss_only": True}},
    "by batch": {"args": {"batch_eval_metrics": True, "include_for_metrics": ["loss"]}},
    "offloaded": {"args": {"eval_accumulation_steps": 2, "eval_do_concat_batches": False}},
    "random collator": {"collate": collate_at_random},
    "generation": {"generate": {"max_length": 4}},
}
PINNED = {
    "argmax": {"preprocess": lambda logits, _: (logits.argmax(-1), {"mean": logits.mean(1)})},
    "sampling": {"generate": {"max_length": 4, "do_sample": True}},
    "collective": {"bases": (GathersInLoss,)},
    "other weights": {"noise": 0.1},
    "other statistics": {"change": partial(add_batch_norm, drift=1e-4)},
    "own hook": {"change": lambda net: net.lm_head.register_forward_hook(lambda *_: None)},
    "communicating loss": {"change": partial(add_collective, rounds=range(VOCABULARY))},
    "compiled collective": {
        "change": partial(add_collective, rounds=range(VOCABULARY), all_reduce=all_reduce_in_cpp)
    },
}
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
CASES = MOVABLE | PINNED | {
    "rare collective": {"change": partial(add_collective, rounds=(2, 4)), "data": list_rows_by_round},
    "own step": {"bases": (ReturnsItsOwnLoss,)},
    "stream": {"data": Stream},
    "one row": {"data": lambda: list_rows(1)},
    "drop last": {"args": {"dataloader_drop_last": True}},
    "plain DDP": {"averaging": "plain"},
}  # fmt: skip


def _make_trainer(rank, folder, case, package, prefix="", **more):
    net, args = model(), settings(folder, per_device_eval_batch_size=2, **case.get("args", {}), **more)
    if "generate" in case:
        sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 1}
        config = transformers.T5Config(vocab_size=VOCABULARY, decoder_start_token_id=0, **sizes)
        net, prefix = transformers.T5ForConditionalGeneration(config), f"{prefix}Seq2Seq"
        args["predict_with_generate"] = True
    net.lm_head.weight.data[0] += rank * case.get("noise", 0)
    case.get("change", id)(net)
    kind = type("Trainer", (*case.get("bases", ()), getattr(package, f"{prefix}Trainer")), {})
    args = getattr(package, f"{prefix}TrainingArguments")(**args)
    return kind(net, args, case.get("collate", collate), preprocess_logits_for_metrics=case.get("preprocess"))


def _predict(rank, trainer, case):
    seen = []

    def compute_metrics(prediction, compute_result=True):
        seen.append((tuple(prediction), compute_result))
        return {"calls": len(seen)}

    trainer.compute_metrics = compute_metrics
    torch.manual_seed(rank)
    output = trainer.predict(case.get("data", list_rows)(), **case.get("generate", {}))
    assert not trainer.accelerator.gradient_state.in_dataloader
    return [*output[:2], output.metrics["test_loss"], output.metrics.get("test_calls"), seen, torch.rand(1)]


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
    with patch.object(known_evaluation, "warn_for_all_machines") as warn:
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
def runs(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("run"))
    return run_cases(WORKERS, _compare, {name: (folder, name) for name in (*CASES, *TRL)})


@pytest.mark.processes
@pytest.mark.parametrize("name", CASES)
def test_predictions_metrics_and_random_state_are_stock(runs, name):
    for worker in runs[name]:
        for condition in worker.keys() - {"stock"}:
            torch.testing.assert_close(worker[condition]["result"], worker["stock"], rtol=0, atol=0)


@pytest.mark.processes
@pytest.mark.parametrize("name", MOVABLE)
def test_batches_go_where_they_are_quickest_without_exchanges_of_their_own(runs, name):
    expected = {"slow host": [7, 1, 7], "slow link": [WORKERS * ROUNDS] * 3}
    for condition, batches in expected.items():
        assert [worker[condition]["batches"] for worker in runs[name]] == batches
        # The checks, the first round's labels, the plan, the inputs, and the results or metrics.
        assert runs[name][0][condition]["exchanges"] <= 5


@pytest.mark.processes
@pytest.mark.parametrize("name", PINNED)
def test_a_batch_that_depends_on_its_worker_stays_there(runs, name):
    assert {worker[condition]["batches"] for worker in runs[name] for condition in MOVING} == {ROUNDS}
    assert name != "argmax" or runs[name][0]["slow host"]["exchanges"] <= 6  # the case of small results


@pytest.mark.processes
@pytest.mark.parametrize("name", CASES)
def test_one_line_says_why_batches_stay(runs, name):
    said = runs[name][0]["measured"]["said"]
    assert len(said) == (name in CAUSES) and all(CAUSES[name] in line for line in said)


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


def test_an_evaluation_without_stock_collectives_may_run_on_one_worker(tmp_path):
    run(2, _evaluate_on_one_worker, str(tmp_path))


@pytest.mark.processes
def test_large_logits_are_kept_for_one_round(runs):
    for worker in runs["by batch"]:
        assert (worker["slow link"]["alive"], worker["fast link"]["alive"]) == (WORKERS, 1)


@pytest.mark.processes
@pytest.mark.parametrize("name", TRL)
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
