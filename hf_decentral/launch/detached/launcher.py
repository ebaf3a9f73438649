"""Start a detached run, or attach to the one that the first machine has in its working folder."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.launch.detached.follow import RunFollower
from hf_decentral.launch.detached.run import RunConnection
from hf_decentral.launch.detached.start import RunRequest
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, format_names, print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.on_finish import run_on_finish
from hf_decentral.launch.setup.remote.runs import read_run
from hf_decentral.launch.ssh import SshTarget


def launch_detached(
    options: LaunchOptions, program: ScriptDescription, targets: Sequence[SshTarget], record: LaunchRecord
) -> int:
    """Have the ``--ssh`` machines train, bring their results here, and return the run's exit status."""
    with closing(RunConnection(targets)) as run:
        run.connect()
        request, first = RunRequest(options, program), targets[0]
        state = run.call(read_run)
        is_open = bool(state) and not state["is_closed"]
        if options.dry_run:
            if is_open:
                print_message(
                    f"{first} has a run whose results are not here. A launch would attach to it first."
                )
            request.start(run)
            return 0
        is_outdated = False
        if is_open and state["identity"] == request.identity:
            is_outdated = _print_attachment(first, state, request)
        else:
            if is_open:
                _collect_other_run(RunFollower(options, run, record, state), first, state, options)
            request.start(run)
            state = run.call(read_run)
            print_message(
                f"The run is on {first}, and survives a closed lid. The same command attaches again."
            )
        follower = RunFollower(options, run, record, state)
        status = follower.follow()
    if is_outdated and options.on_finish:
        print_message(
            "--on-finish was not run, since that run had earlier files. Launch again to train these."
        )
    else:
        run_on_finish(options.on_finish, status, follower.is_all_here)
    return status


def _print_attachment(first: SshTarget, state: dict[str, Any], request: RunRequest) -> bool:
    """Say which run this is, and return whether its script or configuration was edited here since."""
    began = f"that began on {first} {state['seconds'] / 60:.0f} min ago"
    print_message(f"Attaching to the run {began}." if state["is_running"] else f"The run {began} has ended.")
    if edited := [name for name, own in request.checksums.items() if state["checksums"].get(name) != own]:
        print_message(
            f"Warning: it has an earlier version of {format_names(edited)}. After it, launch again."
        )
    return bool(edited)


def _collect_other_run(
    follower: RunFollower, first: SshTarget, state: dict[str, Any], options: LaunchOptions
) -> None:
    """Fetch the results of another command's run, which the new one might overwrite."""
    peers, words, variables = state["identity"]
    flags = [word for name, value in variables.items() for word in ("--env", f"{name}={value}")]
    line = escape_control_characters(
        shlex.join(["--ssh", ",".join([f"{first.host}:{first.folder}", *peers]), *flags, *words])
    )
    if state["is_running"]:
        raise LaunchError(
            f"another run is active in {first.folder} on {first}: {line}",
            "a folder has one run at a time, and only the same command attaches to it",
            "repeat that run's command, where Ctrl-C stops it; or name another folder with --ssh HOST:FOLDER",
        )
    print_message(f"First fetching the results of an earlier run: {line}")
    follower.collect(is_last=False)
    if unasked := [peer for peer in peers if peer not in options.ssh]:
        print_message(f"It also ran on {format_names(unasked)}, whose files `hf-decentral fetch` gets.")
