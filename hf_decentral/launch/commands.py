"""The commands that start workers and further launchers."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from hf_decentral.launch.addresses import Endpoint, format_endpoints
from hf_decentral.launch.options import JOIN_SECONDS, RESTARTS, SAVE_SECONDS, Options
from hf_decentral.launch.script import find_script
from hf_decentral.launch.settings import FILES


def rendezvous_flags(machines: int, rank: int, endpoint: Endpoint) -> list[str]:
    """Return torchrun's flags for its static rendezvous, which exchanges JSON; ``c10d`` exchanges pickles."""
    flags = {"nnodes": machines, "node-rank": rank, "rdzv-endpoint": format_endpoints([endpoint])}
    return ["--rdzv-backend=static", *(f"--{name}={value}" for name, value in flags.items())]


def elastic_settings(lighthouse: Endpoint, slot: int, slots: int) -> dict[str, str]:
    """Return the settings of a host that trains with a lighthouse."""
    return {"lighthouse": format_endpoints([lighthouse]), "slot": str(slot), "slots": str(slots)}


def run_words(options: Options, settings: Mapping[str, str]) -> list[str]:
    """Return what follows ``python -m`` in a worker's command."""
    optim = ["--optim", settings["optim"]] if "optim" in settings else []
    return ["hf_decentral.run", *optim, *find_script(options), *options.command[1:]]


def protect_from_torchrun(words: Sequence[str]) -> list[str]:
    """Return a command such that torchrun passes it on unchanged.

    Without ``--`` it takes ``--log`` for an abbreviation of its own flags, and it expands ``$`` in arguments.
    """
    return ["--", *(word.replace("$", "$$") for word in words)]


def join_words(options: Options, endpoints: Sequence[Endpoint], settings: Mapping[str, str]) -> list[str]:
    """Return what follows ``hf-decentral launch`` on the other machines."""
    words = ["--join", format_endpoints(endpoints)]
    if options.processes and (options.elastic or options.ssh):
        words += ["--processes", str(options.processes)]
    defaults = {"max_restarts": RESTARTS, "join_timeout": JOIN_SECONDS, "save_timeout": SAVE_SECONDS}
    for name, default in defaults.items():
        if getattr(options, name) != default:
            words += [f"--{name.replace('_', '-')}", f"{getattr(options, name):.12g}"]
    for name in FILES:
        if name in settings:
            words += ["--set", f"{name}={settings[name]}"]
    before = ["-m"] if options.module else ["--"] * options.command[0].startswith("-")
    return [*words, *before, *options.command]


def format_command(words: Sequence[str], variables: Mapping[str, str] | None = None) -> str:
    """Return a command with its variables as a line for a shell."""
    assignments = [f"{name}={shlex.quote(value)}" for name, value in (variables or {}).items()]
    return " ".join([*assignments, shlex.join(words)])
