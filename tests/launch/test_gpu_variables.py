"""The workers get the NCCL variables that ``accelerate launch`` would set for their GPUs."""

import os
import shlex
import subprocess
import sys
from types import SimpleNamespace

import pytest

from hf_decentral.launch.workers.environment import (
    make_default_variables,
    make_rank_variables,
    make_watchdog_variables,
)


@pytest.mark.parametrize(("driver", "expected"), [("535.54.03", "1"), ("560.28.03", None)])
def test_rtx_40_with_an_old_driver(monkeypatch, tmp_path, driver, expected):
    program = tmp_path / "nvidia-smi"
    gpu = "echo 2, RTX 4090"
    program.write_text(f"#!/bin/sh\ncase $1 in *driver*) echo {driver};; *) {gpu}; {gpu};; esac\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    machine = SimpleNamespace(gpus=["RTX 4090"] * 2, cores=2, processes=2, ssh_index=0)
    variables = make_default_variables(machine)
    assert variables.get("NCCL_P2P_DISABLE") == variables.get("NCCL_IB_DISABLE") == expected
    monkeypatch.setenv("NCCL_IB_DISABLE", "0")
    assert "NCCL_IB_DISABLE" not in make_default_variables(machine)


def test_a_failed_nccl_collective_never_returns(monkeypatch):
    monkeypatch.delenv(name := "TORCH_NCCL_ASYNC_ERROR_HANDLING", raising=False)
    assert make_rank_variables([1, 1], 0, ("127.0.0.1", 1))[0][name] == "3"


def test_nccls_watchdog_outlasts_the_wait_for_a_machine_and_the_save(monkeypatch):
    dump, heartbeat = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"
    assert make_watchdog_variables(600 + 600) == {dump: "1200000", heartbeat: "1200"}
    assert 4 * int(make_watchdog_variables(float("inf"))[dump]) < 2**31
    monkeypatch.setenv(dump, "5")
    assert make_watchdog_variables(10) == {dump: "5", heartbeat: "480"}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("of_launcher", "of_worker", "expected"), [(None, "1", "3"), ("1", "1", "1"), (None, "2", "2")]
)
def test_only_torchruns_default_is_replaced_in_its_workers(of_launcher, of_worker, expected):
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    variables = {key: value for key, value in os.environ.items() if key != name}
    worker = f"import os, hf_decentral; print(os.environ['{name}'])"
    # As torchrun, which starts a shell script; `true` keeps each shell alive as a parent.
    script = shlex.join([sys.executable, "-c", worker]) + "; true"
    launcher = f"WORLD_SIZE=1 TORCHELASTIC_RUN_ID=none {name}={of_worker} sh -c {shlex.quote(script)}; true"
    given = {name: of_launcher} if of_launcher else {}
    assert (
        subprocess.check_output(["sh", "-c", launcher], env=variables | given, text=True).strip() == expected
    )
