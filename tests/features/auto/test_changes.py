"""``method=auto`` follows its link in both directions, loses no gradient on the way, and resumes."""

import io
import math
import re
from contextlib import redirect_stderr
from itertools import groupby
from unittest.mock import patch

import pytest
import torch
from accelerate.utils import broadcast_object_list
from torch import nn
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.features.auto import rule
from hf_decentral.sync.gossip.averaging import is_stream
from tests.features.auto.links import ChangesLink, measured_link, short_windows, streaming_loops
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes
FAST, GOSSIPS, SLOW = 0.001, 0.9, 1000  # steps in which the link carries the gradients
LONG_RUN = {"max_steps": 76, "learning_rate": 3e-4}


def train(folder, changes, checkpoint=None, adapt=lambda trainer: None, **changed):
    """Return a Trainer that has trained while its link changed, the methods that it chose, and its output."""
    flags = runs.settings(folder, **{"method": "auto", "hosts": "1,1", **LONG_RUN} | changed)
    model = runs.model(n_embd=64)
    with measured_link(changes[0]) as link, short_windows(), redirect_stderr(io.StringIO()) as output:
        callback = ChangesLink(link, changes)
        args = DecentralizedTrainingArguments(**flags)
        trainer = DecentralizedTrainer(model, args, train_dataset=runs.Rows(), callbacks=[callback])
        callback.plugin = trainer.plugin
        adapt(trainer)
        with patch("hf_decentral.plugin.lifecycle.has_pretrained_weights", lambda model: True):
            trainer.train(checkpoint)
    return trainer, [method for method, _ in groupby(callback.methods)], output.getvalue()


def compute_loss(trainer):
    rows = runs.Rows()
    with torch.no_grad():
        return float(trainer.model.eval()(rows.ids, labels=rows.labels).loss)


def follow_link(rank, folder, hosts):
    changes = {0: FAST, 4: SLOW, 20: FAST, 36: SLOW, 54: FAST}
    saves = {"save_strategy": "steps", "save_steps": 50}
    whole, methods, output = train(f"{folder}/whole", changes, hosts=hosts, **saves)
    stock = ("allreduce", "plain")
    assert methods == [stock, "stream", stock, "stream", stock], methods

    # This checkpoint is of the stream, so the resumed run has never averaged gradients when it returns.
    resumed, methods, _ = train(
        f"{folder}/resumed", {0: SLOW, 54: FAST}, f"{folder}/whole/checkpoint-50", hosts=hosts
    )
    assert methods == ["stream", stock], methods

    # A step of the stream is worth less, by the ratio that the run has printed.
    changed_at = [int(step) for step in re.findall(r"Step (\d+), .* Changing to", output)]
    assert len(changed_at) == (0 if rank else 4), output
    if rank == 0:
        (ratio,) = set(re.findall(r"the same loss takes an assumed ([\d.]+) times", output))
        streamed = sum(changed_at[1::2]) - sum(changed_at[::2])
        changed_at = [round(LONG_RUN["max_steps"] - streamed * (1 - 1 / float(ratio)))]
    oracle_steps = broadcast_object_list(changed_at[:1] or [0])[0]
    flags = runs.settings(folder, **LONG_RUN | {"max_steps": oracle_steps})
    oracle = Trainer(runs.model(n_embd=64), TrainingArguments(**flags), train_dataset=runs.Rows())
    oracle.train()
    for ours in (whole, resumed):
        assert compute_loss(ours) <= compute_loss(oracle), (compute_loss(ours), compute_loss(oracle))
    moments = [state["exp_avg_sq"].flatten() for state in whole.optimizer.state.values()]
    return runs.weights(whole.model), runs.weights(resumed.model), torch.cat(moments)


@pytest.mark.ci_cells("1,1")
@pytest.mark.parametrize("hosts", ["1,1", "2,2"])
def test_a_run_leaves_and_rejoins_the_stock_job_and_ends_at_its_loss(tmp_path, hosts):
    first, *others = run(sum(map(int, hosts.split(","))), follow_link, str(tmp_path), hosts)
    assert all(torch.equal(a, b) for own in others for a, b in zip(own, first, strict=True))


def overflow_under_gossip(rank, folder):
    def scale_loss(trainer):
        trainer.tolerates_gossip = True
        accelerator = trainer.accelerator
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(trainer.optimizer.optimizer)
        trainer.model.lm_head.register_forward_hook(
            lambda module, inputs, logits: (
                logits * math.inf if rank and trainer.state.global_step == 6 else logits
            )
        )

    trainer, methods, _ = train(folder, {0: SLOW, 8: FAST}, adapt=scale_loss, max_steps=30)
    assert methods == ["stream", ("allreduce", "plain")], methods
    assert trainer.accelerator.scaler.get_scale() == 512
    return runs.weights(trainer.model)


@pytest.mark.exhaustive
def test_workers_whose_loss_scales_differ_return_from_gossip_with_equal_weights(tmp_path):
    assert torch.equal(*run(2, overflow_under_gossip, str(tmp_path)))


def resume_from_first_steps(rank, folder):
    train(folder, {0: 3}, max_steps=1, save_strategy="steps", save_steps=1)
    trainer, _, _ = train(folder, {0: 3}, f"{folder}/checkpoint-1", max_steps=20)
    return trainer.plugin.handler.state.choice


def test_a_checkpoint_from_before_the_choice_keeps_none(tmp_path):
    for choice in run(2, resume_from_first_steps, str(tmp_path)):
        assert choice.is_final and choice.step_seconds and not choice.is_from_checkpoint


def share_a_batch(rank, folder):
    trainer, methods, _ = train(folder, {0: SLOW, 8: FAST}, same_batch=True, max_steps=30)
    assert methods == ["stream", ("allreduce", "plain")], methods
    return runs.weights(trainer.model)


@pytest.mark.exhaustive
def test_machines_that_share_a_batch_return_from_gossip_with_equal_weights(tmp_path):
    assert torch.equal(*run(2, share_a_batch, str(tmp_path)))


def take_papers_gossip(rank, folder):
    def read_with_slow_quantizers(chooser, is_exact):
        step = measured(chooser, is_exact)
        is_slow = chooser._current.averaging not in ("plain", "bf16")
        return step._replace(seconds=step.seconds * (2 if is_slow else 1))

    results = []
    for name, checkpoint in (("whole", None), ("resumed", f"{folder}/whole/checkpoint-20")):
        flags = runs.settings(f"{folder}/{name}", method="auto", hosts="1,1", max_steps=24)
        flags |= {"save_strategy": "steps", "save_steps": 20}
        with (
            measured_link(GOSSIPS),
            patch("hf_decentral.plugin.lifecycle.has_pretrained_weights", lambda _: True),
        ):
            measured = rule.Chooser._read_step
            with patch.object(rule.Chooser, "_read_step", read_with_slow_quantizers):
                args = DecentralizedTrainingArguments(**flags)
                trainer = DecentralizedTrainer(runs.model(n_embd=64), args, train_dataset=runs.Rows())
                trainer.train(checkpoint)
        choice = trainer.plugin.handler.state.choice
        assert (choice.topology, choice.averaging, choice.is_final) == ("aer", "plain", True), choice
        assert choice.is_from_checkpoint == bool(checkpoint)
        results.append(runs.weights(trainer.model))
    assert torch.equal(*results)


@pytest.mark.exhaustive
def test_it_takes_the_papers_gossip_where_quantizing_is_slow_and_resumes_it_exactly(tmp_path):
    run(2, take_papers_gossip, str(tmp_path))


def sum_gradients(rank, sending_steps):
    """Return the sums of the gradients that a worker has computed, and of those that its optimizer got."""
    accelerator = loops.accelerator()
    plugin = DecentralizedPlugin(method="auto", hosts="1,1").attach(accelerator)
    model = nn.Linear(64, 64, bias=False)
    computed, applied = torch.zeros(2, 64, 64)
    torch.manual_seed(rank)
    with measured_link(sending_steps) as link, streaming_loops(), short_windows():
        wrapper, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
        for step in range(30):
            gradient = torch.randn(64, 64)
            accelerator.backward((wrapper(torch.eye(64)) * gradient.T).sum())
            computed += gradient
            applied += model.weight.grad
            optimizer.step()
            optimizer.zero_grad()
            if step == 10 and not plugin.gossips:
                assert plugin.handler.state.choice.averaging == "int4"
                link.sending_steps = FAST
    return computed, applied, plugin.handler.state.choice.averaging


@pytest.mark.parametrize("sending_steps", [6, SLOW])
def test_no_gradient_is_lost_in_a_switch(sending_steps):
    computed, applied, (averaging, _) = zip(*run(2, sum_gradients, sending_steps), strict=True)
    assert is_stream(averaging) if sending_steps == SLOW else averaging == "plain"
    torch.testing.assert_close(sum(applied), sum(computed), rtol=0, atol=1e-4)


def train_on_one_machine(rank, folder):
    slow, methods, output = train(folder, {0: 4}, hosts=None, max_steps=12, optim="sgd")
    assert methods == [("allreduce", "int4")] and (rank or "1 machine" in output), (methods, output)

    short_run = LONG_RUN | {"max_steps": 6, "ddp_find_unused_parameters": False}
    fast, methods, _ = train(folder, {0: FAST}, hosts=None, **short_run)
    flags = runs.settings(folder, **short_run)
    stock = Trainer(runs.model(n_embd=64), TrainingArguments(**flags), train_dataset=runs.Rows())
    stock.train()
    assert torch.equal(runs.weights(fast.model), runs.weights(stock.model))
    return runs.weights(slow.model)


def test_on_one_machine_each_process_is_a_host(tmp_path):
    first, *others = run(3, train_on_one_machine, str(tmp_path))
    assert all(torch.equal(first, own) for own in others)
