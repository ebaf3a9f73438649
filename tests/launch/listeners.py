"""Check where a machine's processes listen."""

from __future__ import annotations

from benchmarks import sshd


def assert_private(machines):
    for host in range(len(machines.folders)):
        listeners = machines.listeners(host)
        outward = [found for found in listeners if not found.startswith("127.0.0.1:")]
        assert len(listeners) > 2 and outward == [f"{machines.address(host)}:{sshd.PORT}"] * bool(host)
