"""Limit what a real host sends while a launcher runs, so that a fast cluster can stand in for a slow one.

    python -m hf_decentral.tools.experiments.link_limit 25gbit accelerate.commands.launch FLAGS... SCRIPT

The limit is a token bucket on the interface that reaches the first host. A queueing discipline that is there
already is never changed.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.job.planner.units import format_rate, parse_bit_rate
from hf_decentral.launch.slurm import node
from hf_decentral.tools.bench.namespaces import QUEUE_SECONDS, make_rate_limit_command
from hf_decentral.utils.network import configure_socket_ifname, make_socket_ifname_vars

MODULE = "hf_decentral.tools.experiments.link_limit"
_HANDLE = "6866:"  # with it, tc deletes only this module's discipline
_MANUAL_HANDLE = "6867:"  # for a limit that outlasts the runs
_NO_ROOT_HANDLES = ("0:", "ffff:")  # the kernel's default, and the hook for incoming packets
_CAP_NET_ADMIN = 12  # from linux/capability.h
_DEVICES = Path("/sys/class/net")
# The shell removes the limit once its input closes, which happens even if this process is killed.
_HOLD_LIMIT = "trap '' INT TERM HUP USR1 PIPE; {add} || exit; echo ready; read -r _; {remove}"


def read_card_bandwidths() -> dict[str, float]:
    """Return the bits per second of this machine's network cards. A virtual device's figure means nothing."""
    bandwidths = {}
    for card in _DEVICES.glob("*/device"):
        try:
            megabits = int((card.parent / "speed").read_text(encoding="utf-8"))
        except (OSError, ValueError):
            continue  # its link is down
        if megabits > 0:
            bandwidths[card.parent.name] = 1e6 * megabits
    return bandwidths


def _find_tc() -> str | None:
    return shutil.which("tc", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"]))


def _may_limit_link() -> bool:
    """Return whether this process has ``tc``, and the right to use it. Root in a container may lack that."""
    if _find_tc() is None:
        return False
    status = Path("/proc/self/status").read_text(encoding="utf-8", errors="replace")
    capabilities = re.search(r"^CapEff:\s*(\w+)", status, re.MULTILINE)
    return bool(capabilities and int(capabilities[1], 16) >> _CAP_NET_ADMIN & 1)


def _build_tc_commands(device: str, link: str, handle: str, tc: str = "tc") -> tuple[str, str]:
    """Return the commands that add and remove the limit."""
    root = ("root", "handle", handle)
    _, _, _, *limit = make_rate_limit_command(device, link, QUEUE_SECONDS, root)
    # Unlike `replace`, `add` fails if somebody has set a discipline meanwhile.
    return shlex.join([tc, "qdisc", "add", *limit]), shlex.join([tc, "qdisc", "del", "dev", device, *root])


def _advise_limiting_by_hand(link: str, device: str) -> str:
    add, remove = _build_tc_commands(device, link, _MANUAL_HANDLE)
    return (
        "install iproute2, and run as root (in a container, with NET_ADMIN); or keep --link, and have root "
        f"run `{add}` on each host before the runs, and `{remove}` after them"
    )


def describe_limit(link: str) -> list[str]:
    """Return what ``--link`` will do on real hosts, and what to do if this machine does not allow it."""
    if link == "none":
        return []
    notes = [f"During a run, each host that is faster than {link} is slowed to it, and NCCL uses only TCP."]
    if not _may_limit_link():
        advice = _advise_limiting_by_hand(link, "INTERFACE")
        notes.append(
            f"This machine lacks tc or the right to use it. On a faster host, that stops the runs: {advice}."
        )
    return notes


def _has_link_already(device: str, link: str) -> bool:
    """Return whether a device has this bandwidth, by its card or by a limit.

    Raises:
        LaunchError: it is slower, or has a queueing discipline that the limit would replace.
    """
    bandwidth = parse_bit_rate(link) or math.inf
    card = read_card_bandwidths().get(device, math.inf)
    if card < bandwidth:
        raise LaunchError(
            f"--link {link} was given, and {device} has only {format_rate(card)}",
            "a link can only be slowed",
            "lower --link, or name a faster interface in GLOO_SOCKET_IFNAME",
        )
    tc = _find_tc()
    if card == bandwidth or tc is None:
        return card == bandwidth
    listing = subprocess.run([tc, "-json", "qdisc", "show", "dev", device], capture_output=True, text=True)
    queues = [
        queue for queue in json.loads(listing.stdout or "[]") if queue["handle"] not in _NO_ROOT_HANDLES
    ]
    if not queues:
        return False
    root = next((queue for queue in queues if queue.get("root")), queues[0])
    if root["handle"] == _HANDLE:
        raise LaunchError(
            f"another run has limited {device}",
            "its end would remove the limit during this run",
            f"wait for it; or, if it was killed, run: tc qdisc del dev {device} root handle {_HANDLE}",
        )
    if root["kind"] == "tbf" and math.isclose(8 * root["options"]["rate"], bandwidth, rel_tol=0.01):
        return True
    raise LaunchError(
        f"{device} has the queueing discipline `{root['kind']} {root['handle']}`, and not {link}",
        "--link never replaces one",
        f"leave out --link, or have its owner remove it: tc qdisc del dev {device} root",
    )


@contextmanager
def limit_link(device: str, link: str) -> Iterator[None]:
    """Return a context in which a device sends at most at this bandwidth.

    Raises:
        LaunchError: that cannot be done; the device is then unchanged.
    """
    if _has_link_already(device, link):
        print(f"{device} has {link} already, and is left as it is.", flush=True)  # noqa: T201
        yield
        return
    add, remove = _build_tc_commands(device, link, _HANDLE, _find_tc() or "tc")
    with subprocess.Popen(
        ["sh", "-c", _HOLD_LIMIT.format(add=add, remove=remove)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as holder:
        if holder.stdout is None or not holder.stdout.readline():
            raise LaunchError(
                f"{device} cannot be limited to {link} ({' '.join(holder.communicate()[1].split())})",
                "that needs tc, and the right CAP_NET_ADMIN",
                _advise_limiting_by_hand(link, device),
            )
        print(f"{device} is limited to {link} until this run ends.", flush=True)  # noqa: T201
        yield


def _find_training_interface(first_host: str) -> str:
    """Return the interface that the workers would choose."""
    os.environ.update(MASTER_ADDR=first_host, WORLD_SIZE="2")
    configure_socket_ifname()
    del os.environ["WORLD_SIZE"]  # the launcher would take itself for a worker
    device = os.environ.get("GLOO_SOCKET_IFNAME", "lo")
    if device == "lo" or "," in device:
        raise LaunchError(
            f"--link was given, and the workers would reach {first_host} over {device!r}",
            "expected one interface that leads to the other hosts",
            "name it in GLOO_SOCKET_IFNAME, or add --hosts 1 to emulate the hosts on this machine",
        )
    return device


def main() -> None:
    """Run this host's launcher under the limit."""
    link = sys.argv.pop(1)
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--main_process_ip", required=True)
    device = _find_training_interface(parser.parse_known_args()[0].main_process_ip)
    # InfiniBand, RoCE and NVLink between hosts would bypass the limit.
    os.environ.update(make_socket_ifname_vars(device), NCCL_NET="Socket", NCCL_MNNVL_ENABLE="0")
    with limit_link(device, link):
        node.main()


if __name__ == "__main__":
    with exit_without_traceback():
        main()
