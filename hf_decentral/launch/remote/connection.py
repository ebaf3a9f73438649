"""Call the functions of ``agent/`` on a remote machine, through one ssh connection."""

from __future__ import annotations

import json
import shlex
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, cast, get_type_hints

from pydantic import TypeAdapter, ValidationError

from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import escape_control_characters, print_message, print_progress, write_to_log
from hf_decentral.launch.remote.agent import (
    additions,
    environment,
    files,
    idle,
    installer,
    keys,
    protocol,
    records,
    removal,
    results,
    runs,
)
from hf_decentral.launch.ssh import shell
from hf_decentral.launch.ssh.target import SSH_FAILED, SshTarget, end_client, start_client

# Each after those that it imports.
_MODULES = protocol, installer, files, additions, environment, records, results, runs, idle, keys, removal
_LOAD_MODULES = f"""
import json, sys, types
for name, source in {{sources}}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
protocol = sys.modules["{protocol.__name__}"]
"""
_BOOTSTRAP = _LOAD_MODULES.format(sources="json.loads(sys.stdin.readline())") + "protocol.serve()"
_START = """
PATH=$login_path:$PATH:$HOME/.local/bin
[ ${{#variables}} -lt 100000 ] && export {login}="$variables"
for p in {pythons} "$(uv python find 2>/dev/null)"; do
    "$p" -c 'import importlib.metadata' >/dev/null 2>&1 </dev/null && exec "$p" -I -c "$1"
done
exit {status}
"""
_NEEDS_TERMINAL = "Your SSH client doesn't support PTY"


@cache
def _read_sources() -> list[tuple[str, str]]:
    return [(module.__name__, Path(str(module.__file__)).read_text(encoding="utf-8")) for module in _MODULES]


def _encode_call(function: Callable[..., object], /, *args: object, **kwargs: object) -> str:
    def name(definition: Any) -> str:
        return f"{definition.__module__}.{definition.__name__}"

    def encode_dataclass(value: object) -> dict[str, object]:
        return {protocol.CLASS_KEY: name(type(value)), **vars(value)}

    return json.dumps([name(function), args, kwargs], default=encode_dataclass)


def write_program(function: Callable[..., object], *args: object) -> str:
    """Return a Python program that makes one call, for a process that must outlive the connection."""
    call = f"protocol.run_call({_encode_call(function, *args)!a})"
    return _LOAD_MODULES.format(sources=ascii(_read_sources())) + call


class AgentConnection:
    """A connection that ends with the thread that has opened it, or at :meth:`close`."""

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        pythons = shlex.join(filter(None, [target.python, "python3", "python", *shell.IMAGE_PYTHONS]))
        start = _START.format(pythons=pythons, status=shell.NO_PACKAGE, login=idle.LOGIN_VARIABLE)
        self._client = target.start_shell(shell.READ_LOGIN_VARIABLES + start, [_BOOTSTRAP], ["-C"])
        self._unsent = f"{json.dumps(_read_sources())}\n"
        self._beside: subprocess.Popen[bytes] | None = None
        self._sending = threading.Lock()
        self._receiving = threading.Lock()
        self._is_closed = threading.Event()
        threading.Thread(target=self._maintain, daemon=True).start()

    def _maintain(self) -> None:
        """Send heartbeats, and close the client's pipes after :meth:`close`.

        Closing a pipe waits for the thread that uses it, which :meth:`close` itself must not do.
        """
        self._send("")  # and the modules, while the caller does something else
        while not self._is_closed.wait(protocol.HEARTBEAT_SECONDS) and self.is_open():
            self._send("")
        self._is_closed.wait()
        with self._sending, suppress(OSError):  # unsent bytes have no reader any more
            if self._client.stdin:
                self._client.stdin.close()
        with self._receiving:
            if self._client.stdout:
                self._client.stdout.close()

    def _send(self, line: str) -> None:
        with self._sending, suppress(OSError):  # the output says why
            message = f"{self._unsent}{line}\n"
            self._unsent = ""
            stream = self._client.stdin
            if stream and not stream.closed:
                stream.write(message.encode())
                stream.flush()

    def is_open(self) -> bool:
        """Return whether the connection still exists."""
        return self._client.poll() is None

    def start_beside(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a further client of this machine, which :meth:`close` ends too.

        It gets no input. The caller reads and closes its output.
        """
        self._beside = start_client(command)
        if self._beside.stdin:
            self._beside.stdin.close()
        if not self.is_open():
            end_client(self._beside)
        return self._beside

    def call[Result](self, function: Callable[..., Result], /, *args: object, **kwargs: object) -> Result:
        """Run a function there, print its progress, and return its result.

        Raises:
            LaunchError: the function or the connection has failed.
        """
        try:
            self._send(_encode_call(function, *args, **kwargs))
            with self._receiving:
                result = self._wait_for_result()
        except (KeyboardInterrupt, SystemExit):
            self.close()  # or the next call would get this one's answer
            raise
        result_type = get_type_hints(function)["return"]
        try:
            return cast(Result, TypeAdapter(result_type).validate_python(result))
        except ValidationError:
            given = f"{self.target} gave a malformed answer to {function.__name__}"
            raise LaunchError(given, f"expected {result_type}", "do not trust that machine") from None

    def _wait_for_result(self) -> Any:
        output = ""
        stream = self._client.stdout
        if stream is None or stream.closed:
            raise self._explain_end(output)
        for raw in stream:
            line = raw.decode(errors="replace")
            if not line.endswith("\n"):  # the connection has ended inside it
                output += line
            elif answer := line.partition(protocol.ANSWER)[2]:
                outcome = json.loads(answer)
                if "result" in outcome:
                    return outcome["result"]
                given, expected, advice = map(escape_control_characters, outcome["failure"])
                raise LaunchError(f"on {self.target}, {given}", expected, advice)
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

    def _explain_end(self, output: str) -> LaunchError:
        status = self._client.wait()
        if _NEEDS_TERMINAL in output:
            return LaunchError(
                f"{self.target} is a proxy that offers only a terminal, as RunPod's ssh.runpod.io",
                "expected the machine's own sshd, which runs commands",
                'use the address and port that RunPod shows under "SSH over exposed TCP"',
            )
        if status == SSH_FAILED:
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
        self._is_closed.set()
        for client in filter(None, (self._client, self._beside)):
            end_client(client)
