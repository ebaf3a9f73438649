"""A Trainer with unequal shares ends at the weights and logs of the stock Trainer under DDP."""

from functools import partial

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.errors import ParameterError, SettingsError
from hf_decentral.features.balance import collectives
from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.trainers import TWICE, InOrder, assert_equals_stock, make_trainer, train
from tests.trainer import runs

pytestmark = pytest.mark.processes
BY_ROW = {"accelerator_config": {"dispatch_batches": False}}
PROCESSES, SEARCH = {"dataloader_num_workers": 1}, {"ddp_find_unused_parameters": True}
TOKENS_SEEN = {"include_num_input_tokens_seen": "all"}


class GathersMetrics:
    def compute_loss(self, model, inputs, **kwargs):
        loss = super().compute_loss(model, inputs, **kwargs)
        self.record(inputs)
        return loss

    def record(self, inputs):
        if self.state.global_step == 3:
            assert len(self.accelerator.gather(inputs["row"])) == 8


class ReducesInBackward:
    def compute_loss(self, model, inputs, **kwargs):
        loss = super().compute_loss(model, inputs, **kwargs)
        loss.register_hook(lambda _: torch.distributed.all_reduce(torch.ones(1)))
        return loss


class CountsRatedRows(InOrder):
    def balance_count_labels(self, batch):
        return (batch["labels"][:, 1] >= 0).sum()


class BuildsItsBatches:
    def _prepare_inputs(self, inputs):
        return super()._prepare_inputs(inputs)


class FreezesALayer:
    def training_step(self, *args):
        loss = super().training_step(*args)
        if self.state.global_step == 2 and self.accelerator.sync_gradients:
            self.model.net[0].requires_grad_(False)
        return loss


class ReplacesItsStep:
    def train(self, *args):
        step = self.training_step
        self.training_step = lambda model, inputs, items: (
            step(model, inputs, items) + 0 * len(inputs["labels"])
        )
        return super().train(*args)


# The model, the data, arguments, a mixin, and the rows of the first step's forward passes on both workers.
CASES = {
    "a sum over labels": (cases.SumOverLabels, cases.Rows, TWICE | TOKENS_SEEN, None, [[4, 4, 4], [4]]),
    "each worker's own count": (
        cases.SumOverLabels, cases.Rows, {"average_tokens_across_devices": False}, None, [[4, 2], [2]],
    ),
    "a mean over labels": (cases.MeanOverLabels, cases.Rows, {}, None, [[4, 2], [2]]),
    "a count that is ignored": (cases.IgnoresTheCount, cases.Rows, {}, None, [[4, 2], [2]]),
    "a mean over rows": (cases.MeanOverRows, cases.LabelledRows, {}, None, [[4, 2], [2]]),
    "loader processes": (cases.SumOverLabels, cases.Rows, PROCESSES, None, [[4, 2], [2]]),
    "in-batch negatives": (cases.InBatchNegatives, cases.Rows, TWICE, None, [[4, 4, 4], [4]]),
    "class weights": (cases.WeightedClasses, cases.Rows, {}, None, [[4], [4]]),
    "a gradient penalty": (cases.GradientPenalty, cases.LabelledRows, {}, None, [[4], [4]]),
    "frozen in mid-run": (cases.SumOverLabels, cases.Rows, SEARCH, FreezesALayer, [[4, 2], [2]]),
    "a replaced method": (cases.SumOverLabels, cases.Rows, {}, ReplacesItsStep, [[4], [4]]),
    "a stream's processes": (cases.SumOverLabels, cases.Stream, PROCESSES, None, [[4, 2], [2]]),
    "gathered negatives": (cases.GatheredNegatives, cases.Rows, TWICE, None, [[4, 4], [4, 4]]),
    "rare gathers": (cases.MeanOverLabels, cases.LabelledRows, {}, GathersMetrics, [[4, 2], [2]]),
    "rare gathers, accumulated": (cases.InBatchNegatives, cases.Rows, TWICE, GathersMetrics, [[4] * 3, [4]]),
    "a collective in backward": (
        cases.InBatchNegatives, cases.Rows, {"gradient_accumulation_steps": 4}, ReducesInBackward, [[4], [4]],
    ),
    "unrated rows": (cases.RatedRows, cases.Rows, {}, InOrder, [[4, 4], [4]]),
    "a declared divisor": (cases.RatedRows, cases.Rows, {}, CountsRatedRows, [[4, 2], [4, 2]]),
    "a skipped branch": (cases.Branched, cases.LabelledRows, {}, InOrder, [[4, 2], [2]]),
    "batch norm": (cases.Normalized, cases.LabelledRows, TWICE, None, [[4, 4, 4], [4]]),
    "an undeclared step": (cases.InBatchNegatives, cases.Rows, SEARCH, FreezesALayer, [[4], [4]]),
    "long rows that differ": (cases.ReadsTheMiddle, cases.LongRows, {}, None, [[4, 4], [4]]),
    "own batches": (cases.MeanOverLabels, cases.Rows, {}, BuildsItsBatches, [[4], [4]]),
    "a dispatched stream": (cases.SumOverLabels, cases.Stream, {"max_steps": 10}, None, [[4, 2], [2]]),
    "a sharded stream": (cases.SumOverLabels, cases.Stream, TWICE | BY_ROW, None, [[4, 4, 4], [4]]),
    "streams that differ": (
        cases.SumOverLabels, lambda: cases.Stream(torch.distributed.get_rank()), {}, None, [[4], [4]],
    ),
}  # fmt: skip
REASONS = {
    "rare gathers": "communicates",
    "class weights": "balance_loss",
    "a gradient penalty": "GradientPenalty",
    "rare gathers, accumulated": "communicates",
    "a collective in backward": "allreduce",
    "unrated rows": "RatedRows",
    "an undeclared step": "training_step",
    "long rows that differ": "streams",
    "a replaced method": "training_step",
    "gathered negatives": "communicates",
    "own batches": "_prepare_inputs",
    "streams that differ": "streams",
}


def losses_and_loaders(rank, folder):
    take_warnings = record_fallback_warnings()
    for name, (*parts, sizes) in CASES.items():
        ours, metrics = assert_equals_stock(partial(make_trainer, folder, *parts), name)
        assert list(map(len, ours.model.batches[: len(sizes[rank])])) == sizes[rank], name
        assert max(map(len, ours.model.batches)) <= 4, name
        said = take_warnings()
        assert len(said) == (name in REASONS and not rank) and all(REASONS[name] in s for s in said), name
        if not rank:
            assert metrics.get("sync_share_0") == (None if name in REASONS else 0.75), name


class ChangesSpeed(TrainerCallback):
    def on_step_begin(self, args, state, control, model, **kwargs):
        slow = args.process_index == (state.global_step < 10)
        cases.Clock.seconds_per_row = 3.0 if slow else 1.0
        model.batches.append("step")


def measured_speeds(rank, folder):
    cases.Clock.install()
    more = {"max_steps": 18}
    make = partial(make_trainer, folder, cases.SumOverLabels, cases.Rows, more, callbacks=[ChangesSpeed])
    ours, _ = assert_equals_stock(make, "measured", "speed")
    steps = []
    for batch in ours.model.batches:
        steps = [*steps, 0] if batch == "step" else [*steps[:-1], steps[-1] + len(batch)]
    first = [4] * 3 + [6] * 10 + [2] * 5
    assert steps == ([8 - rows for rows in first] if rank else first)


def equal_speeds_are_bitwise_stock(rank, folder):
    cases.Clock.seconds_per_row = 0.0
    make = partial(make_trainer, folder, partial(runs.model, dropout=0.1), runs.Rows, TWICE)
    assert torch.equal(train(make(balance="speed"))[0], train(make())[0])


def resume_is_bitwise(rank, folder):
    for name, data, more in (
        ("plain", runs.Rows, {}),
        ("int4", runs.Rows, {"averaging": "int4", "hosts": "1,1"}),
        ("gossip", runs.Rows, {"topology": "ring"}),
        ("cta", runs.Rows, {"topology": "ring", "order": "cta"}),
    ):
        more = more | {"save_strategy": "steps", "save_steps": 4}
        model = partial(runs.shallow_model, 0.1)
        make = partial(make_trainer, f"{folder}/{name}", model, data, more, balance="3,1")
        whole, _, metrics = train(make())
        assert rank or metrics["sync_share_0"] == 0.75, name
        assert torch.equal(train(make(), f"{folder}/{name}/checkpoint-4")[0], whole), name


def quantized_runs_survive_branches_and_gathers(rank, folder):
    mixin, more = type("Both", (InOrder, GathersMetrics), {}), {"averaging": "int4", "hosts": "1,1"}
    make = partial(make_trainer, folder, cases.Branched, cases.LabelledRows, mixin=mixin)
    torch.testing.assert_close(train(make(more, balance="3,1"))[0], train(make({}))[0], rtol=0, atol=0.02)


def a_shuffled_stream_is_read_once(rank, folder):
    more = {"max_steps": 8, "remove_unused_columns": False}
    trainer = make_trainer(folder, cases.SumOverLabels, cases.ShuffledStream, more, balance="3,1")
    trainer.data_collator = cases.collate_destructively
    trainer.train()
    every = trainer.plugin.gather([row for batch in trainer.model.batches for row in batch])
    assert list(map(len, every)) == [48, 16] and sorted(every[0] + every[1]) == list(range(64))


class Endless:
    """A sampler that shuffles by the global generator, again and again."""

    def __iter__(self):
        while True:
            yield from torch.randperm(32).tolist()

    def __len__(self):
        return 2**40


def an_endless_sampler_is_read_in_step(rank, folder):
    mixin = type("Samples", (), {"_get_train_sampler": lambda *_: Endless()})
    more = {"max_steps": 24, "remove_unused_columns": False}
    trainer = make_trainer(folder, cases.SumOverLabels, cases.Rows, more, mixin, balance="3,1")
    trainer.data_collator = cases.collate_destructively
    trainer.train()
    every = trainer.plugin.gather([row for batch in trainer.model.batches for row in batch])
    assert sorted(every[0] + every[1]) == sorted([*range(32)] * 6)


def the_final_loss_is_the_mean_of_all_workers(rank, folder):
    make = partial(make_trainer, folder, cases.SumOverLabels, cases.Rows)
    unlogged = make({"logging_steps": 100}, balance="3,1").train().training_loss
    assert unlogged == pytest.approx(make({}).train().training_loss, rel=1e-5)


def too_many_shares_are_refused(rank, folder):
    with pytest.raises(SettingsError, match="3,2,1"):
        make_trainer(folder, cases.SumOverLabels, cases.Rows, {}, balance="3,2,1").train()


def fixed_passes_keep_equal_shares(rank, folder):
    take_warnings = record_fallback_warnings()
    static = {"ddp_static_graph": True, "ddp_find_unused_parameters": False}
    measuring = {"topology": "auto", "write_cluster": f"{folder}/cluster.json"}
    for reason, more in {"static_graph": static, "write_cluster": measuring}.items():
        trainer = make_trainer(
            folder, cases.SumOverLabels, cases.Rows, more | {"max_steps": 2}, balance="3,1"
        )
        trainer.train()
        assert list(map(len, trainer.model.batches)) == [4, 4], reason
        said = take_warnings()
        assert len(said) == (not rank) and all(reason in line for line in said), reason


def the_topology_auto_takes_unequal_shares(rank, folder):
    more = {"topology": "auto", "max_steps": 2}
    trainer = make_trainer(folder, cases.SumOverLabels, cases.Rows, more, balance="3,1")
    trainer.train()
    assert sum(map(len, trainer.model.batches)) == (12, 4)[rank]


class RunsOutOfMemory:
    """In the third step, four rows do not fit the forward pass, and three not the end of backward."""

    def compute_loss(self, model, inputs, **kwargs):
        def check_memory(limit, *_):
            if self.state.global_step == 2 and self.rows > limit:
                raise torch.OutOfMemoryError("CUDA out of memory.")

        if not hasattr(self, "rows"):
            next(model.parameters()).register_hook(partial(check_memory, 2))
        loss, self.rows = super().compute_loss(model, inputs, **kwargs), len(inputs["labels"])
        check_memory(3)
        return loss


def all_workers_retry_with_a_smaller_batch(rank, folder):
    take_warnings, search = record_fallback_warnings(), {"auto_find_batch_size": True, "max_steps": 4}
    make = partial(make_trainer, folder, runs.shallow_model, runs.Rows, mixin=RunsOutOfMemory)
    expected = train(make(search))[0]
    for more, tolerance in (({}, 0), ({"averaging": "int4", "hosts": "1,1"}, 0.02)):
        ours = make(search | more | {"balance_loss": "sum"}, balance="3,1")
        torch.testing.assert_close(train(ours)[0], expected, rtol=0, atol=tolerance)
        assert ours._train_batch_size == 2
        assert rank or "auto_find_batch_size" in take_warnings()[0]


def run_scenarios(rank, folder):
    all_workers_retry_with_a_smaller_batch(rank, folder)
    losses_and_loaders(rank, folder)
    resume_is_bitwise(rank, folder)
    quantized_runs_survive_branches_and_gathers(rank, folder)
    too_many_shares_are_refused(rank, folder)
    fixed_passes_keep_equal_shares(rank, folder)
    the_topology_auto_takes_unequal_shares(rank, folder)
    the_final_loss_is_the_mean_of_all_workers(rank, folder)
    a_shuffled_stream_is_read_once(rank, folder)
    an_endless_sampler_is_read_in_step(rank, folder)
    measured_speeds(rank, folder)
    equal_speeds_are_bitwise_stock(rank, folder)


@pytest.mark.exhaustive
def test_balanced_trainers(tmp_path):
    processes.run(2, run_scenarios, str(tmp_path), timeout=280)


class GathersInItsFourthCall(GathersMetrics):
    def record(self, inputs):
        if len(self.model.batches) == 4:
            self.accelerator.gather(inputs["row"])


def gather_on_one_worker(rank, folder):
    collectives._MIN_WAIT_SECONDS = 0.1
    more = {"averaging": "int4", "hosts": "1,1"}
    trainer = make_trainer(folder, cases.SumOverLabels, cases.Rows, more, GathersInItsFourthCall, "3,1")
    with pytest.raises(ParameterError, match="balance=equal"):
        trainer.train()


def test_a_collective_that_others_do_not_reach_stops_all_workers(tmp_path):
    processes.run(2, gather_on_one_worker, str(tmp_path), timeout=40)
