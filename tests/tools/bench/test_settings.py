"""What the benchmark and the calibration are told, well and badly."""

from __future__ import annotations

from dataclasses import fields

import pytest
from typer._click.exceptions import NoSuchOption

from hf_decentral.errors import SettingsError
from hf_decentral.tools.bench.settings import BenchmarkSettings, CalibrationSettings, WorkloadSettings
from hf_decentral.utils.names import split_outside_parentheses
from tests.tools.bench.typed import read

BENCH, CALIBRATE = "bench", "calibrate"


def test_both_spellings_of_a_flag():
    for mark in "-_":
        settings = read(BENCH, [f"--workers{mark}per{mark}host", "2", f"--step{mark}seconds=5"])
        assert (settings.workers_per_host, settings.step_seconds) == (2, 5.0)


def test_a_slow_worker_has_its_own_factor_or_that_of_slowdown():
    for words in (["--slow-worker", "1", "--slowdown", "2"], ["--slow-worker", "1=2"]):
        assert read(BENCH, ["--step-seconds", "0.05", *words]).slowdown_by_rank == {1: 2.0}


def test_a_list_is_split_at_its_own_commas_only():
    assert split_outside_parentheses("none, ddp,every(8, ring),then(complete, 5, every(2, aer))") == [
        "none",
        "ddp",
        "every(8, ring)",
        "then(complete, 5, every(2, aer))",
    ]


def test_variants_with_commas_or_with_blanks():
    assert read(BENCH, ["--variants", "ddp,ring", "--steps", "3"]).variant_names == ["none", "ddp", "ring"]
    assert read(BENCH, ["--variants", "local", "ddp", "ring", "ddp"]).variant_names == ["none", "ddp", "ring"]


@pytest.mark.parametrize(
    ("verb", "words", "expected"),
    [
        (BENCH, "--hosts 0", "--hosts=0"),
        (BENCH, "--hosts 1000", "--hosts=1000"),
        (BENCH, "--workers_per_host 0", "--workers-per-host=0"),
        (BENCH, "--steps 0", "--steps=0"),
        (BENCH, "--warmup -1", "--warmup=-1"),
        (BENCH, "--link fast", "fast"),
        (BENCH, "--step_seconds -5", "--step-seconds"),
        (BENCH, "--step-seconds nan", "--step-seconds=nan"),
        (BENCH, "--step-seconds 5 --jitter 1.5", "--jitter=1.5"),
        (BENCH, "--step-seconds 5 --slowdown 0.5", "--slowdown=0.5"),
        (BENCH, "--step-seconds 5 --slow-worker x=2", "--slow-worker='x=2'"),
        (BENCH, "--step-seconds 5 --slow-worker 1=2,2=0.5", "--slow-worker='2=0.5'"),
        (BENCH, "--jitter 0.5", "without --step-seconds"),
        (BENCH, "--slow_worker 1", "without --step-seconds"),
        (CALIBRATE, "--seconds 0", "--seconds=0"),
        (CALIBRATE, "--seconds nan", "--seconds=nan"),
    ],
)
def test_invalid_arguments_are_refused(verb: str, words: str, expected: str):
    with pytest.raises(SettingsError) as error:
        read(verb, words.split())
    assert expected in str(error.value)


@pytest.mark.parametrize(
    ("verb", "flag", "near"),
    [
        (BENCH, "--step-secnods", "--step-seconds"),
        (BENCH, "--seconds", "--step-seconds"),
        (CALIBRATE, "--sceonds", "--seconds"),
        (CALIBRATE, "--variants", ""),
    ],
)
def test_an_unknown_flag(verb: str, flag: str, near: str):
    with pytest.raises(NoSuchOption) as error:
        read(verb, [flag, "5"])
    assert flag in error.value.format_message() and near in error.value.format_message()


def test_every_flag_is_explained():
    for kind in (BenchmarkSettings, CalibrationSettings):
        assert all(len(field.metadata["help"]) > 8 for field in fields(kind) if field.metadata)


def test_some_hosts_have_another_rate():
    assert WorkloadSettings(link="1gbit", rate_of="2=50mbit").get_link_rates(3) == [
        "1gbit",
        "1gbit",
        "50mbit",
    ]


def test_rates_of_no_host():
    for given in ("3=50mbit", "x=50mbit", "50mbit", "1=", "1=none", "-1=50mbit"):
        with pytest.raises(SettingsError, match="HOST=RATE"):
            WorkloadSettings(link="1gbit", rate_of=given).get_link_rates(3)
    with pytest.raises(SettingsError, match="--link"):  # loopback has no slow host
        WorkloadSettings(rate_of="1=50mbit").get_link_rates(3)


def test_accumadam_is_also_timed_unfused_unless_variants_are_named():
    plain = BenchmarkSettings().variant_names
    assert BenchmarkSettings(accumadam=True).variant_names == [*plain, "complete+unfused"]
    assert BenchmarkSettings(accumadam=True, variants="aer").variant_names == ["none", "aer"]
