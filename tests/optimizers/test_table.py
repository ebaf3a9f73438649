"""Every algorithm of the table is made of parts that exist."""

from __future__ import annotations

import pytest
import torch

from hf_decentral import averaging, topology
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import table
from hf_decentral.optimizers.algorithms import TABLE, build
from hf_decentral.sync.gossip.plan import make_gossip_plan
from hf_decentral.tools.simulator.event_rules import parse_async_algorithm


@pytest.mark.parametrize("name", TABLE)
def test_its_parts_exist(name: str) -> None:
    algorithm = build(name)
    assert table.get_optimizer_argument_names(algorithm.optimizer) >= set(algorithm.settings)
    by_events = algorithm.alone and algorithm.averaging != "plain"
    (parse_async_algorithm if by_events else averaging.build)(algorithm.averaging)
    topology.build(algorithm.format_topology("ring"), 8)
    assert algorithm.summary
    assert "arXiv" in algorithm.source


@pytest.mark.parametrize("name", [name for name in TABLE if not TABLE[name].alone])
@pytest.mark.parametrize("asked", ["ring", "complete"])
def test_its_parts_fit_together(name: str, asked: str) -> None:
    algorithm = build(name)
    how = algorithm.to_decentralize_kwargs(asked)
    plan = make_gossip_plan(how["topology"], how["order"], how["averaging"], 8, None, 4.0, how["delay"])
    optimizer = table.build(
        algorithm.optimizer, [torch.nn.Parameter(torch.ones(3, 3))], lr=algorithm.lr, **algorithm.settings
    )
    plan.check_optimizer(optimizer)


def test_a_misspelt_name_is_answered_with_the_nearest() -> None:
    with pytest.raises(SettingsError, match="Did you mean 'dpsgd'"):
        build("dpsdg")


def test_another_period() -> None:
    assert build("ldsgd").with_averaging_period(8).format_topology("aer") == "every(8, aer)"
    assert build("ldsgd").with_averaging_period(None) == build("ldsgd")
    with pytest.raises(SettingsError, match="period=0"):
        build("ldsgd").with_averaging_period(0)
    with pytest.raises(SettingsError, match=r"(?s)algorithm='dpsgd'.*every\(8, ...\)"):
        build("dpsgd").with_averaging_period(8)
    with pytest.raises(SettingsError, match="always averages on 'complete'"):
        build("dc_s3gd").with_averaging_period(8)


def test_an_algorithm_stays_what_it_is() -> None:
    assert build("dpsgd").with_settings("awc", "int8").averaging == "int8"
    assert build("choco").with_settings(averaging="choco(int8, 0.5)").averaging == "choco(int8, 0.5)"
    assert (
        build("slowmo").with_settings(averaging="slowmo")
        == build("slowmo").with_settings()
        == build("slowmo")
    )
    for name, other in (("slowmo", "int8"), ("gradient_tracking", "plain"), ("choco", "deepsqueeze(int8)")):
        with pytest.raises(SettingsError, match=rf"(?s)algorithm='{name}'.*xpected '{name}'"):
            build(name).with_settings(averaging=other)


def test_pairs_without_a_global_step_have_one_way_to_average() -> None:
    assert build("ad_psgd").with_settings("atc", "plain") == build("ad_psgd")
    for given in ({"order": "awc"}, {"averaging": "int8"}):
        with pytest.raises(SettingsError, match=f"{next(iter(given))}=.*'ad_psgd'"):
            build("ad_psgd").with_settings(**given)
