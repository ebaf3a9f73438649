"""The flags of ``hf-decentral simulate``, and which runs they stand for."""

from __future__ import annotations

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import event_rules
from hf_decentral.tools.simulator.sweep import collect_run_identity, list_combinations, make_run_file_name
from hf_decentral.tools.simulator.sweep_settings import SweepSettings, list_async_algorithm_names


def test_lists_are_read_each_value_once():
    settings = SweepSettings(
        algorithms="dadam, dpsgd,dadam", topology="ring,every(8, ring)", workers="8,64,8", skew="iid,0.1"
    )
    assert settings.algorithm_names == ["dadam", "dpsgd"]
    assert settings.topology_names == ["ring", "every(8, ring)"]
    assert settings.worker_counts == [8, 64]
    assert settings.dirichlet_alphas == [None, 0.1]
    assert SweepSettings(algorithms="all").algorithm_names == algorithms.names()


@pytest.mark.parametrize(
    ("text", "seeds"), [("3", [0, 1, 2]), ("1", [0]), ("4,7", [4, 7]), ("5,", [5]), ("0,0", [0])]
)
def test_seeds_are_a_number_of_them_or_a_list(text: str, seeds: list[int]):
    assert SweepSettings(seeds=text).seed_list == seeds


def test_a_rate_for_all_for_some_or_their_own():
    own = algorithms.build("dadam").lr
    assert SweepSettings(algorithms="dpsgd,dadam").get_lr("dadam") == own
    assert SweepSettings(algorithms="dpsgd,dadam", lr="0.5").get_lr("dadam") == 0.5
    some = SweepSettings(algorithms="dpsgd,dadam,muon", lr="0.25,dadam=0.001")
    assert [some.get_lr(name) for name in some.algorithm_names] == [0.25, 0.001, 0.25]
    assert SweepSettings(algorithms="dpsgd,dadam", lr="dpsgd=0.25").get_lr("dadam") == own


def test_any_timing_flag_creates_a_cluster():
    assert SweepSettings().build_cluster(8) is None
    typed = SweepSettings(compute="exponential(0.05, 0.05)", link="1gbit", slow_worker="3=2,5=1.5")
    result = typed.build_cluster(8)
    assert result is not None
    assert (result.distribution.mean, result.link, result.latency) == (pytest.approx(0.1), "1gbit", 0.0)
    assert result.slow == {3: 2.0, 5: 1.5}
    moving = SweepSettings(deaths="3=100, 5=200", joins="3=300")
    assert (
        moving.parse_death_or_join_times("deaths"),
        moving.parse_death_or_join_times("joins"),
        moving.build_cluster(8),
    ) == (
        {3: 100.0, 5: 200.0},
        {3: 300.0},
        None,
    )
    only = SweepSettings(latency=0.5).build_cluster(8)
    assert only is not None and only.latency == 0.5


def test_hosts_are_those_of_each_number_of_workers():
    typed = SweepSettings(hosts="2", workers="4,6")
    for workers in (4, 6):
        result = typed.build_cluster(workers)
        assert result is not None and result.hosts == [2 * worker // workers for worker in range(workers)]
    some = SweepSettings(hosts="3,1", workers="4,6")
    some.check()  # one of the numbers fits
    result = some.build_cluster(4)
    assert result is not None and result.hosts == [0, 0, 0, 1]
    with pytest.raises(SettingsError, match="hosts='3,1'"):
        some.build_cluster(6)


@pytest.mark.parametrize(
    ("flags", "word"),
    [
        ({"problem": "quadratics"}, "mean 'quadratic'"),
        ({"algorithms": "dadan"}, "mean 'dadam'"),
        ({"algorithms": ","}, "--algorithms"),
        ({"topology": "rign"}, "mean 'ring'"),
        ({"topology": "every(x, ring)"}, "every"),
        ({"workers": "8,none"}, "--workers"),
        ({"workers": "0"}, "--workers"),
        ({"seeds": "0"}, "--seeds"),
        ({"seeds": "0,-1"}, "--seeds"),
        ({"skew": "0"}, "--skew"),
        ({"skew": "iid,nan"}, "--skew"),
        ({"skew": "some"}, "--skew"),
        ({"lr": "fast"}, "--lr"),
        ({"lr": ""}, "--lr"),
        ({"lr": "-1"}, "--lr"),
        ({"lr": "muon=0.1"}, "algorithm in --lr"),
        ({"steps": 0}, "--steps"),
        ({"batch_size": 0}, "--batch"),
        ({"nan": "go"}, "NaN"),
        ({"record": -1}, "--record"),
        ({"order": "awd"}, "order"),
        ({"averaging": "int5"}, "averaging"),
        ({"slow_worker": "3"}, "--slow-worker"),
        ({"slow_worker": ""}, "--slow-worker"),
        ({"deaths": "3=soon"}, "--deaths"),
        ({"joins": "all=3"}, "--joins"),
        ({"compute": "sometimes"}, "sometimes"),
        ({"link": "fast"}, "'fast'"),
        ({"latency": -1.0}, "latency"),
        ({"hosts": "two"}, "hosts='two'"),
        ({"hosts": "4,4", "workers": "4,16"}, "hosts='4,4'"),
    ],
)
def test_nonsense_is_refused_before_anything_runs(flags: dict, word: str):
    with pytest.raises(SettingsError, match=word.replace("(", r"\(")):
        SweepSettings(**flags).check()


def test_all_combinations_seed_by_seed():
    settings = SweepSettings(algorithms="dpsgd,dadam", topology="ring,aer", workers="4,8", seeds="2")
    planned = list_combinations(settings)
    assert len(set(planned)) == len(planned) == 2 * 2 * 2 * 2
    assert [item.seed for item in planned] == [0] * 8 + [1] * 8


def test_an_algorithm_with_its_own_topology_runs_once_for_a_number_of_workers():
    settings = SweepSettings(algorithms="local_sgd,ldsgd", topology="ring,aer", workers="4,8", period=5)
    results = [
        (combination.algorithm, combination.topology, combination.workers)
        for combination in list_combinations(settings)
    ]
    own = [item for item in results if item[0] == "local_sgd"]
    assert own == [("local_sgd", "every(5, complete)", 4), ("local_sgd", "every(5, complete)", 8)]
    assert sorted(set(results) - set(own)) == [
        ("ldsgd", topology, workers) for topology in ("aer", "ring") for workers in (4, 8)
    ]


def test_a_period_is_shown_where_there_is_one():
    settings = SweepSettings(algorithms="local_sgd,dpsgd,dc_s3gd", workers="4", period=5)
    results = {combination.algorithm: combination.topology for combination in list_combinations(settings)}
    assert results == {"local_sgd": "every(5, complete)", "dpsgd": "ring", "dc_s3gd": "complete"}


def test_ignored_flags_are_reported():
    assert SweepSettings(algorithms="dpsgd,slowmo").list_ignored_flag_warnings() == []
    (output,) = SweepSettings(algorithms="dpsgd,slowmo,diloco", topology="aer").list_ignored_flag_warnings()
    assert output.startswith("--topology has no effect on slowmo, diloco:")
    (output,) = SweepSettings(topology="ring,aer", hosts="4", workers="3,8").list_ignored_flag_warnings()
    assert output.startswith("--hosts has no effect on ring:")
    assert SweepSettings(topology="aer", hosts="4", workers="8").list_ignored_flag_warnings() == []
    assert SweepSettings(hosts="4", latency=0.1).list_ignored_flag_warnings() == []


def test_the_title_names_parts_that_were_given_by_hand():
    assert SweepSettings().title == "quadratic"
    assert SweepSettings(averaging="int8", order="awc").title == "quadratic, averaging int8, order awc"


def test_what_a_run_depends_on_gives_it_another_name():
    def named(**changes: object) -> str:
        settings = SweepSettings(algorithms="dadam", topology="every(8, ring)", workers="4", **changes)  # type: ignore[arg-type]
        (combination,) = list_combinations(settings)
        return make_run_file_name(collect_run_identity(settings, combination))

    others = (
        {"steps": 7},
        {"dim": 5},
        {"lr": "0.5"},
        {"compute": "0.2"},
        {"averaging": "int8"},
        {"skew": "1"},
    )
    names = {named(), *(named(**other) for other in others)}
    assert len(names) == 1 + len(others)
    assert all(name.startswith("dadam-every_8_ring_-4-seed0-") for name in names)
    assert named(lr=str(algorithms.build("dadam").lr), resume=True, json="elsewhere") == named()
    assert named().endswith("-a4c1ea6741ba6759")  # as release 0.1.0 has stored it


def test_every_event_rule_is_accepted_as_averaging():
    assert list_async_algorithm_names() == set(event_rules.TABLE)
    SweepSettings(averaging="server(4)").check()
    with pytest.raises(SettingsError, match=r"server\(0\)"):
        SweepSettings(averaging="server(0)").check()
