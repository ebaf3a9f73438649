"""Runs that stop and start again lose nothing, and hosts decide alike."""

from __future__ import annotations

import logging
import os
import signal
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from datasets import Dataset
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import CheckpointError, MismatchError
from hf_decentral.features.elastic import trainer as elastic
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.tools.experiments.run_folder import RunFolder, get_host_output_folder
from tests import processes
from tests.features.elastic import hosts
from tests.features.elastic.loops import ROWS, Model, StopAtOnce, prepared, take_step, weights
from tests.features.elastic.trainers import COMMON, DATA, Scored, trainer
from tests.plugin import loops

pytestmark = [pytest.mark.processes, pytest.mark.python313]


def _again(rank, store, folder):
    def restarted(resume):
        elastic._trained_in.clear()
        again = trainer(folder, max_steps=4, slots=1, save_total_limit=1)
        again.train(resume)
        return len(again.model.seen)

    Trainer(Scored(0), TrainingArguments(folder, max_steps=3, **COMMON), train_dataset=DATA).train()
    assert restarted(True) == 1, "the checkpoint of the run without a lighthouse counts"
    for resume, step in ((None, 0), (False, 0), (f"{folder}/checkpoint-3", 3)):
        with pytest.raises(CheckpointError, match=f"would start at step {step}"):
            restarted(resume)
    assert Path(folder, "slot-0/checkpoint-4").exists() and restarted(True) == 0
    assert trainer(folder, max_steps=2, slots=1).train().global_step == 2, "a second phase of one script"


def test_a_restarted_trainer_resumes_or_refuses(tmp_path):
    hosts.run(1, _again, str(tmp_path))


def _by_variable(rank, store, folder):
    Trainer(Scored(0), TrainingArguments(folder, max_steps=3, **COMMON), train_dataset=DATA).train()
    os.environ["HF_DECENTRAL_RESUME"] = "auto"
    (again := trainer(folder, max_steps=4, slots=1)).train()
    return len(again.model.seen)


@pytest.mark.exhaustive
def test_the_resume_variable_finds_the_checkpoint_of_a_run_without_a_lighthouse(tmp_path):
    assert hosts.run(1, _by_variable, str(tmp_path)) == [1]


def _without_files(rank, store, folder):
    with pytest.raises(CheckpointError, match="step 0.*slot 1"):
        trainer(f"{folder}/{rank}", max_steps=4, slots=2).train()


@pytest.mark.exhaustive
@pytest.mark.parametrize("result", ["slot-1/checkpoint-3/trainer_state.json", "training_args.bin"])
def test_a_host_with_an_empty_disk_is_refused_with_the_others(tmp_path, result):
    (tmp_path / "1/slot-1/checkpoint-3").mkdir(parents=True)
    (tmp_path / "1" / result).write_text("{}")
    hosts.run(2, _without_files, str(tmp_path))


def _without_lighthouse(rank, folder):
    trainer(folder, max_steps=2).train()
    trainer(f"{folder}/slot-1", max_steps=4).train()
    for resume in (True, "auto"):
        with pytest.raises(CheckpointError, match="slot-1/checkpoint-4', is of a run with a lighthouse"):
            trainer(folder, max_steps=6).train(resume)
    for resume, steps in ((f"{folder}/slot-1/checkpoint-4", 6), (True, 8)):
        (again := trainer(folder, max_steps=steps)).train(resume)
        assert len(again.model.seen) == 2
    Path(folder, "slot-1/checkpoints").mkdir()
    Path(folder, "slot-1/checkpoint-4").rename(Path(folder, "slot-1/checkpoints/step_00000004"))
    with pytest.raises(CheckpointError, match="lighthouse"):
        RunFolder(again.plugin, folder, {}, resume=False)


@pytest.mark.exhaustive
def test_a_run_without_a_lighthouse_does_not_pass_over_the_slots(tmp_path):
    processes.run(1, _without_lighthouse, str(tmp_path))


def _shorter_epochs(rank, folder):
    trainer(folder, num_train_epochs=1, save_steps=10).train()
    warnings = []
    for rows in (DATA, DATA[:5]):
        again = trainer(folder, num_train_epochs=2, save_strategy="no")
        again.train_dataset = rows
        with patch.object(logging.getLogger("hf_decentral.trainer.data"), "warning") as warning:
            again.train(f"{folder}/checkpoint-10")
        warnings.append([call.args[0] % call.args[1:] for call in warning.call_args_list])
    return warnings


@pytest.mark.exhaustive
def test_a_resumed_run_whose_epochs_are_shorter_says_what_is_left(tmp_path):
    ((same, (shorter,)),) = processes.run(1, _shorter_epochs, str(tmp_path))
    assert not same and "as if at epoch 2.00, with 0 steps left" in shorter


@pytest.mark.exhaustive
def test_a_script_does_not_replace_the_run_that_had_no_lighthouse(tmp_path):
    assert get_host_output_folder(str(tmp_path), 1) == str(tmp_path / "slot-1")
    (checkpoint := tmp_path / "checkpoints/step_00000005").mkdir(parents=True)
    (checkpoint / "trainer_state.json").write_text("{}")
    with pytest.raises(CheckpointError, match="without a lighthouse"):
        get_host_output_folder(str(tmp_path), 1)


def _plateau(rank, store, folder):
    """Each host evaluates other rows, as with random masks."""
    own = trainer(
        folder, [EarlyStoppingCallback(2)], [{"x": ROWS[rank] * rank}], max_steps=12, slots=2,
        eval_strategy="steps", eval_steps=1, save_strategy="no", metric_for_best_model="loss",
        lr_scheduler_type="reduce_lr_on_plateau", lr_scheduler_kwargs={"patience": 0},
    )  # fmt: skip
    steps = own.train().global_step
    store.set(f"{rank} ended", "")
    store.wait(["0 ended", "1 ended"])
    losses = [line["eval_loss"] for line in own.state.log_history if "eval_loss" in line]
    return (steps, own.state.best_metric, weights(own.model).tolist()), losses


@pytest.mark.exhaustive
def test_schedules_and_early_stopping_follow_the_mean_of_the_hosts_metrics(tmp_path):
    (first, own), (second, other) = hosts.run(2, _plateau, str(tmp_path))
    assert first == second and own != other
    assert first[1] == min((a + b) / 2 for a, b in zip(own, other, strict=True))


class EvaluateOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_evaluate |= state.global_step == 1


def _extra(rank, store, folder):
    own = trainer(
        folder, [] if rank else [EvaluateOnce()], DATA, max_steps=3, slots=2, comm_timeout=20,
        eval_strategy="steps", eval_steps=2, save_strategy="no", metric_for_best_model="loss",
    )  # fmt: skip
    own.train()
    store.set(f"{rank} ended", "")
    store.wait(["0 ended", "1 ended"])
    return [line["step"] for line in own.state.log_history if "eval_loss" in line][:2]


@pytest.mark.exhaustive
def test_one_host_may_evaluate_outside_the_schedule(tmp_path):
    first, second = hosts.run(2, _extra, str(tmp_path))
    assert first == [1, 2] and second[0] == 2


def _early(rank, store, folder, topology):
    own = trainer(
        folder, [] if rank else [StopAtOnce()], DATA, max_steps=5, topology=topology,
        eval_strategy="epoch", save_strategy="no", metric_for_best_model="loss",
    )  # fmt: skip
    steps = own.train().global_step
    store.set(f"{rank} ended", "")
    store.wait(["1 ended", "2 ended"])
    return steps, own.is_world_process_zero()


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", ["allreduce", "ring"])
def test_a_host_that_stops_early_evaluates_alone(tmp_path, topology):
    assert hosts.run(3, _early, str(tmp_path), topology) == [(1, False), (5, True), (5, False)]


class Tokens(Scored):
    def forward(self, input_ids):
        return super().forward(ROWS[input_ids[:, 0]])


def _shuffled(rank, store, folder):
    def randomly(rows):
        return {"input_ids": torch.randint(len(ROWS), (len(rows["input_ids"]), 1))}

    class AwaitRefusal(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            store.set("running", "")
            store.wait(["refused"])

    rows = Dataset.from_dict({"input_ids": [[k] for k in range(len(ROWS))], "path": [f"/{rank}"] * len(ROWS)})
    rows = rows.shuffle(seed=rank // 2).with_transform(randomly)
    settings = {"max_steps": 2, "seed": rank, "save_strategy": "no", "slots": 2, "slot": rank % 2}
    args = DecentralizedTrainingArguments(folder, **COMMON, **settings)
    own = DecentralizedTrainer(Tokens(0), args, train_dataset=rows, callbacks=[AwaitRefusal()])
    if rank < 2:
        return own.train().global_step
    store.wait(["running"])
    try:
        with pytest.raises(MismatchError, match="differs from the run in the training samples"):
            own.train()
    finally:
        store.set("refused", "")
    return None


def test_a_host_that_shuffled_the_rows_differently_is_refused(tmp_path):
    assert hosts.run(3, _shuffled, str(tmp_path)) == [2, 2, None]


def _rates(rank, store):
    plugin, model, optimizer, loader = prepared(Model(0), "allreduce", slots=2)
    first_rate = optimizer.param_groups[0]["lr"]
    used = []
    for _, batches in plugin.batches(loader, 3):
        take_step(plugin, model, optimizer, batches)
        group = optimizer.param_groups[0]
        used.append(group["lr"] / first_rate)
        group["lr"] /= 1 + rank
        assert plugin.mean(10 * rank) == 5
    assert plugin.mean(rank) == rank
    return used


@pytest.mark.exhaustive
def test_hosts_whose_learning_rates_differ_take_the_first_one():
    assert hosts.run(2, _rates) == [pytest.approx([1, 1, 1])] * 2


class LastSurvivor(TrainerCallback):
    def __init__(self, rank, store):
        self.rank, self.store = rank, store

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 3:
            self.store.set(f"{self.rank} at 3", "")
            self.store.wait(["0 at 3", "1 at 3"])
            os.kill(os.getpid(), signal.SIGKILL if self.rank else signal.SIGTERM)


def _stranded(rank, store, folder):
    own = trainer(folder, [LastSurvivor(rank, store)], max_steps=50, slots=2, save_strategy="no")
    with pytest.raises(Preempted):
        own.train()
    return own.is_world_process_zero()


def test_the_last_survivor_saves_on_a_signal_and_does_not_publish(tmp_path):
    assert hosts.run(2, _stranded, str(tmp_path)) == [False, None]
    assert [path.name for path in (tmp_path / "slot-0").iterdir()] == ["checkpoint-3"]


def _stranded_loop(rank, store, folder):
    plugin, model, optimizer, loader = prepared(Model(0), "allreduce", slots=2)
    with suppress(Preempted):
        for step, batches in plugin.batches(loader, 50):
            LastSurvivor(rank, store).on_step_begin(None, SimpleNamespace(global_step=step), None)
            take_step(plugin, model, optimizer, batches)
            plugin.exit_if_preempted(folder)
    plugin, loaded, *_ = prepared(Model(1), "allreduce", slots=2)
    plugin.accelerator.load_state(folder)
    return plugin.progress.state_dict()["steps"], torch.equal(weights(loaded), weights(model))


@pytest.mark.exhaustive
def test_the_last_survivor_of_a_loop_saves_its_last_complete_step(tmp_path):
    assert hosts.run(2, _stranded_loop, str(tmp_path / "last")) == [(3, True), None]


def _two_loaders(rank):
    plugin = DecentralizedPlugin("allreduce").attach(accelerator := loops.accelerator())
    seeded = (DataLoader(range(8), 8, True, generator=torch.Generator().manual_seed(k)) for k in (1, 2))
    return [next(plugin.batches(accelerator.prepare(loader), 1))[1][0].tolist() for loader in seeded]


def _mean(rank):
    return DecentralizedPlugin("ring").attach(loops.accelerator()).mean(10 * rank)


@pytest.mark.exhaustive
def test_a_mean_includes_every_process():
    assert processes.run(2, _mean) == [5, 5]


@pytest.mark.exhaustive
def test_each_loader_keeps_its_own_seed():
    ((first, second),) = processes.run(1, _two_loaders)
    assert first != second


def loop(topology, load=None, save=None, **settings):
    """Return the rows of each step and the weights; with ``save``, stop in the second epoch."""
    torch.manual_seed(0)
    accelerator = loops.accelerator()
    plugin = DecentralizedPlugin(topology, **settings).attach(accelerator)
    model = torch.nn.Linear(4, 1)
    loader = DataLoader(plugin.shard(ROWS[:8]), 2 // accelerator.num_processes, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters(), 0.1), loader)
    if load:
        accelerator.load_state(load)
    read = {}
    for step, (batch,) in plugin.batches(loader, 10):
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        read[step] = batch.tolist()
        if save and step == 5:
            accelerator.save_state(save)
            plugin.handler.close()
            break
    return read, weights(model).tolist()


def _resumed(rank, *args):
    *store, folder = args
    topology, settings = ("allreduce", {"slots": 1}) if store else ("lazy(ring)", {})
    whole, final = loop(topology, **settings)
    before, _ = loop(topology, save=folder, **settings)
    after, same = loop(topology, load=folder, **settings)
    assert list(after) == [6, 7, 8, 9] and before | after == whole and same == final
    return final


def test_a_loop_resumes_at_its_step_and_its_place_in_the_shuffled_data(tmp_path):
    hosts.run(1, _resumed, str(tmp_path / "last"))


@pytest.mark.exhaustive
def test_the_same_loop_without_a_lighthouse_ends_on_the_mean(tmp_path):
    first, second = processes.run(2, _resumed, str(tmp_path / "last"))
    assert first == second
