"""Run the package on one GPU or more, with real NCCL between emulated nodes. It downloads nothing.

    make gpu                          # all parts, each for at most eight minutes
    make gpu PARTS="uses methods"
    make gpu DEVICE=virtual           # a small rehearsal, which needs no GPU

uses      the README's commands, and both of the paper's scripts at the paper's model sizes
methods   every method against the stock job: `hf-decentral doctor --two-gpus`
speed     step times beside those of DDP, its hooks and Decent-DP, on links of 1 to 25 Gbit/s
loss      GPT-2 124M on 20M tokens under DDP, gradient compression and gossip

Each part prints its results as they come, and writes them to PART.json and PART.md in --output_dir.
All parts but `methods` need root and iproute2. `speed` needs 100 GB on a GPU that two nodes share.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.gpu import speed, training
from benchmarks.gpu.parts import Part, Result, format_tables
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import check_namespace_requirements
from hf_decentral.tools.bench.two_gpus import train_all
from hf_decentral.tools.bench.two_gpus_report import RUNS, describe_machine
from hf_decentral.utils.files import write_json, write_text

METHOD_FIGURES = ("loss", "distance", "step_ms", "peak_mib", "sent_mib")


def run_methods(part: Part) -> Iterator[Result]:
    chosen = [run for run in RUNS if part.includes(run.name)]
    references = {run.reference for run in chosen}
    references |= {run.reference for run in references}
    runs = [run for run in RUNS if run in chosen or run in references]
    model = "gpt2-nano" if part.is_small else "gpt2-tiny"
    for run, outcome in train_all(runs, model, part.get_seconds_left(), part.folder):
        figures = {name: outcome.figures[name] for name in METHOD_FIGURES} if outcome.figures else {}
        yield Result(run.name, figures, outcome.status, outcome.output)


PARTS = {"uses": training.run_uses, "methods": run_methods, "speed": speed.run, "loss": training.run_loss}


def run_part(name: str, part: Part, output_dir: Path) -> bool:
    """Run a part, and keep its files up to date; return whether nothing has failed."""
    shutil.rmtree(part.folder, ignore_errors=True)
    part.folder.mkdir(parents=True)
    conditions = [time.strftime("%Y-%m-%d"), *describe_machine()]
    print("", f"== {name}", *conditions, sep="\n", flush=True)
    began = time.monotonic()
    results: list[Result] = []
    for result in PARTS[name](part):
        print(f"{time.monotonic() - began:4.0f} s  {result.describe()}", flush=True)
        if result.output:
            print(result.output, flush=True)
        results.append(result)
        runs = [own._asdict() for own in results]
        write_json(output_dir / f"{name}.json", {"conditions": conditions, "runs": runs})
        write_text(output_dir / f"{name}.md", "\n\n".join([*conditions, format_tables(results)]) + "\n")
    failed = [result.name for result in results if result.has_failed]
    print(f"== {name}: {len(failed)} of {len(results)} failed.", *failed, f"The logs are in {part.folder}.")
    return bool(results) and not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--output_dir", type=Path, default=Path("runs/gpu"))
    parser.add_argument(
        "--only", type=re.compile, default="", help="a pattern in the names of the runs to do"
    )
    parser.add_argument("--minutes", type=float, default=8, help="the time limit of each part")
    parser.add_argument("--small", action="store_true", help="tiny models and few steps, for virtual GPUs")
    parser.add_argument("--text", type=Path, help="for `loss`; default: the source of installed libraries")
    parser.add_argument("--seed", type=int, default=0, help="for `loss`")
    flags = parser.parse_args()
    if unknown := set(flags.parts) - set(PARTS):
        parser.error(f"there is no part {', '.join(sorted(unknown))}; choose from {', '.join(PARTS)}")
    if not flags.minutes > 0:
        parser.error(f"--minutes is {flags.minutes}; expected more than 0")
    if flags.text and not flags.text.exists():
        parser.error(f"--text {flags.text} does not exist; expected a file or folder of text")
    if not torch.cuda.device_count():
        raise LaunchError(
            f"torch {torch.__version__} sees no GPU",
            "expected one or more",
            "check nvidia-smi, or rehearse with `make gpu DEVICE=virtual`",
        )
    names = flags.parts or list(PARTS)
    if names != ["methods"]:
        check_namespace_requirements()

    output_dir = flags.output_dir.resolve()
    common = Part(output_dir, 0.0, flags.small, flags.only, flags.text and flags.text.resolve(), flags.seed)
    passed = []
    with exit_on_signals():
        for name in names:
            part = replace(common, folder=output_dir / name, deadline=time.monotonic() + 60 * flags.minutes)
            passed.append(run_part(name, part, output_dir))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    with exit_without_traceback():
        sys.exit(main())
