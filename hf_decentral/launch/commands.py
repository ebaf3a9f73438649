"""Build the commands that start the workers and the other machines' launchers, and those of a dry run."""

from __future__ import annotations

import math
import shlex
from collections.abc import Mapping, Sequence

from hf_decentral.launch.addresses import Endpoint, format_endpoints, list_reachable_addresses
from hf_decentral.launch.credentials import expand_secrets_in_shell
from hf_decentral.launch.devices import choose_num_processes, find_gpus
from hf_decentral.launch.options import JOIN_SECONDS, RESTARTS, SAVE_SECONDS, LaunchOptions, format_flag
from hf_decentral.launch.script import find_script
from hf_decentral.launch.settings import FILES, make_settings_environment
from hf_decentral.utils.network import LIGHTHOUSE_PORT


def make_elastic_settings(lighthouse: Endpoint, host_index: int, num_hosts: int) -> dict[str, str]:
    """Return one host's settings for fault-tolerant training: the lighthouse server's address, its index, and
    the host count.
    """
    return {"lighthouse": format_endpoints([lighthouse]), "slot": str(host_index), "slots": str(num_hosts)}


def make_worker_args(options: LaunchOptions, settings: Mapping[str, str]) -> list[str]:
    """Return the arguments of ``python -m`` that start one worker."""
    optim = ["--optim", settings["optim"]] if "optim" in settings else []
    return ["hf_decentral.run", *optim, *find_script(options), *options.command[1:]]


def make_peer_args(options: LaunchOptions, settings: Mapping[str, str]) -> list[str]:
    """Return those of a joining machine's arguments that say what it runs."""
    words = []
    if options.processes and (options.elastic or options.ssh):
        words += ["--processes", str(options.processes)]
    files = {name: settings[name] for name in FILES if name in settings}
    return [*words, *_make_common_args(options, files)]


def make_detached_args(options: LaunchOptions, settings: Mapping[str, str]) -> list[str]:
    """Return the arguments of a detached run's first launcher, except those that name the machines."""
    words = ["--elastic"] if options.elastic else []
    if options.time_limit:
        words.append(f"--time-limit={math.ceil(options.time_limit)}s")
    if options.ssh[1:]:
        if options.tunnel:
            words.append("--tunnel")
        if options.no_tunnel:
            words.append("--no-tunnel")
        values = {
            name: getattr(options, name) for name in ("address", "port", "connections", "remote_python")
        }
        values["allow_different"] = ",".join(options.allow_different)
        words += [f"{format_flag(name)}={own}" for name, own in values.items() if own not in (None, "")]
    return [*words, *_make_common_args(options, settings)]


def _make_common_args(options: LaunchOptions, settings: Mapping[str, str]) -> list[str]:
    """Return the flags that any machine takes, and the script with its arguments."""
    words = []
    defaults = {"max_restarts": RESTARTS, "join_timeout": JOIN_SECONDS, "save_timeout": SAVE_SECONDS}
    for name, default in defaults.items():
        if getattr(options, name) != default:
            words += [format_flag(name), f"{getattr(options, name):.12g}"]
    if options.config_file:
        words += ["--config_file", options.config_file]
    for name, value in sorted(settings.items()):
        words += ["--set", f"{name}={value}"]
    if options.module:
        words.append("-m")
    elif options.command[0].startswith("-"):
        words.append("--")
    return [*words, *options.command]


def format_shell_command(argv: Sequence[str], env_vars: Mapping[str, str] | None = None) -> str:
    """Return a command with its variables as a line for a shell."""
    assignments = [f"{name}={shlex.quote(value)}" for name, value in (env_vars or {}).items()]
    return " ".join([*assignments, shlex.join(argv)])


def format_torchrun_commands(
    options: LaunchOptions, settings: Mapping[str, str], extra: Mapping[str, str]
) -> str:
    """Return the torchrun command that each machine would run, for ``--dry-run``.

    If this machine has GPUs, the other machines are assumed to have GPUs too.

    Args:
        extra: further environment variables.
    """
    address = options.address or list_reachable_addresses()[0]
    gpus = len(find_gpus())
    processes = "gpu" if gpus and not options.processes else choose_num_processes(options.processes, gpus)
    lighthouse = (address, options.port or LIGHTHOUSE_PORT)
    lines = []
    if options.elastic:
        serve = ["hf-decentral", "lighthouse", "--bind", format_endpoints([lighthouse])]
        lines += ["# On this machine, in a terminal of its own:", format_shell_command(serve)]
    for rank in range(options.num_machines):
        if options.elastic:
            variables = make_settings_environment(
                {**settings, **make_elastic_settings(lighthouse, rank, options.num_machines)}
            )
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
            flags = ["--standalone", f"--max-restarts={options.max_restarts}"]
        else:
            variables = make_settings_environment(settings)
            flags = [
                "--rdzv-backend=static",  # c10d would exchange pickles
                f"--nnodes={options.num_machines}",
                f"--node-rank={rank}",
                f"--rdzv-endpoint={format_endpoints([(address, options.listen_port)])}",
            ]
        # torchrun expands $, and without "--" it takes a script's --log for an abbreviation of its own flag.
        words = [word.replace("$", "$$") for word in make_worker_args(options, settings)]
        command = ["torchrun", *flags, f"--nproc-per-node={processes}", "-m", "--", *words]
        lines.append("# On machine 0 (this one):" if rank == 0 else f"# On machine {rank}:")
        lines.append(format_shell_command(command, {**extra, **variables}))
    return expand_secrets_in_shell("\n".join(lines))
