"""With a lighthouse the live hosts share the whole step, so a lost host changes nothing in the weights."""

import os

import pytest
import torch
from accelerate import DataLoaderConfiguration
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.faults import Faults, die
from tests.features.balance.trainers import make_trainer, train
from tests.features.elastic import hosts
from tests.plugin import loops
from tests.trainer.runs import weights

MORE = {"max_steps": 9, "gradient_accumulation_steps": 2}


def train_in_a_loop(balanced, killed=False):
    accelerator = loops.accelerator(dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True))
    # Survivors take whole micro-batches here, and parts of them under the Trainer.
    plugin = DecentralizedPlugin("allreduce", balance_loss="other").attach(accelerator)
    net = cases.MeanOverLabels()
    loader = DataLoader(cases.Rows(), batch_size=4, shuffle=True)
    loader = plugin.balance(loader) if balanced else accelerator.prepare(loader)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.2))
    for step, batches in plugin.batches(loader, 6):
        for batch in batches:
            if killed and step == 3:
                die()
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    return weights(net)


def with_ddp(rank, folder):
    return train(make_trainer(folder, cases.SumOverLabels, cases.Rows, MORE))[:2], train_in_a_loop(False)


def with_faults(rank, store, folder):
    if rank == 3:
        store.wait(["may return"])
        os.environ["DECENTRAL_SLOT"] = "1"
    faults = Faults(rank, store)
    faults.trainer = trainer = make_trainer(
        folder, cases.SumOverLabels, cases.Rows, MORE, balance="1,2,1", callbacks=[faults]
    )
    trained = train(trainer)
    store.set(f"{rank} has ended", "")
    store.wait([f"{host} has ended" for host in (0, 2, 3)])
    looped = train_in_a_loop(True, killed=rank == 2)
    store.set(f"{rank} has looped", "")
    store.wait([f"{host} has looped" for host in (0, 3)])
    return trained, looped, trainer.model.batches


@pytest.mark.python313
@pytest.mark.processes
def test_weights_are_ddps_through_a_killed_and_a_returning_host(tmp_path):
    (expected, logs), looped = processes.run(3, with_ddp, str(tmp_path / "stock"))[0]
    first, killed, _, returned = hosts.run(4, with_faults, str(tmp_path))
    assert killed is None and returned[2]
    for (trained, own_logs, _), own_looped, batches in (first, returned):
        torch.testing.assert_close(trained, expected, rtol=0, atol=1e-5)
        torch.testing.assert_close(own_logs, logs, rtol=1e-4, atol=0)
        torch.testing.assert_close(own_looped, looped, rtol=0, atol=1e-5)
        assert max(map(len, batches)) <= 4
    assert [first[0][2][f"sync_share_{slot}"] for slot in range(3)] == [0.25, 0.5, 0.25]


def gossip_with_unequal_shares(rank, store, folder):
    take_warnings = record_fallback_warnings()
    more = {"topology": "complete", "max_steps": 2}
    trainer = make_trainer(folder, cases.SumOverLabels, cases.Rows, more, balance="3,1,1")
    trainer.train()
    return list(map(len, trainer.model.batches)), take_warnings()


@pytest.mark.exhaustive
@pytest.mark.python313
@pytest.mark.processes
def test_gossip_keeps_equal_shares_and_says_so(tmp_path):
    for rows, (warning,) in hosts.run(3, gossip_with_unequal_shares, str(tmp_path)):
        assert rows == [4, 4] and "lighthouse" in warning
