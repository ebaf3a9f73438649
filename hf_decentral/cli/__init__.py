"""The ``hf-decentral VERB`` command line: each module parses one verb's flags and prints its result.

Verbs with a result print a table, and write the same data with ``--json FILE``.
"""

from __future__ import annotations

import sys

from hf_decentral.errors import DecentralizedError
from hf_decentral.launch import SSH_TASK_FLAG


def main() -> None:
    """Run the command in ``sys.argv``; print this package's errors without a traceback."""
    if sys.argv[1:2] == [SSH_TASK_FLAG]:
        from hf_decentral.launch.ssh_tasks import TASKS

        TASKS[sys.argv[2]]()
        if sys.argv[1] == SSH_TASK_FLAG:  # otherwise the task has received a command to run
            return
    from hf_decentral.cli.app import build_app  # keeps `import hf_decentral.cli` fast

    try:
        build_app(*sys.argv[1:2])()
    except DecentralizedError as error:
        from hf_decentral.cli.app import errors

        errors.print(f"{type(error).__name__}: {error}", markup=False, soft_wrap=True)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
