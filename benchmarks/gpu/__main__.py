"""Run the package on one GPU or more, with real NCCL between emulated nodes. It downloads nothing.

    make gpu                          # all parts, each for at most eight minutes
    make gpu PARTS="uses methods"
    make gpu DEVICE=virtual           # a small rehearsal, which needs no GPU

uses      the README's commands, and both of the paper's scripts at the paper's model sizes
methods   every method against the stock job: `hf-decentral doctor --two-gpus`
speed     step times beside those of DDP, its hooks and Decent-DP, on links of 1 to 25 Gbit/s
loss      GPT-2 124M on 20M tokens under DDP, gradient compression and gossip

Each part prints its results as they come, and writes them to PART.json and PART.md in a new folder.
All parts but `methods` need root and iproute2. `speed` needs 100 GB on a GPU that two nodes share.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch

from benchmarks.gpu import speed, training
from benchmarks.gpu.parts import Part, Result, format_tables
from hf_decentral.errors import exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import check_namespace_requirements
from hf_decentral.tools.bench.two_gpus import train_all
from hf_decentral.tools.bench.two_gpus_report import RUNS, describe_machine
from hf_decentral.utils.files import write_json, write_text

METHOD_FIGURES = ("loss", "distance", "peak_mib", "sent_mib")


def run_methods(part: Part) -> Iterator[Result]:
    chosen = [run for run in RUNS if part.includes(run.name)]
    chosen += [
        run for run in RUNS for other in chosen if run.event and other.event and run.method == other.method
    ]
    references = {run.reference for run in chosen}
    references |= {run.reference for run in references}
    runs = [run for run in RUNS if run in chosen or run in references]
    model = "gpt2-nano" if part.is_small else "gpt2-tiny"
    for run, outcome in train_all(runs, model, part.get_seconds_left(), part.folder):
        figures = {name: outcome.figures[name] for name in METHOD_FIGURES} if outcome.figures else {}
        yield Result(run.name, figures, outcome.status, outcome.output)


PARTS = {"uses": training.run_uses, "methods": run_methods, "speed": speed.run, "loss": training.run_loss}


def describe_conditions(is_small: bool) -> list[str]:
    gpus = torch.cuda.device_count()
    nodes = "The nodes are processes on one machine, and NCCL connects them over TCP."
    if is_small:
        nodes += " This is a rehearsal with tiny models, whose figures mean nothing."
    elif gpus == 1:
        nodes += " They take turns on one GPU, so their step times are not those of a cluster."
    else:
        nodes += f" They share {gpus} GPUs and this machine's cores, so their times are not a cluster's."
    return [time.strftime("%Y-%m-%d"), *describe_machine(), nodes]


def run_part(name: str, part: Part) -> list[Result]:
    """Run a part, keep its files up to date, and return its results."""
    part.folder.mkdir(parents=True)
    conditions = describe_conditions(part.is_small)
    print("", f"== {name}", *conditions, sep="\n", flush=True)
    began = time.monotonic()
    results: list[Result] = []
    for result in PARTS[name](part):
        results.append(result)
        runs = [own._asdict() for own in results]
        write_json(part.folder.with_suffix(".json"), {"conditions": conditions, "runs": runs})
        write_text(part.folder.with_suffix(".md"), "\n\n".join([*conditions, format_tables(results)]) + "\n")
        print(f"{time.monotonic() - began:4.0f} s  {result.describe()}", flush=True)
        if result.output:
            print(result.output, flush=True)
    return results


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--output_dir", type=Path, help="default: a new folder in runs/gpu")
    parser.add_argument("--only", default="", help="a regular expression in the names of the runs to do")
    parser.add_argument("--minutes", type=float, default=8, help="the time limit of each part")
    parser.add_argument("--small", action="store_true", help="tiny models and few steps, for virtual GPUs")
    parser.add_argument("--text", type=Path, help="for `loss`; default: the source of installed libraries")
    parser.add_argument("--seed", type=int, default=0, help="for `loss`")
    flags = parser.parse_args()
    flags.parts = list(dict.fromkeys(flags.parts or PARTS))
    flags.output_dir = (flags.output_dir or Path("runs/gpu", time.strftime("%Y-%m-%d_%H-%M-%S"))).resolve()
    for name in flags.parts:
        if name not in PARTS:
            parser.error(f"there is no part {name}; choose from {', '.join(PARTS)}")
        if any((flags.output_dir / f"{name}{suffix}").exists() for suffix in ("", ".json", ".md")):
            parser.error(f"{flags.output_dir} already has files named {name}; give another --output_dir")
    try:
        flags.only = re.compile(flags.only)
    except re.error as error:
        parser.error(f"--only {flags.only!r} is no regular expression ({error})")
    if not flags.minutes > 0:
        parser.error(f"--minutes is {flags.minutes}; expected more than 0")
    if flags.text and not flags.text.exists():
        parser.error(f"--text {flags.text} does not exist; expected a file or folder of text")
    return flags


def main() -> int:
    flags = parse_flags()
    if not torch.cuda.device_count():
        sys.exit(f"torch {torch.__version__} sees no GPU. Check nvidia-smi, or rehearse with DEVICE=virtual.")
    if flags.parts != ["methods"]:
        check_namespace_requirements()

    text = flags.text and flags.text.resolve()
    results: list[Result] = []
    left_out: list[str] = []
    with exit_on_signals():
        for name in flags.parts:
            deadline = time.monotonic() + 60 * flags.minutes
            part = Part(flags.output_dir / name, deadline, flags.small, flags.only, text, flags.seed)
            results += run_part(name, part)
            left_out += part.left_out
    if not results:
        sys.exit(f"--only {flags.only.pattern!r} matches none of these runs: {', '.join(left_out)}")
    failed = [result.name for result in results if result.has_failed]
    print(f"\n{len(failed)} of {len(results)} runs failed{': ' if failed else ''}{', '.join(failed)}.")
    print(f"The results and logs are in {flags.output_dir}.")
    return 1 if failed else 0


if __name__ == "__main__":
    with exit_without_traceback():
        sys.exit(main())
