"""``hf-decentral launch``: train on several machines, with one command on each."""

from __future__ import annotations

from dataclasses import MISSING, dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option
from hf_decentral.launch.addresses import PORT
from hf_decentral.launch.credentials import hide_secrets
from hf_decentral.launch.options import (
    JOIN_SECONDS,
    MAX_COPY_MB,
    RESTARTS,
    SAVE_SECONDS,
    LaunchOptions,
    parse_duration,
)
from hf_decentral.launch.settings import parse_name_value_settings

_RENTAL_PANEL = {"rich_help_panel": "Leaving a run, and ending the rental"}
_SETUP_PANEL = {"rich_help_panel": "What the remote machines get"}
_SETTINGS_PANEL = {"rich_help_panel": "How all workers synchronize"}
_NETWORK_PANEL = {"rich_help_panel": "The network"}
_OTHER_PANEL = {"rich_help_panel": "Scripts and limits"}


@dataclass(frozen=True)
class LaunchCommand:
    """Train an unchanged script on several machines.

    `hf-decentral launch --setup --ssh HOST --same-batch train.py ARGS` copies the current folder to the
    remote machine HOST, installs your packages on it, and trains on both machines. It needs only HOST's ssh
    port. With --processes 0 only HOST trains, so the local machine can be a laptop. The results are
    downloaded to the local machine.

    Ctrl-C saves a checkpoint and prints the command that resumes the run; the log in .hf-decentral keeps that
    command too. HF_DECENTRAL_RESUME=auto before the command resumes from the latest checkpoint.

    Outside the ssh tunnel, training is neither authenticated nor encrypted: use a private network.
    """

    command: list[str] = option(
        "The script, then its own arguments.", MISSING, positional=True, metavar="SCRIPT", hidden=True
    )
    ssh: str = option(
        "The remote machines. HOST:FOLDER also chooses the remote folder.", "", metavar="HOST,..."
    )
    setup: bool = option(
        "Copy the current folder to the remote machines, and install your packages on them.", False
    )
    same_batch: bool = option(
        "Split the batch of a single-GPU run among all workers, so that samples, steps and the learning rate "
        "schedule stay the same. For Trainer scripts.",
        False,
    )
    processes: int | None = option(
        "Workers on each machine; by default one for each GPU, or one. With 0, only remote machines train.",
        metavar="N",
    )
    detach: bool = option(
        "With --processes 0, return as soon as training has started.", False, **_RENTAL_PANEL
    )
    time_limit: str = option(
        "Save a checkpoint and stop after this time, such as 90m or 8h.", "", metavar="TIME", **_RENTAL_PANEL
    )
    on_finish: str = option(
        "Run this command locally once the run has succeeded and it is safe to stop renting.",
        "",
        metavar="COMMAND",
        **_RENTAL_PANEL,
    )
    on_idle: str = option(
        "Run this command on each remote machine after its last run, even if the local machine is off.",
        "",
        metavar="COMMAND",
        **_RENTAL_PANEL,
    )
    idle_time: str = option("How long --on-idle waits. Default: 10m.", "", metavar="TIME", **_RENTAL_PANEL)
    peer_address: str = option(
        "With --processes 0, the addresses at which the first remote machine reaches the others.",
        "",
        metavar="HOST[:PORT],...",
        **_RENTAL_PANEL,
    )
    elastic: bool = option("Keep training when a machine fails, and let it rejoin. Needs Python 3.13.", False)
    dry_run: bool = option("Print the plan of --setup and the equivalent commands, and start nothing.", False)
    include: list[str] | None = option("Also copy this path or pattern.", metavar="PATH", **_SETUP_PANEL)
    exclude: list[str] | None = option("Do not copy this path or pattern.", metavar="PATH", **_SETUP_PANEL)
    with_packages: list[str] | None = option(
        "Also install this package on the remote machines, with its dependencies.",
        flag="--with",
        metavar="PACKAGE",
        **_SETUP_PANEL,
    )
    env: list[str] | None = option(
        "Forward an environment variable; NAME=VALUE also sets it.", metavar="NAME", **_SETUP_PANEL
    )
    secret: list[str] | None = option(
        "Forward a token, such as HF_TOKEN. The remote machine's owner can read it.",
        metavar="NAME",
        **_SETUP_PANEL,
    )
    max_copy_mb: float = option(
        "Size limit for each remote machine. A larger upload needs your confirmation. Results beyond the "
        "limit stay on the remote machine until you run `hf-decentral fetch`. With --processes 0, output "
        "folders are downloaded whatever their size.",
        MAX_COPY_MB,
        metavar="MB",
        **_SETUP_PANEL,
    )
    remote_python: str = option(
        "The Python to use on the remote machines.", "", metavar="PATH", **_SETUP_PANEL
    )
    method: str = option(
        "auto chooses the fastest method that keeps the loss. compression (the default) and gossip fix the "
        "kind of method, and off is the stock job.",
        "",
        metavar="NAME",
        **_SETTINGS_PANEL,
    )
    topology: str = option(
        "allreduce (the default) averages gradients. aer, ring and the other topologies gossip.",
        "",
        metavar="NAME",
        **_SETTINGS_PANEL,
    )
    averaging: str = option(
        "The compression format: auto, plain, bf16, int8, int4, split, int1, subbit and others. Default: "
        "auto, but plain (uncompressed) if you name a topology.",
        "",
        metavar="NAME",
        **_SETTINGS_PANEL,
    )
    balance: str = option(
        "How machines share a batch. speed (the default) gives fast machines more samples, and equal gives "
        "all the same number. 3,1 fixes the shares, for a first machine three times as fast as the second.",
        "",
        metavar="HOW",
        **_SETTINGS_PANEL,
    )
    optim: str = option(
        "The script's optimizer. accumadam also turns on gossip.", "", metavar="NAME", **_SETTINGS_PANEL
    )
    set: list[str] | None = option(
        "Any other setting, such as look_ahead=0.", metavar="NAME=VALUE", **_SETTINGS_PANEL
    )
    ssh_command: str = option("The ssh client, with its flags.", "ssh", metavar="COMMAND", **_NETWORK_PANEL)
    tunnel: bool = option(
        "Send everything through ssh. Default: if the machines cannot connect, or meet on public addresses.",
        False,
        **_NETWORK_PANEL,
    )
    no_tunnel: bool = option(
        "Connect the machines directly and unencrypted, even on public addresses.", False, **_NETWORK_PANEL
    )
    connections: int | None = option(
        "TCP connections to each machine for large messages. Default: as many as the link needs.",
        metavar="N",
        **_NETWORK_PANEL,
    )
    machines: int | None = option(
        "Without ssh: the number of machines, with this one. It prints the command for the others.",
        metavar="N",
        **_NETWORK_PANEL,
    )
    join: str = option(
        "Without ssh: join the first machine from another one.", "", metavar="HOST:PORT", **_NETWORK_PANEL
    )
    key: str = option(
        "Without ssh: the secret that a machine needs to join. By default the first machine makes one up.",
        "",
        metavar="KEY",
        **_NETWORK_PANEL,
    )
    address: str = option(
        "This machine's address on the network to use. The run listens only there.",
        "",
        metavar="IP",
        **_NETWORK_PANEL,
    )
    port: int | None = option(
        f"Port to listen on; 0 picks a free one. Default: {PORT}.", metavar="PORT", **_NETWORK_PANEL
    )
    module: bool = option("SCRIPT is a module, as after `python -m`.", False, short="-m", **_OTHER_PANEL)
    config_file: str = option(
        "A file of `accelerate launch`, for FSDP2, mixed precision and settings.",
        "",
        metavar="FILE",
        **_OTHER_PANEL,
    )
    allow_different: str = option(
        "What may differ between machines: versions, script, arguments, data.",
        "",
        metavar="WHAT,...",
        **_OTHER_PANEL,
    )
    join_timeout: float = option(
        "How long to wait for other machines.", JOIN_SECONDS, metavar="SECONDS", **_OTHER_PANEL
    )
    save_timeout: float = option(
        "How long workers may take to save after a signal.", SAVE_SECONDS, metavar="SECONDS", **_OTHER_PANEL
    )
    max_restarts: int = option(
        "With --elastic, restarts of failed workers.", RESTARTS, metavar="N", **_OTHER_PANEL
    )
    attached: bool = option("Started by the first machine through ssh.", False, hidden=True)

    usage = "[OPTIONS] SCRIPT [ARGS]"

    def run(self) -> None:
        """Start the training script on this machine, and exit with its status."""
        from hf_decentral.launch.job.launcher import launch

        flags = dict(vars(self))
        named = {name: flags.pop(name) for name in ("method", "topology", "averaging", "balance", "optim")}
        named["same_batch"] = "true" if flags.pop("same_batch") else ""
        flags["settings"] = parse_name_value_settings(flags.pop("set") or ()) | {
            n: v for n, v in named.items() if v
        }
        for name in ("ssh", "allow_different", "peer_address"):
            flags[name] = flags[name].split(",") if flags[name] else []
        flags |= {
            name: flags[name] or [] for name in ("include", "exclude", "with_packages", "secret", "env")
        }
        flags["command"] = hide_secrets(self.command, flags["secret"])
        for name in ("time_limit", "idle_time"):
            if given := flags.pop(name):
                flags[name] = parse_duration(name, given)
        raise typer.Exit(launch(LaunchOptions(**flags)))


def register_command(app: typer.Typer) -> None:
    """Register ``launch``; flags after the script's name belong to the script."""
    add_command(app, "launch", LaunchCommand, context_settings={"allow_interspersed_args": False})
