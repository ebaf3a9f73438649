"""``hf-decentral launch``: train on several machines, with one command on each."""

from __future__ import annotations

from dataclasses import MISSING, dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.config.options import option
from hf_decentral.launch.addresses import PORT
from hf_decentral.launch.options import JOIN_SECONDS, MAX_COPY_MB, RESTARTS, SAVE_SECONDS, LaunchOptions
from hf_decentral.launch.settings import parse_name_value_settings

_SETUP_PANEL = {"rich_help_panel": "What the --ssh machines get"}
_SETTINGS_PANEL = {"rich_help_panel": "How all workers synchronize"}
_NETWORK_PANEL = {"rich_help_panel": "The network"}
_OTHER_PANEL = {"rich_help_panel": "Scripts and limits"}


@dataclass(frozen=True)
class LaunchCommand:
    """Train an unchanged script on several machines.

    `hf-decentral launch --setup --ssh HOST --same-batch train.py ARGS` copies this folder to HOST, installs
    your packages there, and trains on both machines. It needs only HOST's ssh port. With --processes 0 only
    HOST trains, as from a laptop, and the results come here.

    Ctrl-C saves a checkpoint and prints the line that resumes, which the log in .hf-decentral keeps.
    HF_DECENTRAL_RESUME=auto before the command resumes from the latest checkpoint.

    Outside the ssh tunnel nothing is authenticated or encrypted: use a private network.
    """

    command: list[str] = option(
        "The script, then its own arguments.", MISSING, positional=True, metavar="SCRIPT", hidden=True
    )
    ssh: str = option("The other machines; HOST:FOLDER names a folder.", "", metavar="HOST,...")
    setup: bool = option("Copy this folder, and install this machine's packages.", False)
    same_batch: bool = option(
        "Share the batch of one worker alone, and keep its rows, steps and schedule. For Trainer scripts.",
        False,
    )
    processes: int | None = option(
        "Workers on each machine; by default one for each GPU, or one. With 0, only the others train.",
        metavar="N",
    )
    on_finish: str = option(
        "Run this here once the run has succeeded and its results are here.", "", metavar="COMMAND"
    )
    elastic: bool = option("Keep training when a machine is lost, and let it rejoin.", False)
    dry_run: bool = option("Print the plan of --setup and the equivalent commands, and start nothing.", False)
    include: list[str] | None = option("Also copy this path or pattern.", metavar="PATH", **_SETUP_PANEL)
    exclude: list[str] | None = option("Do not copy this path or pattern.", metavar="PATH", **_SETUP_PANEL)
    env: list[str] | None = option(
        "Pass on a variable; NAME=VALUE also sets it.", metavar="NAME", **_SETUP_PANEL
    )
    secret: list[str] | None = option(
        "Pass on a token, such as HF_TOKEN. The machine's owner can read it.",
        metavar="NAME",
        **_SETUP_PANEL,
    )
    max_copy_mb: float = option(
        "Ask before copying or fetching more.", MAX_COPY_MB, metavar="MB", **_SETUP_PANEL
    )
    remote_python: str = option("The Python to use there.", "", metavar="PATH", **_SETUP_PANEL)
    topology: str = option(
        "allreduce (the default), or for gossip aer, ring, ...", "", metavar="NAME", **_SETTINGS_PANEL
    )
    averaging: str = option(
        "auto, plain, bf16, int8, int4, int2, int1, subbit, ... Default: auto; plain with a named topology.",
        "",
        metavar="NAME",
        **_SETTINGS_PANEL,
    )
    balance: str = option(
        "speed (the default): fast machines compute more of each batch; equal; or fixed, as 3,1 if this "
        "machine is three times as fast as the second.",
        "",
        metavar="HOW",
        **_SETTINGS_PANEL,
    )
    optim: str = option(
        "A Trainer's optimizer, if the script has no such flag.", "", metavar="NAME", **_SETTINGS_PANEL
    )
    set: list[str] | None = option(
        "Any other setting, as look_ahead=0.", metavar="NAME=VALUE", **_SETTINGS_PANEL
    )
    ssh_command: str = option("The ssh client, with its flags.", "ssh", metavar="COMMAND", **_NETWORK_PANEL)
    tunnel: bool = option(
        "Send everything through ssh. Default: if the machines cannot connect, or meet on public addresses.",
        False,
        **_NETWORK_PANEL,
    )
    no_tunnel: bool = option("Connect the machines of --ssh directly.", False, **_NETWORK_PANEL)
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
    join: str = option("On those others: join the first machine.", "", metavar="HOST:PORT", **_NETWORK_PANEL)
    address: str = option("This machine's address on the network to use.", "", metavar="IP", **_NETWORK_PANEL)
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

    def run(self) -> None:
        """Start the training script on this machine, and exit with its status."""
        from hf_decentral.launch.launcher import launch

        flags = dict(vars(self))
        named = {name: flags.pop(name) for name in ("topology", "averaging", "balance", "optim")}
        named["same_batch"] = "true" if flags.pop("same_batch") else ""
        flags["settings"] = parse_name_value_settings(flags.pop("set") or ()) | {
            n: v for n, v in named.items() if v
        }
        for name in ("ssh", "allow_different"):
            flags[name] = flags[name].split(",") if flags[name] else []
        flags |= {name: flags[name] or [] for name in ("include", "exclude", "secret", "env")}
        raise typer.Exit(launch(LaunchOptions(**flags)))


def register_command(app: typer.Typer) -> None:
    """Register ``launch``; flags after the script's name belong to the script."""
    add_command(
        app,
        "launch",
        LaunchCommand,
        "[OPTIONS] SCRIPT [ARGS]",
        context_settings={"allow_interspersed_args": False},
    )
