"""The algorithms of the literature under a real Accelerator, by name."""

from __future__ import annotations

import gc
import math

import pytest

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.optimizers.algorithms import TABLE, build
from hf_decentral.topology import build as build_topology
from tests.plugin.loops import accelerator, data, model
from tests.processes import run

WORKERS = 4  # so an epoch has two steps
REAL = [name for name, algorithm in TABLE.items() if not algorithm.alone]


def trained(worker: int) -> dict[str, tuple[list[float], float, float]]:
    import torch

    values = {}
    for name in REAL:
        gc.collect()  # releases the process groups of earlier algorithms, whose threads poll
        # At least two periods, but one for the rarest rounds, which come after 16 steps.
        period = 4 if name == "dreamddp" else TABLE[name].period  # its averaging has the period
        epochs = 3 if period == 1 else period + 1 if period <= 5 else 9
        accelerate = accelerator()
        topology = "ring" if build(name).takes_any_topology else None
        plugin = DecentralizedPlugin(topology, algorithm=name).attach(accelerate)
        net = model()
        optimizer = plugin.optimizer(net, lr=0.01)
        loader = torch.utils.data.DataLoader(data(), batch_size=8)
        net, optimizer, loader = accelerate.prepare(net, optimizer, loader)
        losses = []
        for _ in range(epochs):
            for x, y in loader:
                loss = (net(x) - y).square().mean()
                accelerate.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
                losses.append(float(loss))
        values[name] = losses, plugin.distance(), plugin.sent_bytes
        informed = plugin.handles[0].plan.method.informed
        assert not informed or plugin.handles[0].loss == losses[-1], name
    return values


@pytest.mark.exhaustive
@pytest.mark.processes
def test_each_trains_on_real_processes() -> None:
    for result in run(WORKERS, trained, timeout=240):
        for name, (losses, distance, sent) in result.items():
            assert sum(losses[-2:]) < sum(losses[:2]), name
            assert math.isfinite(distance), name
            assert sent > 0, name


def test_an_algorithm_says_what_was_not_given() -> None:
    settings = resolve_settings({"algorithm": "slowmo"}, {})
    assert (settings.topology, settings.order, settings.averaging) == ("every(16, complete)", "atc", "slowmo")
    assert "topology=every(16, complete) (algorithm slowmo)" in settings.describe()
    settings = resolve_settings({"algorithm": "oldsgd", "topology": "ring", "period": 8}, {})
    assert "every(8, " in settings.topology
    assert (settings.delay, settings.order) == (8, "awc")
    settings = resolve_settings({"algorithm": "dpsgd", "order": "cta"}, {"DECENTRAL_TOPOLOGY": "complete"})
    assert (settings.topology, settings.order) == ("complete", "cta")


@pytest.mark.parametrize("name", REAL)
def test_its_settings_are_those_of_a_plan(name: str) -> None:
    settings = resolve_settings({"algorithm": name}, {})
    assert build_topology(settings.topology, 8).workers == 8


@pytest.mark.parametrize("name", [name for name, algorithm in TABLE.items() if algorithm.alone])
def test_an_algorithm_without_a_global_step_says_why(name: str) -> None:
    with pytest.raises(SettingsError, match=f"={name!r}"):
        resolve_settings({"algorithm": name}, {})


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"algorithm": "dpsdg"}, "Did you mean 'dpsgd'"),
        ({"algorithm": "slowmo", "topology": "ring"}, r"xpected its own rounds, 'every\(16, complete\)'"),
        ({"algorithm": "dadam", "topology": "allreduce"}, "'dadam'.*'allreduce'"),
        ({"algorithm": "ldsgd", "period": 0}, "period=0"),
        ({"algorithm": "dpsgd", "period": 8}, "with a period of its own"),
        ({"topology": "ring", "period": 8}, r"every\(8, ring\)"),
        ({"algorithm": "slowmo", "averaging": "int8"}, "no longer slowmo"),
        ({"delay": -1}, "delay=-1"),
    ],
)
def test_conflicting_settings_are_refused(given: dict[str, object], told: str) -> None:
    with pytest.raises(SettingsError, match=told):
        resolve_settings(given, {})


def test_what_a_weaker_place_says_yields_to_an_algorithm() -> None:
    """The launch files of this package name a topology, which must not keep a flag from being meant."""
    environment = {"DECENTRAL_TOPOLOGY": "aer", "DECENTRAL_ORDER": "awc"}
    settings = resolve_settings({"algorithm": "local_sgd"}, environment)
    assert (settings.topology, settings.order) == ("every(4, complete)", "atc")
    assert "topology=every(4, complete) (algorithm local_sgd)" in settings.describe()
    settings = resolve_settings({"algorithm": "dpsgd"}, environment)
    assert (settings.topology, settings.order) == ("aer", "atc")
    settings = resolve_settings({}, {**environment, "DECENTRAL_ALGORITHM": "dpsgd"})
    assert (settings.topology, settings.order) == ("aer", "awc")
    assert (
        resolve_settings({"algorithm": "slowmo", "topology": "complete"}, {}).topology
        == "every(16, complete)"
    )
    assert resolve_settings({"algorithm": "slowmo"}, {"DECENTRAL_AVERAGING": "int8"}).averaging == "slowmo"
    with pytest.raises(SettingsError, match="no longer slowmo"):
        resolve_settings({"averaging": "int8"}, {"DECENTRAL_ALGORITHM": "slowmo"})


def test_an_algorithm_goes_with_rules_for_some_parameters() -> None:
    settings = resolve_settings({"algorithm": "choco", "averaging": "choco; *.experts.*: own"}, {})
    assert settings.averaging == "choco; *.experts.*: own"


def test_an_algorithm_brings_its_rate_unless_one_is_given() -> None:
    plugin, net = DecentralizedPlugin("ring", algorithm="sgp"), model()
    assert plugin.optimizer(net).param_groups[0]["lr"] == TABLE["sgp"].lr
    assert plugin.optimizer(net, lr=0.5).param_groups[0]["lr"] == 0.5
    assert plugin.optimizer(net, "adam").param_groups[0]["lr"] == 0.001  # the rate of another optimizer


def test_a_topology_made_by_the_script() -> None:
    ring = build_topology("ring", 4)
    assert DecentralizedPlugin(ring, algorithm="dpsgd").topology == "ring"
    with pytest.raises(SettingsError, match="ldsgd"):
        DecentralizedPlugin(ring, algorithm="ldsgd")
