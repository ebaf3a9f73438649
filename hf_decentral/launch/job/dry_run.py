"""Format the plain torchrun commands that start the same run without the launcher, for ``--dry-run``."""

from __future__ import annotations

from collections.abc import Mapping

from hf_decentral.launch.addresses import format_endpoints, list_reachable_addresses
from hf_decentral.launch.commands import (
    escape_for_torchrun,
    format_shell_command,
    make_elastic_settings,
    make_rendezvous_flags,
    make_worker_args,
)
from hf_decentral.launch.credentials import expand_secrets_in_shell
from hf_decentral.launch.devices import choose_num_processes, find_gpus
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.settings import make_settings_environment
from hf_decentral.utils.network import LIGHTHOUSE_PORT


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
            flags = make_rendezvous_flags(options.num_machines, rank, (address, options.listen_port))
        words = escape_for_torchrun(make_worker_args(options, settings))
        command = ["torchrun", *flags, f"--nproc-per-node={processes}", "-m", *words]
        lines.append("# On machine 0 (this one):" if rank == 0 else f"# On machine {rank}:")
        lines.append(format_shell_command(command, {**extra, **variables}))
    return expand_secrets_in_shell("\n".join(lines))
