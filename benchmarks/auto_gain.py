"""Time `method=auto` and fixed methods to the stock job's loss, in real runs on emulated links.

    python -m benchmarks.auto_gain TEXT --output_dir runs/auto_gain

The job is auto_job.py: half of pythia-14m with a cut vocabulary on TEXT, a plain text, with all weights or
with LoRA. A cell is one such job on a number of machines, with a link that gives it a sending time. Each cell
writes a JSON file after every run, with what the run has printed. The table at the end covers all cells in
--output_dir. Needs root and iproute2.

The target is the stock job's validation loss after --steps steps. Every run is a whole train(), with a linear
schedule of its own length, and is evaluated only afterwards. A method that misses or beats the target runs
again with more or fewer steps, and its time is interpolated between the runs on both sides. A rival is
stopped once it is clearly slower than the best method so far. A rival is `stock`, `gossip` or a format.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import math
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib import import_module
from itertools import product
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, NamedTuple

import torch
from transformers import logging

from benchmarks.auto_job import HELD_OUT
from benchmarks.small_tasks import add_adapter, load_causal_task
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.hook.restart import build_reexec_arguments
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import NamespaceHosts, check_namespace_requirements
from hf_decentral.utils.files import write_json

JOB = Path(__file__).resolve().with_name("auto_job.py")
MODEL = "EleutherAI/pythia-14m"
LAYERS = 3
AUTO, STOCK, GOSSIP = "auto", "stock", "gossip"
BATCH = 8  # blocks on all machines
RANKS = {"all": 0, "lora": 32}
RATES = {"all": 1e-3, "lora": 4e-3}  # the best that were tried for the stock job
# The fixed methods that can win from each sending time on, the likely winner first.
RIVALS = {
    "all": {0: [STOCK, GOSSIP], 1: ["split", "int4", GOSSIP], 15: ["subbit(32)", "split", GOSSIP],
            80: [GOSSIP, "subbit(32)"]},
    "lora": {0: [STOCK, GOSSIP], 1: ["subbit-idle", "int4", GOSSIP], 15: ["subbit-idle", "subbit", GOSSIP],
             80: [GOSSIP, "subbit"]},
}  # fmt: skip
SAME_LOSS = 0.04  # doublings of the steps; a run that is so near the target counts as it is
OVERSHOOT = 1.5  # on the estimated change of the steps, so that the next run ends on the target's other side
MAX_RUNS = 3
MAX_STEP_RATIO = 4
PATIENCE = 1.25  # times the best time, since a longer run may end below the target
PRELOADED = "torch._dynamo", "torch.distributed.fsdp", "hf_decentral.script_patches.patches"

Run = dict[str, Any]  # the result of auto_job.py with its steps and output; a stopped run has no loss


class Cell(NamedTuple):
    """One job on one cluster."""

    weights: str
    machines: int
    sending_time: float

    @property
    def name(self) -> str:
        return f"{self.weights}_{self.machines}_{self.sending_time:g}"


class Target(NamedTuple):
    """The stock job's steps and loss, and what half the steps add to that loss."""

    steps: int
    loss: float
    gap: float


# ---- One run ----


def make_settings(method: str) -> dict[str, str]:
    """Return the variables with which a user asks for a method."""
    if method == STOCK:
        return {}
    if method in (AUTO, GOSSIP):
        return {"DECENTRAL_METHOD": method}
    return {"DECENTRAL_TOPOLOGY": "allreduce", "DECENTRAL_AVERAGING": method}


def run_worker(script: Path, job: Path, rank: int, namespace: str, variables: dict[str, str]) -> None:
    """Run the job in a forked process, as a launcher's worker would, but without the time for imports."""
    log = os.open(job.with_name(f"{rank}.txt"), os.O_WRONLY | os.O_CREAT)
    os.dup2(log, sys.stdout.fileno())
    os.dup2(log, sys.stderr.fileno())
    if namespace and ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0):
        raise OSError(f"cannot enter the network namespace {namespace}")
    os.environ.update(variables)
    sys.argv = [str(script), str(job)]
    if arguments := build_reexec_arguments(sys.argv):  # the start-up hook's decision
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__")
    else:
        runpy.run_path(sys.argv[0], run_name="__main__")


def run_job(job: dict[str, Any], method: str, hosts: NamespaceHosts | None = None) -> Run:
    """Run the job with one worker on each host, or without hosts in one process."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_json(folder / "job.json", job)
        workers = []
        for rank in range(hosts.hosts if hosts else 1):
            variables = make_settings(method)
            namespace = ""
            if hosts:
                variables |= hosts.rendezvous_env_vars
                variables |= {"WORLD_SIZE": str(hosts.hosts), "RANK": str(rank), "GROUP_RANK": str(rank)}
                variables |= {"LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0", "OMP_NUM_THREADS": "1"}
                namespace = hosts.wrap_command(rank, [])[-1]
            arguments = (JOB, folder / "job.json", rank, namespace, variables)
            workers.append(multiprocessing.get_context("fork").Process(target=run_worker, args=arguments))
            workers[-1].start()

        try:
            while running := [worker.sentinel for worker in workers if worker.is_alive()]:
                if any(worker.exitcode for worker in workers):
                    break
                wait(running)
            codes = [worker.exitcode for worker in workers]
        finally:
            for worker in workers:
                worker.kill()
                worker.join()

        outputs = [(folder / f"{rank}.txt").read_text("utf-8") for rank in range(len(workers))]
        run = {"steps": job["arguments"]["max_steps"], "output": outputs[0].splitlines()}
        if -signal.SIGALRM in codes:
            return run | {"seconds": job["limit"], "loss": None}
        for rank, code in enumerate(codes):
            if code:
                print(outputs[rank], flush=True)
                raise LaunchError(
                    f"worker {rank} ended with code {code} under {method}",
                    "expected exit code 0",
                    "fix the error above",
                )
        return run | json.loads((folder / "result.json").read_bytes())


def make_job(options: argparse.Namespace, weights: str, machines: int, steps: int) -> dict[str, Any]:
    arguments = {
        "max_steps": steps,
        "learning_rate": RATES[weights],
        "per_device_train_batch_size": BATCH // machines,
        "seed": options.seed,
    }
    return {
        "folder": str(options.output_dir / "model"),
        "rank": RANKS[weights],
        "arguments": arguments,
        "pass_seconds": options.pass_seconds if machines > 1 else 0.0,
        "limit": 0.0,
    }


# ---- The time to the target ----


def find_time_to_loss(train: Callable[[int], Run], target: Target, best: float) -> tuple[float, float] | None:
    """Return the seconds and steps in which a method reaches the target; None if it cannot beat ``best``."""
    above: Run = {}
    below: Run = {}
    steps = target.steps
    for _ in range(MAX_RUNS):
        run = train(steps)
        if run["loss"] is None:
            break
        doublings = (run["loss"] - target.loss) / target.gap
        if abs(doublings) <= SAME_LOSS:
            return run["seconds"], steps
        if doublings > 0:
            above = run
        else:
            below = run
        if above and below:
            share = (above["loss"] - target.loss) / (above["loss"] - below["loss"])
            seconds = above["seconds"] * (below["seconds"] / above["seconds"]) ** share
            return seconds, above["steps"] * (below["steps"] / above["steps"]) ** share
        if above and (run["seconds"] > best or steps == MAX_STEP_RATIO * target.steps):
            break
        steps = min(round(steps * 2 ** (OVERSHOOT * doublings)), MAX_STEP_RATIO * target.steps)
    return (below["seconds"], below["steps"]) if below else None


def find_target(options: argparse.Namespace, weights: str) -> Target:
    """Run the stock job in one process, whose loss is that of any number of machines."""
    full = run_job(make_job(options, weights, 1, options.steps), STOCK)
    half = run_job(make_job(options, weights, 1, options.steps // 2), STOCK)
    return Target(options.steps, full["loss"], half["loss"] - full["loss"])


def measure_cell(
    options: argparse.Namespace, targets: dict[str, Target], parameters: dict[str, int], cell: Cell
) -> None:
    """Find each method's time to the target, and store every run at once."""
    target = targets[cell.weights]
    bandwidth = round(32 * parameters[cell.weights] / (cell.sending_time * options.pass_seconds))
    rivals = RIVALS[cell.weights]
    methods = options.methods or [AUTO, *rivals[max(key for key in rivals if key <= cell.sending_time)]]
    record = cell._asdict() | {"bandwidth": bandwidth, "target": target._asdict()}
    record |= {"runs": [], "to_loss": {}, "failures": {}}
    path = options.output_dir / f"{cell.name}.json"

    def train(method: str, best: float, steps: int) -> Run:
        job = make_job(options, cell.weights, cell.machines, steps)
        if best < math.inf:
            job["limit"] = PATIENCE * best
        with NamespaceHosts([f"{bandwidth / 1000}kbit"] * cell.machines, options.round_trip / 2) as hosts:
            hosts.reduce_cpu_cost()
            run = run_job(job, method, hosts)
        record["runs"].append({"method": method, "load": os.getloadavg()[0], **run})
        write_json(path, record)
        loss = "stopped" if run["loss"] is None else f"loss {run['loss'] - target.loss:+.4f} from the target"
        print(f"{cell.name}, {method}: {steps} steps in {run['seconds']:.1f} s, {loss}", flush=True)
        return run

    for method in methods:
        times = [found[0] for found in record["to_loss"].values() if found]
        best = math.inf if method == AUTO else min(times, default=math.inf)
        try:
            record["to_loss"][method] = find_time_to_loss(partial(train, method, best), target, best)
        except LaunchError as error:  # the other methods and cells are still worth their time
            record["failures"][method] = str(error)
            print(f"{cell.name}: {error}", flush=True)
        except (KeyboardInterrupt, SystemExit):
            os._exit(1)  # or the pool would begin its next cell
        write_json(path, record)


# ---- The table ----


def format_row(record: dict[str, Any]) -> str:
    """Return a cell's line of the table."""
    rivals = dict(record["to_loss"])
    auto = rivals.pop(AUTO, None)
    times = [f"{name} {found[0]:.0f}" if found else f"{name} slower" for name, found in rivals.items()]
    times += [f"{name} failed" for name in record["failures"]]
    columns = [record["weights"], str(record["machines"]), f"{record['sending_time']:g}"]
    columns += [f"{record['bandwidth'] / 1e6:.4g}", ", ".join(times)]
    if auto:
        seconds, steps = auto
        run = next(run for run in record["runs"] if run["method"] == AUTO)
        choice = run["choice"]
        best = min((found[0] for found in rivals.values() if found), default=None)
        without_rival = "below 1" if rivals else ""
        columns += [
            f"{seconds:.0f}",
            f"{seconds / best:.2f}" if best else without_rival,
            f"`{choice['averaging']}`",
            f"{run['step_seconds']:.2f} ({choice['step_seconds']:.2f})",
            f"{steps / record['target']['steps']:.2f} ({choice['step_ratio']:.2f})",
        ]
    elif AUTO in record["to_loss"]:
        columns.append("not reached")
    return f"| {' | '.join(columns)} |"


def print_table(folder: Path) -> None:
    records = [json.loads(path.read_bytes()) for path in folder.glob("*.json")]
    records.sort(key=lambda record: [record[field] for field in Cell._fields])
    print(
        "\n| Weights | Machines | Sending time | Mbit/s | Fixed methods, s | `auto`, s | Over the best fixed "
        "| Its choice | Step, s (predicted) | Step ratio (predicted) |"
    )
    print("|---" * 10 + "|")
    for record in records:
        print(format_row(record))


def write_task(options: argparse.Namespace) -> dict[str, int]:
    """Store the model and its shuffled blocks of tokens. Return the trained parameters of each job."""
    needed = HELD_OUT + MAX_STEP_RATIO * options.steps * BATCH
    task = load_causal_task(MODEL, options.text, needed, held_out=0, layers=LAYERS)
    blocks = task.rows["labels"]
    order = torch.randperm(len(blocks), generator=torch.Generator().manual_seed(0))
    task.model.save_pretrained(options.output_dir / "model")
    torch.save(blocks[order[:needed]], options.output_dir / "model/blocks.pt")
    parameters = {"all": task.model.num_parameters()}
    parameters["lora"] = add_adapter(task, RANKS["lora"]).model.num_parameters(only_trainable=True)
    return parameters


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("text", type=Path, help="a file of plain text")
    parser.add_argument("--output_dir", type=Path, default=Path("runs/auto_gain"))
    parser.add_argument("--weights", nargs="+", choices=RANKS, default=list(RANKS))
    parser.add_argument("--machines", nargs="+", type=int, choices=(2, 4, 8), default=[4, 2])
    parser.add_argument("--sending_times", nargs="+", type=float, default=[170, 30, 4, 0.05], help="in steps")
    parser.add_argument("--methods", nargs="+", help="default: auto, and the rivals that can win a cell")
    parser.add_argument("--steps", type=int, default=100, help="of the stock job")
    parser.add_argument("--pass_seconds", type=float, default=0.25, help="of a forward and a backward pass")
    parser.add_argument("--round_trip", type=float, default=0.0, help="in seconds")
    parser.add_argument("--seed", type=int, default=0, help="of the samples' order")
    parser.add_argument("--parallel", type=int, default=3, help="cells that share the cores")
    options = parser.parse_args()
    check_namespace_requirements()

    # A process with threads cannot be forked.
    torch.set_num_threads(1)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    logging.disable_progress_bar()
    parameters = write_task(options)
    for name in PRELOADED:
        import_module(name)
    gc.freeze()  # or each worker's first collection would copy all the modules' pages

    combinations = product(options.sending_times, options.weights, options.machines)
    cells = [Cell(weights, machines, sending_time) for sending_time, weights, machines in combinations]
    # Namespaces are named after their process, so each cell needs a process.
    with ProcessPoolExecutor(options.parallel, multiprocessing.get_context("fork")) as pool:
        found = pool.map(partial(find_target, options), options.weights)
        targets = dict(zip(options.weights, found, strict=True))
        print(targets, flush=True)
        list(pool.map(partial(measure_cell, options, targets, parameters), cells))
    print_table(options.output_dir)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()
