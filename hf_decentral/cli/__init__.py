"""The ``hf-decentral VERB`` command line: each module parses one verb's flags and prints its result.

Verbs with a result print a table, and write the same data with ``--json FILE``.
"""

from __future__ import annotations

import platform
import sys

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.launch import SSH_TASK_FLAG

_POSIX_MODULES = ("fcntl", "termios", "resource")


def main() -> None:
    """Run the command in ``sys.argv``; print this package's errors without a traceback."""
    if sys.argv[1:2] == [SSH_TASK_FLAG]:
        from hf_decentral.launch.cluster.ssh_tasks import TASKS

        TASKS[sys.argv[2]]()
        if sys.argv[1] == SSH_TASK_FLAG:  # otherwise the task has received a command to run
            return
    try:
        _run_verb(*sys.argv[1:2])
    except DecentralizedError as error:
        from hf_decentral.cli.app import errors

        errors.print(f"{type(error).__name__}: {error}", markup=False, soft_wrap=True)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)


def _run_verb(verb: str = "") -> None:
    from hf_decentral.cli.app import RUN_VERBS, VERBS, build_app  # keeps `import hf_decentral.cli` fast

    is_windows = platform.system() == "Windows"
    # Without a known verb, all of them are imported.
    if is_windows and (verb in ("demo", "compare", "launch", *RUN_VERBS) or verb not in VERBS):
        raise _make_windows_error()
    try:
        build_app(verb)()
    except ModuleNotFoundError as error:
        if is_windows and error.name in _POSIX_MODULES:
            raise _make_windows_error() from None
        raise


def _make_windows_error() -> LaunchError:
    return LaunchError(
        "this machine runs native Windows",
        "this command needs Linux, which WSL2 provides",
        "run `wsl --install`, then install and run hf-decentral in its terminal",
    )
