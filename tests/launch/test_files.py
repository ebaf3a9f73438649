"""Launch files under ``hf-decentral launch``, and the lines that install what another machine lacks."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.launch import config_file, settings
from hf_decentral.launch.cures import RemoteCures
from hf_decentral.launch.ssh import parse_ssh_targets
from tests.launch.test_parts import OTHER, PROGRAM

CONFIGS = Path(__file__).parents[2] / "accelerate_configs"
SHARDED = CONFIGS / "sharded_workers.yaml"


def test_every_launch_file_gives_its_variables_and_settings(tmp_path):
    for path in CONFIGS.glob("*.yaml"):
        assert "ACCELERATE_MIXED_PRECISION" in config_file.read_accelerate_variables(str(path))
    found = config_file.read_accelerate_variables(str(SHARDED))
    assert (found["FSDP_VERSION"], found["PARALLELISM_CONFIG_DP_SHARD_SIZE"]) == ("2", "4")
    named = settings.merge_settings_sources({"averaging": "int8"}, str(SHARDED))
    assert (named["topology"], named["averaging"]) == ("allreduce", "int8")

    other = tmp_path / "other.yaml"
    text = SHARDED.read_text().replace("machine_rank: 0", "machine_rank: 1").replace("ids: all", "ids: 2,3")
    other.write_text(text, encoding="utf-16", newline="\r\n")
    assert config_file.read_accelerate_variables(str(other)) == found
    assert config_file.read_device_variables(str(other)) == {"CUDA_VISIBLE_DEVICES": "2,3"}


@pytest.mark.parametrize(
    "line",
    [
        "distributed_type: DEEPSPEED",
        "mixed_precision: bf17",
        "mixed_presicion: no",
        "fsdp_config: {fsdp_version: 2}",
    ],
)
def test_a_launch_file_that_cannot_work_is_refused(tmp_path, line):
    (tmp_path / "a.yaml").write_text(line)
    with pytest.raises(SettingsError, match="a.yaml.*(DEEPSPEED|bf17|mixed_presicion|NO)"):
        config_file.read_accelerate_variables(str(tmp_path / "a.yaml"))


def test_speeds_in_a_file(tmp_path):
    def read(value):
        (tmp_path / "a.yaml").write_text(f"decentral_balance: {value}")
        return settings.merge_settings_sources({}, str(tmp_path / "a.yaml"))

    assert read("[3, 1]") == {"balance": "3,1"}
    for value, named in (("3:1", "'3:1'"), ("off", "`equal`")):
        with pytest.raises(SettingsError, match=named):
            read(value)


@pytest.mark.parametrize(
    ("record", "copied", "installed"),
    [
        ({"url": "file:///my%20wheels/a.whl"}, "/my wheels/a.whl", "./.hf-decentral/a.whl[elastic]"),
        ({"url": "file:///clone"}, "/clone/pyproject.toml", "./.hf-decentral[elastic]"),
        (
            {"url": "https://example.org/a.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            None,
            "hf-decentral[elastic] @ git+https://example.org/a.git@abc",
        ),
    ],
)
def test_the_package_is_installed_from_where_this_machine_has_it(
    monkeypatch, tmp_path, record, copied, installed
):
    (tmp_path / "hf_decentral-0.1.0.dist-info").mkdir()
    (tmp_path / "hf_decentral-0.1.0.dist-info/direct_url.json").write_text(json.dumps(record))
    monkeypatch.syspath_prepend(tmp_path)
    ours, theirs = (
        replace(PROGRAM, versions={"hf-decentral": v, "accelerate": v}, libraries={"torchft": "0.2.0"})
        for v in "12"
    )
    cures = RemoteCures(*parse_ssh_targets("true -p 2", ["me@far:work"]), ours)
    *copies, install = map(shlex.split, cures.fix_differences(replace(OTHER, program=theirs), []))
    assert [copied in words for words in copies] == [True] * bool(copied)
    assert install[:4] == ["true", "-p", "2", "me@far"]
    assert shlex.split(install[4])[-2:] == [installed, f"accelerate=={metadata.version('accelerate')}"]


def test_a_missing_module_is_installed_by_the_name_of_its_package():
    cures = RemoteCures(*parse_ssh_targets("true", ["far"]), PROGRAM)
    (line,) = cures.fix_failure(
        OTHER, "Traceback:\n  import yaml\nModuleNotFoundError: No module named 'yaml'"
    )
    assert f"PyYAML=={metadata.version('pyyaml')}" in line
    assert not cures.fix_failure(OTHER, "FileNotFoundError: No such file: '/etc/hosts'")
