"""Time a fine-tune of all weights, alone and on emulated machines with a slow link.

    python -m benchmarks.stream_gain --text TEXT [--rivals RIVAL ...] [--seeds 0 1 2] [--json FILE]
    python -m benchmarks.stream_gain --script "FILE ARGUMENT ..."

The job is stream_job.py: pythia-14m with a cut vocabulary (1.7M weights) on TEXT, a file of plain text. A
step has 2 passes of 16 blocks of 64 tokens. At 500 kbit/s, a machine's part of a step carries about 0.06 bits
per parameter. The times are those of train(), with two evaluations and two checkpoints. --script runs
another job, which must print "RESULT SECONDS STEP_SECONDS LOSS". Needs root, iproute2, nftables and sshd.

--rivals:
    alone        the stock script on one machine
    half_batch   the same with one pass in a step, which needs no second machine
    accumadam    all machines, with --same-batch --optim accumadam
    scaled       the same with step_scale=0.71, as if the learning rate were 0.7 times as high
    default      all machines, with --same-batch and the launcher's defaults
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch
from transformers import logging

from benchmarks.benchmark_remote import UNLIMITED, open_machines
from benchmarks.small_tasks import load_causal_task
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.utils.files import write_json

JOB = Path(__file__).resolve().with_name("stream_job.py")
BLOCKS_PER_PASS, PASSES = 16, 2
QUEUE_SECONDS = 0.25
RIVALS = {
    "alone": [],
    "half_batch": [],
    "accumadam": ["--same-batch", "--optim=accumadam"],
    "scaled": ["--same-batch", "--optim=accumadam"],
    "default": ["--same-batch"],
}


class Result(NamedTuple):
    """What a run has printed."""

    seconds: float
    step_seconds: float
    loss: float
    output: str


def write_task(folder: Path, options: argparse.Namespace) -> None:
    """Store the model and its blocks of tokens, shuffled so that the held-out ones are like the others."""
    task = load_causal_task(options.model, options.text, BLOCKS_PER_PASS * PASSES, held_out=0)
    blocks = task.rows["labels"]
    order = torch.randperm(len(blocks), generator=torch.Generator().manual_seed(0))
    task.model.save_pretrained(folder)
    torch.save(blocks[order], folder / "blocks.pt")


def write_job(folder: Path, rival: str, seed: int, options: argparse.Namespace) -> list[str]:
    """Return the script and its arguments for one run."""
    if options.script:
        return shlex.split(options.script)
    arguments = {
        "max_steps": options.steps,
        "learning_rate": options.rate,
        "seed": seed,
        "per_device_train_batch_size": BLOCKS_PER_PASS,
        "gradient_accumulation_steps": 1 if rival == "half_batch" else PASSES,
        "optim_args": "step_scale=0.71" if rival == "scaled" else None,
    }
    job = {"folder": str(folder), "arguments": arguments, "sample_seconds": options.sample_seconds}
    write_json(folder / "job.json", job)
    return [str(JOB), str(folder / "job.json")]


def run_rival(rival: str, script: list[str], options: argparse.Namespace) -> Result:
    rates, uploads = [options.link] * options.machines, [UNLIMITED] * options.machines
    hosts = NamespaceHosts(rates, options.round_trip / 2, 0.0, uploads, QUEUE_SECONDS)
    with open_machines(options, hosts) as pair:
        if options.direct:
            pair.allow("accept")
        output = pair.run([*(pair.make_launch(*RIVALS[rival]) if RIVALS[rival] else ()), *script])
    if not (found := re.search(r"RESULT (\S+) (\S+) (\S+)", output.text)):
        raise LaunchError(
            "the job printed no result", "expected RESULT SECONDS STEP_SECONDS LOSS", "add that"
        )
    seconds, step_seconds, loss = map(float, found.groups())
    return Result(seconds, step_seconds, loss, output.text)


def measure(folder: Path, options: argparse.Namespace) -> None:
    """Run each rival on each seed, and print and store its result at once."""
    results: dict[str, dict[int, Result]] = {rival: {} for rival in options.rivals}
    for seed in options.seeds:
        for rival in options.rivals:
            result = results[rival][seed] = run_rival(rival, write_job(folder, rival, seed, options), options)
            line = f"{result.seconds:.1f} s, {result.step_seconds:.3f} s a step, loss {result.loss:.4f}"
            if rival != "alone" and (alone := results.get("alone", {}).get(seed)):
                line += (
                    f"; {alone.seconds / result.seconds:.2f} times as fast, {result.loss - alone.loss:+.4f}"
                )
            print(f"seed {seed}, {rival}: {line}", flush=True)
            stored = {name: {k: run._asdict() for k, run in runs.items()} for name, runs in results.items()}
            write_json(options.json, stored)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    job = parser.add_mutually_exclusive_group(required=True)
    job.add_argument("--text", type=Path)
    job.add_argument("--script", help="with absolute paths; it has its own seed, steps and batch")
    parser.add_argument("--rivals", nargs="+", choices=RIVALS, default=["alone", "accumadam"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the samples' order")
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--rate", type=float, default=2e-4, help="the learning rate")
    parser.add_argument(
        "--sample_seconds", type=float, default=0.0, help="of sleep, for more machines than cores"
    )
    parser.add_argument("--machines", type=int, default=2)
    parser.add_argument("--link", default="500kbit", help="to each machine")
    parser.add_argument("--round_trip", type=float, default=0.05, help="in seconds")
    parser.add_argument("--direct", action="store_true", help="let the machines connect without ssh")
    parser.add_argument("--launch_flags", default="", help="such as --launch_flags=--balance=equal")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--json", type=Path, help="written after each run, with its output")
    options = parser.parse_args()
    if options.script and ({"half_batch", "scaled"} & {*options.rivals} or len(options.seeds) > 1):
        parser.error("--script has its own arguments; leave out half_batch, scaled and --seeds")
    if options.machines > len(os.sched_getaffinity(0)) and not (options.sample_seconds or options.script):
        parser.error(f"--machines {options.machines} needs as many cores; or give --sample_seconds")
    logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder:
        if options.text:
            write_task(Path(folder), options)
        measure(Path(folder), options)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()
