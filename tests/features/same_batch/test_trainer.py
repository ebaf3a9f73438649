"""With ``same_batch``, any number of workers take the steps of the stock Trainer in one process."""

import logging
import os
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest
import torch
from accelerate import ParallelismConfig
from datasets import Dataset

from hf_decentral import DecentralizedError
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.utils.launched import LaunchInfo
from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.faults import Faults
from tests.features.elastic import hosts
from tests.features.same_batch.runs import assert_same_run, make_trainer, train
from tests.trainer import runs
from tests.versions import needs_fsdp_on_cpus

NO_ACCUMULATION = {"per_device_train_batch_size": 6, "gradient_accumulation_steps": 1}  # it ends with one row
DROPS_LAST = {"dataloader_drop_last": True, "data_seed": 3, "max_grad_norm": 1e9}
ROWS, LABELLED = partial(cases.Rows, 37), partial(cases.LabelledRows, 37)


class OwnLoss:
    """Divides by the count itself, and knows nothing of several processes."""

    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs, num_items_in_batch=num_items_in_batch)["loss"]


class SizedStream(cases.Stream):
    def __len__(self):
        return 60


def stream_files():
    rows = [{name: torch.as_tensor(x).tolist() for name, x in ROWS()[k].items()} for k in range(37)]
    return Dataset.from_list(rows).to_iterable_dataset(num_shards=6).shuffle(seed=1).with_format("torch")


# The model, the data, the script's arguments, and our settings.
CASES = {
    "typical": (cases.SumOverLabels, ROWS, {}, {}),
    "no accumulation": (cases.MeanOverLabels, LABELLED, NO_ACCUMULATION, {}),
    "drop_last": (cases.MeanOverRows, LABELLED, DROPS_LAST, {}),
    "a model that ignores the count": (cases.IgnoresTheCount, LABELLED, {"max_steps": 7}, {}),
    "own loss": (cases.SumOverLabels, ROWS, {"mixin": OwnLoss}, {"balance_loss": None}),
    "in-batch negatives": (cases.InBatchNegatives, ROWS, {}, {}),
    "unequal machines": (cases.SumOverLabels, ROWS, {}, {"balance": "3,1"}),
    "measured speeds": (cases.SumOverLabels, ROWS, {}, {"balance": "speed"}),
    "quantizing handler": (cases.SumOverLabels, ROWS, {}, {"averaging": "int8"}),  # its tensors are too small
    "stream": (cases.SumOverLabels, partial(cases.Stream, 23), {"max_steps": 7}, {"averaging": "int8"}),
    "sized stream": (cases.SumOverLabels, SizedStream, {}, {}),
    "stream of files": (
        cases.SumOverLabels,
        stream_files,
        {"max_steps": 7, "accelerator_config": {"dispatch_batches": False}},
        {},
    ),
    "grouped by length": (cases.SumOverLabels, ROWS, {"train_sampling_strategy": "group_by_length"}, {}),
    "split_batches": (
        cases.SumOverLabels,
        ROWS,
        {"per_device_train_batch_size": 6, "accelerator_config": {"split_batches": True}},
        {},
    ),
    "second train()": (cases.SumOverLabels, ROWS, {"max_steps": 3, "calls": 2}, {}),
}


def run_case(rank, folder, name, is_ours):
    model, data, script, ours = CASES[name]
    script = dict(script)
    calls = script.pop("calls", 1)
    ours = ours | {"hosts": "1,1" if os.environ["WORLD_SIZE"] == "2" else "2,1"} if is_ours else None
    return train(make_trainer(folder, model, data, script, ours), calls=calls)


def run_all_cases(workers, folder):
    return processes.run_cases(workers, run_case, {name: (folder, name, workers > 1) for name in CASES})


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return {name: run for name, (run,) in run_all_cases(1, str(tmp_path_factory.mktemp("alone"))).items()}


@pytest.fixture(scope="module", params=[2, pytest.param(3, marks=pytest.mark.exhaustive)])
def shared(request, tmp_path_factory):
    return run_all_cases(request.param, str(tmp_path_factory.mktemp("shared")))


@pytest.mark.processes
@pytest.mark.parametrize("name", CASES)
def test_workers_take_the_steps_of_one_process(alone, shared, name):
    for run in shared[name]:
        assert_same_run(run, alone[name])
    assert shared[name][0]["samples"] == pytest.approx(alone[name]["samples"], rel=0.01)
    for expected, *parts in zip(alone[name]["rows"], *(run["rows"] for run in shared[name]), strict=True):
        assert set().union(*parts) == set(expected)


@pytest.mark.processes
def test_each_worker_computes_only_its_share(shared):
    rows = {name: [len(run["rows"][0]) for run in shared[name]] for name in CASES}
    is_pair = len(rows["typical"]) == 2
    assert rows["drop_last"] == ([4, 4] if is_pair else [3, 3, 2])
    assert rows["no accumulation"] == ([3, 3] if is_pair else [2, 2, 2])
    assert rows["in-batch negatives"] == ([4, 4] if is_pair else [4, 2, 2])


SAVES = {"save_strategy": "steps", "save_steps": 1, "optim": "adamw_torch", "learning_rate": 0.01}


def resume(rank, folder, step, ours):
    trainer = make_trainer(f"{folder}/{step}", cases.SumOverLabels, ROWS, SAVES, ours)
    before = {2: 0, 4: 2, 7: 4, 8: 7}.get(step)
    return train(trainer, (step and f"{folder}/{before}/checkpoint-{step}") or None)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_run_resumes_with_any_number_of_workers(tmp_path):
    """Resume a stock process's checkpoint on 2 workers, then on 3, on ours alone, and in a stock process."""
    (expected,) = processes.run(1, resume, str(tmp_path), 0, None)
    for workers, step, ours in ((2, 2, {"averaging": "int8"}), (3, 4, {}), (1, 7, {}), (1, 8, None)):
        for run in processes.run(workers, resume, str(tmp_path), step, ours):
            assert_same_run(run, expected)


def stream_rows():
    return Dataset.from_list([runs.Rows()[k] for k in range(13)]).to_iterable_dataset().with_format("torch")


def train_on_a_short_stream(rank, folder, ours):
    """Train where each epoch leaves three micro-batches, whose gradient the next step takes along."""
    return train(make_trainer(folder, runs.shallow_model, stream_rows, {"max_steps": 3}, ours))


@pytest.mark.processes
def test_quantized_gradients_are_kept_over_the_end_of_a_stream(tmp_path):
    (expected,) = processes.run(1, train_on_a_short_stream, str(tmp_path), None)
    first, second = processes.run(
        2, train_on_a_short_stream, str(tmp_path), {"averaging": "int8", "hosts": "1,1"}
    )
    assert torch.equal(first["weights"], second["weights"]) and not torch.equal(
        first["logs"], expected["logs"]
    )
    torch.testing.assert_close(first["logs"], expected["logs"], rtol=0.01, atol=0)


def gossip(rank, folder, name):
    model, data, script, ours = CASES[name]
    return train(make_trainer(folder, model, data, script, ours | {"topology": "complete", "order": "atc"}))


@pytest.mark.exhaustive
@pytest.mark.processes
def test_gossip_keeps_the_rows_and_the_schedule(alone, tmp_path):
    names = "typical", "drop_last", "own loss", "no accumulation"
    for name, found in processes.run_cases(
        2, gossip, {name: (str(tmp_path), name) for name in names}
    ).items():
        expected = alone[name]
        for rows, *parts in zip(expected["rows"], *(run["rows"] for run in found), strict=True):
            assert set().union(*parts) == set(rows), name
        torch.testing.assert_close(found[0]["logs"][:, :3], expected["logs"][:, :3])
        # Each worker divides by its own labels and clips its own gradient, so the loss is only near.
        assert float(found[0]["logs"][0, 3] / expected["logs"][0, 3]) == pytest.approx(1, rel=0.1), name
        if name == "drop_last":  # with neither of the two, the mean of SGD's steps is one worker's step
            torch.testing.assert_close(found[0]["weights"], expected["weights"], rtol=0, atol=1e-5)


def train_with_faults(rank, store, folder):
    if rank == 3:
        store.wait(["may return"])
        os.environ["DECENTRAL_SLOT"] = "1"
    faults = Faults(rank, store)
    faults.trainer = make_trainer(folder, cases.SumOverLabels, ROWS, {}, {}, [faults])
    run = train(faults.trainer)
    store.set(f"{rank} has ended", "")
    store.wait([f"{host} has ended" for host in (0, 2, 3)])
    return run


@pytest.mark.exhaustive
@pytest.mark.python313
@pytest.mark.processes
def test_a_lost_and_a_returning_machine_change_nothing(alone, tmp_path):
    first, killed, _, returned = hosts.run(4, train_with_faults, str(tmp_path))
    assert killed is None and any(returned["rows"])
    for run in (first, returned):
        torch.testing.assert_close(run["weights"], alone["typical"]["weights"], rtol=0, atol=1e-5)
    torch.testing.assert_close(first["logs"][:, :5], alone["typical"]["logs"][:, :5], rtol=1e-4, atol=1e-7)


def train_sharded(rank, folder, replicas, shards, ours):
    """Train a listed model on one micro-batch a step, which only splitting can share out."""
    script = {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 1}
    if replicas * shards > 1:
        mesh = ParallelismConfig(dp_replicate_size=replicas, dp_shard_size=shards)
        script |= {"fsdp": True, "parallelism_config": mesh}
    return train(make_trainer(folder, runs.model, partial(runs.Rows, 16), script, ours))


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    """Return each rank's run by name. Two launches: DTensor's first operations in a process are slow."""
    folder = str(tmp_path_factory.mktemp("sharded"))
    one = {"stock": (folder, 1, 2, None), "one worker": (folder, 1, 2, {})}
    two = {"int8": (folder, 2, 2, {"averaging": "int8"}), "gossip": (folder, 2, 2, {"topology": "complete"})}
    return processes.run_cases(2, train_sharded, one) | processes.run_cases(4, train_sharded, two)


@pytest.mark.exhaustive
@needs_fsdp_on_cpus
@pytest.mark.processes
def test_sharded_workers_take_the_steps_of_one_sharded_worker(sharded):
    for run in sharded["int8"]:
        assert_same_run(run, sharded["stock"][0])


@pytest.mark.exhaustive
@needs_fsdp_on_cpus
@pytest.mark.processes
def test_sharded_workers_that_gossip_keep_the_schedule_of_one(sharded):
    expected, found = sharded["stock"][0]["logs"], sharded["gossip"][0]["logs"]
    torch.testing.assert_close(found[:, [0, 1, 2, 5]], expected[:, [0, 1, 2, 5]])
    torch.testing.assert_close(found[:, 3], expected[:, 3], rtol=0.05, atol=0)


@pytest.mark.exhaustive
@needs_fsdp_on_cpus
@pytest.mark.processes
def test_one_model_that_is_sharded_over_all_takes_the_steps_of_one_process(sharded, tmp_path):
    (expected,) = processes.run(1, train_sharded, str(tmp_path), 1, 1, None)
    for run in sharded["one worker"]:
        assert_same_run(run, expected)


def train_with_trl(rank, folder, name, is_ours):
    from tests.features.trl import trainers as trl_trainers

    os.environ["DECENTRAL_SAME_BATCH"] = "true"
    data = trl_trainers.make_data(name, 13)
    more = {"gradient_accumulation_steps": 4, "max_steps": 4, "hosts": "2,1"}
    trainer = trl_trainers.make_trainer(folder, name, "equal" if is_ours else None, data=data, **more)
    try:
        trainer.train()
    except SettingsError as error:
        return str(error)
    return runs.weights(trainer.model), trainer.state.log_history[:-1]


@pytest.mark.exhaustive
@pytest.mark.processes
def test_trl_learns_and_logs_what_it_does_alone(tmp_path):
    pytest.importorskip("trl")
    names = "SFT", "DPO"
    expected = processes.run_cases(1, train_with_trl, {n: (str(tmp_path), n, False) for n in names})
    found = processes.run_cases(3, train_with_trl, {n: (str(tmp_path), n, True) for n in (*names, "GRPO")})
    for name in names:
        (weights, logs), (own_weights, own_logs) = expected[name][0], found[name][0]
        torch.testing.assert_close(own_weights, weights, rtol=0, atol=1e-5)
        for log, own in zip(logs, own_logs, strict=True):
            assert {key: own[key] for key in log} == pytest.approx(log, rel=1e-3, abs=1e-5), name
    assert all("--same-batch was given, but" in error for error in found["GRPO"])


def start_with_trl(rank, folder):
    from tests.features.trl import trainers as trl_trainers

    os.environ.update(processes.OUR_LAUNCHER)
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    take_lines = record_fallback_warnings("Global batch")
    for name in ("DPO", "GRPO"):
        trl_trainers.make_trainer(folder, name, "equal", max_steps=1, hosts="1,1").train()
    return ["Add --same-batch" in line for line in take_lines()]


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_flag_is_suggested_for_dpo_and_not_for_grpo(tmp_path):
    pytest.importorskip("trl")
    assert processes.run(2, start_with_trl, str(tmp_path))[0] == [True, False]


class OwnStep:
    def training_step(self, *args, **kwargs):
        return super().training_step(*args, **kwargs)


class OwnLoader:
    def get_train_dataloader(self):
        return torch.utils.data.DataLoader(self.train_dataset, 2)


def split_rows(start):
    return torch.utils.data.Subset(ROWS(), range(start, start + 16))


def check_harmless_differences(rank, folder):
    """Check that workers which load the same batches train, and are compared again in the next train()."""
    take_warnings = record_fallback_warnings("workers of a machine differ")
    trainer = make_trainer(folder, cases.SumOverLabels, partial(split_rows, 0), {"max_steps": 1}, {})
    trainer.train_dataset.visits = [rank] * 16
    trainer.eval_dataset = split_rows(rank)
    trainer.train()
    said = take_warnings()
    assert ["see visits" in text and "the evaluation data" in text for text in said] == [True] * (not rank)
    trainer.train_dataset = split_rows(rank)
    with pytest.raises(SettingsError, match="the training data has other samples"):
        trainer.train()
    with patch.dict(os.environ, LaunchInfo(allowed=["data"]).to_environment()):
        make_trainer(folder, cases.SumOverLabels, partial(split_rows, rank), {"max_steps": 1}, {}).train()
        with pytest.raises(SettingsError, match="different lengths"):
            make_trainer(folder, cases.SumOverLabels, partial(cases.Rows, 30 + 8 * rank), {}, {}).train()


def check_refusals(rank, folder):
    refused = {
        "auto_find_batch_size needs": (cases.SumOverLabels, ROWS, {"auto_find_batch_size": True}, {}),
        "own training_step()": (cases.InBatchNegatives, ROWS, {"mixin": OwnStep}, {}),
        "not one that Accelerate has prepared": (cases.SumOverLabels, ROWS, {"mixin": OwnLoader}, {}),
        "38 samples on worker 1, but 30": (cases.SumOverLabels, partial(cases.Rows, 30 + 8 * rank), {}, {}),
        "another order on worker 1": (cases.SumOverLabels, partial(split_rows, rank), {}, {}),
        "--learning_rate is 2 on worker 1": (cases.SumOverLabels, ROWS, {"learning_rate": 1 + rank}, {}),
        "the loss of InBatchNegatives is not known": (cases.InBatchNegatives, ROWS, NO_ACCUMULATION, {}),
        "same_batch": (cases.SumOverLabels, ROWS, {}, {"same_batch": bool(rank)}),
    }
    for reason, case in refused.items():
        trainer = make_trainer(folder, *case)
        with pytest.raises(DecentralizedError) as error:
            trainer.train()
        assert error.type is (MismatchError if reason == "same_batch" else SettingsError), error.value
        assert reason in str(error.value) and not trainer.model.batches, error.value
    check_harmless_differences(rank, folder)


@patch.dict(os.environ, processes.OUR_LAUNCHER)
def check_suggestions(rank, folder):
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    take_lines = record_fallback_warnings("Global batch")
    accepted = [
        (cases.SumOverLabels, ROWS, NO_ACCUMULATION, {}),
        (cases.InBatchNegatives, ROWS, {}, {}),
        (cases.SumOverLabels, partial(cases.Stream, 23), {}, {"balance": "speed"}),
    ]
    refused = [
        (cases.SumOverLabels, ROWS, {"auto_find_batch_size": True}, {}),
        (cases.InBatchNegatives, ROWS, {"mixin": OwnStep}, {}),
        (cases.SumOverLabels, ROWS, {"mixin": OwnLoader}, {}),
        (cases.InBatchNegatives, ROWS, NO_ACCUMULATION, {}),
        (cases.SumOverLabels, ROWS, NO_ACCUMULATION | {"per_device_train_batch_size": 1}, {}),
    ]
    for case in accepted + refused:
        model, data, script, ours = case
        make_trainer(folder, model, data, script | {"max_steps": 1}, ours | {"same_batch": False}).train()
        assert ["Add --same-batch" in line for line in take_lines()] == [case in accepted] * (not rank), case
        with nullcontext() if case in accepted else pytest.raises(SettingsError):
            make_trainer(folder, model, data, script | {"max_steps": 1}, ours).train()
        take_lines()


@pytest.mark.processes
def test_the_start_line_suggests_the_flag_only_where_it_is_accepted(tmp_path):
    processes.run(2, check_suggestions, str(tmp_path))


class BatchesByLength(torch.utils.data.BatchSampler):
    """Has a batch size for each length of a row."""

    def __init__(self):
        self.batch_size, self.drop_last, self.sampler = {"short": 3, "long": 1}, False, range(16)

    def __iter__(self):
        return iter([rows for k in range(0, 16, 4) for rows in ([k, k + 1, k + 2], [k + 3])])

    def __len__(self):
        return 8


class LoaderByLength:
    def get_train_dataloader(self):
        loader = torch.utils.data.DataLoader(
            self.train_dataset, batch_sampler=BatchesByLength(), collate_fn=self.data_collator
        )
        return self.accelerator.prepare(loader)


def train_by_length(rank, folder, ours):
    return train(make_trainer(folder, cases.SumOverLabels, ROWS, {"mixin": LoaderByLength}, ours))


@pytest.mark.processes
def test_a_sampler_may_have_a_batch_size_that_is_no_integer(tmp_path):
    (expected,) = processes.run(1, train_by_length, str(tmp_path), None)
    for found in processes.run(2, train_by_length, str(tmp_path), {}):
        assert_same_run(found, expected)


def check_warnings(rank, folder):
    take_warnings = record_fallback_warnings("--same-batch")
    small = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 2}
    explained = {
        "1 of the 3 workers add nothing": (cases.SumOverLabels, small),
        "communicates (allgather)": (cases.GatheredNegatives, {}),
    }
    for reason, (model, script) in explained.items():
        make_trainer(folder, model, LABELLED, script | {"max_steps": 1}, {}).train()
        said = take_warnings()
        assert len(said) == (not rank) and all(reason in text for text in said), said
    make_trainer(folder, cases.SumOverLabels, ROWS, SAVES | {"max_steps": 3}, {}).train()
    make_trainer(folder, cases.SumOverLabels, ROWS, SAVES | {"max_steps": 4}, {"same_batch": False}).train(
        True
    )
    assert ["the global batch or the data has changed" in text for text in take_warnings()] == [True] * (
        not rank
    )


@pytest.mark.processes
def test_what_cannot_be_kept_is_refused_on_all_workers_before_a_pass(tmp_path):
    processes.run(2, check_refusals, str(tmp_path))


@pytest.mark.processes
def test_what_may_differ_is_explained(tmp_path):
    processes.run(3, check_warnings, str(tmp_path))


@pytest.mark.parametrize(("given", "expected"), [("True", True), ("1", True), (" no", False), (None, False)])
def test_the_setting_is_read(given, expected):
    assert resolve_settings({"same_batch": given}, {}).same_batch is expected


def test_a_bad_value_is_named():
    with pytest.raises(SettingsError, match="same_batch='8'"):
        resolve_settings({}, {"DECENTRAL_SAME_BATCH": "8"})
