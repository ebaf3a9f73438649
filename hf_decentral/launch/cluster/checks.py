"""Check that the machines match and can connect. All launchers read one log, so all find the same errors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations, zip_longest

from hf_decentral.errors import DecentralizedError, LaunchError, MismatchError, SettingsError
from hf_decentral.job.config.speeds import assign_speeds_to_workers, parse_speeds
from hf_decentral.job.config.values import EQUAL, SPEED
from hf_decentral.launch.addresses import NO_ROUTE
from hf_decentral.launch.cluster.probe import STALLS
from hf_decentral.launch.devices import describe_devices
from hf_decentral.launch.messages import (
    ConnectionTestRequest,
    ConnectionTestResult,
    MachineInfo,
    RunAnnouncement,
)
from hf_decentral.launch.output import escape_control_characters, format_count, format_table
from hf_decentral.launch.script import FOLDER
from hf_decentral.launch.settings import FILES

AllLinks = Mapping[str, Mapping[str, ConnectionTestResult]]
"""The probe results, keyed by the id of the probing machine and then by that of its target."""

LOWER_MTU = "lower the MTU of the VPN's or tunnel's interface on both, as with `ip link set dev wg0 mtu 1280`"
_LOOPBACK = ("127.", "::1")
_UNEQUAL_RATES = 1.3  # so short a test can differ by less on a symmetric link


def format_machine_table(test_request: ConnectionTestRequest, links: AllLinks) -> str:
    """Return a text table of the machines, with each one's devices, and its bandwidth and round-trip time to
    the first machine.
    """
    rows = [("machine", "host", "address", "devices", "workers", "bandwidth", "round trip")]
    from_first = links.get(test_request.machines[0].id, {})
    notes = []
    for machine in test_request.machines:
        link = from_first.get(machine.id, ConnectionTestResult())
        rate = _format_rates(link)
        round_trip = f"{link.round_trip_seconds * 1000:.2f} ms"
        address = ("ssh" if machine.rank else "-") if machine.tunnelled else machine.address
        cells = (str(machine.rank), machine.host, address, describe_devices(machine))
        rows.append((*cells, str(machine.processes), rate, round_trip if link.round_trip_seconds else "-"))
        if link.connections > 1:
            loss = f"lost {link.loss:.2%} of the test's packets, and " if link.loss else ""
            notes.append(f"The link to {machine} {loss}gets {link.connections} connections.")
    return "\n".join([format_table(rows), *notes])


def _format_rates(link: ConnectionTestResult) -> str:
    if max(link.upload, link.download) <= _UNEQUAL_RATES * link.bits_per_second:
        return _format_bit_rate(link.bits_per_second)
    return f"{_format_bit_rate(link.upload)} to it, {_format_bit_rate(link.download)} back"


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
            problems += find_mismatches(announcement, first, machine)
    if len(test_request.machines) == announcement.machines:
        problems += find_balance_flag_errors(announcement.settings.get("balance", ""), test_request.machines)
    for source, target in permutations(test_request.machines, 2):
        if links.get(source.id, {}).get(target.id, ConnectionTestResult()).problem:
            return [*problems, _make_connection_error(source, target, links)]
    return problems


def find_mismatches(
    announcement: RunAnnouncement, first: MachineInfo, other: MachineInfo
) -> Iterator[DecentralizedError]:
    """Yield an error for each difference that keeps a machine from training with the first one."""
    if bool(first.gpus) != bool(other.gpus):
        has, lacks = (first, other) if first.gpus else (other, first)
        advice = (
            f"check the driver and torch's CUDA build on {lacks}, or train on CPUs: put "
            f"CUDA_VISIBLE_DEVICES= before the command on {has}"
        )
        if lacks is first:
            advice += "; with --setup --processes 0 the others train without this one"
        yield LaunchError(
            f"machine {has} has {format_count(len(has.gpus), 'GPU')} and {lacks} has none",
            "all machines train on GPUs, or all on CPUs",
            advice,
        )
    elif announcement.elastic and first.processes != other.processes:
        yield LaunchError(
            f"machine {other} has {format_count(other.processes, 'worker')} and "
            f"{first} has {first.processes}",
            "with --elastic all machines have equally many",
            f"give --processes {min(first.processes, other.processes)} on every machine",
        )
    yield from _find_script_and_version_mismatches(announcement, first, other)
    named = other.program.settings
    for name in sorted({*named, *(announcement.settings.keys() & FILES)}):
        if named.get(name) != announcement.settings.get(name):
            there, here = (
                f"{name}={s[name]}" if name in s else f"no {name}" for s in (named, announcement.settings)
            )
            yield MismatchError(
                f"machine {other} has {escape_control_characters(there)}",
                f"expected {escape_control_characters(here)}, as on {first}",
                "use the line that the first machine prints, and unset other DECENTRAL_ variables",
            )


def combine_errors(errors: Sequence[DecentralizedError]) -> DecentralizedError:
    """Return the first error, with the messages of the others after its own."""
    first, *others = errors
    first.args = ("\n".join([str(first), *(f"{type(error).__name__}: {error}" for error in others)]),)
    return first


def list_other_files(first: MachineInfo, other: MachineInfo) -> list[str]:
    """Return a phrase for each data file among the arguments that differs on a machine, or is missing.

    That is only reported: the file may be a log or a shard, and the workers compare the data that they load.
    """
    ours = first.program
    theirs = other.program
    # A folder, such as the output's, often exists on one machine only.
    return [
        f"{'another' if name in theirs.data else 'no'} file {name}"
        for name, digest in ours.data.items()
        if ours.arguments == theirs.arguments and digest not in (FOLDER, theirs.data.get(name))
    ]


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


def _find_script_and_version_mismatches(
    announcement: RunAnnouncement, first_machine: MachineInfo, other_machine: MachineInfo
) -> Iterator[MismatchError]:
    ours = first_machine.program
    theirs = other_machine.program
    differences = []
    # A script that needs a library which a machine lacks fails there by itself.
    libraries = ours.libraries.keys() & theirs.libraries.keys()
    if not announcement.elastic:
        libraries.discard("torchft")
    our_versions = ours.versions | {name: ours.libraries[name] for name in sorted(libraries)}
    their_versions = theirs.versions | theirs.libraries
    if names := [name for name, version in our_versions.items() if their_versions.get(name) != version]:
        here, there = (
            ", ".join(f"{n} {own.get(n)}" for n in names) for own in (our_versions, their_versions)
        )
        advice = "install the same versions on every machine, as --ssh with --setup does"
        differences.append(("versions", there, here, advice))
    here = first_machine.nccl
    there = other_machine.nccl
    if here and there and here != there and announcement.joins_by_nccl(first_machine):
        advice = (
            "NCCL connects only equal versions: install the same build of torch, or use --ssh with --tunnel"
        )
        differences.append(("versions", there, here, advice))
    if announcement.elastic and "torchft" in ours.libraries.keys() - theirs.libraries.keys():
        differences.append(("versions", "no torchft", "torchft", "--elastic needs it on every machine"))
    if ours.digest != theirs.digest:
        here, there = (f"the script {p.script} with checksum {p.digest}" for p in (ours, theirs))
        differences.append(("script", there, here, "copy the same script to every machine"))
    if ours.arguments != theirs.arguments:
        here, there = _describe_differing_argument(ours.arguments, theirs.arguments)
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


def _describe_differing_argument(our_args: list[str], their_args: list[str]) -> tuple[str, str]:
    """Return a phrase for each of two machines' script arguments at their first difference.

    Not even a value's checksum is shown, since a weak password could be guessed from it.
    """
    index = next(k for k, (our, their) in enumerate(zip_longest(our_args, their_args)) if our != their)
    phrases = []
    for words in (our_args, their_args):
        if index == len(words):
            phrases.append("nothing")
        else:
            phrases.append(words[index].partition("=")[0] if words[index].startswith("-") else "a value")
    here, there = phrases
    place = f"as the script's argument {index + 1}"
    if here != there:
        return here, f"{there} {place}"
    previous = our_args[index - 1] if index else ""
    if here.startswith("-"):
        place = f"of {here}"
    elif previous.startswith("-") and "=" not in previous:
        place = f"of {previous}"
    return "the same value", f"another value {place}"


def _describe_nat(source: MachineInfo, target: MachineInfo, target_seen_as: str) -> str:
    """Return what shows that NAT is between two machines that cannot connect, or ""."""
    if target_seen_as not in ("", target.address):
        return f"it is behind NAT, and its connections arrive from {target_seen_as}"
    if source.address == target.address:
        return "both have the same address, so they are behind NAT"
    mapped = (machine for machine in (source, target) if machine.mapped_from)
    return next((f"{m.host} is behind NAT, and was joined at {m.mapped_from}" for m in mapped), "")


def _make_connection_error(source: MachineInfo, target: MachineInfo, links: AllLinks) -> LaunchError:
    problem = escape_control_characters(links[source.id][target.id].problem)
    back = links.get(target.id, {}).get(source.id, ConnectionTestResult("unknown"))
    given = f"machine {source} cannot connect to {target} at port {target.probe_port} ({problem})"
    expected = "every machine connects to every other, at ports that gloo and NCCL choose freely"
    if target.tunnelled:
        expected = "ssh forwards that port"
        advice = "start again; if it recurs, look at sshd's log there"
    elif links[source.id][target.id].is_nccl:
        given += (
            f" of {escape_control_characters(target.nccl_address)}, to which its NCCL_SOCKET_IFNAME leads"
        )
        advice = (
            "remove that setting from its environment or nccl.conf: the launcher then finds the interface"
        )
    elif target.address.startswith(_LOOPBACK) and not source.address.startswith(_LOOPBACK):
        advice = (
            f"only {target} itself reaches that address: join at the address that the first machine prints"
        )
    elif problem == STALLS:
        advice = LOWER_MTU
    elif nat := _describe_nat(source, target, back.seen_as):
        given += f": {escape_control_characters(nat)}"
        advice = (
            "start all machines from one with --ssh, which needs only ssh's port; or join their networks: "
            "a VPN, `--network host` for Docker, mirrored networking for WSL2"
        )
    else:
        given += "" if back.problem else ", although the opposite direction works"
        rule = escape_control_characters(f"sudo ufw allow from {source.address}")
        advice = f"allow all TCP ports between the machines in the firewall; on {target}, for example: {rule}"
        if problem == NO_ROUTE:
            advice = f"add a route or a VPN, or choose a network that all share with --address; or {advice}"
    return LaunchError(given, expected, advice)
