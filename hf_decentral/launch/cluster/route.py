"""Decide whether the machines of ``--ssh`` train over direct connections or through the tunnel."""

from __future__ import annotations

import ipaddress
import json
import secrets
import subprocess
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from typing import Any

from hf_decentral.launch import SSH_TASK_FLAG
from hf_decentral.launch.addresses import (
    choose_training_address,
    find_prefix_length,
    list_reachable_addresses,
)
from hf_decentral.launch.cluster.probe import ProbeServer, ProbeTarget, probe_links
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.remote.agent.protocol import ANSWER
from hf_decentral.launch.ssh.target import SshTarget, end_client, read_marked_line

UNREACHABLE = "the machines cannot connect directly"
PUBLIC = "the machines meet on public addresses"


def crosses_public_network(own: str, other: str) -> bool:
    """Return whether ``own``, as ``ADDRESS/PREFIX``, and ``other`` are on different subnets, one public."""
    here = ipaddress.ip_interface(own)
    there = ipaddress.ip_address(other)
    return there not in here.network and (here.ip.is_global or there.is_global)


def meet_in_public(own: str, other: str) -> bool:
    """Return whether traffic from an address of this machine to another one would cross a public network."""
    return crosses_public_network(f"{own}/{find_prefix_length(own)}", other)


def start_choosing_route(options: LaunchOptions, targets: Sequence[SshTarget]) -> Future[str]:
    """Return the future reason to use the tunnel, or "". The test mostly waits, so it runs in a thread."""
    reason: Future[str] = Future()

    def choose() -> None:
        try:
            reason.set_result(_find_reason_to_tunnel(targets, options.address))
        except Exception as error:
            reason.set_exception(error)

    if options.tunnel or options.no_tunnel or options.dry_run or not options.starts_all_machines:
        reason.set_result("--tunnel was given" if options.tunnel else "")
    else:
        threading.Thread(target=choose, daemon=True).start()
    return reason


def _find_reason_to_tunnel(targets: Sequence[SshTarget], named: str) -> str:
    """Connect each machine to each other one, and return why they need the tunnel, or "".

    A machine that cannot run the test gives no reason: starting its launcher shows what is wrong there, and
    it is not admitted across a public network.

    Args:
        named: the address of ``--address``, or "".
    """
    me = secrets.token_hex(8)
    addresses = [named] if named else list_reachable_addresses()
    listening = [named, choose_training_address(named)] if named else [""]
    with ExitStack() as stack:
        port = stack.enter_context(closing(ProbeServer(me, *listening))).port
        clients = [target.start([SSH_TASK_FLAG, "route"]) for target in targets]
        for client in clients:
            stack.callback(end_client, client)
        answers = _ask(clients, [(address, port) for address in addresses])
        if not all(answers):
            return "" if None in answers else UNREACHABLE
        first = ProbeTarget(me, choose_training_address(answers[0][0]), port)
        others = [ProbeTarget(*target) for _, target in answers]
        links = probe_links(others)
        if any(link.problem for link in links.values()) or not all(_ask(clients, [first, *others])):
            return UNREACHABLE
    return PUBLIC if any(meet_in_public(first.address, other.address) for other in others) else ""


def _ask(clients: Sequence[subprocess.Popen[bytes]], question: object) -> list[Any]:
    for stream in filter(None, (client.stdin for client in clients)):
        with suppress(OSError):
            stream.write(f"{json.dumps(question)}\n".encode())
            stream.flush()
    return [json.loads(read_marked_line(client, ANSWER)[0] or "null") for client in clients]
