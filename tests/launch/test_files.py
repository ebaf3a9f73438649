"""Launch files under ``hf-decentral launch``."""

from __future__ import annotations

from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.launch import config_file, settings
from tests.scripts.launches import write_sharded_config

CONFIGS = Path(__file__).parents[2] / "accelerate_configs"


def test_every_launch_file_gives_its_variables_and_settings(tmp_path):
    zero = CONFIGS / "auto_deepspeed.yaml"
    with pytest.raises(SettingsError, match="start this file with `accelerate launch`"):
        config_file.read_accelerate_variables(str(zero))
    for path in set(CONFIGS.glob("*.yaml")) - {zero}:
        assert "ACCELERATE_MIXED_PRECISION" in config_file.read_accelerate_variables(str(path))
    sharded = write_sharded_config(tmp_path)
    found = config_file.read_accelerate_variables(str(sharded))
    assert (found["FSDP_VERSION"], found["FSDP_STATE_DICT_TYPE"]) == ("2", "FULL_STATE_DICT")
    named = settings.merge_settings_sources({"averaging": "int8"}, str(sharded))
    assert (named["topology"], named["averaging"]) == ("allreduce", "int8")

    other = tmp_path / "other.yaml"
    text = sharded.read_text().replace("machine_rank: 0", "machine_rank: 1").replace("ids: all", "ids: 2,3")
    other.write_text(text, encoding="utf-16", newline="\r\n")
    assert config_file.read_accelerate_variables(str(other)) == found
    assert config_file.read_device_variables(str(other)) == {"CUDA_VISIBLE_DEVICES": "2,3"}

    other.write_text(text + "parallelism_config:\n  parallelism_config_dp_shard_size: 4\n")
    assert config_file.read_accelerate_variables(str(other))["PARALLELISM_CONFIG_DP_SHARD_SIZE"] == "4"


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
