"""Check that the machines match and can connect. All launchers read one log, so all find the same errors."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations, zip_longest

from hf_decentral.config.speeds import assign_speeds_to_workers, parse_speeds
from hf_decentral.config.values import EQUAL, SPEED
from hf_decentral.errors import DecentralizedError, LaunchError, MismatchError, SettingsError
from hf_decentral.launch.addresses import NO_ROUTE
from hf_decentral.launch.devices import describe_devices
from hf_decentral.launch.messages import (
    ConnectionTestRequest,
    ConnectionTestResult,
    MachineInfo,
    RunAnnouncement,
)
from hf_decentral.launch.output import escape_control_characters, format_count, format_table
from hf_decentral.launch.probe import STALLS
from hf_decentral.launch.settings import FILES

AllLinks = Mapping[str, Mapping[str, ConnectionTestResult]]
"""The probe results, keyed by the id of the probing machine and then by that of its target."""

LOWER_MTU = "lower the MTU of the VPN's or tunnel's interface on both, as with `ip link set dev wg0 mtu 1280`"
_LOOPBACK = ("127.", "::1")


def format_machine_table(test_request: ConnectionTestRequest, links: AllLinks) -> str:
    """Return a text table of the machines, with each one's devices, and its bandwidth and round-trip time to
    the first machine.
    """
    rows = [("machine", "host", "address", "devices", "workers", "rate", "round trip")]
    from_first = links.get(test_request.machines[0].id, {})
    for machine in test_request.machines:
        link = from_first.get(machine.id, ConnectionTestResult())
        rate, round_trip = _format_bit_rate(link.bits_per_second), f"{link.round_trip_seconds * 1000:.2f} ms"
        cells = (str(machine.rank), machine.host, machine.address, describe_devices(machine))
        rows.append((*cells, str(machine.processes), rate, round_trip if link.round_trip_seconds else "-"))
    return format_table(rows)


def _format_bit_rate(bits: float) -> str:
    if not bits:
        return "-"
    return f"{bits / 1e9:.3g} Gbit/s" if bits >= 0.9995e9 else f"{bits / 1e6:.3g} Mbit/s"


def find_mismatch_and_link_errors(
    announcement: RunAnnouncement, test_request: ConnectionTestRequest, links: AllLinks
) -> list[DecentralizedError]:
    """Return an error for each way a joining machine differs from the first one, and one for the first failed
    connection.
    """
    first, *others = test_request.machines
    problems: list[DecentralizedError] = []
    for machine in others:
        if machine.id in test_request.new:
            problems += _find_device_mismatches(announcement, first, machine)
            problems += _find_script_and_version_mismatches(announcement, first, machine)
            problems += _find_setting_mismatches(announcement, first, machine)
    if len(test_request.machines) == announcement.machines:
        problems += find_balance_flag_errors(announcement.settings.get("balance", ""), test_request.machines)
    for source, target in permutations(test_request.machines, 2):
        if links.get(source.id, {}).get(target.id, ConnectionTestResult()).problem:
            return [*problems, _make_connection_error(source, target, links)]
    return problems


def find_balance_flag_errors(balance: str, machines: Sequence[MachineInfo]) -> Iterator[SettingsError]:
    """Yield an error if fixed speeds fit neither the machines nor their workers, before any script starts."""
    if balance in ("", EQUAL, SPEED):
        return
    hosts = [k for k, machine in enumerate(machines) for _ in range(machine.processes)]
    try:
        advice = "correct it, or leave it out to have the speeds measured"
        assign_speeds_to_workers("--balance", parse_speeds("--balance", balance), hosts, advice)
    except SettingsError as error:
        yield error


def _find_device_mismatches(
    announcement: RunAnnouncement, first_machine: MachineInfo, other_machine: MachineInfo
) -> Iterator[LaunchError]:
    if bool(first_machine.gpus) != bool(other_machine.gpus):
        has, lacks = (first_machine, other_machine) if first_machine.gpus else (other_machine, first_machine)
        yield LaunchError(
            f"machine {has} has {format_count(len(has.gpus), 'GPU')} and {lacks} has none",
            "all machines train on GPUs, or all on CPUs",
            f"check the driver and torch's CUDA build on {lacks}, or train on CPUs: put "
            f"CUDA_VISIBLE_DEVICES= before the command on {has}",
        )
    elif announcement.elastic and first_machine.processes != other_machine.processes:
        yield LaunchError(
            f"machine {other_machine} has {format_count(other_machine.processes, 'worker')} and "
            f"{first_machine} has {first_machine.processes}",
            "with --elastic all machines have equally many",
            f"give --processes {min(first_machine.processes, other_machine.processes)} on every machine",
        )


def _find_script_and_version_mismatches(
    announcement: RunAnnouncement, first_machine: MachineInfo, other_machine: MachineInfo
) -> Iterator[MismatchError]:
    ours, theirs = first_machine.program, other_machine.program
    differences = []
    if names := [name for name, version in ours.versions.items() if theirs.versions.get(name) != version]:
        here, there = (", ".join(f"{n} {p.versions.get(n)}" for n in names) for p in (ours, theirs))
        differences.append(("versions", there, here, "install the same versions on every machine"))
    if ours.digest != theirs.digest:
        here, there = (f"the script {p.script} with checksum {p.digest}" for p in (ours, theirs))
        differences.append(("script", there, here, "copy the same script to every machine"))
    if ours.arguments != theirs.arguments:
        here, there = _format_first_differing_args(ours.arguments, theirs.arguments)
        differences.append(("arguments", there, here, "use the line that the first machine prints"))
    for name, digest in ours.files.items():
        if theirs.files.get(name, digest) != digest:
            here, there = (f"the file {name} with checksum {p.files[name]}" for p in (ours, theirs))
            differences.append(("arguments", there, here, "copy the same file to every machine"))
    for subject, there, here, advice in differences:
        if subject not in announcement.allowed:
            yield MismatchError(
                f"machine {other_machine} has {escape_control_characters(there)}",
                f"expected {escape_control_characters(here)}, as on {first_machine}",
                f"{advice}; if they are meant to differ, give --allow-different {subject} on the first "
                "machine",
            )


def _format_first_differing_args(our_args: list[str], their_args: list[str]) -> tuple[str, str]:
    """Return an excerpt of each of two machines' script arguments at their first difference, for an error."""
    index = next(k for k, (our, their) in enumerate(zip_longest(our_args, their_args)) if our != their)
    start = index - (index > 0 and our_args[index - 1].startswith("-"))
    here, there = (
        f"the arguments `{shlex.join(words[start : index + 2])}`" if words[start:] else "no further argument"
        for words in (our_args, their_args)
    )
    return here, there


def _find_setting_mismatches(
    announcement: RunAnnouncement, first_machine: MachineInfo, other_machine: MachineInfo
) -> Iterator[MismatchError]:
    named = other_machine.program.settings
    for name in sorted({*named, *(announcement.settings.keys() & FILES)}):
        if named.get(name) != announcement.settings.get(name):
            there, here = (
                f"{name}={s[name]}" if name in s else f"no {name}" for s in (named, announcement.settings)
            )
            yield MismatchError(
                f"machine {other_machine} has {escape_control_characters(there)}",
                f"expected {escape_control_characters(here)}, as on {first_machine}",
                "use the line that the first machine prints, and unset other DECENTRAL_ variables",
            )


def _make_connection_error(source: MachineInfo, target: MachineInfo, links: AllLinks) -> LaunchError:
    problem = escape_control_characters(links[source.id][target.id].problem)
    back = links.get(target.id, {}).get(source.id, ConnectionTestResult("unknown"))
    given = f"machine {source} cannot connect to {target} at port {target.probe_port} ({problem})"
    expected = "every machine connects to every other, at ports that gloo and NCCL choose freely"
    if target.address.startswith(_LOOPBACK) and not source.address.startswith(_LOOPBACK):
        advice = (
            f"only {target} itself reaches that address: join at the address that the first machine prints"
        )
    elif problem == STALLS:
        advice = LOWER_MTU
    elif back.seen_as not in ("", target.address):
        given += (
            f": it is behind NAT, and its connections arrive from {escape_control_characters(back.seen_as)}"
        )
        advice = (
            "put the machines on one network: a VPN such as WireGuard or Tailscale, `--network host` for "
            "Docker, mirrored networking for WSL2"
        )
    else:
        given += "" if back.problem else ", although the opposite direction works"
        rule = escape_control_characters(f"sudo ufw allow from {source.address}")
        advice = f"allow all TCP ports between the machines in the firewall; on {target}, for example: {rule}"
        if problem == NO_ROUTE:
            advice = f"add a route or a VPN, or choose a network that all share with --address; or {advice}"
    return LaunchError(given, expected, advice)
