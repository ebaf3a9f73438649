"""Check this machine for problems that would break a run; ``hf-decentral doctor`` prints the results."""

from __future__ import annotations

import os
import platform
import shutil
import socket
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

import psutil
from packaging.version import Version

from hf_decentral import __version__
from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.tools.bench.launch import Processes, reserve_port
from hf_decentral.utils.gpus import check_gpus_are_usable

Status = Literal["ok", "warn", "fail"]
TESTED_VERSIONS = {
    "torch": ("2.9", "2.17"),
    "accelerate": ("1.11", "2"),
    "transformers": ("5.3", "6"),
    "datasets": ("3.0", "6"),
    "tokenizers": ("0.20", "1"),
}
"""Each library's first supported version and its first untested one, as in pyproject.toml."""


class CheckResult(NamedTuple):
    """The result of one check: its status, what was found, and the fix if one is needed."""

    name: str
    status: Status
    found: str
    fix: str = ""


def _make_check_result(
    name: str, finding: str, fix: str = "", failure_status: Status = "fail"
) -> CheckResult:
    """Build the result of a diagnostic check, which passed unless there is a ``fix`` to suggest."""
    return CheckResult(name, failure_status if fix else "ok", finding, fix)


def _check_version(name: str, version: str) -> CheckResult:
    """Fail a library that is too old, and warn of one that is newer than the tested versions."""
    first, untested = TESTED_VERSIONS[name]
    release = Version(Version(version).base_version)  # a nightly or a vendor's build counts as its release
    fix = f"pip install '{name}>={first},<{untested}'"
    if release < Version(first):
        return CheckResult(name, "fail", f"{version} is too old", fix)
    if release >= Version(untested):
        return CheckResult(name, "warn", f"{version} is untested", fix)
    return CheckResult(name, "ok", version)


def check_torch_build(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check torch's version, its accelerator and its distributed backends."""
    import torch
    import torch.distributed as dist

    yield _check_version("torch", str(torch.__version__))
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    count = torch.accelerator.device_count()
    try:
        check_gpus_are_usable()
    except LaunchError as error:
        found, _, fix = map(str.strip, str(error).splitlines())
        yield _make_check_result("devices", found, fix)
    else:
        yield _make_check_result(
            "devices", f"{count} x {device.type}" if device else f"no accelerator, {os.cpu_count()} CPUs"
        )
    if not dist.is_available():
        yield _make_check_result(
            "backends", "torch was built without torch.distributed", "install another torch build"
        )
        return
    backends = [name for name in ("gloo", "nccl", "xccl", "mpi") if dist.is_backend_available(name)]
    needed = {"gloo", "nccl"} if device is not None and device.type == "cuda" else {"gloo"}
    fix = "install a torch build with gloo, and with nccl for NVIDIA GPUs"
    yield _make_check_result("backends", ", ".join(backends) or "none", "" if needed <= {*backends} else fix)


def check_kernels(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that a machine with a GPU has what Triton needs to compile kernels."""
    import torch

    from hf_decentral.utils.kernel_check import (
        INSTALL_COMPILER,
        KERNELS_VARIABLE,
        are_kernels_enabled,
        has_triton,
    )

    if not are_kernels_enabled():
        yield _make_check_result("kernels", f"turned off by {KERNELS_VARIABLE}")
        return
    if not torch.cuda.is_available():
        return
    if not has_triton(torch.device("cuda")):
        fix = "install the Triton that your torch requires; GPUs quantize more slowly without it"
        yield _make_check_result("kernels", "Triton is not installed", fix, "warn")
        return
    missing = []
    compilers = [environment["CC"]] if "CC" in environment else ["gcc", "clang"]  # where Triton looks
    if not any(shutil.which(name, path=environment.get("PATH")) for name in compilers):
        missing.append(" or ".join(compilers))
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        missing.append("Python.h")
    if missing:
        yield _make_check_result(
            "kernels", f"Triton lacks {', and '.join(missing)}", INSTALL_COMPILER, "warn"
        )
    else:
        yield _make_check_result("kernels", "Triton, a C compiler and Python's headers are installed")


def check_dependencies_installed(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that the required libraries are installed in tested versions, and report those."""
    versions = [f"hf-decentral {__version__}", f"Python {platform.python_version()}"]
    for name in ("accelerate", "transformers", "datasets", "tokenizers"):
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield _make_check_result(name, "not installed", f"pip install {name}")
            continue
        versions.append(f"{name} {version}")
        if (result := _check_version(name, version)).fix:
            yield result
    yield _make_check_result("libraries", ", ".join(versions))


def check_distributed_env(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that Accelerate sees as many processes as the launcher started."""
    import torch
    from accelerate import Accelerator

    from hf_decentral.sync.transport.processes import get_backend

    started = environment.get("WORLD_SIZE", "")
    cpu = environment.get("ACCELERATE_USE_CPU", "").lower() in ("1", "true", "yes", "on", "y", "t")
    fix = (
        "in a script that attaches DecentralizedPlugin itself, write Accelerator(cpu=should_use_cpu()) with "
        "`from hf_decentral.plugin.devices import should_use_cpu`, or set ACCELERATE_USE_CPU=true"
    )
    if started.isdigit() and int(started) > 1:
        seen = Accelerator().num_processes
        if torch.distributed.is_initialized():
            cpu_tensor = torch.zeros(1, device="cpu")
            if get_backend(cpu_tensor.device) == "gloo":
                torch.distributed.all_reduce(cpu_tensor)  # a slower process may still be connecting
            torch.distributed.destroy_process_group()  # this process will not train
        state = f"the launcher started {started} processes, Accelerate sees {seen}"
        yield _make_check_result("world", state, fix if seen != int(started) else "")
    elif not torch.accelerator.is_available() and not cpu:
        state = "no accelerator: a plain Accelerator() sees one process however many are launched, silently"
        yield _make_check_result("world", state, fix, "warn")
    else:
        yield _make_check_result("world", "not launched; Accelerate would see every process")


def check_loopback(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that loopback connections work, and that the launcher's default port is free."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            socket.create_connection(("127.0.0.1", port), timeout=5).close()
        yield _make_check_result("loopback", f"bound and reached port {port}")
    except OSError as error:
        yield _make_check_result("loopback", str(error), "allow connections on 127.0.0.1 (sandbox, firewall)")
    try:
        socket.create_server(("", 29500)).close()
        yield _make_check_result("port 29500", "free")
    except OSError as error:
        fix = "set main_process_port: 0 (one machine) or another port in the launch file"
        yield _make_check_result("port 29500", f"the launcher's default port: {error}", fix, "warn")


def check_host_name(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check the interface or host name by which gloo advertises this machine to other workers."""
    interface = environment.get("GLOO_SOCKET_IFNAME", "")
    name = socket.gethostname()
    known = ", ".join(sorted(psutil.net_if_addrs()))
    if interface:
        there = {*interface.split(",")} <= {*known.split(", ")}
        yield _make_check_result(
            "interface", f"GLOO_SOCKET_IFNAME={interface}", "" if there else f"set it to one of {known}"
        )
        return
    try:
        address = socket.gethostbyname(name)
    except OSError as error:
        fix = f"add {name} to /etc/hosts, or export GLOO_SOCKET_IFNAME=lo (one machine)"
        yield _make_check_result("host name", f"{name} has no address ({error})", fix)
        return
    if address.startswith("127."):
        address += "; on several machines the interface is taken from the route to the first one"
    yield _make_check_result("host name", f"{name} is {address}")


def check_shared_memory(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that /dev/shm has room for DataLoader workers and NCCL."""
    place = Path("/dev/shm")
    if not place.is_dir():
        yield _make_check_result("shared memory", "no /dev/shm", "keep num_workers=0 in loaders", "warn")
        return
    free = shutil.disk_usage(place).free / 2**20
    fix = "docker run --shm-size=2g (or --ipc=host), or keep num_workers=0 in loaders"
    yield _make_check_result(
        "shared memory", f"{free:,.0f} MiB free in /dev/shm", fix if free < 512 else "", "warn"
    )


def check_settings(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Report the settings that a run would use here, and the source of each."""
    from hf_decentral.job.config.sources import default_to_all_reduce, resolve_settings

    try:
        run = resolve_settings({}, environment)
        state = run.describe()
        if not run.is_explicitly_set("topology"):
            usual = default_to_all_reduce(run)
            kept = "keep stock DDP"
            if usual.averaging != "plain":
                kept = f"use gradient compression in {usual.averaging}"
            state = (
                f"no topology is named, so unmodified scripts and the Trainer {kept}; with "
                f"DecentralizedPlugin() or --optim accumadam: {state}"
            )
        yield _make_check_result("settings", state)
    except DecentralizedError as error:
        yield _make_check_result("settings", str(error), "fix that variable or file")


def _config_has_sharded_workers(launch_config: Mapping[str, Any]) -> bool:
    """Return whether a launch file describes several workers, each sharded over several devices."""
    fsdp = launch_config.get("fsdp_config") or {}
    sizes = launch_config.get("parallelism_config") or {}
    if launch_config.get("distributed_type") in ("FSDP", "DEEPSPEED") and not sizes:  # one for each machine
        machines, processes = (launch_config.get(name) for name in ("num_machines", "num_processes"))
        return isinstance(machines, int) and isinstance(processes, int) and 1 < machines < processes
    return fsdp.get("fsdp_version") == 2 and sizes.get("parallelism_config_dp_replicate_size", 1) > 1


def check_launch_file(environment: Mapping[str, str], path: Path | None = None) -> Iterator[CheckResult]:
    """Check the config file of ``accelerate launch``: ``path``, or the user's default one."""
    from accelerate.commands.config.config_args import default_config_file

    from hf_decentral.job.config.launch_file import read_launch_file, read_settings_from_file
    from hf_decentral.job.config.settings import NAMES

    file = path or Path(default_config_file)
    if path is None and not file.is_file():
        yield _make_check_result(
            "launch file", "no default one; name one of accelerate_configs/ with --config_file"
        )
        return
    named_by = "--config_file" if path else "accelerate's default"
    try:
        content = read_launch_file(file, named_by)
        read_settings_from_file(file, named_by, NAMES, prefix_optional=False)
    except DecentralizedError as error:
        yield _make_check_result(
            "launch file", str(error), "fix it, or write it again with `accelerate config`"
        )
        return
    kind = str(content.get("distributed_type", "NO"))
    workers = content.get("num_processes", 1)
    state = f"{file}: {kind}, {workers} processes"
    fix = ""
    several = isinstance(workers, int) and workers > 1
    if several and kind in ("NO", "MULTI_CPU"):
        state += ", of which accelerate starts one"
        fix = (
            "distributed_type: MULTI_GPU starts all of them, on CPUs too "
            "(see accelerate_configs/decentralized_aer.yaml)"
        )
    elif kind in ("FSDP", "DEEPSPEED", "MEGATRON_LM", "TP", "XLA") and not _config_has_sharded_workers(
        content
    ):
        state += ": shards one model over all processes"
        fix = (
            "distributed_type: MULTI_GPU, or FSDP with several workers as in "
            "accelerate_configs/auto_fsdp.yaml, which `hf-decentral init --all` copies"
        )
    yield _make_check_result("launch file", state, fix)


_EXCHANGE_TIMEOUT = 400  # seconds; enough for a busy machine that compiles
_WORKERS = 4  # two hosts of two


def check_collectives_are_accurate(
    environment: Mapping[str, str], compile_kernels: bool = False
) -> Iterator[CheckResult]:
    """Check that gossip and quantized All-Reduce give the same average as a plain All-Reduce on this machine.

    The check runs on GPUs if there are two or more.
    """
    import torch

    from hf_decentral.tools.bench.verify import NO_COMPILER

    if environment.get("RANK", "0") != "0":
        return  # only rank 0 prints, and more processes would compete for the GPUs
    gpus = min(torch.cuda.device_count(), _WORKERS)
    began = time.monotonic()
    passed, report = _run_accuracy_check_workers(environment, gpus if gpus > 1 else _WORKERS, compile_kernels)
    state = f"{report}; {time.monotonic() - began:.0f} s" + ("; NCCL needs two GPUs" if gpus == 1 else "")
    network = "run again with NCCL_DEBUG=WARN" if gpus > 1 else "export GLOO_SOCKET_IFNAME=lo"
    fix = (
        f"do not train with a method whose error is too large; if the processes could not connect, {network}"
    )
    yield _make_check_result("exchange", state, "" if passed else fix)
    if NO_COMPILER in report:
        fix = "install a C++ compiler, and Triton for GPUs; large models quantize more slowly without them"
        yield _make_check_result("compiler", NO_COMPILER, fix, "warn")


def _run_accuracy_check_workers(
    environment: Mapping[str, str], num_processes: int, compile_kernels: bool
) -> tuple[bool, str]:
    """Check gossip and quantized All-Reduce in ``num_processes`` new processes; return whether all passed,
    and a report.
    """
    shared = {name: value for name, value in environment.items() if not name.startswith("TORCHELASTIC_")}
    shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    shared |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(num_processes))
    command = [sys.executable, "-m", "hf_decentral.tools.bench.verify"]
    if compile_kernels:
        command.append("--compile")
    environments = [
        shared | dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank)) for rank in range(num_processes)
    ]
    with TemporaryDirectory() as folder:
        logs = [Path(folder, f"{rank}.log") for rank in range(num_processes)]
        with Processes([command] * num_processes, environments, logs) as workers:
            try:
                failed = workers.wait_for_failure(_EXCHANGE_TIMEOUT)
            except TimeoutError:
                return False, f"no answer within {_EXCHANGE_TIMEOUT} s"
            lines = logs[failed or 0].read_text("utf-8", "replace").strip().splitlines()
            lines = lines or [f"the processes ended with {workers.poll()}"]
    # Warnings may follow the report or the exception.
    return failed is None, next((line for line in reversed(lines) if "error" in line.lower()), lines[-1])


def check_accumadam(environment: Mapping[str, str], compile_kernels: bool = False) -> Iterator[CheckResult]:
    """Check AccumAdam's compiled kernel, which on a CPU needs ``compile_kernels``, and time its update."""
    from hf_decentral.tools.bench.update_check import time_updates
    from hf_decentral.utils.kernel_check import are_kernels_enabled

    if environment.get("RANK", "0") != "0":
        return
    times = time_updates(compile_kernels)
    if times.failure is not None:
        fix = "install a C++ compiler, and Triton for GPUs; AccumAdam trains more slowly without them"
        yield _make_check_result("AccumAdam", f"{times.describe()}; not fused: {times.failure}", fix, "warn")
    else:
        could_compile = times.fused is None and are_kernels_enabled()
        hint = "; --compile also checks the fused kernel" if could_compile else ""
        yield _make_check_result("AccumAdam", times.describe() + hint)


_COMPILING_CHECKS = (check_collectives_are_accurate, check_accumadam)  # they take ``compile_kernels``
CHECKS: tuple[Callable[..., Iterator[CheckResult]], ...] = (
    check_torch_build,
    check_kernels,
    check_dependencies_installed,
    check_distributed_env,
    check_loopback,
    check_host_name,
    check_shared_memory,
    check_settings,
    *_COMPILING_CHECKS,
)


def run_checks(
    environment: Mapping[str, str], config_file: Path | None = None, compiled: bool = False
) -> list[CheckResult]:
    """Run all checks; one that raises an exception is reported as failed."""
    checks: list[CheckResult] = []
    for check in CHECKS:
        options = {"compile_kernels": compiled} if check in _COMPILING_CHECKS else {}
        try:
            checks += check(environment, **options)
        except Exception as error:  # one broken check must not hide the others
            cause = f"{type(error).__name__}: {error}"
            checks.append(
                _make_check_result(
                    check.__name__.removeprefix("check_"), cause, "the check itself failed; read its message"
                )
            )
    return checks + list(check_launch_file(environment, config_file))
