"""Of two hosts the first trains on alone, and ends with the final model."""

import os
from functools import partial
from pathlib import Path

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.features.elastic.config import RUN_FINISHED_FILE
from hf_decentral.utils.launched import FOLDER_VARIABLE
from tests import processes
from tests.features.balance.trainers import make_trainer, train
from tests.features.elastic import hosts
from tests.features.elastic.launched import Crash, as_launched, lora_model, meet
from tests.features.elastic.loops import Model, prepared, take_step, wait_for_newcomer, weights
from tests.trainer import runs

pytestmark = [pytest.mark.processes, pytest.mark.python313]
STEPS = {"max_steps": 8, "gradient_accumulation_steps": 2}


class CrashIn(TrainerCallback):
    """Fails in the backward pass that follows ``step`` steps."""

    def __init__(self, step):
        self.step = step

    def on_step_begin(self, args, state, control, model, **kwargs):
        if state.global_step == self.step:
            next(p for p in model.parameters() if p.requires_grad).register_hook(self.crash)

    def crash(self, gradient):
        raise Crash


def _stock(rank, folder):
    return train(make_trainer(folder, lora_model, runs.Rows, STEPS))[:2]


def _each_fails_once(rank, store, folder):
    class AwaitReturn(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 5:
                assert trainer.plugin.elastic.slots == [0]
                store.set("may return", "")
                wait_for_newcomer(trainer.plugin)

    as_launched(rank, store)
    make = partial(make_trainer, f"{folder}/{rank}", lora_model, runs.Rows, STEPS, balance="speed")
    trainer = make(callbacks=[CrashIn(2)] if rank else [AwaitReturn(), CrashIn(7)])
    with pytest.raises(Crash):
        trainer.train()
    store.wait(["may return"])
    result = train(trainer := make())[:2]
    trainer.save_model()
    meet(rank, store, "saved")
    if rank:  # it is started once more, too late
        os.environ[FOLDER_VARIABLE] = folder
        Path(folder, RUN_FINISHED_FILE).touch()
        with pytest.raises(SystemExit) as stop:
            make().train()
        assert stop.value.code == 0
    meet(rank, store, "ended")
    return result


@pytest.mark.exhaustive
def test_lora_ends_at_ddps_weights_on_the_first_host_though_each_host_fails_once(tmp_path):
    expected, logs = processes.run(2, _stock, str(tmp_path / "stock"))[0]
    assert (expected - runs.weights(lora_model())).abs().max() > 1e-3
    for trained, own_logs in hosts.run(2, _each_fails_once, str(tmp_path)):
        torch.testing.assert_close(trained, expected, rtol=0, atol=1e-5)
        torch.testing.assert_close(own_logs, logs, rtol=1e-4, atol=0)
    saved = {str(path.parent.relative_to(tmp_path)) for path in tmp_path.rglob("adapter_model.safetensors")}
    # The second host saves if the first one takes a while to return.
    assert saved - {"1/slot-1/checkpoint-7"} == {"0", "1/slot-1"}


def _alone_for_two_steps(rank, store, topology, averaging):
    as_launched(rank, store)
    plugin, model, optimizer, loader = prepared(Model(0, 2048), topology, averaging=averaging)
    sizes = []
    for last in (1, None) if rank else (None,):
        for step, batches in plugin.batches(loader, 7):
            take_step(plugin, model, optimizer, batches)
            sizes.append(len(plugin.elastic.slots))
            if step == 1:
                meet(rank, store, "took 1")
            if step == last:
                plugin.elastic.leave()
                store.wait(["may return"])
                break
            if step == 3:
                store.set("may return", "")
                wait_for_newcomer(plugin)
    meet(rank, store, "ended")
    return sizes, weights(model)


@pytest.mark.parametrize("setting", [("ring", "bf16"), ("allreduce", "int4"), ("allreduce", "int1")])
def test_quantized_gradients_and_gossip_continue_in_a_group_of_one(setting):
    (sizes, first), (_, second) = hosts.run(2, _alone_for_two_steps, *setting)
    assert sizes == [2, 2, 1, 1, 2, 2, 2] and torch.equal(first, second)


def _lower_the_rate_on_one_host(rank, store):
    as_launched(rank, store)
    plugin, model, optimizer, loader = prepared(Model(0), "allreduce", lr=0.0625)
    for step, batches in plugin.batches(loader, 4):
        if step == 2 and rank == 0:  # as ReduceLROnPlateau would, by this host's own loss
            optimizer.param_groups[0]["lr"] /= 2
        take_step(plugin, model, optimizer, batches)
    meet(rank, store, "ended")
    return optimizer.param_groups[0]["lr"], weights(model)


@pytest.mark.exhaustive
def test_all_hosts_take_the_first_hosts_learning_rate():
    (rate, first), (other_rate, second) = hosts.run(2, _lower_the_rate_on_one_host)
    assert rate == other_rate == 0.03125 and torch.equal(first, second)
