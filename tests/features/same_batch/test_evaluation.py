"""With ``same_batch``, a run logs and returns the numbers of the stock Trainer in one process."""

import os
import random
import time
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import transformers
from accelerate import ParallelismConfig
from datasets import Dataset
from torch.utils.data import DataLoader

from hf_decentral import trainer as ours
from hf_decentral.features.evaluation import rounds
from hf_decentral.features.evaluation.plan import make_plan
from hf_decentral.features.same_batch.shared_passes import SharedPasses
from hf_decentral.utils.log import warn_once
from tests import processes
from tests.cells import mark_exhaustive, select_cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.tiny_models import build
from tests.features.evaluation import evaluation_cases as ddp
from tests.features.trl import trainers as trl_trainers
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
BATCHES = 14  # of 27 samples


class KeepsState:
    calls = 0

    def compute_loss(self, *args, **kwargs):
        loss, outputs = super().compute_loss(*args, **kwargs)
        self.calls += 1
        by_worker = self.accelerator.gather(loss[None]).view(self.accelerator.num_processes)
        return self.calls * by_worker[self.accelerator.process_index], outputs


class Stateless(ddp.ReturnsItsOwnLoss):
    has_stateless_evaluation = True


class CustomLoop:
    def evaluation_loop(self, dataloader, *args, **kwargs):
        output = super().evaluation_loop(dataloader, *args, **kwargs)
        output.metrics["test_loss"] += sum(len(batch["labels"]) for batch in dataloader)
        return output


class UnpreparedLoader:
    def get_test_dataloader(self, dataset):
        return DataLoader(dataset, 2, collate_fn=self.data_collator)


def stream_files():
    return Dataset.from_list(ddp.list_rows()).to_iterable_dataset(num_shards=3).with_format("torch")


def stream_in_any_order():
    return stream_files().shuffle(seed=int(os.environ["RANK"]))


def list_in_any_order():
    """Return samples of which two, late in the list, have another place on all but the first worker."""
    samples = ddp.list_rows()
    if int(os.environ["RANK"]):
        samples[9], samples[20] = samples[20], samples[9]
    return samples


def collate_unseeded(samples):
    """Draw other numbers on each worker, for a column that leaves the results as they are."""
    batch = ddp.collate(samples)
    return {**batch, "attention_mask": torch.full_like(batch["labels"], random.Random().randint(1, 2**30))}


class CommunicatesInLoop:
    def evaluation_loop(self, *args, **kwargs):
        dist.all_reduce(torch.ones(1))
        dist.all_gather_object([None] * dist.get_world_size(), 1)
        return super().evaluation_loop(*args, **kwargs)


class WaitsInLoop:
    def evaluation_loop(self, *args, **kwargs):
        dist.barrier()
        dist.broadcast_object_list([1])
        return super().evaluation_loop(*args, **kwargs)


def average_over_workers(count):
    if dist.is_initialized():
        dist.all_reduce(count)
        count //= dist.get_world_size()


SHARED = {
    **{name: ddp.CASES[name] for name in ("logits", "loss", "by batch", "offloaded", "generation", "argmax")},
    "stream": {"data": stream_files},
    "stream by file": {"data": stream_files, "args": {"accelerator_config": {"dispatch_batches": False}}},
    "grouped by length": {"args": {"train_sampling_strategy": "group_by_length"}},
    "label smoothing": {"args": {"label_smoothing_factor": 0.1}},
    "unprepared loader": {"bases": (UnpreparedLoader,)},
    "declared": {"bases": (Stateless,)},
    "plain": {"ours": {"averaging": "plain"}},
    "gossip": {"ours": {"topology": "ring"}},
    "one machine": {"ours": {"hosts": "1"}},
    "slow host": {"condition": "slow host"},
    "random collator": {"collate": ddp.collate_at_random},
    "unseeded collator": {"collate": collate_unseeded},
}
REPEATED = {  # by the cause that the warning names
    "compute_loss()": {"bases": (KeepsState,)},
    "prediction_step()": {"bases": (ddp.ReturnsItsOwnLoss,)},
    "evaluation_loop()": {"bases": (CustomLoop,)},
    "generate()": ddp.CASES["sampling"],
    "set_seed()": {"noise": 0.1, "differs": True},
    "different batches": {"data": stream_in_any_order, "differs": True},
    "yield different": {"data": list_in_any_order, "differs": True},
    "communicates": {
        "change": partial(ddp.add_collective, rounds=(2, 4), all_reduce=average_over_workers),
        "data": ddp.list_rows_by_round,
    },
}
CASES = SHARED | REPEATED | {name: ddp.CASES[name] for name in ("one row", "drop last")}
CASES["slow link"] = {"condition": "slow link"}
COLLECTIVES = {"sums": {"bases": (CommunicatesInLoop,)}, "barrier": {"bases": (WaitsInLoop,)}}
WITHOUT_SAME_BATCH = {
    "equal data": {"ours": {"same_batch": False}},
    "other order": {"ours": {"same_batch": False}, "data": list_in_any_order},
}
OURS = {"same_batch": True, "topology": "allreduce", "averaging": "int8", "hosts": "2,1"}


def predict(rank, folder, name, is_ours):
    case = (CASES | COLLECTIVES | WITHOUT_SAME_BATCH)[name]
    if not is_ours:
        return ddp._predict(0, ddp._make_trainer(0, folder, case, transformers), case)
    trainer = ddp._make_trainer(rank, folder, case, ours, "Decentralized", **OURS | case.get("ours", {}))
    costs, bandwidth, seconds = ddp.CONDITIONS[case.get("condition", "long")]
    warn_once.cache_clear()
    take_warnings = record_fallback_warnings("evaluation", with_notices=True)
    with (
        patch.object(rounds, "make_plan", lambda *_: make_plan(costs, bandwidth, True, 2 * seconds)),
        patch.object(SharedPasses, "_compute", autospec=True, side_effect=SharedPasses._compute) as compute,
    ):
        result = ddp._predict(0, trainer, case)
    return {"result": result, "passes": compute.call_count, "warnings": take_warnings()}


TRAINING = {
    "max_steps": 4, "gradient_accumulation_steps": 4, "logging_steps": 3, "eval_strategy": "steps",
    "eval_steps": 2, "eval_on_start": True, "per_device_eval_batch_size": 3, "optim": "sgd",
    "include_num_input_tokens_seen": "non_padding",
}  # fmt: skip
TRAINERS = ("BERT", "BERT on one machine", "SFT", "SFT on one machine", "SFT packed", "DPO", "Reward")
# Of these, CI runs a similar case here or in test_shared_evaluation.py.
FURTHER = (
    *("by batch", "generation", "argmax", "plain", "one machine", "random collator", "one row"),
    *("prediction_step()", "BERT on one machine", "SFT"),
)


def make_classifier(folder, settings, **script):
    samples = [{"input_ids": ids, "labels": int(ids[0]) % 2} for ids in runs.Rows(13).ids]
    script = runs.settings(folder, **TRAINING | script | (settings or {}))
    kind = ours.DecentralizedTrainer if settings else transformers.Trainer
    args = (ours.DecentralizedTrainingArguments if settings else transformers.TrainingArguments)(**script)
    if args.parallelism_config:
        take_processors_for_accelerators()
    model = build("BertForSequenceClassification", num_labels=2)
    return kind(model, args, train_dataset=samples, eval_dataset=samples)


def train(rank, folder, name, is_ours):
    kind, _, place = name.partition(" ")
    settings = {"hosts": "1", "averaging": "plain"} if "one machine" in place else {"hosts": "2,1"}
    if place == "packed":  # TRL then counts the padding as tokens
        settings |= {"packing": True, "max_length": 11, "pad_to_multiple_of": 4}
    if kind == "BERT":
        trainer = make_classifier(folder, OURS | settings if is_ours else None)
    else:
        with patch.dict(os.environ, DECENTRAL_SAME_BATCH="true"):
            balance, data = "equal" if is_ours else None, trl_trainers.make_data(kind, 14)
            trainer = trl_trainers.make_trainer(folder, kind, balance, data=data, **TRAINING | settings)
    return [trainer.train().metrics, trainer.evaluate(), *trainer.state.log_history]


def run_case(rank, folder, name, is_ours):
    return (train if name in TRAINERS else predict)(rank, folder, name, is_ours)


def run_all_cases(request, workers, folder):
    names = [*CASES, *TRAINERS, *(COLLECTIVES | WITHOUT_SAME_BATCH if workers > 1 else ())]
    cases = {name: (str(folder), name, workers > 1) for name in names}
    return processes.run_cases(workers, run_case, select_cases(request, cases))


@pytest.fixture(scope="module")
def alone(request, tmp_path_factory):
    return {name: run for name, (run,) in run_all_cases(request, 1, tmp_path_factory.mktemp("alone")).items()}


@pytest.fixture(scope="module")
def shared(request, tmp_path_factory):
    return run_all_cases(request, 3, tmp_path_factory.mktemp("shared"))


def assert_same_logs(found, expected):
    for line, wanted in zip(found, expected, strict=True):
        names = [name for name in wanted if not name.endswith(("time", "per_second"))]
        assert {n: line[n] for n in names} == pytest.approx({n: wanted[n] for n in names}, rel=1e-4, abs=1e-5)


@pytest.mark.parametrize("name", mark_exhaustive(CASES, FURTHER))
def test_predictions_and_metrics_are_those_of_one_process(alone, shared, name):
    for rank, run in enumerate(shared[name]):
        if rank and CASES[name].get("differs"):
            assert run["result"][2] == pytest.approx(alone[name][2])
        else:
            torch.testing.assert_close(run["result"], alone[name])


@pytest.mark.parametrize("name", mark_exhaustive(SHARED, FURTHER))
def test_only_the_first_batch_is_computed_by_all(shared, name):
    assert [run["passes"] for run in shared[name]] == ([8, 1, 7] if name == "slow host" else [6, 5, 5])
    assert not shared[name][0]["warnings"]


def test_large_results_do_not_cross_a_slow_link(shared):
    assert [run["passes"] for run in shared["slow link"]] == [BATCHES] * 3


@pytest.mark.parametrize("cause", mark_exhaustive(REPEATED, FURTHER))
def test_a_warning_says_why_batches_are_not_shared(shared, cause):
    first, *others = shared[cause][0]["warnings"]
    assert cause in first and len(others) == (cause == "communicates")


def test_one_warning_names_collectives_that_could_count_samples_twice(shared):
    found = {
        name: [line for line in shared[name][0]["warnings"] if "several" in line] for name in COLLECTIVES
    }
    assert (len(found["sums"]), len(found["barrier"])) == (1, 0)


def test_without_same_batch_each_worker_evaluates_its_own_copy_of_other_data(shared):
    (warning,) = shared["other order"][0]["warnings"]
    assert "different copies of the data" in warning and not shared["equal data"][0]["warnings"]


@pytest.mark.parametrize("name", mark_exhaustive(TRAINERS, FURTHER))
def test_every_logged_number_is_that_of_one_process(alone, shared, name):
    for logs in shared[name]:
        assert_same_logs(logs, alone[name])


def keep_best(rank, folder, settings, checkpoint):
    saves = {
        "save_strategy": "steps",
        "save_steps": 2,
        "load_best_model_at_end": True,
        "eval_on_start": False,
    }
    trainer = make_classifier(folder, settings, save_total_limit=1 if checkpoint else None, **saves)
    trainer.train(checkpoint)
    return trainer.state.best_global_step, trainer.state.best_metric


def test_a_resume_on_two_machines_keeps_the_best_checkpoint(tmp_path):
    (expected,) = processes.run(1, keep_best, str(tmp_path / "a"), None, None)
    checkpoint = str(tmp_path / "a/checkpoint-2")
    for found in processes.run(2, keep_best, str(tmp_path / "b"), OURS | {"hosts": "1,1"}, checkpoint):
        assert found == pytest.approx(expected, rel=1e-5)
    assert expected[0] == 4 and (tmp_path / "b/checkpoint-4").is_dir()


def predict_slowly(rank, folder):
    case = {"change": lambda net: net.lm_head.register_forward_hook(lambda *_: time.sleep(0.5 * rank))}
    settings = OURS | {"hosts": "1,1", "comm_timeout": 5}
    trainer = ddp._make_trainer(rank, folder, case, ours, "Decentralized", **settings)
    return trainer.predict(ddp.list_rows()).metrics["test_loss"]


def test_a_worker_may_be_slower_by_more_than_the_timeout(alone, tmp_path):
    assert processes.run(2, predict_slowly, str(tmp_path)) == pytest.approx([alone["loss"][2]] * 2)


def evaluate_sharded(rank, folder):
    script = {"fsdp": True, "parallelism_config": ParallelismConfig(dp_shard_size=3)}
    script["fsdp_config"] = {"transformer_layer_cls_to_wrap": ["BertLayer"]}
    trainer = make_classifier(folder, {"same_batch": True, "topology": "allreduce"}, **script)
    trainer.train()
    return [line for line in trainer.state.log_history if "eval_loss" in line]


@needs_fsdp_on_cpus
def test_a_sharded_model_evaluates_as_one_process(alone, tmp_path):
    expected = [line for line in alone["BERT"][2:-1] if "eval_loss" in line]
    for logs in processes.run(3, evaluate_sharded, str(tmp_path)):
        assert_same_logs(logs, expected)
