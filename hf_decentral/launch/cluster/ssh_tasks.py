"""Short tasks that the first machine runs on an ``--ssh`` machine before its launcher."""

from __future__ import annotations

import json
import os
import secrets
import sys
from contextlib import closing, suppress

import psutil

from hf_decentral.launch.addresses import choose_training_address, find_reachable_endpoint
from hf_decentral.launch.cluster.probe import ProbeServer, ProbeTarget, probe_links
from hf_decentral.launch.cluster.store import import_torch_quietly
from hf_decentral.launch.remote.agent.protocol import ANSWER, report
from hf_decentral.launch.ssh.shell import ROLE_VARIABLE
from hf_decentral.launch.ssh.target import SshRole
from hf_decentral.utils.network import get_local_address_for_host

_CONNECT_SECONDS = 1.3  # TCP repeats a lost SYN packet after 1 s; every start behind NAT waits this long


def try_direct_path() -> None:
    """Answer the two questions of ``route.py``: where this machine meets the first, and whom it reaches."""
    endpoints = [(host, port) for host, port in json.loads(sys.stdin.readline())]
    endpoint, _ = find_reachable_endpoint(endpoints, _CONNECT_SECONDS)
    if endpoint is None:
        return report([], ANSWER)
    me = secrets.token_hex(8)
    address = choose_training_address(get_local_address_for_host(endpoint[0]))
    with closing(ProbeServer(me, address)) as server:
        report([endpoint[0], ProbeTarget(me, address, server.port)], ANSWER)
        for line in sys.stdin:
            links = probe_links([ProbeTarget(*target) for target in json.loads(line)])
            report(not any(link.problem for link in links.values()), ANSWER)


def stand_by() -> None:
    """Import torch, then read a launcher's role and arguments, and make them those of this process."""
    report(True, ANSWER)
    import_torch_quietly()
    if line := sys.stdin.readline():  # none if the first machine has given up
        os.environ[ROLE_VARIABLE], sys.argv[1:] = json.loads(line)


def end_earlier_processes() -> None:
    """Kill what the same launch has started here through connections that are now lost.

    Its workers hold the GPUs, and sshd keeps a dead connection's forwarded ports for up to two hours.
    """
    me = psutil.Process()
    own = {me, *me.parents()}
    token = SshRole.read().token
    earlier = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process in own or not token or token not in process.environ().get(ROLE_VARIABLE, ""):
                continue
            earlier.append(process)
            # A tunnel's connection runs only `cat`. The others may be shared with the user's terminals.
            parent = process.parent()
            if process.cmdline() == ["cat"] and parent and parent.name() in ("sshd", "sshd-session"):
                earlier.append(parent)
    for process in earlier:
        with suppress(psutil.Error):
            process.kill()


TASKS = {"route": try_direct_path, "standby": stand_by, "clean": end_earlier_processes}
