"""Compute the summary of a drill from its events."""

from __future__ import annotations

import statistics
from collections import defaultdict
from dataclasses import asdict
from itertools import pairwise
from typing import Any

from hf_decentral.tools.bench.drill.plan import DONOR, KINDS, FaultDrillSettings

Event = dict[str, Any]


def summarize_drill(drill: FaultDrillSettings, events: list[Event]) -> dict[str, Any]:
    """Summarize a fault-injection test from its events: recovery time, lost time and final losses.

    ``benchmarks/fault_drill.py --help`` explains the fields.
    """
    reports = [event for event in events if event["event"] == "step"]
    by_step: dict[int, list[Event]] = defaultdict(list)
    for event in events:
        if event["event"] in ("step", "trained"):
            by_step[event["step"]].append(event)
    firsts = [by_step[step][0] for step in sorted(by_step)]
    durations = [
        b["seconds"] - a["seconds"] - _compute_injected_pause_seconds(a, by_step[a["step"]])
        for a, b in pairwise(firsts)
    ]
    typical = statistics.median(durations) if durations else 0.0
    faults = [event for event in events if event["event"] in KINDS and event["slot"] != DONOR]
    pauses = [seconds - typical for seconds in durations[faults[0]["step"] :]] if faults else []
    taken = {(event["slot"], event["step"]) for event in reports}
    fields = ("slot", "loss", "steps", "checksum", "publishes")
    finished = [{name: event[name] for name in fields} for event in events if event["event"] == "finished"]
    # A host may finish an exchange as it fails, which the others then repeat without it.
    failing = {(event["slot"], event["step"]) for event in faults if event["event"] != "join"}
    states = {(e["step"], e["checksum"]) for e in reports if (e["slot"], e["step"]) not in failing}
    return {
        "finished": sorted(finished, key=lambda host: host["slot"]),
        "recovery_seconds": round(max([0.0, *pauses]), 3),
        "lost_seconds": round(max(0.0, sum(pauses), *pauses), 3),
        "step_seconds": round(typical, 4),
        "faults": sum(event["event"] != "join" for event in faults),
        "repeated_steps": len(reports) - len(taken),
        "equivalent_steps": round(len(taken) / drill.hosts),
        "replicas_equal": len(states) == len({step for step, _ in states}),
        "usage": _summarize_resource_usage(
            [event["usage"] for event in reports if event["slot"] == drill.hosts - 1]
        ),
        "events": [event for event in events if event["event"] not in ("step", "trained", "finished")],
        "settings": asdict(drill),
    }


def _compute_injected_pause_seconds(first_report: Event, reports: list[Event]) -> float:
    """Return the seconds for which the test itself paused a step, which do not count as recovery time."""
    answered = [event["seconds"] + event["held_seconds"] for event in reports if "held_seconds" in event]
    return float(min(answered, default=first_report["seconds"]) - first_report["seconds"])


def _summarize_resource_usage(samples: list[dict[str, int]]) -> dict[str, list[int]]:
    """Return the median resource usage in each quarter of the run."""
    if not (size := len(samples) // 4):
        return {}
    quarters = [samples[k * size : (k + 1) * size] for k in range(4)]
    return {name: [statistics.median_low(s[name] for s in part) for part in quarters] for name in samples[0]}
