"""Train a tiny GPT-2 on several emulated hosts, inject faults, and report what they cost.

    python benchmarks/fault_drill.py --hosts 3 --kill 0@10 --steps 30 --json drill.json
    python benchmarks/fault_drill.py --topology ring --stop 1@5 --join 1@15
    python benchmarks/fault_drill.py --hosts 4 --kill 3@3 donor@5 --join 3@6

Faults may be repeated. The exit status is 1 if a host failed by itself or no host finished.

Steps mostly sleep, and hosts restart with their imports done. A --join happens early if no step completes for
comm_timeout + 8 seconds. The JSON holds:

    finished            slot, validation loss, steps and weight checksum of each host that finished
    step_seconds        the median step
    recovery_seconds    the longest time beyond that median, from the first fault on
    lost_seconds        the total of those times
    repeated_steps      steps that a host began twice
    replicas_equal      whether weights, moments and learning rate were equal on all hosts at every step
    equivalent_steps    steps in which an undisturbed run reads as many tokens
    usage               memory, threads and open files of the last host, for each quarter of the run
    events              faults and changes of the group, with their times
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import fields
from pathlib import Path

from hf_decentral.errors import exit_without_traceback
from hf_decentral.tools.bench.drill.cluster import preload_libraries
from hf_decentral.tools.bench.drill.plan import KINDS, Fault, FaultDrillSettings
from hf_decentral.tools.bench.drill.runner import run_drill
from hf_decentral.tools.bench.drill.summary import Event
from hf_decentral.utils.files import check_writable, write_json


def parse_arguments(arguments: list[str]) -> tuple[FaultDrillSettings, Path | None]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for kind, text in KINDS.items():
        parser.add_argument(
            f"--{kind}", action="extend", nargs="+", default=[], metavar="SLOT@STEP", help=text
        )
    for field in fields(FaultDrillSettings):
        if field.metadata:
            names = dict.fromkeys([f"--{field.name}", f"--{field.name.replace('_', '-')}"])
            text = f"{field.metadata['help']} (default: %(default)r)"
            parser.add_argument(*names, type=type(field.default), default=field.default, help=text)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the result to this JSON file")
    values = vars(parser.parse_args(arguments))
    faults = [Fault.parse(kind, text) for kind in KINDS for text in values.pop(kind)]
    path = values.pop("json")
    return FaultDrillSettings(**values, faults=faults), path


def print_event(event: Event) -> None:
    who = f"slot {event['slot']}" if isinstance(event["slot"], int) else event["slot"] or "drill"
    if event["event"] == "finished":
        text = f"finished {event['steps']} steps with loss {event['loss']:.4f}"
    else:
        text = event.get("message") or f"{event['event'].upper()} at step {event['step']}"
    print(f"{event['seconds']:7.1f} s  {who}: {text}", flush=True)


def main(arguments: list[str]) -> int:
    drill, path = parse_arguments(arguments)
    if path is not None:
        check_writable(path)
    preload_libraries()
    result = run_drill(drill, print_event)
    write_json(path, result)
    print(
        f"{len(result['finished'])} of {drill.hosts} hosts finished. A step took {result['step_seconds']} s; "
        f"the longest pause was {result['recovery_seconds']} s, all together {result['lost_seconds']} s."
    )
    return int(not result["finished"] or any(event["event"] == "failed" for event in result["events"]))


if __name__ == "__main__":
    with exit_without_traceback():
        sys.exit(main(sys.argv[1:]))
