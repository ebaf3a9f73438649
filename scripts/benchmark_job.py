"""Time TRL's own SFT and DPO scripts from ``train()`` to the saved adapter, on one machine and on two.

    python scripts/benchmark_job.py [--compute sleep|cpu] [--jobs sft dpo] [--json FILE] [--plot FILE]

A job trains a LoRA adapter with a log line in every step, two evaluations (a tenth of its work) and two
checkpoints. Both sides have the same global batch. The two machines are emulated, and train through ssh with
the launcher's defaults. Needs root, iproute2, nftables, sshd, peft and trl.

    sleep   a small model whose layers sleep for most of a pass, as a processor does while its GPU computes
    cpu     a larger one without sleep; with few cores, ssh and the emulated link slow down its passes
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmark_remote import STEP_LINE, TEXT, Output, Pair, open_pair
from transformers import AutoModelForCausalLM, AutoTokenizer

from hf_decentral.bench import sshd
from hf_decentral.bench.launch import exit_on_signals
from hf_decentral.errors import exit_without_traceback
from hf_decentral.utils.files import write_json
from hf_decentral.utils.pictures import create_figure, save_figure

RUNNER = Path(__file__).resolve().parent / "maintenance" / "timed_trl.py"
ROWS_A_STEP = 8  # one in a micro-batch
ALONE = "one machine"
# By --compute, with the rank at which the adapter has 10M parameters.
MODELS = {"sleep": ("EleutherAI/pythia-14m", 832), "cpu": ("EleutherAI/pythia-70m", 208)}


class Job(NamedTuple):
    """Sizes with which four micro-batches take about two seconds."""

    eval_cost: float  # of a row, relative to training on it; TRL computes each forward pass twice
    sleep: float  # seconds a sequence and pass
    tokens: dict[str, int]  # in a sequence, by --compute


JOBS = {
    "sft": Job(1 / 3, 0.115, {"sleep": 12, "cpu": 32}),
    "dpo": Job(1 / 2, 0.038, {"sleep": 8, "cpu": 12}),  # two sequences a row, and a reference pass
}


class Result(NamedTuple):
    job_seconds: float
    step_seconds: float
    command_seconds: float
    eval_loss: float
    estimates: list[float]  # the speed-ups that the run printed: early, and in its report

    @classmethod
    def from_output(cls, output: Output) -> Result:
        began, ended = output.find_times("Training ")[0], output.find_times("💾 Model saved")[0]
        step = median(end - start for start, end in pairwise(output.find_times(STEP_LINE)))
        loss = float(re.findall(r"'eval_loss': '?([^',]+)", output.text)[-1])
        estimates = re.findall(r"([\d.]+) times as fast as this machine alone", output.text)
        return cls(ended - began, step, ended, loss, list(map(float, estimates)))


def write_data(folder: Path, job: str, steps: int) -> None:
    """Write passages of the package's text. DPO prefers a passage to its words in reverse."""
    words, train = TEXT.read_text(encoding="utf-8").split(), steps * ROWS_A_STEP
    test = 2 * max(1, round(train / JOBS[job].eval_cost / 9 / 4))  # twice, and an even number
    stride, lines = max(1, (len(words) - 100) // (train + test)), []
    for row in range(train + test):
        first, *rest = words[row * stride :][:100]
        chosen, rejected = (" " + " ".join(own) for own in (rest, rest[::-1]))
        pair = {"prompt": first[:4], "chosen": chosen, "rejected": rejected}
        lines.append(json.dumps({"text": first + chosen} if job == "sft" else pair) + "\n")
    folder.mkdir(exist_ok=True)
    (folder / "train.jsonl").write_text("".join(lines[:train]))
    (folder / "test.jsonl").write_text("".join(lines[train:]))


def run_job(pair: Pair, job: str, machines: int) -> Result:
    options, data = pair.options, pair.folder / job
    write_data(data, job, options.steps)
    sleep = JOBS[job].sleep * options.sleep_scale if options.compute == "sleep" else 0.0
    half = -(-options.steps // 2)
    flags = f"""
        --dtype float32 --bf16 false --use_cpu --max_length {JOBS[job].tokens[options.compute]}
        --use_peft --lora_r {options.lora_rank} --lora_target_modules all-linear --learning_rate 5e-5
        --per_device_train_batch_size 1 --gradient_accumulation_steps {ROWS_A_STEP // machines}
        --per_device_eval_batch_size 1 --eval_strategy steps --eval_steps {half} --save_steps {half}
        --max_steps {options.steps} --logging_steps 1 --disable_tqdm true --report_to none --output_dir out
    """.split()
    flags += ["--model_name_or_path", options.model, "--dataset_name", str(data)]
    launch = pair.make_launch() if machines > 1 else []
    return Result.from_output(pair.run([*launch, str(RUNNER), job, str(sleep), *flags]))


def measure(options: argparse.Namespace, job: str) -> dict[str, Result]:
    results: dict[str, Result] = {}
    rivals = {ALONE: (1, 0.0)} | {f"two, {100 * loss:g} % loss": (2, loss) for loss in options.losses}
    for name, (machines, loss) in rivals.items():
        with open_pair(options, options.link, options.round_trip, loss) as pair:
            own = results[name] = run_job(pair, job, machines)
        alone = results[ALONE]
        print(
            f"{job}, {name}: job {own.job_seconds:.1f} s ({alone.job_seconds / own.job_seconds:.2f} x), "
            f"step {own.step_seconds:.2f} s ({alone.step_seconds / own.step_seconds:.2f} x), "
            f"from the command {own.command_seconds:.0f} s, validation loss {own.eval_loss:.4g}"
            + (f", its own estimates {own.estimates}" if own.estimates else ""),
            flush=True,
        )
    return results


def draw(results: dict[str, dict[str, Result]], path: Path) -> None:
    figure = create_figure(7, 0.5 + 1.2 * len(results))
    panels = figure.subplots(len(results), sharex=True, squeeze=False)[:, 0]
    for axes, (job, runs) in zip(panels, results.items(), strict=True):
        alone, *others = (run.job_seconds for run in runs.values())
        bars = axes.barh(list(runs), [alone, *others], color=["0.6", *["C0"] * len(others)])
        labels = [f"{seconds:.0f} s, {alone / seconds:.2f} times as fast" for seconds in others]
        axes.bar_label(bars, [f"{alone:.0f} s", *labels], padding=4)
        axes.set_title(f"LoRA {job.upper()}", loc="left")
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
    panels[-1].set_xlabel("seconds from train() to the saved adapter")
    save_figure(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--compute", choices=MODELS, default="sleep")
    parser.add_argument("--sleep_scale", type=float, default=1.0, help="multiplies the layers' sleep")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--link", default="100mbit")
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--losses", nargs="+", type=float, default=[0.0, 0.001], help="shares of packets")
    parser.add_argument("--launch_flags", default="", help="such as --launch_flags=--averaging=int2")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    options.model, options.lora_rank = MODELS[options.compute]
    if missing := [tool for tool in ("nft", "ssh", sshd.SSHD) if not shutil.which(tool)]:
        parser.error(f"{missing[0]} was not found: install nftables and OpenSSH")
    if options.steps < 2:
        parser.error(f"--steps is {options.steps}, and must be at least 2")
    if not options.sleep_scale > 0:
        parser.error(f"--sleep_scale is {options.sleep_scale}, and must be above 0")
    if not all(0 <= loss < 0.1 for loss in options.losses):
        parser.error(f"--losses is {options.losses}; expected shares below 0.1, such as 0.001 for 0.1 %")
    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained(options.model)  # the emulated machines cannot download
    results, stored = {}, {}
    for job in options.jobs:
        results[job] = measure(options, job)
        stored[job] = {name: result._asdict() for name, result in results[job].items()}
        write_json(options.json, stored)
    if options.plot:
        draw(results, options.plot)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()
