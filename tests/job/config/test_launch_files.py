"""Launch files as people write them, and the device that a launch gets."""

import os

import pytest
import torch
from accelerate.commands.launch import _validate_launch_command, launch_command_parser
from accelerate.utils import prepare_multi_gpu_env

from hf_decentral.errors import SettingsError
from hf_decentral.job.config import sources
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.launch.settings import make_settings_environment, merge_settings_sources
from hf_decentral.plugin import devices
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.utils.log import warn_once
from tests.scripts.launches import CONFIGS, write_cpu_config

HEAD = "distributed_type: MULTI_GPU\nmpirun_config:\n  "


@pytest.fixture
def path(tmp_path, monkeypatch):
    warn_once.cache_clear()
    monkeypatch.setattr(os, "environ", {})
    for module in (sources, devices):
        monkeypatch.setattr(module, "find_launcher_config", lambda: tmp_path / "launch.yaml")
    return tmp_path / "launch.yaml"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        *(
            (f"{key}: ring", "Did you mean 'decentral_topology'")
            for key in (
                *("topology", "Topolgy", "decentral-topology", "DECENTRAL_TOPOLOGY", "decentrl_topology"),
                *("decentralized_topology", "hf_decentral_topology", "\nfsdp_config:\n  decentral_topology"),
            )
        ),
        ("decentral_topology: ring\n  averaging: int4", "'decentral_averaging'"),
        ("decentral:\n    topology: ring", "directly under mpirun_config"),
        ("decentral_topology:ring", "space after the colon"),
        ("- decentral_topology: ring", "no leading dash"),
        ("decentral_optimizer: accumadam", "Did you mean 'decentral_optim'"),
        ("decentral_topology: ring\nmpirun_config: {}", 'duplicate key "mpirun_config".*line 4'),
        ("decentral_topology: no", "booleans"),
        ("decentral_write_cluster: off", "booleans"),
        ("decentral_topology: [ring]", "single value"),
        ("decentral_hosts: 2.2", "'4,4,2'"),
        ("decentral_hosts: [2.5, 2]", "'4,4,2'"),
    ],
)
def test_mistakes_are_errors(path, text, message):
    path.write_text(HEAD + text)
    with pytest.raises(SettingsError, match=message):
        resolve_settings({})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("decentral_topology:", "has no value"),
        ("decentral_topology: ''", "has no value"),
        ("optim: accumadam", "not a setting"),
        ("decentral_optim: accumadam", "the script runs as written"),
    ],
)
def test_lines_without_effect_are_reported(path, caplog, text, message):
    path.write_text(HEAD + text)
    assert not resolve_settings({}).is_explicitly_set("topology") and message in caplog.text


@pytest.mark.parametrize(("text", "value"), [("true", True), ("yes", True), ("'true'", True), ("off", False)])
def test_a_switch_takes_yamls_booleans(path, text, value):
    path.write_text(f"{HEAD}decentral_same_batch: {text}")
    assert resolve_settings({}).same_batch is value
    assert merge_settings_sources({}, str(path)) == {"same_batch": str(value).lower()}


@pytest.mark.parametrize(
    ("flags", "arguments", "expected"),
    [({}, [], "accumadam"), ({"optim": "dsgd"}, [], "dsgd"), ({}, ["--optim=adamw_torch"], None)],
)
def test_the_files_optimizer_applies_unless_a_flag_names_one(path, flags, arguments, expected):
    path.write_text(HEAD + "decentral_optim: ' accumadam '")
    assert DecentralFlagExtractor(flags, arguments).applied.get("optim") == expected
    launched = merge_settings_sources(flags, str(path), ["train.py", *arguments])
    assert merge_settings_sources(launched) == launched  # as the other machines get them
    assert launched.get("optim") == flags.get("optim")
    assert make_settings_environment(launched).get("DECENTRAL_OPTIM") == (None if flags else expected)


@pytest.mark.parametrize(("given", "warnings"), [("adamw_torch", 1), ("AccumAdam", 0)])
def test_a_flag_that_overrides_the_files_optimizer_gets_a_warning(path, caplog, given, warnings):
    path.write_text(HEAD + "decentral_optim: accumadam")
    warning = f"is not used, because the script's --optim {given} overrides it"
    warn_once.cache_clear()
    DecentralFlagExtractor({}, ["--optim", given])
    assert caplog.text.count(f"optim=accumadam ({path}) {warning}") == warnings
    caplog.clear()
    merge_settings_sources({}, str(path), ["train.py", "--optim", given])
    assert caplog.text.count(warning) == warnings


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        HEAD + "decentral_topology: Ring  # größer\n  mpirun_hostfile: x\n  rdzv_backend: c10d\n",
        '{\n\t"mpirun_config": {"decentral_topology": "ring"}\n}',
    ],
)
def test_windows_files(path, caplog, text, encoding):
    path.write_text(text, encoding=encoding, newline="\r\n")
    assert resolve_settings({}).topology == "ring" and not caplog.text


@pytest.mark.parametrize(
    ("config", "gpus", "environment", "cpu", "warns"),
    [
        ("decentralized_aer", 0, {}, True, False),
        ("decentralized_aer", 1, {}, True, True),
        ("allreduce", 2, {}, True, True),
        ("allreduce", 4, {}, False, False),
        ("allreduce", 1, {"WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}, False, False),
        ("allreduce", 1, {"ACCELERATE_USE_CPU": "false"}, False, False),
        ("auto", 1, {"WORLD_SIZE": "8"}, False, False),
        ("two_cpus", 8, {}, True, False),
    ],
)
def test_the_device_for_a_simulated_gpu_count(
    path, monkeypatch, caplog, config, gpus, environment, cpu, warns
):
    source = write_cpu_config(path.parent) if config == "two_cpus" else CONFIGS / f"{config}.yaml"
    path.write_bytes(source.read_bytes())
    os.environ.update({"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "4"} | environment)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: gpus)
    assert should_use_cpu() == cpu
    assert (f"--num_processes {gpus}" in caplog.text) == warns


def test_a_cpu_file_hides_gpus_from_any_script(tmp_path, monkeypatch):
    args = launch_command_parser().parse_args(["--config_file", str(write_cpu_config(tmp_path)), "x.py"])
    args = _validate_launch_command(args)[0]
    # From 1.16, Accelerate sets the variable only for a CUDA build of torch.
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: torch.device("cuda"))
    environment = prepare_multi_gpu_env(args)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", environment["CUDA_VISIBLE_DEVICES"])
    assert args.multi_gpu and torch.cuda._parse_visible_devices() == []
