"""Where the settings of a run come from, and what happens to those that cannot be meant."""

from __future__ import annotations

import os
import subprocess
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import yaml

from hf_decentral import DecentralizedTrainingArguments
from hf_decentral.errors import SettingsError
from hf_decentral.hook import launcher
from hf_decentral.job.config import sources as config_sources
from hf_decentral.job.config.hosts import (
    assign_workers_to_hosts,
    parse_hosts,
)
from hf_decentral.job.config.settings import FLAG_FIELDS, NAMES, SettingsKwargs
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.config.values import parse_averaging
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.plugin.sync_config import build_sync_config
from tests.warm import PYTHON


def _file(path: Path, content: Any) -> str:
    path.write_text(yaml.safe_dump(content))
    return str(path)


def test_the_first_place_wins_field_by_field(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    launched = {
        "mpirun_config": {"decentral_topology": "complete", "decentral_accum": 16, "decentral_order": "atc"}
    }
    monkeypatch.setattr(
        config_sources, "find_launcher_config", lambda: Path(_file(tmp_path / "l.yaml", launched))
    )
    named = _file(tmp_path / "n.yaml", {"topology": "complete", "accum": 8, "comm_timeout": 30})
    environment = {"DECENTRAL_CONFIG": named, "DECENTRAL_ACCUM": "2", "DECENTRAL_TOPOLOGY": "complete"}
    settings = resolve_settings({"topology": "ring", "accum": None}, environment)
    assert (settings.topology, settings.accum, settings.comm_timeout, settings.order) == (
        "ring",
        2,
        30.0,
        "atc",
    )
    sources = dict(settings.sources)
    assert sources["topology"] == "argument" and sources["accum"] == "environment"
    assert sources["comm_timeout"] == named and sources["order"].endswith("l.yaml")
    assert sources["horizon"] == "default" and tuple(sources) == NAMES
    assert f"comm_timeout=30.0 ({named})" in settings.describe()


def test_defaults() -> None:
    settings = resolve_settings({}, {})
    assert (settings.topology, settings.accum, settings.horizon, settings.comm_timeout, settings.hosts) == (
        ("aer", 4, "short", 600.0, None)
    )


@pytest.mark.parametrize(
    "content",
    [
        {"decentral_topology": "ring", "anything": 1},
        {"mpirun_config": {"decentral_topology": "ring"}, "distributed_type": "MULTI_GPU"},
        {"topology": "ring"},
    ],
)
def test_the_named_file_may_be_any_of_three_kinds(tmp_path: Path, content: Any) -> None:
    assert resolve_settings({}, {"DECENTRAL_CONFIG": _file(tmp_path / "c.yaml", content)}).topology == "ring"


def test_an_accelerate_file_without_our_keys_says_nothing(tmp_path: Path) -> None:
    content = {"distributed_type": "MULTI_GPU", "num_processes": 2}
    assert resolve_settings({}, {"DECENTRAL_CONFIG": _file(tmp_path / "c.yaml", content)}).topology == "aer"


@pytest.mark.parametrize(
    ("explicit", "near"),
    [
        ({"topology": "rign"}, "id you mean 'ring'?"),
        ({"topology": "all-reduce"}, "id you mean 'allreduce'?"),
        ({"order": "awx"}, "id you mean 'awc'?"),
        ({"horizon": "window"}, "id you mean 'windows'?"),
        ({"averaging": "plane"}, "id you mean 'plain'?"),
        ({"averaging": "plain; *.wte.*: int5"}, "id you mean 'int8'?"),
        ({"accum": 0}, "1 or more"),
        ({"accum": "2.5"}, "1 or more"),
        ({"accum": True}, "1 or more"),
        ({"comm_timeout": -1}, "more than 0"),
        ({"comm_timeout": "soon"}, "more than 0"),
        ({"hosts": "4,x"}, "'4,4,2'"),
        ({"hosts": "4,0"}, "'4,4,2'"),
    ],
)
def test_values_that_cannot_be_meant(explicit: dict[str, Any], near: str) -> None:
    with pytest.raises(SettingsError, match=near.replace("?", r"\?")):
        resolve_settings(explicit, {})


def test_all_reduce_has_plain_gradients_or_codes() -> None:
    for code in ("bf16", "int8", "int4"):
        assert resolve_settings({"topology": "allreduce", "averaging": code}, {}).averaging == code
    with pytest.raises(SettingsError, match=r"top_k.*\n.*bf16, int8, int4"):
        resolve_settings({"topology": "allreduce", "averaging": "top_k"}, {})
    for name in ("int8", "bf16"):
        settings = resolve_settings({"topology": "allreduce"}, {"DECENTRAL_AVERAGING": name})
        assert settings.averaging == name and f"averaging={name} (environment)" in settings.describe()


def test_rules_keep_the_capitals_of_names() -> None:
    settings = resolve_settings({"averaging": " INT8; *.Experts.*: own;", "topology": "ring"}, {})
    assert settings.averaging == "int8; *.Experts.*: own"
    for topology in ("auto", "allreduce"):
        with pytest.raises(SettingsError, match=f"topology='{topology}'"):
            resolve_settings({"averaging": "int8; *.Experts.*: own", "topology": topology}, {})


def test_unknown_names_in_files_and_the_environment(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="id you mean 'decentral_topology'"):
        resolve_settings({}, {"DECENTRAL_TOPOLGY": "ring"})
    for content, near in (
        ({"decentral_topolgy": "ring"}, "decentral_topology"),
        ({"mpirun_config": {"decentral_acum": 2}}, "decentral_accum"),
        ({"topolgy": "ring"}, "topology"),
    ):
        with pytest.raises(SettingsError, match=f"id you mean '{near}'"):
            resolve_settings({}, {"DECENTRAL_CONFIG": _file(tmp_path / "c.yaml", content)})


@pytest.mark.parametrize("text", ["- a\n- b\n", "a: [", "\x00\x01"])
def test_files_that_hold_no_settings(tmp_path: Path, text: str) -> None:
    path = tmp_path / "c.yaml"
    path.write_text(text)
    with pytest.raises(SettingsError, match="DECENTRAL_CONFIG"):
        resolve_settings({}, {"DECENTRAL_CONFIG": str(path)})
    with pytest.raises(SettingsError, match="DECENTRAL_CONFIG"):
        resolve_settings({}, {"DECENTRAL_CONFIG": str(tmp_path / "missing.yaml")})


def test_hosts_are_counts_of_workers() -> None:
    assert assign_workers_to_hosts(parse_hosts("2, 1"), 3) == (0, 0, 1)
    assert parse_hosts([4, 4, 2]) == (4, 4, 2) and parse_hosts([3]) == (3,)
    with pytest.raises(SettingsError, match="4 in all"):
        assign_workers_to_hosts((2, 1), 4)


def test_a_single_number_is_that_of_hosts() -> None:
    assert assign_workers_to_hosts(parse_hosts("2"), 6) == (0, 0, 0, 1, 1, 1)
    assert assign_workers_to_hosts(1, 4) == (0, 0, 0, 0)
    assert assign_workers_to_hosts("3", 4) == (0, 0, 1, 2)
    assert build_sync_config(resolve_settings({"hosts": 4}, {}), 4).hosts == (0, 1, 2, 3)
    with pytest.raises(SettingsError, match="5"):
        assign_workers_to_hosts(5, 4)
    settings = resolve_settings({"hosts": "4"}, {"DECENTRAL_WORKERS_PER_HOST": "1"})
    assert settings.hosts == (1, 1, 1, 1) and "hosts=1,1,1,1 (argument)" in settings.describe()
    assert resolve_settings({"hosts": "4,2"}, {"DECENTRAL_WORKERS_PER_HOST": "1"}).hosts == (
        4,
        2,
    )  # the stronger place
    for hosts in (None, "4,4"):
        with pytest.raises(SettingsError, match="workers_per_host=4"):
            resolve_settings({"hosts": hosts, "workers_per_host": 4}, {})


@pytest.mark.parametrize(
    "words",
    [
        [
            "python",
            "/venv/bin/accelerate",
            "launch",
            "--config_file",
            "x.yaml",
            "train.py",
            "--config_file",
            "no.yaml",
        ],
        ["/venv/bin/accelerate", "launch", "--config_file=x.yaml", "train.py"],
        ["python", "-m", "accelerate.commands.launch", "--config-file", "x.yaml", "-m", "mine"],
        ["python", "/venv/bin/accelerate-launch", "--config_file", "x.yaml", "train.py"],
    ],
)
def test_the_launchers_command_line(words: list[str], tmp_path: Path) -> None:
    flags = launcher.extract_launcher_flags(words)
    assert flags and launcher._find_config_file(flags, tmp_path) == tmp_path / "x.yaml"


@pytest.mark.parametrize("script", [["-m", "pkg.train"], ["train.py"], ["--num_processes", "2", "train"]])
def test_the_scripts_own_config_file_is_not_the_launchers(script: list[str], tmp_path: Path) -> None:
    own = [*script, "--config_file", "mine.yaml"]
    assert launcher._find_config_file(own, tmp_path) != tmp_path / "mine.yaml"


@pytest.mark.parametrize(
    "words", [["python", "train.py"], ["torchrun", "train.py"], ["accelerate", "config"], []]
)
def test_other_parents_are_no_launcher(words: list[str]) -> None:
    assert launcher.extract_launcher_flags(words) is None


def test_the_size_of_a_bucket() -> None:
    assert resolve_settings({}, {}).bucket_mb == 4
    assert resolve_settings({}, {"DECENTRAL_BUCKET_MB": "0.5"}).bucket_mb == 0.5
    with pytest.raises(SettingsError, match="megabytes, more than 0"):
        resolve_settings({"bucket_mb": 0}, {})


def test_an_argument_that_is_no_setting() -> None:
    with pytest.raises(SettingsError, match="Did you mean 'bucket_mb'"):
        DecentralizedPlugin("ring", bucketmb=2)  # type: ignore[call-arg]


_SCRIPT = """
from hf_decentral.job.config.sources import resolve_settings as resolve
print("FOUND", resolve({}).describe())
"""


@pytest.mark.processes
def test_a_launched_script_finds_the_launchers_file(tmp_path: Path) -> None:
    """Through the real launcher, which does not hand the name of its file on."""
    config = {
        "compute_environment": "LOCAL_MACHINE",
        "distributed_type": "NO",
        "num_processes": 1,
        "use_cpu": True,
        "mpirun_config": {"decentral_topology": "ring", "decentral_hosts": "1"},
    }
    (tmp_path / "train.py").write_text(_SCRIPT)
    _file(tmp_path / "c.yaml", config)
    ran = subprocess.run(
        [PYTHON, "-m", "accelerate.commands.launch", "--config_file", "c.yaml", "train.py"],
        cwd=tmp_path,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert ran.returncode == 0, ran.stderr
    assert "topology=ring (" in ran.stdout and "hosts=1 (" in ran.stdout and "c.yaml" in ran.stdout


@pytest.mark.parametrize(("typed", "meant"), [("1bit", "int1"), ("2bit", "int2"), ("4bit", "int4")])
def test_a_misspelt_gradient_format_suggests_the_one_with_its_bits(typed, meant):
    with pytest.raises(SettingsError, match=rf"(?s){typed}.*'{meant}'\?"):
        parse_averaging("averaging", typed)


def test_every_front_end_takes_every_setting():
    assert {"topology", *SettingsKwargs.__annotations__} == set(NAMES)
    flags = {field.name: field for field in fields(DecentralizedTrainingArguments)}
    assert all(
        flags[field].default is None and flags[field].metadata["help"] for field in FLAG_FIELDS.values()
    )


@pytest.mark.parametrize("stream", ["stream", "stream(25)"])
def test_a_stream_with_rules_gets_the_topology_of_a_stream(stream):
    assert resolve_settings({"averaging": f"{stream}; *.experts.*: own"}, {}).topology == "complete"
