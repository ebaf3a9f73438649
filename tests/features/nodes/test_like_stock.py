"""A Trainer on DDP nodes treats its optimizer's state and a streamed data set as the stock Trainer does.

Both nodes read the same samples, so gossip must end with the stock job's weights.
"""

import gc
import os
import threading
from collections import defaultdict
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral.errors import CheckpointError
from hf_decentral.features.report.advice import describe_parts, explain_largest_part
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import outcomes, run_cases
from tests.trainer import runs
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes
NODES = {"topology": "complete", "gossip_between": "nodes", "hosts": "2,2"}


class Net(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(9, 20), nn.Tanh(), nn.Linear(20, 3))

    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class TwinSamples(IterableDataset):
    """Has five batches of one sample for each of four processes."""

    def __iter__(self):
        for pair in torch.randn(5, 2, 9, generator=torch.Generator().manual_seed(0)):
            yield from ({"x": x} for x in (*pair, *pair))


class UseState(TrainerCallback):
    """Calls ``use(optimizer)`` on some ranks after each step from the third on."""

    def __init__(self, use, ranks=range(4)):
        self.use, self.ranks, self.seen = use, ranks, []

    def on_step_end(self, args, state, control, optimizer, **_):
        if state.global_step >= 3 and dist.get_rank() in self.ranks:
            self.seen.append(self.use(optimizer))


def train(folder, callbacks=(), checkpoint=None, **changed):
    options = {
        "optim": "adamw_torch",
        "max_steps": 5,
        "per_device_train_batch_size": 1,
        "learning_rate": 1e-3,
    }
    kinds = (
        (DecentralizedTrainer, DecentralizedTrainingArguments)
        if "hosts" in changed
        else (Trainer, TrainingArguments)
    )
    args = kinds[1](**runs.settings(folder, **options | changed))
    trainer = kinds[0](Net(), args, train_dataset=TwinSamples(), callbacks=list(callbacks))
    trainer.train(checkpoint)
    return trainer


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-6, atol=1e-6)


def read_state(optimizer):
    return [deepcopy(optimizer.state[p]) for group in optimizer.param_groups for p in group["params"]]


def halve_and_sum(optimizer):
    for entry in optimizer.state.values():
        entry["halvings"] = entry.get("halvings", 0) + 1
    return sum(
        entry["exp_avg"].mul_(0.5).abs().sum() * entry["halvings"] for entry in optimizer.state.values()
    )


def replace_state(optimizer):
    optimizer.state = defaultdict(dict)


def check_callbacks_read_and_write_full_moments(folder):
    for habit in ((read_state, [0]), (halve_and_sum,), (replace_state,)):
        stock = train(folder, [expected := UseState(*habit)])
        ours = train(folder, [found := UseState(*habit)], **NODES)
        assert_close((found.seen, weights(ours.model)), (expected.seen, weights(stock.model)))
        is_unread = habit[0] is read_state and dist.get_rank() >= 2
        assert ours.plugin.handles[0].slices.updates_slices == is_unread


def check_full_moments_resume_exactly_as_slices(folder):
    for method in (NODES, {"averaging": "stream(3, 2)", "hosts": "3,1"}):
        options = method | {"optim": "accumadam", "max_steps": 7}
        read = train(folder, [UseState(read_state, [2])], save_strategy="steps", save_steps=4, **options)
        sliced = train(folder, checkpoint=f"{folder}/checkpoint-4", **options)
        assert sliced.plugin.handles[0].slices.updates_slices or dist.get_rank() == 3
        assert torch.equal(weights(sliced.model), weights(read.model)), method


def check_the_state_outlives_the_other_processes_trainers(folder):
    expected, ours = read_state(train(folder).optimizer), train(folder, **NODES)
    if dist.get_rank():
        del ours
        gc.collect()
        assert not any("moments" in thread.name for thread in threading.enumerate())
    dist.barrier()
    if dist.get_rank() == 0:
        assert_close(read_state(ours.optimizer), expected)


def stock_takes_incomplete_step(folder):
    """Return whether the stock Trainer's second step ends with the first epoch, which has five batches."""
    return train(folder, gradient_accumulation_steps=3, max_steps=2).state.epoch < 1


def check_a_stream_shorter_than_a_step_is_trained_on_where_stock_takes_that_step(folder):
    options = {"gradient_accumulation_steps": 6, "max_steps": 2}
    if stock_takes_incomplete_step(folder):
        assert_close(weights(train(folder, **NODES | options).model), weights(train(folder, **options).model))


def check_an_epochs_incomplete_step_is_trained_on(folder):
    for dispatches in (True, False):
        options = {
            "gradient_accumulation_steps": 3,
            "max_steps": 3,
            "accelerator_config": {"dispatch_batches": dispatches},
            "save_strategy": "epoch" if dispatches else "no",
        }
        assert_close(weights(train(folder, **NODES | options).model), weights(train(folder, **options).model))


def check_a_resume_at_an_incomplete_step_is_exact(folder):
    # The residuals of quantization change in each pass, also in one that no step follows.
    options = {"topology": "allreduce", "averaging": "int4", "hosts": "2,2", "gradient_accumulation_steps": 3}
    takes_step = stock_takes_incomplete_step(folder)
    saved = 1 + takes_step  # the first epoch's last step
    # An older Trainer saves an epoch after such a pass, which the resumed run then repeats.
    for strategy in ("steps", "epoch") if takes_step else ("steps",):
        options |= {"save_strategy": strategy, "save_steps": 1, "max_steps": saved + 1}
        final = weights(train(f"{folder}/{strategy}", **options).model)
        resumed = train(
            f"{folder}/{strategy}", checkpoint=f"{folder}/{strategy}/checkpoint-{saved}", **options
        )
        assert torch.equal(weights(resumed.model), final), strategy


def call(rank, function, folder):
    return function(folder)


def test_twin_nodes_equal_the_stock_job(tmp_path):
    cases = {name: (f, str(tmp_path / name)) for name, f in globals().items() if name.startswith("check_")}
    assert len(run_cases(4, call, cases)) == len(cases)


def report_and_read_after_a_kill(rank, folder):
    os.environ["GROUP_RANK"] = str(rank // 2)
    trainer = train(folder, **NODES)
    times = JobTimes(computing=1, collectives=9)
    reports = []
    for communicate in (
        lambda: list(trainer.get_train_dataloader()),
        lambda: trainer.accelerator.gather(torch.ones(1)),
    ):
        script_collectives.seconds = script_collectives.dispatch_seconds = 0.0
        communicate()
        reports.append(f"{describe_parts(times)}; {explain_largest_part(times, [])}")
    dist.barrier()
    if rank:
        os._exit(0)
    with pytest.raises(RuntimeError):
        dist.recv(torch.zeros(1), 1)
    with pytest.raises(CheckpointError, match=r"(?s)ank 1 has ended.*gossip_between=gpus"):
        read_state(trainer.optimizer)
    return reports


def test_the_report_names_dispatched_batches_and_a_killed_slice_is_an_error(tmp_path):
    first = outcomes(4, report_and_read_after_a_kill, str(tmp_path))[0]
    assert not first.error, first.error
    batches, metrics = first.value
    assert "sending batches 90%" in batches and "dispatch_batches" in batches and "metrics" not in batches
    assert "gather metrics" in metrics and "batches" not in metrics
