"""``method="auto"``: the stock job on a fast link, streamed gossip on a slow one, and what a resume keeps."""

import math

import pytest
import torch
from accelerate.local_sgd import LocalSGD
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.sync.gossip.averaging import is_stream
from tests.features.auto.links import measured_link, streaming_loops
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes
SLOW = 100  # steps in which the link carries the gradients


def make_trainer(folder, hosts="1,1", steps=10, **changed):
    how = changed.pop("how", {"method": "auto"})
    flags = runs.settings(folder, max_steps=steps, hosts=hosts, **how, **changed)
    model = runs.model(dropout=0.1, n_embd=64)
    return DecentralizedTrainer(model, DecentralizedTrainingArguments(**flags), train_dataset=runs.Rows())


def name_method(plugin):
    return plugin.averaging if plugin.gossips else "".join(plugin.handler.state.chosen_formats)


def train_beside_stock(rank, folder):
    flags = runs.settings(folder, max_steps=7, ddp_find_unused_parameters=False, ddp_bucket_cap_mb=None)
    stock = Trainer(runs.model(dropout=0.1, n_embd=64), TrainingArguments(**flags), train_dataset=runs.Rows())
    stock.train()
    ours = make_trainer(folder, "1,1,1", 7, ddp_find_unused_parameters=False)
    ours.train()
    assert ours.plugin.handler.state.choice.averaging == "plain"
    return torch.equal(runs.weights(ours.model), runs.weights(stock.model))


def test_on_a_fast_link_the_weights_are_those_of_the_stock_job(tmp_path):
    # With three workers, the rounding depends on the buckets and on how the mean is divided.
    assert run(3, train_beside_stock, str(tmp_path)) == [True] * 3


class SparseModel(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Embedding(40, 64, sparse=True), nn.Linear(64, 64))


def train_loop(rank, script, is_stock):
    accelerator = loops.accelerator()
    hosts = (2,) if script == "one machine" else (1, 1)
    plugin = None if is_stock else DecentralizedPlugin(method="auto", hosts=hosts).attach(accelerator)
    model = SparseModel()
    model[0].sparse = script == "sparse"
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if script == "hook":
        model.register_comm_hook(None, lambda group, bucket: default_hooks.fp16_compress_hook(group, bucket))
    with LocalSGD(accelerator, model, 2, enabled=script == "LocalSGD") as local_sgd:
        for step in range(6):
            accelerator.backward(model(torch.tensor([step + rank, 7])).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            local_sgd.step()
    return runs.weights(model), plugin and plugin.handler.state.choice


OBSTACLES = {
    "sparse": "sparse gradients",
    "hook": "communication hook",
    "one machine": "one machine",
    "LocalSGD": "LocalSGD",
}


def fall_back(rank):
    with measured_link(SLOW):
        for script, obstacle in OBSTACLES.items():
            stock, _ = train_loop(rank, script, is_stock=True)
            ours, choice = train_loop(rank, script, is_stock=False)
            assert choice.averaging == "plain" and obstacle in choice.obstacle, (script, choice)
            assert torch.equal(ours, stock), script


def test_what_compression_refuses_stays_the_stock_job_on_a_slow_link():
    run(2, fall_back)


def stream_and_resume(rank, folder, hosts):
    saves = {"save_strategy": "steps", "save_steps": 8, "steps": 12, "hosts": hosts}
    with measured_link(SLOW):
        whole = make_trainer(f"{folder}/whole", **saves)
        whole.train()
        plugin = whole.plugin
        assert is_stream(plugin.averaging) and plugin.handler.num_separate_workers == 2
        assert type(whole.optimizer.optimizer) is torch.optim.AdamW
        losses = [entry["loss"] for entry in whole.state.log_history if "loss" in entry]
        assert losses[-1] < losses[2] < losses[0]

        resumed = make_trainer(f"{folder}/resumed", **saves)
        resumed.train(resume_from_checkpoint=f"{folder}/whole/checkpoint-8")
        assert resumed.plugin.handler.state.choice.is_from_checkpoint
        assert torch.equal(runs.weights(resumed.model), runs.weights(whole.model))

    with measured_link(0.001):
        faster = make_trainer(f"{folder}/faster", hosts, 14)
        faster.train(resume_from_checkpoint=f"{folder}/whole/checkpoint-8")
        assert name_method(faster.plugin) == "plain"
    return runs.weights(whole.model), runs.weights(faster.model)


@pytest.mark.ci_cells("1,1")
@pytest.mark.parametrize("hosts", ["1,1", "2,2"])
def test_a_trainer_turns_to_the_stream_resumes_it_exactly_and_leaves_it_on_a_fast_link(tmp_path, hosts):
    first, *others = run(sum(map(int, hosts.split(","))), stream_and_resume, str(tmp_path), hosts)
    assert all(torch.equal(a, b) for own in others for a, b in zip(own, first, strict=True))


class GathersFeatures(torch.autograd.Function):
    @staticmethod
    def forward(ctx, features):
        gathered = [torch.empty_like(features) for _ in range(2)]
        torch.distributed.all_gather(gathered, features)
        return torch.cat(gathered)

    @staticmethod
    def backward(ctx, gradient):
        return gradient.chunk(2)[torch.distributed.get_rank()]


class Contrastive(nn.Linear):
    gathers = False

    def forward(self, x):
        features = super().forward(x)
        others = GathersFeatures.apply(features) if self.gathers else features
        return {"loss": (features @ others.T).logsumexp(1).mean()}


def train_own_model(folder, script, steps=8):
    model = Contrastive(64, 64)
    model.gathers = script == "features of all workers"
    if script == "hooks on gradients":
        model.weight.register_hook(lambda gradient: gradient)
    flags = runs.settings(folder, max_steps=steps, hosts="1,1", method="auto", per_device_train_batch_size=5)
    rows = [{"x": x} for x in torch.randn(20, 64)]
    trainer = DecentralizedTrainer(model, DecentralizedTrainingArguments(**flags), train_dataset=rows)
    with measured_link(SLOW):
        trainer.train()
    return trainer.plugin.handler.state.choice


def keep_compressing(rank, folder):
    choice = train_own_model(folder, "neither")
    assert is_stream(choice.averaging) and choice.step_ratio >= 2  # its loss was not measured for this model
    for script in ("hooks on gradients", "features of all workers"):
        choice = train_own_model(folder, script)
        assert choice.averaging == "int4" and script in choice.obstacle + choice.gossip_doubt, choice


def test_a_very_slow_link_is_left_after_two_steps(tmp_path):
    assert all(is_stream(choice.averaging) for choice in run(2, count_timed_steps, str(tmp_path)))


def count_timed_steps(rank, folder):
    return train_own_model(folder, "neither", steps=2)


def test_a_model_that_gathers_features_or_edits_gradients_keeps_compression(tmp_path):
    run(2, keep_compressing, str(tmp_path))


class IgnoresCount(nn.Linear):
    def forward(self, input_ids, labels, **kwargs):
        logits = super().forward(nn.functional.one_hot(input_ids, 64).float())
        return {"loss": nn.functional.cross_entropy(logits.transpose(1, 2), labels)}


def log_losses(rank, folder):
    flags = runs.settings(
        folder, max_steps=9, hosts="1,1", method="auto", logging_steps=1, learning_rate=1e-4
    )
    with measured_link(SLOW):
        args = DecentralizedTrainingArguments(**flags)
        trainer = DecentralizedTrainer(IgnoresCount(64, 64), args, train_dataset=runs.Rows())
        trainer.train()
    assert is_stream(trainer.plugin.averaging)
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def test_a_loss_that_transformers_multiplies_by_the_processes_keeps_its_scale(tmp_path):
    losses = run(2, log_losses, str(tmp_path))[0]
    assert losses == pytest.approx([2 * math.log(64)] * 9, rel=0.05)


def switch_late(rank):
    """Return Adam's mean second moment on gradients of pure noise, whose variance is 1."""
    accelerator = loops.accelerator()
    plugin = DecentralizedPlugin(method="auto", hosts="1,1,1").attach(accelerator)
    model = nn.Linear(64, 64, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
    # The moments of a long run under All-Reduce, whose mean gradients have a third of a worker's variance.
    square = torch.full_like(model.weight, 1 / 3)
    optimizer.state[model.weight].update(step=torch.tensor(1e4), exp_avg=0 * square, exp_avg_sq=square)
    torch.manual_seed(rank)
    with measured_link(SLOW), streaming_loops():  # a loop can give exact gradients
        wrapper, optimizer = accelerator.prepare(model, optimizer)
        for _ in range(7):
            accelerator.backward((wrapper(torch.eye(64)) * torch.randn(64, 64)).sum())
            optimizer.step()
            optimizer.zero_grad()
    assert is_stream(plugin.averaging)
    return float(optimizer.state[model.weight]["exp_avg_sq"].mean())


@pytest.mark.exhaustive
def test_a_late_switch_fits_adams_second_moment_to_the_noise_of_one_machine():
    assert all(0.9 < square < 1.1 for square in run(3, switch_late))


def resume_with_other_conditions(rank, folder):
    def train(sending_steps, name, checkpoint=None, steps=16, **how):
        with measured_link(sending_steps):
            saves = {"save_strategy": "steps", "save_steps": 10} if checkpoint is None else {}
            trainer = make_trainer(f"{folder}/{name}", steps=steps, how=how or {"method": "auto"}, **saves)
            trainer.train(resume_from_checkpoint=checkpoint and f"{folder}/{checkpoint}/checkpoint-10")
        return trainer.plugin

    assert name_method(train(0.25, "own", steps=10)) == "int8"
    assert name_method(train(0.48, "similar", "own", steps=11)) == "int8"  # by itself it would take int4
    assert name_method(train(0.48, "fresh", steps=10)) == "int4"
    assert name_method(train(0.01, "faster", "own")) == "plain"
    assert is_stream(name_method(train(SLOW, "slower", "own")))

    train(0.25, "named", steps=10, topology="allreduce", averaging="int4")
    assert name_method(train(0.25, "after named", "named", steps=20)) == "int8"
    train(SLOW, "aer", steps=10, topology="aer", optim="accumadam")
    assert is_stream(train(SLOW, "after aer", "aer", steps=22, method="gossip").averaging)


@pytest.mark.exhaustive
def test_a_resume_chooses_again_for_another_link_or_after_a_named_method(tmp_path):
    run(2, resume_with_other_conditions, str(tmp_path))
    assert read_manifest(tmp_path / "named/checkpoint-10")["chosen_for"] is None
