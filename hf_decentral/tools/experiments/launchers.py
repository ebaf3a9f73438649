"""Start a training script: with ``accelerate launch``, on emulated hosts, or as a command for real hosts."""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from hf_decentral.errors import LaunchError
from hf_decentral.launch.slurm.node import NODE_LAUNCHER
from hf_decentral.tools.bench import launch
from hf_decentral.tools.bench.namespaces import NamespaceHosts, RootlessNamespaceHosts
from hf_decentral.tools.experiments import link_limit
from hf_decentral.tools.experiments.catalog import ALONE, find_bundled_file
from hf_decentral.tools.experiments.locks import LOCK
from hf_decentral.tools.experiments.preflight import RunCheck
from hf_decentral.tools.experiments.results import DIVERGED

_STOCK_LAUNCHER = ("accelerate.commands.launch",)
_CONFIG = "decentralized_aer.yaml"  # flags replace its machines, and each run names its own topology
_FIRST_PORT = 29500
_LOG_LINES = 12
# A shell runs no trap while a command is in the foreground, and `wait` returns at a trapped signal.
# A signal is pending if it arrives after the launcher's start, but before the shell has noted its process id.
_PASS_ON_SIGNALS = """
launcher= stopped= pending= marker= failure=0
stop() {
  stopped=$2
  if [ -n "$launcher" ]; then kill -s "$1" "$launcher" 2>/dev/null || :; else pending=$1; fi
}
trap 'stop TERM 143' TERM HUP USR1
trap 'stop INT 130' INT
run() {
  [ -z "$stopped" ] || exit "$stopped"
  "$@" &
  launcher=$! status=0
  [ -z "$pending" ] || kill -s "$pending" "$launcher" 2>/dev/null || :
  wait "$launcher" || status=$?
  while [ -n "$stopped" ] && kill -0 "$launcher" 2>/dev/null; do wait "$launcher" || :; done
  launcher=
  [ -z "$stopped" ] || exit "$stopped"
  [ "$status" = 0 ] || [ -e "$marker" ] || exit "$status"
  [ "$status" = 0 ] || failure=$status
}"""
# The file may be run twice, or again long after it was written.
_CLAIM_FOLDER = f"""
claim() {{
  [ ! -e "$1/summary.json" ] || {{ echo "$1 is finished. Repeat hf-decentral reproduce." >&2; exit 1; }}
  marker="$1/{DIVERGED}"
  [ "$MACHINE_RANK" = 0 ] || return 0
  exec 9>>"$1/{LOCK}"
  flock -n -E 75 9 || [ $? != 75 ] || {{ echo "Another job is training into $1." >&2; exit 1; }}
  rm -f "$marker"
}}"""


def _build_accelerate_command(workers: int, module: Sequence[str]) -> list[str]:
    return [
        *(sys.executable, "-m", *module),
        *(
            "--config_file",
            str(find_bundled_file("accelerate_configs", _CONFIG)),
            "--num_processes",
            str(workers),
        ),
    ]


def build_cluster_launcher(workers: int, link: str = "none") -> list[str]:
    """Return the command that starts one host's workers, without the flags that describe the hosts."""
    module = NODE_LAUNCHER if link == "none" else (link_limit.MODULE, link, *_STOCK_LAUNCHER)
    return [*_build_env_unset_command(), *_build_accelerate_command(workers, module)]


def build_cluster_script(
    commands: Sequence[Sequence[str]],
    workers: int,
    hosts: int,
    folders: Sequence[Path] = (),
    link: str = "none",
) -> str:
    """Return a shell script, to be run on each host, that launches the training ``commands`` in order.

    On a signal it forwards it to the launcher, waits until that has ended, and starts no further run.
    It refuses a run whose folder, in ``folders``, is finished or locked. If a run diverges, the others
    still train, and the script fails at its end.
    """
    lines = [
        "#!/bin/sh",
        f"# Run this on each of the {hosts} hosts. They must share the output folder.",
        "set -e",
        f': "${{MACHINE_RANK:?the number of this host, 0 to {hosts - 1}}}"',
        ': "${MASTER_ADDR:?the address of host 0}"',
        f"cd {shlex.quote(os.getcwd())}",
        'export TORCH_ELASTIC_SHUTDOWN_TIMEOUT="${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-360}"  # seconds to save',
        _PASS_ON_SIGNALS,
        _CLAIM_FOLDER,
    ]
    # One port per run: a host that is ahead must not join the run that is still ending.
    for number, command in enumerate(commands):
        lines += [
            "",
            *([shlex.join(["claim", str(folders[number])])] if folders else []),
            f"run {shlex.join(build_cluster_launcher(workers, link))} \\",
            f'  --num_machines {hosts} --machine_rank "$MACHINE_RANK" \\',
            f'  --main_process_ip "$MASTER_ADDR" --main_process_port {_FIRST_PORT + number} \\',
            f"  {shlex.join(command)}",
        ]
    return "\n".join([*lines, "", 'exit "$failure"']) + "\n"


def _build_env_unset_command() -> list[str]:
    """Return an ``env`` prefix that unsets ``DECENTRAL_*`` variables, which would silently alter a run."""
    return ["env", *(f"--unset={name}" for name in os.environ if name.startswith("DECENTRAL_"))]


def emulate_hosts(stack: ExitStack, link: str, workers: int) -> NamespaceHosts:
    """Create one rate-limited network namespace per worker, to emulate hosts on a slow network until
    ``stack`` closes. Without root, a user namespace is used.

    Raises:
        LaunchError: this machine allows neither.
    """
    try:
        hosts = stack.enter_context(NamespaceHosts([link] * workers))
    except LaunchError:
        hosts = stack.enter_context(RootlessNamespaceHosts([link] * workers))
    hosts.reduce_cpu_cost()
    return hosts


@dataclass(frozen=True)
class LocalLauncher:
    """Launches runs on this machine, treating each worker as a separate host."""

    workers: int
    gpus: bool = False
    emulated: NamespaceHosts | None = None
    save_on_signal: bool = True
    single_thread: bool = False

    def adapt_to_variant(self, name: str) -> LocalLauncher:
        """Return a variant's launcher. A worker that trains alone gets one thread, as one of several does."""
        return replace(self, workers=1, emulated=None, single_thread=True) if name == ALONE else self

    @property
    def hardware_description(self) -> str:
        """A description of the devices and the network."""
        if self.emulated is not None:
            return f"CPUs with an emulated network of {self.emulated.rates[0]}"
        return f"the {'GPUs' if self.gpus else 'CPUs'} of one machine"

    def build_command(self, script: Sequence[str], module: Sequence[str] = _STOCK_LAUNCHER) -> list[str]:
        """Return the command line that launches a training script; with emulated hosts, each worker runs it
        separately. ``module`` is the launcher, as ``python -m`` takes it.
        """
        prefix = [*_build_env_unset_command(), f"DECENTRAL_HOSTS={','.join('1' * self.workers)}"]
        if not self.save_on_signal:
            prefix.append("HF_DECENTRAL_SAVE_ON_SIGNAL=0")
        if self.single_thread:
            prefix.append("OMP_NUM_THREADS=1")
        if not self.gpus:
            prefix.append("CUDA_VISIBLE_DEVICES=")
        if self.emulated is not None:
            return [*prefix, "HF_HUB_OFFLINE=1", sys.executable, *script]
        if self.workers == 1:
            return [*prefix, sys.executable, *script]
        return [*prefix, *_build_accelerate_command(self.workers, module), *script]

    def run(self, script: Sequence[str], log: Path) -> None:
        """Run a script to its end, and append its output to a log.

        Raises:
            LaunchError: it failed; the message has the end of the log.
        """
        if self.emulated is None:
            _run_with_log_file(self.build_command(script), log)
            return
        log.touch()
        start = log.stat().st_size
        try:
            launch.run_workers(
                self.emulated, 1, ["sh", "-c", 'exec "$@" >>"$0" 2>&1', str(log), *self.build_command(script)]
            )
        except LaunchError as error:
            raise _make_failed_run_error(
                str(error).splitlines()[0].rstrip(".").lower(), log, start
            ) from error


def run_preflight(script: str, runs: Sequence[RunCheck], log: Path) -> None:
    """Check the flags of all runs, and then cache the model and data of those that ask for it."""
    python = [*_build_env_unset_command(), "CUDA_VISIBLE_DEVICES=", sys.executable]
    command = [*python, "-m", RunCheck.__module__, script, json.dumps(runs)]
    _run_with_log_file(command, log, "the check of flags and data")


def _run_with_log_file(command: Sequence[str], log: Path, subject: str = "") -> None:
    """Run a command and append its output to a log; raise LaunchError if it fails."""
    log.touch()
    start = log.stat().st_size
    with launch.Processes([command], [os.environ], [log], may_save=True) as running:
        running.wait_for_failure()
        (code,) = running.poll()
    if code:
        raise _make_failed_run_error(f"exit code {code}", log, start, subject)


def _make_failed_run_error(cause: str, log: Path, log_offset: int, subject: str = "") -> LaunchError:
    """Return the error for a failed run, quoting the end of its log.

    Output before byte ``log_offset`` is from earlier attempts and is left out.
    """
    lines = log.read_bytes()[log_offset:].decode(errors="replace").splitlines()
    # The launcher's own traceback follows the workers' output, and names no cause.
    reports = [number for number, line in enumerate(lines) if "failed (exitcode" in line]
    output = [line for line in lines[: max(reports, default=None)] if "distributed/elastic" not in line]
    subject = subject or f"the run {log.parent.name!r}"
    return LaunchError(
        "\n    ".join([f"{subject} failed ({cause}):", *output[-_LOG_LINES:]]),
        f"expected it to finish; its whole output is in {str(log)!r}",
        "fix the cause and repeat the command (`reproduce` takes the script's flags after `--`); "
        "`hf-decentral doctor` examines this machine",
    )
