"""The released building blocks of ``cli.demo`` and ``cli.report``; ``experiments`` replaced them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hf_decentral.cli.app import errors
from hf_decentral.errors import LaunchError, not_writable_error
from hf_decentral.tools.bench import launch
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.progress import poll_training_progress

EVALUATIONS = 20
RUNS: dict[str, tuple[str, dict[str, Any]]] = {
    "allreduce": ("All-Reduce", {"topology": "allreduce", "lr": 2e-3}),
    "allreduce_int4": (
        "All-Reduce in 4 bits",
        {"topology": "allreduce", "averaging": "int4", "lr": 2e-3},
    ),
    "gossip_int4": (
        "gossip in 4 bits",
        {"topology": "one_peer_exponential", "averaging": "int4", "lr": 2e-3},
    ),
}
SHARED = {
    "optim": "adamw",
    "tokenizer": "bpe:2048",
    "n_layer": 4,
    "n_head": 4,
    "n_embd": 128,
    "block_size": 64,
    "batch_size": 8,
    "warmup_steps": 20,
    "embedding_scale": 4,
    "eval_contexts": 256,
    "log_every": 5,
}
ROWS = (
    ("seconds to the baseline's loss", "seconds_to_baseline_loss", "{:.1f}".format),
    ("validation loss", "val_loss", "{:.4f}".format),
    ("seconds of training", "seconds", "{:.1f}".format),
    ("topology", "topology", str),
    ("averaging", "averaging", str),
    ("optimizer", "optim", str),
    ("learning rate", "lr", "{:g}".format),
    ("embeddings' rate, times that", "embedding_scale", "{:g}".format),
    ("workers", "workers", str),
    ("steps", "steps", "{:,}".format),
    ("tokens", "tokens", "{:,}".format),
    ("milliseconds a step", "step_seconds", lambda value: f"{value * 1e3:.1f}"),
    ("MB sent by a worker", "sent_bytes", lambda value: f"{value / 1e6:,.1f}"),
    ("seconds waited for others", "waited_seconds", "{:.1f}".format),
    ("consensus distance", "consensus_distance", "{:.3g}".format),
)


def command(run: str, steps: int, workers: int, seed: int, folder: Path) -> list[str]:
    """Return the command line that starts one worker of a demo run, with its output appended to
    ``log.txt``.
    """
    flags = {
        **SHARED,
        **RUNS[run][1],
        "max_steps": steps,
        "eval_every": max(1, steps // EVALUATIONS),
        "seed": seed,
        "output_dir": folder,
        "baseline": folder.parent / "allreduce",
    }
    if run == "allreduce":
        del flags["baseline"]
    return [
        "env",
        # These variables would override the flags.
        *(f"--unset={name}" for name in os.environ if name.startswith("DECENTRAL_")),
        f"DECENTRAL_HOSTS={','.join('1' * workers)}",  # one host per worker, even on loopback
        *("CUDA_VISIBLE_DEVICES=", "HF_HUB_OFFLINE=1"),  # a small model, and emulated machines reach no hub
        *("sh", "-c", 'exec "$@" >>"$0" 2>&1', str(folder / "log.txt")),
        *(sys.executable, str(find_bundled_file("scripts", "pretrain_gpt2.py"))),
        *(word for name, value in flags.items() for word in (f"--{name}", str(value))),
    ]


def train(hosts: launch.Hosts, words: Sequence[str], folder: Path, advance: Callable[..., None]) -> None:
    """Run a command on each host, calling ``advance(completed=steps)`` as it progresses.

    Raises:
        LaunchError: a worker ended with an error; the end of the log is printed.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name in ("log.txt", "metrics.jsonl", "summary.json"):
            (folder / name).unlink(missing_ok=True)  # of an earlier demo
        (folder / "log.txt").touch()
    except OSError as error:
        raise not_writable_error(folder, str(error)) from error
    try:
        with poll_training_progress(folder, advance):
            launch.run_workers(hosts, 1, words)
    except LaunchError:
        log = (folder / "log.txt").read_text(encoding="utf-8", errors="replace").replace("\r", "\n")
        errors.print("\n".join(log.splitlines()[-12:]), markup=False, soft_wrap=True)
        raise
