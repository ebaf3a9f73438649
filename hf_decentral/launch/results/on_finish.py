"""Check and run the command of ``--on-finish``, which usually ends a rental."""

from __future__ import annotations

import re
import subprocess

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message

_FIND = 'p=$(command -v -- "$0") && case $p in */*) [ -x "$p" ] ;; esac'


def check_on_finish(options: LaunchOptions) -> None:
    """Raise a SettingsError for a mistyped command, which would otherwise show only after the run."""
    if not options.on_finish:
        return
    words = (word for word in options.on_finish_words if not re.match(r"\w+=", word))
    program = next(words, "")
    if _run_quietly("-n", "-c", options.on_finish):
        problem = "is no valid command of sh"
    elif re.fullmatch(r"[\w./-]+", program) and _run_quietly("-c", _FIND, program):
        problem = f"begins with {program}, which is not found or not executable"
    else:
        return
    raise SettingsError(
        f"--on-finish {problem}", "expected a command that runs on this machine", "correct it"
    )


def _run_quietly(*arguments: str) -> int:
    return subprocess.run(["sh", *arguments], stdin=subprocess.DEVNULL, capture_output=True).returncode


def run_on_finish(command: str, status: int, is_all_here: bool) -> None:
    """Run the command, if there is one, and the run has succeeded and left nothing behind.

    Raises:
        LaunchError: the command has failed.
    """
    if not command:
        return
    if status or not is_all_here:
        why = "the run has not finished" if status else "not all results are here"
        print_message(f"--on-finish was not run, since {why}.")
        return
    print_message("Running the command of --on-finish.")
    if failure := subprocess.run(command, shell=True, stdin=subprocess.DEVNULL).returncode:
        raise LaunchError(
            f"the run has finished, but the command of --on-finish ended with status {failure}",
            "expected status 0",
            "the machines may still be rented, so check that",
        )
