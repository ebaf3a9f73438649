"""``hf-decentral doctor``: what would break a run on this machine, and the fix."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Literal, NamedTuple

import psutil
import typer
from rich.markup import escape
from rich.table import Table

from hf_decentral.bench.launch import reserve_port
from hf_decentral.cli.app import console, flag
from hf_decentral.errors import DecentralizedError
from hf_decentral.files import write_json

Status = Literal["ok", "warn", "fail"]


class Check(NamedTuple):
    """One row: a name, whether it is well, what was found, and what to do if it is not."""

    name: str
    status: Status
    found: str
    fix: str = ""


def examined(name: str, state: str, fix: str = "", status: Status = "fail") -> Check:
    """A row that is well unless there is something to do."""
    return Check(name, status if fix else "ok", state, fix)


def torch_build(environment: Mapping[str, str]) -> Iterator[Check]:
    """Version, accelerator, and the backends that torch was built with."""
    import torch
    import torch.distributed as dist

    old = tuple(int(part) for part in torch.__version__.split("+")[0].split(".")[:2]) < (2, 9)
    yield examined("torch", torch.__version__, "pip install 'torch>=2.9'" if old else "")
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    count = torch.accelerator.device_count()
    yield examined(
        "devices", f"{count} x {device.type}" if device else f"no accelerator, {os.cpu_count()} CPUs"
    )
    if not dist.is_available():
        yield examined("backends", "torch was built without torch.distributed", "install another torch build")
        return
    backends = [name for name in ("gloo", "nccl", "xccl", "mpi") if dist.is_backend_available(name)]
    needed = {"gloo", "nccl"} if device is not None and device.type == "cuda" else {"gloo"}
    fix = "install a torch build with gloo, and with nccl for NVIDIA GPUs"
    yield examined("backends", ", ".join(backends) or "none", "" if needed <= {*backends} else fix)


def libraries(environment: Mapping[str, str]) -> Iterator[Check]:
    """The versions of what a run stands on."""
    versions = []
    for name in ("hf-decentral", "accelerate", "transformers", "datasets", "tokenizers"):
        try:
            versions.append(f"{name} {metadata.version(name)}")
        except metadata.PackageNotFoundError:
            yield examined(name, "not installed", f"pip install {name}")
    yield examined("libraries", ", ".join(versions))


def world(environment: Mapping[str, str]) -> Iterator[Check]:
    """How many processes Accelerate sees, beside how many the launcher started."""
    import torch
    from accelerate import Accelerator

    started = environment.get("WORLD_SIZE", "")
    cpu = environment.get("ACCELERATE_USE_CPU", "").lower() in ("1", "true", "yes", "on", "y", "t")
    fix = (
        "in a script that attaches DecentralizedPlugin itself, write Accelerator(cpu=use_cpu()) with "
        "`from hf_decentral.plugin.devices import use_cpu`, or set ACCELERATE_USE_CPU=true"
    )
    if started.isdigit() and int(started) > 1:
        seen = Accelerator().num_processes
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()  # this process will not train
        state = f"the launcher started {started} processes, Accelerate sees {seen}"
        yield examined("world", state, fix if seen != int(started) else "")
    elif not torch.accelerator.is_available() and not cpu:
        state = "no accelerator: a plain Accelerator() sees one process however many are launched, silently"
        yield examined("world", state, fix, "warn")
    else:
        yield examined("world", "not launched; Accelerate would see every process")


def loopback(environment: Mapping[str, str]) -> Iterator[Check]:
    """Whether a port can be bound and reached on this machine, and the launcher's usual one."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            socket.create_connection(("127.0.0.1", port), timeout=5).close()
        yield examined("loopback", f"bound and reached port {port}")
    except OSError as error:
        yield examined("loopback", str(error), "allow connections on 127.0.0.1 (sandbox, firewall)")
    try:
        socket.create_server(("", 29500)).close()
        yield examined("port 29500", "free")
    except OSError as error:
        fix = "set main_process_port: 0 (one machine) or another port in the launch file"
        yield examined("port 29500", f"the launcher's default port: {error}", fix, "warn")


def host_name(environment: Mapping[str, str]) -> Iterator[Check]:
    """The address under which gloo makes this machine known to other workers."""
    interface, name = environment.get("GLOO_SOCKET_IFNAME", ""), socket.gethostname()
    known = ", ".join(sorted(psutil.net_if_addrs()))
    if interface:
        there = {*interface.split(",")} <= {*known.split(", ")}
        yield examined(
            "interface", f"GLOO_SOCKET_IFNAME={interface}", "" if there else f"set it to one of {known}"
        )
        return
    try:
        address = socket.gethostbyname(name)
    except OSError as error:
        fix = f"add {name} to /etc/hosts, or export GLOO_SOCKET_IFNAME=lo (one machine)"
        yield examined("host name", f"{name} has no address ({error})", fix)
        return
    if address.startswith("127."):
        address += "; on several machines the interface is taken from the route to the first one"
    yield examined("host name", f"{name} is {address}")


def shared_memory(environment: Mapping[str, str]) -> Iterator[Check]:
    """Room for loaders with workers and for NCCL."""
    place = Path("/dev/shm")
    if not place.is_dir():
        yield examined("shared memory", "no /dev/shm", "keep num_workers=0 in loaders", "warn")
        return
    free = shutil.disk_usage(place).free / 2**20
    fix = "docker run --shm-size=2g (or --ipc=host), or keep num_workers=0 in loaders"
    yield examined("shared memory", f"{free:,.0f} MiB free in /dev/shm", fix if free < 512 else "", "warn")


def settings(environment: Mapping[str, str]) -> Iterator[Check]:
    """The settings that a run would get here, and from where."""
    from hf_decentral.config.sources import default_to_all_reduce, resolve_settings

    try:
        run = resolve_settings({}, environment)
        state = run.describe()
        if not run.is_given("topology"):
            usual = default_to_all_reduce(run)
            kept = "keep stock DDP" if usual.averaging == "plain" else f"use All-Reduce in {usual.averaging}"
            state = (
                f"no topology is named, so unmodified scripts and the Trainer {kept}; with "
                f"DecentralizedPlugin() or --optim accumadam: {state}"
            )
        yield examined("settings", state)
    except DecentralizedError as error:
        yield examined("settings", str(error), "mend that variable or file")


def _shares_inside(content: Mapping[str, Any]) -> bool:
    """Whether a launch file has several workers that share their models among devices."""
    fsdp, sizes = content.get("fsdp_config") or {}, content.get("parallelism_config") or {}
    return fsdp.get("fsdp_version") == 2 and sizes.get("parallelism_config_dp_replicate_size", 1) > 1


def launch_file(environment: Mapping[str, str], path: Path | None = None) -> Iterator[Check]:
    """The file that ``accelerate launch`` reads: the one given, or the user's default one."""
    from accelerate.commands.config.config_args import default_config_file

    from hf_decentral.config.launch_file import read_launch_file, read_settings
    from hf_decentral.config.settings import NAMES

    file = path or Path(default_config_file)
    if path is None and not file.is_file():
        yield examined("launch file", "no default one; name one of accelerate_configs/ with --config_file")
        return
    named_by = "--config_file" if path else "accelerate's default"
    try:
        content = read_launch_file(file, named_by)
        read_settings(file, named_by, NAMES, plain=False)
    except DecentralizedError as error:
        yield examined("launch file", str(error), "fix it, or write it again with `accelerate config`")
        return
    kind, workers = str(content.get("distributed_type", "NO")), content.get("num_processes", 1)
    state, fix = f"{file}: {kind}, {workers} processes", ""
    several = isinstance(workers, int) and workers > 1
    if several and kind in ("NO", "MULTI_CPU"):
        state += ", of which accelerate starts one"
        fix = (
            "distributed_type: MULTI_GPU starts all of them, on CPUs too "
            "(see accelerate_configs/cpu_one_host.yaml)"
        )
    elif kind in ("FSDP", "DEEPSPEED", "MEGATRON_LM", "TP", "XLA") and not _shares_inside(content):
        state += ": shards one model over all processes"
        fix = (
            "distributed_type: MULTI_GPU, or FSDP with several workers as in "
            "accelerate_configs/sharded_workers.yaml"
        )
    yield examined("launch file", state, fix)


_EXCHANGE_SECONDS = 400  # the deadline, for a loaded machine that compiles
_WORKERS = 4  # two hosts of two


def exchange(environment: Mapping[str, str], compiled: bool = False) -> Iterator[Check]:
    """Gossip and quantized All-Reduce against a plain All-Reduce: on GPUs if there are two, else on CPUs."""
    import torch

    from hf_decentral.bench.verify import NO_COMPILER

    if environment.get("RANK", "0") != "0":
        return  # nobody reads their rows, and they would crowd the GPUs
    gpus = min(torch.cuda.device_count(), _WORKERS)
    began = time.monotonic()
    passed, report = _verify(environment, gpus if gpus > 1 else _WORKERS, compiled)
    state = f"{report}; {time.monotonic() - began:.0f} s" + ("; NCCL needs two GPUs" if gpus == 1 else "")
    network = "run again with NCCL_DEBUG=WARN" if gpus > 1 else "export GLOO_SOCKET_IFNAME=lo"
    fix = f"do not train with a method whose error is too large; if the processes did not meet, {network}"
    yield examined("exchange", state, "" if passed else fix)
    if NO_COMPILER in report:
        fix = "install a C++ compiler, and Triton for GPUs; large models quantize more slowly without them"
        yield examined("compiler", NO_COMPILER, fix, "warn")


def _verify(environment: Mapping[str, str], count: int, compiled: bool) -> tuple[bool, str]:
    """Run ``bench.verify`` on some workers; return whether it passed, and its report or first error."""
    shared = {name: value for name, value in environment.items() if not name.startswith("TORCHELASTIC_")}
    shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    shared |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(count))
    command = [sys.executable, "-m", "hf_decentral.bench.verify", *["--compile"] * compiled]
    with ExitStack() as stack:
        logs = [stack.enter_context(TemporaryFile("w+", errors="replace")) for _ in range(count)]
        workers = []
        for rank, log in enumerate(logs):
            own = shared | dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank))
            workers.append(stack.enter_context(subprocess.Popen(command, env=own, stdout=log, stderr=log)))
            stack.callback(workers[-1].kill)
        until = time.monotonic() + _EXCHANGE_SECONDS
        while None in (codes := [worker.poll() for worker in workers]) and not any(codes):
            if time.monotonic() > until:
                return False, f"no answer within {_EXCHANGE_SECONDS} s"
            time.sleep(0.05)
        log = logs[next((rank for rank, code in enumerate(codes) if code), 0)]
        log.seek(0)
        lines = log.read().strip().splitlines() or [f"the processes ended with {codes}"]
    # Warnings may follow the report or the exception.
    return not any(codes), next((line for line in reversed(lines) if "error" in line.lower()), lines[-1])


CHECKS: tuple[Callable[[Mapping[str, str]], Iterator[Check]], ...] = (
    torch_build,
    libraries,
    world,
    loopback,
    host_name,
    shared_memory,
    settings,
    exchange,
)

COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


def examine(
    environment: Mapping[str, str], config_file: Path | None = None, compiled: bool = False
) -> list[Check]:
    """Make every check; one that breaks is a finding too."""
    checks: list[Check] = []
    for check in CHECKS:
        try:
            checks += exchange(environment, compiled) if check is exchange else check(environment)
        except Exception as error:  # a doctor that falls over has found something
            cause = f"{type(error).__name__}: {error}"
            checks.append(examined(check.__name__, cause, "the check itself failed; read its message"))
    return checks + list(launch_file(environment, config_file))


def show(checks: list[Check]) -> Table:
    """A row for each check; the fix stands below what was found."""
    table = Table(header_style="bold")
    for heading in ("check", "", "found, and what to do"):
        table.add_column(heading, overflow="fold")
    for check in checks:
        colour = COLOURS[check.status]
        fix = f"\n[bold]fix:[/bold] {escape(check.fix)}" if check.fix else ""
        table.add_row(check.name, f"[{colour}]{check.status}[/{colour}]", escape(check.found) + fix)
    return table


@dataclass(frozen=True)
class Doctor:
    """Say what would break a run here and how to mend it; exit code 1 if something would."""

    config_file: Path | None = flag(None, "Launch file to look at; default: the user's own.")
    json: Path | None = flag(None, "Write the result there as JSON.")
    compile: bool = flag(False, "Check the compiled quantizer on CPUs too; on GPUs it always is.")

    def run(self) -> None:
        """Make every check."""
        checks = examine(os.environ, self.config_file, self.compile)
        healthy = all(check.status != "fail" for check in checks)
        if os.environ.get("RANK", "0") != "0":
            return  # one process shows the result; an exit code here would end the launch too early
        console.print(show(checks))
        write_json(self.json, {"ok": healthy, "checks": [check._asdict() for check in checks]})
        raise typer.Exit(0 if healthy else 1)
