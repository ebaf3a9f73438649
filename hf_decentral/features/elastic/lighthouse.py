"""torchft's lighthouse, which knows the live hosts. Its API is unstable, so only this module imports it."""

from __future__ import annotations

import json
import os
import platform
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.utils.files import advise_installing_extra
from hf_decentral.utils.network import join_host_port, split_host_port

_HEARTBEAT_SECONDS = 0.2
SLOW_LINK_HEARTBEAT_TIMEOUT = 10.0
"""Seconds that outlast the queue of a full link and a few retransmissions."""
_CONNECT = timedelta(seconds=5)
_REQUEST = timedelta(seconds=SLOW_LINK_HEARTBEAT_TIMEOUT)
_QUORUM_SECONDS = 4.0
_QUORUM_ROUND_TRIPS = 3
_DAY_MS = 86_400_000
_EXTENSION = "torchft._torchft"
TORCHFT_PYTHON = "3.13"
"""The only supported Python for which torchft has a build, as in pyproject.toml."""


def require_torchft() -> Any:
    """Return torchft's compiled extension, or raise a LaunchError that says how to install it."""
    os.environ.setdefault("RUST_LOG", "error")  # or it logs every quorum; it does not know "off"
    try:
        return _load_torchft_extension()
    except ImportError as error:
        system = platform.system()
        machine = platform.machine()
        python = "{}.{}".format(*sys.version_info[:2])
        if (system, machine, python) == ("Linux", "x86_64", TORCHFT_PYTHON):
            raise LaunchError(
                f"torchft cannot be imported ({error})",
                "fault-tolerant training needs the extra 'elastic'",
                advise_installing_extra("elastic"),
            ) from error
        raise LaunchError(
            f"this is Python {python} on {system} {machine}, for which torchft has no build",
            f"training through failures needs torchft, and so Linux x86_64 with Python {TORCHFT_PYTHON}",
            "install the extra 'elastic' into such an environment, or leave out --elastic and `lighthouse`",
        ) from error


def _load_torchft_extension() -> Any:
    """Import torchft's compiled extension without the torchft package, which fails with newer
    opentelemetry.
    """
    if _EXTENSION in sys.modules:
        return sys.modules[_EXTENSION]
    package = find_spec("torchft")
    spec = package and PathFinder.find_spec(_EXTENSION, package.submodule_search_locations or [])
    if spec is None or spec.loader is None:
        raise ModuleNotFoundError(f"No module named {_EXTENSION!r}")
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    sys.modules[_EXTENSION] = module  # it can be loaded only once, and the script may import torchft later
    return module


@contextmanager
def serve_lighthouse(bind: str, heartbeat_timeout: float) -> Iterator[str]:
    """Run a torchft lighthouse (the server that tracks live hosts) in this process, and yield its address.

    Port 0 picks a free port.
    """
    host, port = split_host_port(bind, "--bind")
    coordination = require_torchft()
    try:
        # With these limits a quorum is simply all live hosts. The hosts check for a majority of their slots.
        server = coordination.LighthouseServer(
            bind=join_host_port(host, port),
            min_replicas=1,
            join_timeout_ms=_DAY_MS,
            heartbeat_timeout_ms=round(heartbeat_timeout * 1000),
        )
    except RuntimeError as error:
        raise LaunchError(
            f"the lighthouse cannot listen on {bind} ({str(error).splitlines()[0]})",
            "expected an address of this machine with a free port",
            "give another one with --bind",
        ) from error
    try:
        yield join_host_port(host, int(server.address().rpartition(":")[2]))
    finally:
        server.shutdown()


class LighthouseConnection:
    """One host's connection to the torchft lighthouse: sends heartbeats, and reconnects after an outage."""

    def __init__(self, address: str, name: str) -> None:
        self._connect = require_torchft().LighthouseClient
        self._url = f"http://{join_host_port(*split_host_port(address))}"
        self._name = name
        self._client: Any = None
        self._round_trip = 0.0
        self._answered_at = time.monotonic()
        self._closed = threading.Event()
        self._thread = threading.Thread(
            target=self._send_heartbeats, name="hf_decentral heartbeat", daemon=True
        )
        self._thread.start()

    @property
    def is_silent(self) -> bool:
        """Whether heartbeats have gone unanswered for longer than a full link explains."""
        return time.monotonic() - self._answered_at > SLOW_LINK_HEARTBEAT_TIMEOUT

    def exchange_statuses(self, status: dict[str, Any]) -> list[Any]:
        """Publish this host's status and return that of all live hosts; nothing if there is no answer."""
        if (client := self._client) is not None:
            with suppress(RuntimeError, TimeoutError):
                timeout = timedelta(seconds=_QUORUM_SECONDS + _QUORUM_ROUND_TRIPS * self._round_trip)
                quorum = client.quorum(self._name, timeout, data={"status": json.dumps(status)})
                return [(member.data or {}).get("status") for member in quorum.participants]
        return []

    def close(self) -> None:
        """Stop the heartbeats."""
        self._closed.set()
        self._thread.join()
        self._client = None

    def _send_heartbeats(self) -> None:
        while not self._closed.is_set():
            try:
                self._client = self._client or self._connect(self._url, _CONNECT)
                sent_at = time.monotonic()
                self._client.heartbeat(self._name, _REQUEST)
                self._answered_at = time.monotonic()
                self._round_trip = min(self._answered_at - sent_at, SLOW_LINK_HEARTBEAT_TIMEOUT)
            except (RuntimeError, TimeoutError):
                self._client = None
            self._closed.wait(_HEARTBEAT_SECONDS)
