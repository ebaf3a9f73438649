"""Start the ``--ssh`` machines' launchers before their arguments are known.

A launcher takes seconds to import torch. So it does that while the first machine imports it too, chooses the
route and opens the tunnel. ``ssh_tasks.stand_by`` is the other end.
"""

from __future__ import annotations

import json
import math
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from hf_decentral.launch import SSH_TASK_FLAG, ssh_tasks
from hf_decentral.launch.ssh import KEY_REFUSED, SSH_FAILED, SshRole, SshTarget, end_client, read_marked_line


class Standby:
    """A process on another machine that waits to become its launcher. Always call :meth:`close` at the end.

    Args:
        secret_names: the variables that it gets from this process.
    """

    def __init__(self, target: SshTarget, secret_names: Sequence[str]) -> None:
        self.target = target
        # The run's timeout is not known yet. The launcher ends this client itself when the machine is lost.
        patient = replace(target, silence_seconds=math.inf)
        self._client = patient.start([SSH_TASK_FLAG, "standby"], secret_names)

    def run(self, role: SshRole, argv: Sequence[str]) -> tuple[subprocess.Popen[bytes], str] | None:
        """Run ``hf-decentral ARGV``, and return the ssh client and what the login has printed so far.

        Return None if the machine could not stand by, as with an earlier release or a busy sshd.

        Raises:
            LaunchError: the machine has refused the key.
        """
        client = self._client
        answer, output = read_marked_line(client, ssh_tasks.MARK)
        if answer is None:
            # A refused key is not tried again, since failed logins can get this machine banned.
            if client.wait() == SSH_FAILED and KEY_REFUSED in output:
                raise self.target.make_login_error(output)
            return None
        if client.stdin:
            with suppress(OSError), client.stdin as stream:  # it has just ended, as its status will show
                stream.write(f"{json.dumps([role.to_json(), argv])}\n".encode())
        return client, output

    def close(self) -> None:
        """End the ssh client, if it still runs."""
        end_client(self._client)
