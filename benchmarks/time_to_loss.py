"""Time a full fine-tune on one machine, and on two over an emulated slow link.

    python benchmarks/time_to_loss.py TEXT --output_dir runs/time_to_loss

A stock Trainer fine-tunes a pretrained model (see small_tasks.py) on one machine for --steps steps. Then two
machines share the same batches in each format, until they reach its validation loss. The rate is constant
after a warm-up. Times run from the call of train(), and leave out evaluation. Needs root and iproute2.
Look-ahead can save steps without a second machine, so one machine also runs with it.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from small_tasks import BLOCK, Task, load_causal_task
from torch.utils.data import StackDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral.errors import exit_without_traceback
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.codecs.gradients.formats import FORMATS
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.bench.launch import LoopbackHosts, exit_on_signals, run_workers
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.tools.experiments.compare import time_to_loss
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils import pictures
from hf_decentral.utils.files import write_json

ALONE, AHEAD = "alone", "alone_ahead"
LABELS = {
    ALONE: "one machine",
    AHEAD: "one machine, with subbit's look-ahead",
    "bf16": "two, DDP's bf16 hook",
}
EVALUATE_EVERY, WARMUP, HELD_OUT = 5, 5, 64  # steps, steps, rows
PATIENCE = 2  # times the baseline's steps

Curve = dict[str, list[float]]


class LossRecorder(TrainerCallback):
    """Records the validation loss with the clock stopped, and ends training at a target."""

    decides_alike = True  # the replicas are equal, so no exchange is needed to stop together

    def __init__(self, task: Task, target: float) -> None:
        self._task, self._target = task, target
        self.curve: Curve = {"step": [0], "seconds": [0.0], "loss": [self._evaluate()]}
        self.restart_clock()

    def restart_clock(self) -> None:
        if dist.is_initialized():
            dist.barrier()
        self._since = perf_counter()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step % EVALUATE_EVERY and state.global_step < state.max_steps:
            return
        self.curve["seconds"].append(self.curve["seconds"][-1] + perf_counter() - self._since)
        self.curve["step"].append(state.global_step)
        self.curve["loss"].append(loss := self._evaluate())
        control.should_training_stop |= loss <= self._target
        self.restart_clock()

    def _evaluate(self) -> float:
        return self._task.evaluate(self._task.model.eval())["loss"]


def load_task(args: argparse.Namespace) -> Task:
    return load_causal_task(args.model, args.text, PATIENCE * args.steps * args.batch, held_out=HELD_OUT)


def read_curve(args: argparse.Namespace, variant: str) -> Curve:
    return json.loads((args.output_dir / f"{variant}.json").read_text())


def train(args: argparse.Namespace, variant: str) -> None:
    """Train as one worker, and write the loss curve."""
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    task, is_alone = load_task(args), variant in (ALONE, AHEAD)
    common = {
        "output_dir": str(args.output_dir / variant), "learning_rate": args.rate, "warmup_steps": WARMUP,
        "max_steps": args.steps * (1 if variant == ALONE else PATIENCE),
        "lr_scheduler_type": "constant_with_warmup",
        "per_device_train_batch_size": args.batch // (1 if is_alone else 2), "use_cpu": True,
        "save_strategy": "no", "logging_strategy": "no", "report_to": "none", "disable_tqdm": True,
    }  # fmt: skip
    data = StackDataset(**task.rows)
    if is_alone:
        trainer = Trainer(task.model, TrainingArguments(**common), train_dataset=data)
        if variant == AHEAD:
            LookAhead(trainer.create_optimizer(), FORMATS["subbit"].look_ahead)
    else:
        ours = DecentralizedTrainingArguments(**common, topology="allreduce", averaging=variant)
        trainer = DecentralizedTrainer(task.model, ours, train_dataset=data)
        tune_ddp(trainer.accelerator)
    trainer.add_callback(
        recorder := LossRecorder(task, 0.0 if variant == ALONE else read_curve(args, ALONE)["loss"][-1])
    )
    trainer.train()
    if trainer.is_world_process_zero():
        write_json(args.output_dir / f"{variant}.json", recorder.curve)


def report(args: argparse.Namespace) -> None:
    """Print and plot each variant's time to the baseline's loss."""
    figure, target = pictures.create_figure(8, 3.8), read_curve(args, ALONE)["loss"][-1]
    axes = figure.subplots()
    for variant in (ALONE, AHEAD, *args.formats):
        curve = read_curve(args, variant)
        seconds = time_to_loss(curve["seconds"], curve["loss"], target)
        label = (
            f"{LABELS.get(variant, f'two, {variant}')}: {f'{seconds:.0f} s' if seconds else 'not reached'}"
        )
        last = {name: values[-1] for name, values in curve.items()}
        print(f"{label} (loss {last['loss']:.3f} after {last['step']} steps, {last['seconds']:.0f} s)")
        axes.plot(curve["seconds"], curve["loss"], marker=".", label=label)
    axes.axhline(target, color="0.3", linewidth=0.8, linestyle=":")
    axes.set(xlabel="seconds of training", ylabel="validation loss", xlim=0)
    title = (
        f"Fine-tuning all weights of {Path(args.model).name} over {args.link}, {1000 * args.round_trip:g} ms"
    )
    axes.set_title(title, parse_math=False)
    axes.legend(title="time to the dotted loss")
    pictures.save_figure(figure, args.output_dir / "time_to_loss.png")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("text", type=Path, help="a file of plain text")
    parser.add_argument("--output_dir", type=Path, default=Path("runs/time_to_loss"))
    parser.add_argument("--model", default="EleutherAI/pythia-70m")
    parser.add_argument(
        "--formats", nargs="*", default=["subbit(32)", "int4", "bf16"], help="none, to tune --rate"
    )
    parser.add_argument("--link", default="30mbit")
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--rate", type=float, default=2.5e-5)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--batch", type=int, default=16, help=f"blocks of {BLOCK} tokens on all machines")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.batch % 2:
        parser.error(f"--batch {args.batch} must be even, since two machines share it")
    if args.worker:
        train(args, args.worker)
        return
    load_task(args)  # downloads the model, since emulated machines reach only each other
    command, variables = (
        [sys.executable, *sys.argv, "--worker"],
        {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"},
    )
    with exit_on_signals(), NamespaceHosts([args.link] * 2, args.round_trip / 2) as hosts:
        for variant in (ALONE, AHEAD):
            run_workers(LoopbackHosts(1), 1, [*command, variant], variables)
        for variant in args.formats:
            run_workers(hosts, 1, [*command, variant], variables)
    report(args)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
