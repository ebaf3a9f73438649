"""A run's state holds its machines, link and format, and the report changes nothing in training."""

from unittest.mock import patch

import pytest
import torch

from hf_decentral.plugin import lifecycle
from hf_decentral.plugin.report import Report
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.launched import VARIABLE, LaunchInfo
from tests.features.auto.links import long_steps
from tests.processes import run
from tests.trainer import runs

AUTO = {"topology": "allreduce", "averaging": "auto"}
SAME_BATCH = {"topology": "allreduce", "same_batch": True, "balance": "3,1", "gradient_accumulation_steps": 4}


def train(folder, settings):
    trainer = runs.shallow_trainer(folder, hosts="1,1", **settings)
    trainer.train()
    return runs.weights(trainer.model), trainer.plugin.handler.state


def train_with_and_without_report(folder, settings):
    weights, state = train(folder, settings)
    with patch.object(lifecycle.RunLifecycle, "_choose_report_class", return_value=Report) as choose:
        stubbed_weights, stubbed_state = train(folder, settings)
    assert choose.called
    assert torch.equal(weights, stubbed_weights)
    assert state.chosen_formats == stubbed_state.chosen_formats
    return stubbed_state


def _train_on_two_hosts(rank, folder):
    # A run that missed this link would measure the loopback, and send more bits.
    with patch.object(lifecycle, "measure_link_bandwidth", return_value=LinkBandwidth(10.0, False)):
        with long_steps():
            chosen = train_with_and_without_report(folder, AUTO).chosen_formats
        assert chosen == ["split"], chosen
        shares = train_with_and_without_report(folder, SAME_BATCH).shares
    assert shares.is_balanced and shares.has_fixed_speeds
    state = train_with_and_without_report(folder, {"topology": "ring", "max_steps": 2})
    assert state.machines.num_hosts == 2 and state.machines.rank == rank
    return state.upload, state.download, state.round_trip


@pytest.mark.processes
def test_runs_train_alike_without_their_report_and_gossip_knows_its_link(tmp_path):
    first, second = run(2, _train_on_two_hosts, str(tmp_path))
    assert first == second and min(first) > 0


def test_the_launcher_gives_each_direction_and_the_round_trip(monkeypatch):
    info = LaunchInfo(link=2e7, upload=2e7, download=1e8, round_trip=0.05)
    monkeypatch.setenv(VARIABLE, info.to_environment()[VARIABLE])
    state = RunState(link=LinkBandwidth(info.link, False))
    assert (state.upload, state.download, state.round_trip) == (2e7, 1e8, 0.05)
