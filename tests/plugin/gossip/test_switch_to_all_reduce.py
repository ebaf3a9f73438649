"""Gossip first, and from a step on the mean of the gradients."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_decentral.errors import LaunchError, ParameterError, SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.gossip import gossip
from tests.plugin.loops import Run, fake_sharding_accelerator, same
from tests.processes import run

AFTER_4 = "then(ring, 4, allreduce)"


def switching(rank: int, averaging: str) -> tuple[list[Any], dict[str, Tensor]]:
    """How far the workers are apart, and what each has sent, after each of 7 steps; and what it has."""
    r = Run(AFTER_4, averaging=averaging, hosts="1,1,1")
    steps = []
    for _ in range(7):
        r.train(1)
        steps.append((r.plugin.distance(), r.plugin.sent_bytes))
    return steps, {name: p.detach() for name, p in r.model.named_parameters()}


@pytest.mark.processes
@pytest.mark.parametrize("averaging", ["plain", "int4"])
def test_workers_differ_until_their_gradients_are_averaged(averaging: str) -> None:
    results = run(3, switching, averaging)
    assert same(results[0][1], results[1][1]) and same(results[0][1], results[2][1])
    for steps, _ in results:
        distances, sent = zip(*steps, strict=True)
        assert min(distances[:3]) > 1e-4 and max(distances[3:]) < 1e-6
        assert sent[0] < sent[1] < sent[2] <= sent[3] < sent[4] < sent[5] < sent[6]


def resumed(rank: int, folder: str, stop: int, averaging: str) -> bool:
    """Whether a run that stops after some steps ends where one that goes on does."""
    r = Run(AFTER_4, averaging=averaging, hosts="1,1")
    for step in range(7):
        if step == stop:
            r.accelerator.save_state(folder)
        r.train(1, noisy=False)
    again = Run(AFTER_4, averaging=averaging, hosts="1,1", seed=3)
    again.accelerator.load_state(folder)
    for _ in range(stop, 7):
        again.train(1, noisy=False)
    return same(r.state(), again.state()) and gossip(again.optimizer).step == 7


@pytest.mark.processes
@pytest.mark.parametrize(("stop", "averaging"), [(2, "int4"), (4, "plain"), (5, "plain")])
def test_a_run_goes_on_on_either_side(tmp_path: Path, stop: int, averaging: str) -> None:
    assert run(2, resumed, str(tmp_path / "state"), stop, averaging) == [True, True]


def test_what_is_sent_must_suit_both() -> None:
    assert resolve_settings({"topology": "then(aer,500,allreduce)"}).topology == "then(aer, 500, allreduce)"
    with pytest.raises(SettingsError, match="choco"):
        resolve_settings({"topology": AFTER_4, "averaging": "choco(int8, 0.5)"})
    with pytest.raises(SettingsError, match="allreduce"):
        resolve_settings({"topology": "then(allreduce, 5, ring)"})


def test_what_does_not_go_together_is_refused_before_training(request) -> None:
    request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
    sparse = nn.Sequential(nn.Linear(1, 1), nn.Embedding(3, 2, sparse=True))
    with pytest.raises(ParameterError, match=r"'1'.*sparse"):
        QuantizedAllReduce.prepare_ddp_model(Mock(), SimpleNamespace(module=sparse))
    sharded = fake_sharding_accelerator(DistributedType.FSDP)
    with pytest.raises(LaunchError, match="dp_replicate_size to the number of nodes"):
        DecentralizedPlugin("allreduce", averaging="int4").attach(sharded)
