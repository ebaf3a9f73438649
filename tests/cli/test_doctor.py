"""``hf-decentral doctor`` finds what would break a run, and says how to fix it."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from hf_decentral.cli.doctor import DoctorCommand
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import accum_kernel
from hf_decentral.tools.bench import doctor, update_check
from hf_decentral.tools.bench.doctor import CheckResult
from hf_decentral.utils import kernel_check
from tests.processes import run
from tests.scripts.launches import write_cpu_config
from tests.warm import PYTHON

CONFIGS = sorted((Path(__file__).resolve().parents[2] / "accelerate_configs").glob("*.yaml"))


def clean() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("DECENTRAL_", "GLOO_"))}


# The exchange among two workers, as on two GPUs. test_a_healthy_launch has the usual four.
SMALL_DOCTOR = """
from hf_decentral.tools.bench import doctor
from hf_decentral.cli import main
doctor._WORKERS = 2
main()
"""


def run_doctor(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [PYTHON, "-c", SMALL_DOCTOR, "doctor", *words],
        env={**clean(), "COLUMNS": "200", **environment},
        capture_output=True,
        text=True,
        timeout=240,
    )


def only(result) -> CheckResult:
    [check] = list(result)
    return check


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_healthy_machine(tmp_path: Path):
    output = run_doctor("--json", str(tmp_path / "sub" / "doctor.json"))
    written = json.loads((tmp_path / "sub" / "doctor.json").read_text())
    assert output.returncode == 0, output.stdout
    assert written["ok"] is True
    rows = {check["name"]: check for check in written["checks"]}
    assert {"torch", "backends", "world", "loopback", "shared memory", "settings", "exchange"} <= rows.keys()
    assert rows["exchange"]["status"] == "ok"
    assert all(case in rows["exchange"]["found"] for case in ("gossip", "All-Reduce int4", "All-Reduce int1"))
    assert "subbit-idle for a bf16 adapter" in rows["exchange"]["found"]
    assert all(check["fix"] for check in rows.values() if check["status"] != "ok")
    assert all(case in rows["exchange"]["found"] for case in ("2 processes", "shared hosts", "FSDP2"))


@pytest.mark.parametrize(
    ("environment", "start"),
    [
        ({}, "no topology is named, so unmodified scripts and the Trainer keep stock DDP;"),
        (
            {"DECENTRAL_AVERAGING": "int4"},
            "no topology is named, so unmodified scripts and the Trainer use gradient compression in int4;",
        ),
        ({"DECENTRAL_TOPOLOGY": "ring"}, "topology=ring (environment)"),
    ],
)
def test_the_settings_say_what_an_unmodified_script_gets(environment, start):
    found = only(doctor.check_settings(environment)).found
    assert found.startswith(start)
    assert ("topology=aer (default)" in found) == ("DECENTRAL_TOPOLOGY" not in environment)


def test_the_settings_are_shown_with_their_source():
    assert (
        "horizon=windows (environment)" in only(doctor.check_settings({"DECENTRAL_HORIZON": "windows"})).found
    )


def launched_doctor(program: list[str], path: Path, **environment: str) -> dict[str, dict[str, str]]:
    config = write_cpu_config(path.parent)
    launcher = [PYTHON, "-m", "accelerate.commands.launch", "--config_file", str(config)]
    subprocess.run(
        [*launcher, *program, "doctor", "--json", str(path)],
        env={**clean(), "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", **environment},
        capture_output=True,
        timeout=280,
    )
    return {check["name"]: check for check in json.loads(path.read_text())["checks"]}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_silent_trap_and_a_bad_setting_are_found_under_the_launcher(tmp_path: Path):
    script = tmp_path / "small_doctor.py"  # the start-up hook must not take it for a training script
    script.write_text(SMALL_DOCTOR)
    rows = launched_doctor(
        [str(script)], tmp_path / "x.json", DECENTRAL_TOPOLOGY="rign", HF_DECENTRAL_AUTORUN="0"
    )
    assert rows["world"]["status"] == "fail"
    assert "started 2 processes, Accelerate sees 1" in rows["world"]["found"]
    assert "ACCELERATE_USE_CPU" in rows["world"]["fix"]
    assert "Accelerator(cpu=should_use_cpu())" in rows["world"]["fix"]  # as the docs advise
    assert rows["settings"]["status"] == "fail"
    assert "'ring'" in rows["settings"]["found"]


def _check_the_world_with_a_late_rank(rank, store):
    import accelerate  # before the clock starts

    dist.barrier()
    dist.destroy_process_group()
    dist.init_process_group(init_method=store, rank=rank, world_size=2)  # no backend
    time.sleep(rank)
    began = time.time()
    with patch.object(accelerate, "Accelerator"):
        list(doctor.check_distributed_env({"WORLD_SIZE": "2"}))
    return began, time.time()


@pytest.mark.exhaustive
@pytest.mark.processes
def test_no_rank_closes_the_default_group_before_the_others_have_it(tmp_path):
    store = (tmp_path / "store").as_uri()
    (_, first_ended), (second_began, _) = run(2, _check_the_world_with_a_late_rank, store)
    assert first_ended >= second_began


@pytest.mark.processes
def test_a_healthy_launch(tmp_path: Path):
    rows = launched_doctor(["-m", "hf_decentral.cli"], tmp_path / "x.json", ACCELERATE_USE_CPU="true")
    assert rows["world"]["found"] == "the launcher started 2 processes, Accelerate sees 2"
    assert rows["world"]["status"] == rows["exchange"]["status"] == "ok"
    assert all(case in rows["exchange"]["found"] for case in ("4 processes", "shared hosts", "FSDP2"))
    assert "two_cpus.yaml" in rows["settings"]["found"]


def test_a_result_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(doctor, "CHECKS", ())
    (tmp_path / "file").write_text("")
    with pytest.raises(SettingsError, match="cannot be written"):
        DoctorCommand(json=tmp_path / "file" / "x.json").run()


@pytest.mark.parametrize("config", CONFIGS, ids=lambda path: path.stem)
def test_our_launch_files_pass(config: Path):
    assert only(doctor.check_launch_file({}, config)).status == "ok"


@pytest.mark.parametrize(
    ("content", "word"),
    [
        ("distributed_type: MULTI_CPU\nnum_processes: 4\n", "starts one"),
        ("distributed_type: 'NO'\nnum_processes: 4\nuse_cpu: true\n", "starts one"),
        ("distributed_type: MULTI_GPU\nmpirun_config: {topology: ring}\n", "decentral_topology"),
        ("distributed_type: FSDP\nnum_processes: 4\n", "shards"),
        ("[broken", "cannot be used"),
        ("- a list\n", "cannot be used"),
    ],
)
def test_bad_launch_files_fail(content: str, word: str, tmp_path: Path):
    path = tmp_path / "launch.yaml"
    path.write_text(content)
    check = only(doctor.check_launch_file({}, path))
    assert check.status == "fail"
    assert word in check.found
    assert check.fix


def test_a_missing_launch_file(tmp_path: Path):
    assert only(doctor.check_launch_file({}, tmp_path / "none.yaml")).status == "fail"


def test_an_unknown_interface():
    check = only(doctor.check_host_name({"GLOO_SOCKET_IFNAME": "nowhere0"}))
    assert check.status == "fail"
    assert "lo" in check.fix
    assert only(doctor.check_host_name({"GLOO_SOCKET_IFNAME": "lo"})).status == "ok"


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_exchange_that_cannot_work(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(doctor.sys, "executable", PYTHON)
    check = only(doctor.check_collectives_are_accurate({**clean(), "GLOO_SOCKET_IFNAME": "nowhere0"}))
    assert check.status == "fail"
    assert check.found


def test_a_port_in_use():
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):  # in use already, which is what the test needs
            held.enter_context(socket.create_server(("", 29500)))
        results = {check.name: check for check in doctor.check_loopback({})}
    assert results["loopback"].status == "ok"
    assert results["port 29500"].status == "warn"
    assert "main_process_port" in results["port 29500"].fix


def test_the_host_name_is_examined():
    check = only(doctor.check_host_name({}))
    assert socket.gethostname() in check.found
    assert check.status == "ok" or "GLOO_SOCKET_IFNAME" in check.fix


def test_a_check_that_breaks_is_a_finding(monkeypatch: pytest.MonkeyPatch):
    def broken(environment):
        raise OSError("no such thing")

    monkeypatch.setattr(doctor, "CHECKS", (broken,))
    result = doctor.run_checks({})[0]
    assert result == CheckResult("broken", "fail", "OSError: no such thing", result.fix)


@pytest.mark.parametrize(
    ("version", "status"),
    [("2.8.0", "fail"), ("2.9.0a0+145a3a7", "ok"), ("2.16.1+cu130", "ok"), ("2.17.0.dev20270101", "warn")],
)
def test_torch_is_checked_against_both_ends_of_its_range(version, status, monkeypatch):
    monkeypatch.setattr(torch, "__version__", version)
    check = next(doctor.check_torch_build({}))
    assert check.status == status and version in check.found
    assert check.fix == ("" if status == "ok" else "pip install 'torch>=2.9,<2.17'")


def test_an_old_and_an_untested_library_are_named(monkeypatch):
    installed = {"accelerate": "1.10.1", "transformers": "6.0.0", "datasets": "5.2.0", "tokenizers": "1.0.1"}
    monkeypatch.setattr(doctor.metadata, "version", installed.get)
    *problems, _ = doctor.check_dependencies_installed({})
    assert [check[:3] for check in problems] == [
        ("accelerate", "fail", "1.10.1 is too old"),
        ("transformers", "warn", "6.0.0 is untested"),
        ("tokenizers", "warn", "1.0.1 is untested"),
    ]


def test_the_tested_versions_are_those_that_pip_installs():
    project = (Path(__file__).resolve().parents[2] / "pyproject.toml").read_text()
    for name, (first, untested) in doctor.TESTED_VERSIONS.items():
        assert f'"{name}>={first},<{untested}"' in project


def test_accumadam_is_timed_and_compiled_on_a_cpu_only_if_asked(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(update_check, "_ELEMENTS", accum_kernel.MIN_ELEMENTS)
    monkeypatch.setattr(accum_kernel, "failures", {torch.device("cpu"): "no compiler"})
    monkeypatch.setattr(accum_kernel, "_compile_kernels", accum_kernel._compile_kernels.__wrapped__)
    check = only(doctor.check_accumadam({}, compile_kernels=True))
    assert check.status == "warn" and "not fused: no compiler" in check.found and "C++" in check.fix
    accum_kernel.failures.clear()
    check = only(doctor.check_accumadam({}))
    assert check.status == "ok" and "unfused" in check.found and "--compile" in check.found


def test_a_gpu_machine_without_a_compiler_or_headers_gets_the_cure(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(kernel_check, "has_triton", lambda _: True)
    monkeypatch.setattr(doctor.sysconfig, "get_path", lambda _: tmp_path)
    environment = {"PATH": str(tmp_path)}
    check = only(doctor.check_kernels(environment))
    assert check[1:3] == ("warn", "Triton lacks gcc or clang, and Python.h") and "python3-dev" in check.fix
    (tmp_path / "clang").touch(0o755)
    (tmp_path / "Python.h").touch()
    assert only(doctor.check_kernels(environment)).status == "ok"
    assert only(doctor.check_kernels(environment | {"CC": "icc"})).found == "Triton lacks icc"
    monkeypatch.setenv("HF_DECENTRAL_KERNELS", "0")
    assert only(doctor.check_kernels({}))[1:3] == ("ok", "turned off by HF_DECENTRAL_KERNELS")
