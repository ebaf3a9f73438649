"""The contract of every SyncHandler, under Accelerate and the Trainer. Each handler is launched once."""

import copy
import gc
import io
import logging
import os
import time
import weakref
from collections import defaultdict
from logging.handlers import BufferingHandler
from pathlib import Path
from types import MappingProxyType

import psutil
import pytest
import torch

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import MismatchError, PeerLost
from hf_decentral.features.report import run_record
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from hf_decentral.sync.transport import lost
from hf_decentral.trainer.residuals import QuantizationResidualCache
from tests.features.elastic import hosts
from tests.processes import outcomes, run
from tests.sync.handlers.loops import CODE, HANDLERS, SWITCH, ElasticLoop, Loop
from tests.trainer import runs
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes

ELASTIC = ("gossip", "allreduce", "quantized")


def gossips(how):
    return how["topology"] == "ring"


def count_short_run(how):
    """Return the fewest steps in which DDP rebuilds its buckets, and a switch takes place."""
    return 3 if how["topology"] == SWITCH else 2


def repairs(how):
    """Plain All-Reduce without a lighthouse is left to torch."""
    return not gossips(how) and how != HANDLERS["allreduce"]


def exact_resume_without_a_shared_disk(rank, how):
    loop, again = Loop(how), Loop(how)
    for stop, steps in ((1, range(1)), (4, range(1, 4))):
        loop.train(steps, overflows=[0])
        loop.accelerator.save_state(f"state{stop}")
    expected = loop.train(range(4, 6))
    residuals = [r for state in loop.plugin.handler.state_dict() for r in state.values()]
    assert any(r.any() for r in residuals) == (how["averaging"] == CODE)
    for stop in (4, 1):
        again.accelerator.load_state(f"state{stop}")
        assert torch.equal(again.train(range(stop, 6)), expected)


def trainer_resume_and_rotation_without_a_shared_disk(rank, how):
    saves = {**how, "hosts": "1,1", "save_strategy": "steps", "save_steps": 1, "save_total_limit": 2}
    last = 4 if how["averaging"] == CODE else 3  # a switch has residuals from step 3 on
    first = runs.shallow_trainer("each", **saves, max_steps=last, save_on_each_node=True)
    first.evaluate(runs.Rows(4))  # prepares the model without DDP
    first.train()
    assert torch.equal(*first.plugin.gather(weights(first.model)))
    assert sorted(os.listdir("each")) == [f"checkpoint-{last - 1}", f"checkpoint-{last}"]
    again = runs.shallow_trainer("each", **saves, max_steps=last, save_on_each_node=True)
    again.train(f"each/checkpoint-{last - 1}")
    assert torch.equal(weights(again.model), weights(first.model))
    if how["averaging"] == CODE:
        assert all(first.state.log_history[1][name] > 0 for name in ("waited_seconds", "sent_bytes"))
        runs.shallow_trainer("first", **saves, max_steps=3).train()
        assert sorted(os.listdir("first")) == ["checkpoint-2", "checkpoint-3"]


def skipped_steps(rank, how):
    for overflows in ([1], [0, 1]):  # with both, worker 1 has no moments at the switch
        loop = Loop(how)
        before = loop.train(range(4), overflows)
        assert not loop.accelerator.optimizer_step_was_skipped
        loop.train([4], overflows=[4])
        loop.plugin.handler.look_ahead.remove_offsets(loop.model)  # a skipped step ends at the point ahead
        skipped = torch.equal(weights(loop.model), before)
        if "slot" in how and gossips(how):  # only the host that overflowed skips, and it still averages
            assert loop.accelerator.optimizer_step_was_skipped == (rank == 1)
        else:
            assert skipped == loop.accelerator.optimizer_step_was_skipped == (not gossips(how))
        assert loop.train([5]).isfinite().all() and not loop.accelerator.optimizer_step_was_skipped
        assert loop.replicas_are_equal() != gossips(how)


def optimizers_at_different_rates(rank, how):
    loop = Loop(how, optimizers=2)
    loop.train(range(6), overflows=[1])
    assert loop.replicas_are_equal() != gossips(how)


def drift_is_reported_at_a_checkpoint(rank, how):
    loop, log = Loop(how), BufferingHandler(100)
    logging.getLogger("hf_decentral.job.checkpoint").addHandler(log)
    loop.train(range(3))
    loop.accelerator.save_state("equal")
    assert not log.buffer
    next(loop.model.parameters()).data[0, 0] += rank
    loop.accelerator.save_state("drifted")
    warned = any("processes [1] differ" in record.getMessage() for record in log.buffer)
    assert warned == (rank == 0 and not gossips(how))
    loop.train([3])
    assert loop.replicas_are_equal() == repairs(how)


def drift_is_repaired_and_named(rank, how):
    loop, log = Loop(how), BufferingHandler(100)
    logging.getLogger("hf_decentral.sync.replicas.replicas").addHandler(log)
    loop.train(range(3))
    dict(loop.accelerator.unwrap_model(loop.model).named_parameters())["1.bias"].data[0] += rank
    loop.train(range(3, 13))
    assert loop.replicas_are_equal() == repairs(how)
    if rank == 0 and repairs(how):
        (warning,) = (record.getMessage() for record in log.buffer)
        assert ("slot 1" if "slot" in how else "[1]") in warning and "1.bias" in warning


def a_late_skipped_step_is_reported(rank, how):
    if how["topology"] != "allreduce":  # gossip cannot skip a step
        return
    loop, log = Loop(how), BufferingHandler(100)
    logging.getLogger("hf_decentral.features.report").addHandler(log)
    loop.train(range(2))
    loop.optimizers = loop.optimizers[rank:]
    loop.train([2])
    loop.plugin.report.finish()
    assert any("process 1 took 2" in record.getMessage() for record in log.buffer) == (rank == 0)


def the_mean_model_has_the_mean_buffers(rank, how):
    loop = Loop(how)
    loop.accelerator.free_memory()
    loop.prepare(buffer=torch.zeros(1))
    buffer = loop.accelerator.unwrap_model(loop.model).buffer
    loop.train([0])
    buffer.fill_(rank + 1)
    loop.train([1])
    own = buffer.item()
    with loop.plugin.averaged(loop.model):
        assert buffer.item() == (1 if how["topology"] == "allreduce" else 1.5)  # DDP's is the first worker's
    assert buffer.item() == own


class Own:
    def __init__(self, tensor):
        self.tensor = tensor


def a_scripts_own_objects_are_gathered(rank, how):
    gather = Loop(how).plugin.gather
    own = Own(torch.arange(4.0, requires_grad=True)[rank::2] * 1), defaultdict(list, {rank: [1]})
    for worker, (held, lists) in enumerate(gather(own)):
        assert held.tensor.tolist() == [worker, worker + 2] and not held.tensor.requires_grad
        assert lists["new"] == [] and lists[worker] == [1]
    assert repr(gather(KeyError("k") if rank else None)) == "[None, KeyError('k')]"
    assert gather(MappingProxyType({"a": rank})) == [{"a": 0}, {"a": 1}]
    with pytest.raises(MismatchError, match="function"):
        gather(rank and (lambda: None))


def pickling(rank, how):
    loop, file = Loop(how), io.BytesIO()
    expected = loop.train(range(3))
    if "slot" not in how:  # under --elastic, a copy has this worker's weights
        with loop.plugin.averaged(loop.model):
            expected = weights(loop.model)
    torch.save(loop.model, file)
    for model in (torch.load(io.BytesIO(file.getvalue()), weights_only=False), copy.deepcopy(loop.model)):
        assert torch.equal(weights(model), expected)
        with torch.no_grad():
            assert torch.equal(model.eval()(torch.ones(32)), loop.model.eval()(torch.ones(32)))
        loop.model.train()
    assert not torch.equal(loop.train([3]), expected)


def assert_no_leak(train):
    """``train`` returns its model. What one training leaves is freed when the next but one begins."""
    models, usage = [], []
    for _ in range(4):
        gc.collect()
        models.append(weakref.ref(train()))
        gc.collect()
        usage.append((psutil.Process().num_threads(), psutil.Process().num_fds()))
    assert [model() is None for model in models[:3]] == [True] * 3
    for _ in range(200):  # threads end in their own time
        if psutil.Process().num_threads() <= usage[1][0]:
            break
        time.sleep(0.05)
    else:
        pytest.fail(f"threads are left: {usage}")
    assert usage[3][1] <= usage[1][1], usage


def repeated_loops(rank, how):
    loop = Loop(how)

    def train():
        loop.accelerator.free_memory()
        loop.prepare()
        loop.train(range(count_short_run(how)))
        return loop.model

    assert_no_leak(train)
    loop.accelerator.free_memory()  # what the script keeps trains on
    loop.train(range(2))
    assert loop.replicas_are_equal() != gossips(how)


def repeated_trials(rank, how):
    settings = runs.settings("trials", **how, hosts="1,1", max_steps=count_short_run(how))
    args = DecentralizedTrainingArguments(**settings)
    trainer = DecentralizedTrainer(
        model_init=lambda: runs.shallow_model(), args=args, train_dataset=runs.Rows()
    )

    def train():
        before = trainer.plugin.sent_bytes
        trainer.train()
        assert trainer.plugin.sent_bytes > before
        return trainer.model

    assert_no_leak(train)
    trainer.model_init = None
    trainer.evaluate(runs.Rows(4))
    assert torch.equal(*trainer.plugin.gather(weights(train())))
    assert len(trainer.plugin.handler.state_dict()) == (how["averaging"] == CODE)


def a_second_training_continues(rank, how):
    constant = {"hosts": "1,1", "lr_scheduler_type": "constant", "train_dataset": [runs.Rows()[rank]] * 4}
    half = count_short_run(how)
    once, twice = (
        runs.shallow_trainer("twice", **how, **constant, max_steps=steps) for steps in (2 * half, half)
    )
    for trainer in (once, twice, twice):
        trainer.train()
    assert twice.plugin.sent_bytes == once.plugin.sent_bytes > 0
    if not gossips(how):  # gossip ends each training with a mean
        assert torch.equal(weights(twice.model), weights(once.model))
    if how == HANDLERS["quantized"]:
        twice.model.load_state_dict(runs.shallow_model().state_dict())
        twice.optimizer, twice.args.max_steps = None, 2 * half  # a new optimizer starts without residuals
        twice.train()
        assert torch.equal(weights(twice.model), weights(once.model))
        assert twice.plugin.sent_bytes == 2 * once.plugin.sent_bytes
        twice.model.resize_token_embeddings(2 * runs.VOCABULARY, mean_resizing=False)
        twice.optimizer.state.clear()
        twice.args.max_steps = half
        twice.train()
        assert torch.equal(*twice.plugin.gather(weights(twice.model)))
        spike_norms_are_kept(
            runs.shallow_trainer("norms", **how | {"averaging": "int1"}, **constant, max_steps=2)
        )


def spike_norms_are_kept(trainer):
    trainer.model.wide = torch.nn.Linear(256, 256)  # small matrices are sent in 4 bits, without norms
    trainer.model.lm_head.register_forward_hook(lambda _, x, y: y * trainer.model.wide.weight.norm())
    trainer.train()
    handler, kept = trainer.plugin.handler, QuantizationResidualCache()
    before = handler.state_dict()
    assert any(key.endswith(":norms") for key in before[0])
    kept.store(handler, trainer.optimizer)
    handler.load_state_dict([])
    kept.restore(handler, trainer.model)
    torch.testing.assert_close(handler.state_dict(), before, rtol=0, atol=0)


def other_averagings_are_refused(rank, how):
    own = how if rank else {**how, "averaging": max(QUANTIZED, key=QUANTIZED.get)}
    for start in (lambda: Loop(own), lambda: runs.shallow_trainer("other", **own).train()):
        with pytest.raises(MismatchError, match="disagree on the averaging"):
            start()


def a_lost_worker_is_named(rank, how):
    # DDP also communicates in forward: it broadcasts buffers, and the order of buckets in the second step.
    loop, with_buffer, early = Loop(how), Loop(how), Loop(how)
    with_buffer.prepare(buffer=torch.zeros(1))
    for each, steps in ((loop, 3), (with_buffer, 3), (early, 1)):
        each.train(range(steps))
    loop.plugin.gather(None)
    if rank == 1:
        os._exit(0)
    run_record._PATIENCE_SECONDS = 0.0  # at exit, each earlier loop's report would wait for the lost worker
    for each in (loop, with_buffer, early):
        with pytest.raises(PeerLost) as error:
            each.train(range(3))
        assert error.value.workers == (1,)


CONTRACT = [
    exact_resume_without_a_shared_disk,
    trainer_resume_and_rotation_without_a_shared_disk,
    skipped_steps,
    optimizers_at_different_rates,
    drift_is_reported_at_a_checkpoint,
    drift_is_repaired_and_named,
    a_late_skipped_step_is_reported,
    the_mean_model_has_the_mean_buffers,
    a_scripts_own_objects_are_gathered,
    pickling,
    repeated_loops,
    repeated_trials,
    a_second_training_continues,
    other_averagings_are_refused,
    a_lost_worker_is_named,  # last, since it ends a process
]


def check_contract(rank, folder, name):
    lost._PATIENCE_SECONDS = 0.1
    os.environ.update(LOCAL_RANK="0")  # each worker is a host, with its own disk
    Path(folder, str(rank)).mkdir()
    os.chdir(Path(folder, str(rank)))
    for clause in CONTRACT:
        gc.collect()  # releases the process groups of earlier clauses, whose threads poll
        clause(rank, HANDLERS[name])


@pytest.mark.ci_cells("gossip")
@pytest.mark.parametrize("name", HANDLERS)
def test_contract(tmp_path, name):
    ended = outcomes(2, check_contract, str(tmp_path), name, timeout=300)
    assert [outcome.exit_code for outcome in ended] == [0, 0], "\n".join(outcome.error for outcome in ended)


def a_checkpoint_of_one_host_makes_all_compare_their_weights(rank, how):
    loop = Loop(how)
    loop.train(range(2))
    if rank == 1:
        next(loop.model.parameters()).data[0, 0] += 1
        loop.accelerator.save_state("drifted")
    loop.train([2])
    assert loop.replicas_are_equal() == repairs(how)


def a_host_without_a_checkpoint_resumes_from_the_others(rank, how):
    loop = Loop(how)
    saved = loop.gather(loop.train(range(3)))[1]
    loop.accelerator.save_state("last")
    loop = Loop(how)
    if rank == 1:
        loop.accelerator.load_state("last")
    steps = loop.plugin.steps(9)
    assert next(steps) == 3
    loop.plugin.handler.look_ahead.remove_offsets(loop.model)  # an elastic step begins at the point ahead
    assert torch.equal(weights(loop.model), saved)


# Faults, and what the Trainer adds to a loop, are the subject of tests/features/elastic.
ELASTIC_CONTRACT = [
    a_host_without_a_checkpoint_resumes_from_the_others,
    skipped_steps,
    optimizers_at_different_rates,
    a_checkpoint_of_one_host_makes_all_compare_their_weights,
    drift_is_repaired_and_named,
    the_mean_model_has_the_mean_buffers,
    pickling,
]


def check_elastic_contract(rank, store, folder, name):
    ElasticLoop.store = store
    Path(folder, str(rank)).mkdir()
    os.chdir(Path(folder, str(rank)))
    for clause in ELASTIC_CONTRACT:
        clause(rank, {**HANDLERS[name], "slot": rank})
    store.set(f"{rank} ended", "")
    store.wait(["0 ended", "1 ended"])


@pytest.mark.ci_cells("gossip")
@pytest.mark.python313
@pytest.mark.parametrize("name", ELASTIC)
def test_contract_with_a_lighthouse(tmp_path, name):
    hosts.run(2, check_elastic_contract, str(tmp_path), name)


def resumed_without_a_manifest(rank, folder):
    saves = {
        **HANDLERS["quantized"],
        "hosts": "1,1",
        "save_strategy": "steps",
        "save_steps": 2,
        "max_steps": 4,
    }
    first = runs.shallow_trainer(folder, **saves)
    first.train()
    if rank == 0:
        for manifest in Path(folder).glob("*/decentral.json"):
            manifest.unlink()
        Path(folder, "checkpoint-4", "0" * 32).touch()  # the token of an interrupted save
    steps = runs.Replicas()
    runs.shallow_trainer(folder, **saves, callbacks=[steps]).train(resume_from_checkpoint=True)
    assert len(steps.seen) == 2 and torch.equal(steps.seen[-1], weights(first.model))


def test_quantized_checkpoints_of_the_released_layout_resume(tmp_path):
    run(2, resumed_without_a_manifest, str(tmp_path))
