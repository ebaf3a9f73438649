"""Call the functions of ``remote/`` on another machine, through one ssh connection."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.launch import shell
from hf_decentral.launch.output import escape_control_characters, print_message, print_progress, write_to_log
from hf_decentral.launch.setup.remote import (
    environment,
    files,
    installer,
    keys,
    protocol,
    removal,
    results,
    runs,
)
from hf_decentral.launch.ssh import SSH_FAILED, SshTarget, end_client, start_client

# Each after those that it imports.
_MODULES = protocol, installer, files, environment, results, runs, keys, removal
_BOOTSTRAP = """
import json, sys, types
names = {}
for name, source in json.loads(sys.stdin.readline()):
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
    names.update(vars(module))
names["serve"](names)
"""
_START = """
PATH=$login_path:$PATH:$HOME/.local/bin
for p in {pythons} "$(uv python find 2>/dev/null)"; do
    "$p" -c 'import importlib.metadata' >/dev/null 2>&1 </dev/null && exec "$p" -I -c "$1"
done
exit {status}
"""


class SetupConnection:
    """A connection that ends with the thread that has opened it, or at :meth:`close`."""

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        pythons = shlex.join(filter(None, [target.python, "python3", "python", *shell.IMAGE_PYTHONS]))
        script = shell.READ_LOGIN_VARIABLES + _START.format(pythons=pythons, status=shell.NO_PACKAGE)
        self._client = target.start_shell(script, [_BOOTSTRAP], ["-C"])
        sources = [(own.__name__, Path(str(own.__file__)).read_text(encoding="utf-8")) for own in _MODULES]
        self._unsent = f"{json.dumps(sources)}\n"
        self._beside: subprocess.Popen[bytes] | None = None

    @cached_property
    def rsync(self) -> dict[str, Any]:
        """The path and version of the machine's rsync; nothing if it has none."""
        return dict(self.call(files.find_rsync))

    def is_open(self) -> bool:
        """Return whether the connection still exists."""
        return self._client.poll() is None

    def start_beside(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a further client of this machine, which :meth:`close` ends too."""
        self._beside = start_client(command)
        if not self.is_open():
            end_client(self._beside)
        return self._beside

    def call(self, function: Callable[..., object], **arguments: object) -> Any:
        """Run a function there, print its progress, and return its result.

        Raises:
            LaunchError: the function or the connection has failed.
        """
        message = f"{self._unsent}{json.dumps([function.__name__, arguments])}\n"
        self._unsent = output = ""
        if stream := self._client.stdin:
            with suppress(OSError):  # the output says why
                stream.write(message.encode())
                stream.flush()
        for raw in self._client.stdout or ():
            line = raw.decode(errors="replace")
            if not line.endswith("\n"):  # the connection has ended inside it
                output += line
            elif answer := line.partition(protocol.ANSWER)[2]:
                return self._read_answer(json.loads(answer))
            elif progress := line.partition(protocol.PROGRESS)[2]:
                write_to_log(f"{self._format(progress)}\n")
                print_progress(self._format(progress))
            elif notice := line.partition(protocol.NOTICE)[2]:
                print_message(self._format(notice))
            else:
                output += line
        raise self._explain_end(output)

    def _format(self, text: str) -> str:
        return escape_control_characters(f"[{self.target}] {json.loads(text)}")

    def _read_answer(self, answer: dict[str, Any]) -> Any:
        if "result" in answer:
            return answer["result"]
        given, expected, advice = map(escape_control_characters, answer["failure"])
        raise LaunchError(f"on {self.target}, {given}", expected, advice)

    def _explain_end(self, output: str) -> LaunchError:
        if (status := self._client.wait()) == SSH_FAILED:
            return self.target.make_login_error(output)
        if status == shell.NO_PACKAGE:
            return LaunchError(
                f"no Python was found on {self.target}",
                "the set-up needs any Python from 3.8 on, to fetch the right one",
                "install one there (`apt install python3`), or name it with --remote-python",
            )
        last_output = escape_control_characters(output[-500:])
        return LaunchError(
            f"the set-up on {self.target} ended with status {status}: {last_output}",
            "expected it to run to its end",
            "launch again; what it has downloaded is kept",
        )

    def close(self) -> None:
        """End the connection, and with it whatever runs there."""
        for client in filter(None, (self._client, self._beside)):
            end_client(client)
