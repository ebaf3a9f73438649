"""Machines' offers to join a run, and the problems found in them."""

from __future__ import annotations

from hf_decentral.launch.cluster import checks
from hf_decentral.launch.messages import (
    ConnectionTestRequest,
    MachineInfo,
    RunAnnouncement,
    ScriptDescription,
)

PROGRAM = ScriptDescription("train.py", "1234", ["--lr", "1"], {}, {"torch": "2.13.0"}, {})
FIRST = MachineInfo("a", "alpha", "/", "192.0.2.1", 40001, [], 8, 1, PROGRAM, 0)
OTHER = MachineInfo("b", "beta", "/", "192.0.2.2", 40002, [], 4, 1, PROGRAM, 1)
OFFER = RunAnnouncement("a", 2, False, {}, [], 40000, 60.0)


def problems(other, offer=OFFER, first=FIRST, links=None):
    found = checks.find_mismatch_and_link_errors(
        offer, ConnectionTestRequest("a", "1", [first, other], ["a", "b"]), links or {}
    )
    return "\n".join(map(str, found))
