"""Count what happens on the virtual GPUs in each optimizer step, and report it."""

from __future__ import annotations

import json
import os
import statistics
import sys
import threading
from collections import Counter
from functools import cache
from pathlib import Path

from tests.virtual_gpu.build import TORCH

FINDINGS = ("race", "reuse", "foreign", "queued", "load")
LAST_STREAM_OF_NCCLS_POOL = 32
ANSWERING_THREADS = ("hf_decentral reads", "hf_decentral moments", "rescue")
COPIES = ("copy_", "_local_scalar_dense")  # for which CUDA loads nothing
MARK = "[virtual GPU"
steps: list[Counter[str]] = [Counter()]
_printed: set[str] = set()
_loaded_kernels: set[str] = set()


@cache
def _shorten_path(file: str) -> str | None:
    """Return the last parts of a file's path, or None for torch's files and this one."""
    return None if file.startswith((str(TORCH), __file__)) else "/".join(file.split("/")[-3:])


def note(kind: str, what: str) -> None:
    """Count an event under the innermost line outside torch, and print each finding once."""
    is_answering = threading.current_thread().name.startswith(ANSWERING_THREADS)
    if is_answering and kind == "race":  # these threads wait by querying events, which orders nothing here
        return
    frame = sys._getframe().f_back
    while frame and not (file := _shorten_path(frame.f_code.co_filename)):
        frame = frame.f_back
    where = f"{file}:{frame.f_lineno}" if frame else "autograd"
    key = f"{kind}|{what}|{where}"
    steps[-1][key] += 1
    if kind in FINDINGS and key not in _printed:
        _printed.add(key)
        print(f"{MARK}, rank {os.environ.get('RANK')}] {kind}: {what} at {where}", file=sys.stderr)
    if kind == "kernel" and is_answering:
        _check_kernel(what)
    if kind == "kernel":
        _loaded_kernels.add(what)


def _check_kernel(kernel: str) -> None:
    """Note what would make a kernel wait for NCCL's, in a thread that must work while NCCL waits."""
    if sys.modules["torch"].cuda.current_stream().stream_id <= LAST_STREAM_OF_NCCLS_POOL:
        note("queued", kernel)
    if kernel not in _loaded_kernels and kernel.split()[0] not in COPIES:
        note("load", kernel)


def end_step(live_bytes: int, peak_bytes: int) -> None:
    steps[-1].update(live=live_bytes, peak=peak_bytes)
    steps.append(Counter())


def count(step: Counter[str], kind: str) -> int:
    return sum(number for key, number in step.items() if key.startswith(kind))


def write_log(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"rank{os.environ.get('RANK', '')}-{os.getpid()}.json").write_text(json.dumps(steps[:-1]))


def print_report(folder: Path) -> None:
    for file in sorted(folder.glob("*.json")):
        log: list[Counter[str]] = [Counter(step) for step in json.loads(file.read_text())]
        steady, whole = log[2:-1] or log, sum(log, Counter[str]())
        kinds = ("kernel", "nccl", "sync", "live", "peak")
        medians = {kind: statistics.median(count(step, kind) for step in steady) for kind in kinds}
        print(f"{file.stem}: {len(log) - 1} steps, median {medians}")
        print(f"    peak {max(step['peak'] for step in log)}, {count(whole, 'communicator')} communicators")
        for key in sorted(whole):
            if key.startswith(("sync", "stall")) and (
                number := statistics.median(step[key] for step in steady)
            ):
                print(f"    {number:g} a step: {key}")
            elif key.startswith(FINDINGS):
                print(f"    {whole[key]} in all: {key}")
