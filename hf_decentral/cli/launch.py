"""``hf-decentral launch``: train on several machines, with one command on each."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add, argument, flag
from hf_decentral.launch.addresses import PORT
from hf_decentral.launch.options import JOIN_SECONDS, RESTARTS, SAVE_SECONDS, Options
from hf_decentral.launch.settings import parse_assignments

_FIRST = {"rich_help_panel": "On the first machine"}
_SETTINGS = {"rich_help_panel": "On the first machine: how all workers synchronize"}
_ANY = {"rich_help_panel": "On any machine"}


@dataclass(frozen=True)
class Launch:
    """Train a script on several machines, with one command on each.

    Start with `hf-decentral launch --machines 2 train.py ARGS`, which prints the command for the others. The
    script needs no change. Gradients cross the network in 4 bits; with --optim accumadam the workers gossip.

    Nothing is authenticated or encrypted: use a private network or a VPN.
    """

    command: list[str] = argument("The script, then its own arguments.", metavar="SCRIPT")
    machines: int | None = flag(None, "The number of machines, with this one.", metavar="N", **_FIRST)
    join: str = flag(
        "", "Join the first machine.", metavar="HOST:PORT", rich_help_panel="On the other machines"
    )
    ssh: str = flag("", "Start these machines too; HOST:FOLDER names a folder.", metavar="HOST,...", **_FIRST)
    ssh_command: str = flag("ssh", "The ssh client, with its flags.", metavar="COMMAND", **_FIRST)
    elastic: bool = flag(False, "Train on when a machine is lost, and take it back.", **_FIRST)
    address: str = flag("", "This machine's address on the network to use.", metavar="IP", **_FIRST)
    port: int | None = flag(
        None, f"Where to listen; 0 takes a free one. Default: {PORT}.", metavar="PORT", **_FIRST
    )
    allow_different: str = flag(
        "", "What may differ between machines: versions, script, arguments.", metavar="WHAT,...", **_FIRST
    )
    dry_run: bool = flag(False, "Print the equivalent torchrun commands, and start nothing.", **_FIRST)
    topology: str = flag(
        "", "allreduce (the default), or for gossip aer, ring, ...", metavar="NAME", **_SETTINGS
    )
    averaging: str = flag(
        "",
        "plain, bf16, int8, int4, ... Default: int4; plain with a named topology.",
        metavar="NAME",
        **_SETTINGS,
    )
    optim: str = flag(
        "", "A Trainer's optimizer, if the script has no such flag.", metavar="NAME", **_SETTINGS
    )
    set: list[str] | None = flag(None, "Any other setting, as accum=8.", metavar="NAME=VALUE", **_SETTINGS)
    module: bool = flag(False, "SCRIPT is a module, as after `python -m`.", short="-m", **_ANY)
    processes: int | None = flag(
        None, "Workers here. Default: one for each GPU, or one.", metavar="N", **_ANY
    )
    join_timeout: float = flag(
        JOIN_SECONDS, "How long to wait for other machines.", metavar="SECONDS", **_ANY
    )
    save_timeout: float = flag(
        SAVE_SECONDS, "How long workers may take to save after a signal.", metavar="SECONDS", **_ANY
    )
    max_restarts: int = flag(RESTARTS, "With --elastic, restarts of failed workers.", metavar="N", **_ANY)
    attached: bool = flag(False, "Started by the first machine through ssh.", hidden=True)

    def run(self) -> None:
        """Launch, and exit with the run's status."""
        from hf_decentral.launch.launcher import launch

        flags = dict(vars(self))
        named = {name: flags.pop(name) for name in ("topology", "averaging", "optim")}
        flags["settings"] = parse_assignments(flags.pop("set") or ()) | {n: v for n, v in named.items() if v}
        for name in ("ssh", "allow_different"):
            flags[name] = flags[name].split(",") if flags[name] else []
        raise typer.Exit(launch(Options(**flags)))


def register(app: typer.Typer) -> None:
    """Add the command, which reads no flag after the script's name."""
    add(app, "launch", Launch, context_settings={"allow_interspersed_args": False})
