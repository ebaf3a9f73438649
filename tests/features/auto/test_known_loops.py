"""``method=auto`` takes gossip only where it knows the whole loop, and only a method that fits the disk."""

import math
import shutil
import weakref
from functools import wraps
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import CheckpointError
from hf_decentral.features.report.auto_lines import describe_choice
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.trainer.checkpoints.write.disk_space import estimate_checkpoint_bytes
from hf_decentral.trainer.own_code import find_unknown_code
from tests.features.auto.links import measured_link
from tests.fixtures import write_auto_loop
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs

SLOW, FAST = 1000, 0.001  # steps in which the link carries the gradients


class Prunes(TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step == 7:
            prune.l1_unstructured(model.transformer.wpe, "weight", 0.5)


class Declared(TrainerCallback):
    tolerates_gossip = True

    def on_log(self, *args, **kwargs):
        pass


class SavesAtEnd(TrainerCallback):
    def on_train_end(self, *args, **kwargs):
        pass


class OwnStep(DecentralizedTrainer):
    def training_step(self, *args, **kwargs):
        return super().training_step(*args, **kwargs)


class OwnEvaluation(DecentralizedTrainer):
    def evaluate(self, *args, **kwargs):
        return super().evaluate(*args, **kwargs)

    def get_train_dataloader(self):
        return super().get_train_dataloader()

    def describe(self):
        return "a method that the Trainer never calls"


def make_trainer(folder, kind=DecentralizedTrainer, callbacks=(), **changed):
    flags = runs.settings(folder, **{"method": "auto", "hosts": "1,1", "max_steps": 8} | changed)
    args = DecentralizedTrainingArguments(**flags)
    return kind(runs.shallow_model(), args, train_dataset=runs.Rows(), callbacks=list(callbacks))


def test_a_trainer_is_known_if_all_its_code_is_stock_or_declared(tmp_path):
    def make(kind=DecentralizedTrainer, *callbacks):
        trainer = make_trainer(tmp_path, kind, callbacks, hosts=None)
        trainer.create_optimizer_and_scheduler(8)
        return trainer

    assert not find_unknown_code(make(OwnEvaluation, EarlyStoppingCallback, Declared, SavesAtEnd))
    assert find_unknown_code(make(DecentralizedTrainer, Prunes)) == "the callback Prunes"
    trainer = make(OwnStep, Prunes)
    assert find_unknown_code(trainer) == "the method OwnStep.training_step()"
    trainer.tolerates_gossip = True
    assert not find_unknown_code(trainer)

    trainer = make()
    with patch.object(Trainer, "_clip_grad_norm", wraps(Trainer._clip_grad_norm)(lambda *_: 0)):
        assert "_clip_grad_norm" in find_unknown_code(trainer)
    with patch.object(trainer, "compute_loss", lambda *_: 0):
        assert "compute_loss()" in find_unknown_code(trainer)
    with patch.object(trainer, "compute_loss_func", lambda *_: 0):
        assert "compute_loss_func" in find_unknown_code(trainer)
    with trainer.optimizer.register_step_post_hook(lambda *_: None):
        assert find_unknown_code(trainer) == "a hook on the optimizer"
    with register_optimizer_step_post_hook(lambda *_: None):
        assert find_unknown_code(trainer) == "a global hook of torch"
    with trainer.model.lm_head.register_forward_pre_hook(lambda *_: None):
        assert find_unknown_code(trainer) == "a hook of Linear"
    assert not find_unknown_code(trainer)


@measured_link(SLOW)
def train_loop(rank, folder):
    """Prune, mask gradients, keep a moving average, stop at an infinite norm, and save on one worker."""
    accelerator = loops.accelerator()
    plugin = UnmodifiedScriptPlugin(method="auto", hosts="1,1").attach(accelerator)
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))
    mask = torch.ones(64, 64).triu()
    start = net[1].weight.detach().clone()
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters(), weight_decay=0))
    average = torch.zeros(64, 64)
    torch.manual_seed(rank)
    for step in range(1, 20):
        loss = model(torch.randn(4, 64)).square().mean()
        accelerator.backward(loss * math.inf if (step, rank) == (10, 1) else loss)
        net[1].weight.grad *= mask
        if not accelerator.clip_grad_norm_(model.parameters(), 1.0).isfinite():
            break
        optimizer.step()
        optimizer.zero_grad()
        average.lerp_(net.state_dict()["1.weight"], 0.1)
        if step == 8:
            prune.l1_unstructured(net[0], "weight", 0.5)

    assert step == 10 and not plugin.gossips
    assert torch.equal(net[1].weight[mask == 0], start[mask == 0])
    prune.remove(net[0], "weight")
    assert (accelerator.get_state_dict(model)["0.weight"] == 0).float().mean() == 0.5
    if accelerator.is_main_process:
        accelerator.save_state(folder)
    accelerator.wait_for_everyone()
    assert (Path(folder) / "model.safetensors").is_file()
    state = plugin.handler.state
    return describe_choice(state.choice, state)[-1], average, runs.weights(net)


@pytest.mark.processes
def test_a_loop_keeps_equal_workers_and_is_told_of_gossip(tmp_path):
    (line, *first), (_, *second) = run(2, train_loop, str(tmp_path))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert line.count("compare") == 1 and "as soon" not in line
    assert "the script's own training loop may rely on equal weights on all machines" in line


def save_alone(rank, folder):
    """Return whether the first worker saw the other one skip each save, and so did not wait it out."""
    is_skipped = []
    for ending in ("barrier", "exit"):
        accelerator = loops.accelerator()
        with patch("weakref.finalize", wraps=weakref.finalize) as finalize:
            plugin = UnmodifiedScriptPlugin(method="auto", hosts="1,1").attach(accelerator)
        accelerator.prepare(nn.Linear(4, 4))
        if accelerator.is_main_process:
            accelerator.save_state(folder)
            is_skipped.append(plugin._rendezvous._is_call_skipped())
        if ending == "barrier":
            torch.distributed.barrier()
        else:  # a forked worker runs no handlers at its exit
            for owner, function, *args in (call.args for call in finalize.call_args_list):
                if owner is plugin._rendezvous:
                    function(*args)
    return is_skipped


@pytest.mark.processes
def test_a_lone_save_does_not_wait_for_a_worker_that_is_in_a_barrier_or_has_ended(tmp_path):
    assert run(2, save_alone, str(tmp_path))[0] == [True, True]


@pytest.mark.processes
def test_a_loop_resumes_the_stream_that_the_last_release_chose(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[2] / "fixtures/released_0.9.0/auto_loop.zip", tmp_path)
    expected_averaging, expected_weights = torch.load(tmp_path / "expected.pt")
    for averaging, weights in run(2, write_auto_loop.train, str(tmp_path), True):
        assert is_stream(averaging) and averaging == expected_averaging
        torch.testing.assert_close(weights, expected_weights, rtol=0, atol=1e-5)


def train(folder, checkpoint=None, **options):
    trainer = make_trainer(folder, **options)
    trainer.train(checkpoint)
    return trainer


def train_with_own_code(rank, folder):
    with measured_link(SLOW):
        known = train(folder, kind=OwnEvaluation, callbacks=[Declared], save_strategy="steps", save_steps=6)
        assert known.gossips
        # The callback may also be new when the stream's checkpoint is resumed.
        for checkpoint in (None, f"{folder}/checkpoint-6"):
            pruned = train(f"{folder}/pruned", checkpoint, callbacks=[Prunes], max_steps=12)
            assert not pruned.gossips
            assert "the callback Prunes" in pruned.plugin.handler.state.choice.gossip_doubt
            layer = prune.remove(pruned.model.transformer.wpe, "weight")
            assert (layer.weight == 0).float().mean() == 0.5
        known.add_callback(Prunes)
        with patch("hf_decentral.trainer.lifecycle.warn_once") as warn:
            known.args.max_steps = 1
            known.train()
        assert "the callback Prunes is new" in warn.call_args.args[0]
        assert "SGD" in train(folder, optim="sgd", max_steps=6).plugin.handler.state.choice.gossip_doubt


@pytest.mark.processes
def test_a_trainer_with_unknown_code_keeps_equal_workers(tmp_path):
    run(2, train_with_own_code, str(tmp_path))


def choose_beside_collectives(rank, folder):
    """Every method keeps the script's own collectives, so they count as computing."""
    accelerator = loops.accelerator()
    plugin = UnmodifiedScriptPlugin(method="auto", hosts="1,1").attach(accelerator)
    accelerator.prepare(nn.Linear(64, 64))
    mean = plugin.handler.quantized_all_reduces[0]._mean
    before = mean.read_waited_seconds()
    script_collectives.seconds += 100
    assert mean.read_waited_seconds() == before


@pytest.mark.processes
def test_the_scripts_collectives_are_no_wait_that_a_format_could_save(tmp_path):
    run(2, choose_beside_collectives, str(tmp_path))


def train_on_small_disks(rank, folder):
    def train_with_room(name, link, size):
        """Train on a disk with room for two checkpoints of this size."""
        usage = shutil.disk_usage(folder)._replace(free=int(2 * size))
        saves = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 1}
        with measured_link(link), patch("shutil.disk_usage", return_value=usage):
            trainer = train(f"{folder}/{name}", max_steps=6, **saves)
        torch.distributed.barrier()
        files = Path(folder, name, "checkpoint-6").iterdir()
        # The estimate leaves out the random states and the settings.
        assert sum(path.stat().st_size for path in files) < size + 100_000
        return trainer

    trainer = train(folder, max_steps=1)
    stock, quantized, stream = (estimate_checkpoint_bytes(trainer, 1, n) for n in ("plain", "int4", "stream"))
    assert stock < quantized < stream
    assert train_with_room("fast", FAST, stock).plugin.handler.state.choice.averaging == "plain"
    for size, averaging in ((stock, "bf16"), (quantized, "split")):
        choice = train_with_room(averaging, SLOW, size).plugin.handler.state.choice
        assert choice.averaging == averaging and "disk space" in choice.obstacle, choice
    streamed = train_with_room("stream", SLOW, stream)
    assert streamed.gossips and estimate_checkpoint_bytes(streamed, 1) == stream
    with pytest.raises(CheckpointError, match="will not fit the disk"):
        train_with_room("full", FAST, stock - 1)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_auto_takes_only_a_method_whose_checkpoints_fit(tmp_path):
    run(2, train_on_small_disks, str(tmp_path))
