"""Start the ``--ssh`` machines' launchers before their arguments are known.

A launcher takes seconds to import torch. So it does that while the first machine imports it too, chooses the
route and opens the tunnel. ``ssh_tasks.stand_by`` is the other end.
"""

from __future__ import annotations

import json
import math
import subprocess
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from hf_decentral.launch import SSH_TASK_FLAG
from hf_decentral.launch.remote.agent.protocol import ANSWER
from hf_decentral.launch.ssh.target import SshRole, SshTarget, end_client, read_marked_line


class Standby:
    """A process on another machine that waits to become its launcher. Call :meth:`close` at the end."""

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        # The run's timeout is not known yet. The launcher ends this client itself when the machine is lost.
        patient = replace(target, silence_seconds=math.inf)
        self._thread = ThreadPoolExecutor(1)  # waits for the login, and lasts as long as the client must
        self._client = self._thread.submit(patient.start, [SSH_TASK_FLAG, "standby"])

    def run(self, role: SshRole, argv: Sequence[str]) -> tuple[subprocess.Popen[bytes], str] | None:
        """Run ``hf-decentral ARGV``, and return the ssh client and what the login has printed so far.

        Return None if the machine could not stand by, as with a busy sshd. A restricted login never does,
        since that would let the first machine choose the script.

        Raises:
            LaunchError: the machine has refused the key.
        """
        client = self._client.result()
        answer, output = read_marked_line(client, ANSWER)
        if answer is None:
            return None
        if client.stdin:
            with suppress(OSError), client.stdin as stream:  # it has just ended, as its status will show
                stream.write(f"{json.dumps([role.to_json(), argv])}\n".encode())
        return client, output

    def close(self) -> None:
        """End the ssh client, if it still runs."""
        self._client.add_done_callback(_end_if_started)
        self._thread.shutdown(wait=False)


def _end_if_started(client: Future[subprocess.Popen[bytes]]) -> None:
    if not client.exception():
        end_client(client.result())
