"""Checkpoints between stock Accelerate and the plugin."""

import logging
from unittest.mock import patch

import pytest
import torch

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import CheckpointError
from hf_decentral.script_patches.patches import _refuse_decentralized_checkpoint
from tests.plugin import loops
from tests.processes import run

pytestmark = pytest.mark.processes


def _prepared(seed, *topology, **settings):
    accelerator = loops.accelerator()
    if topology:
        DecentralizedPlugin(*topology, **settings).attach(accelerator)
    torch.manual_seed(seed)
    model = torch.nn.Linear(4, 1)
    return accelerator, *accelerator.prepare(model, torch.optim.Adam(model.parameters()))


def _both_ways(rank, folder):
    accelerator, model, optimizer = _prepared(0)
    accelerator.backward(model(torch.ones(4)).sum())
    optimizer.step()
    accelerator.save_state(f"{folder}/stock")
    accelerator.wait_for_everyone()
    saved = list(model.parameters()), optimizer.state_dict()["state"]
    # The gradient was constant, so there is no noise that gossip would scale.
    for topology, averaging in (("ring", "plain"), ("allreduce", "int4")):
        accelerator, model, optimizer = _prepared(1, topology, averaging=averaging)
        accelerator.load_state(f"{folder}/stock")
        torch.testing.assert_close((list(model.parameters()), optimizer.state_dict()["state"]), saved)
    accelerator.save_state(f"{folder}/ours")


def test_the_plugin_loads_stock_checkpoints_and_the_other_way_is_refused(tmp_path):
    run(2, _both_ways, str(tmp_path))
    _refuse_decentralized_checkpoint([], str(tmp_path / "stock"))
    with pytest.raises(CheckpointError, match="--topology allreduce --averaging int4"):
        _refuse_decentralized_checkpoint([], str(tmp_path / "ours"))


def make_numbered_run(rank, folder):
    def prepared(seed, make=torch.optim.Adam):
        accelerator = loops.accelerator()
        accelerator.project_configuration.set_directories(folder)
        accelerator.project_configuration.automatic_checkpoint_naming = True
        plugin = None if seed == 1 else DecentralizedPlugin("ring").attach(accelerator)
        torch.manual_seed(seed)
        model = torch.nn.Linear(4, 1)
        return accelerator, plugin, accelerator.prepare(model, make(model.parameters()))[0]

    for number in (0, 1):
        accelerator, _, saved = prepared(number)
        accelerator.project_configuration.iteration = number
        accelerator.save_state()
    accelerator, plugin, model = prepared(2)
    accelerator.load_state()
    torch.testing.assert_close(list(model.parameters()), list(saved.parameters()))
    with patch.object(logging.getLogger("hf_decentral.job.checkpoint.progress"), "warning") as warning:
        assert list(plugin.steps(2)) == [0, 1]
    assert "holds no step" in warning.call_args.args[0]
    accelerator, *_ = prepared(3, lambda params: torch.optim.Adam([{"params": p} for p in params]))
    with pytest.raises(CheckpointError, match="ValueError.*parameter groups"):
        accelerator.load_state()


def test_the_newest_numbered_checkpoint_may_be_a_stock_one(tmp_path):
    run(1, make_numbered_run, str(tmp_path))
