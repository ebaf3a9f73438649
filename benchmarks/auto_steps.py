"""Time `method=auto` against the fixed methods that it may take, on real models and emulated links.

    python -m benchmarks.auto_steps --models gpt2 bert --links 100mbit 1gbit
    python -m benchmarks.auto_steps --models bert --links 100mbit --then 1gbit
    python -m benchmarks.auto_steps --models bert --links 300mbit --one_machine 3

The job is auto_steps_job.py, on two nodes of one core each. Once `auto` has chosen, its next 20 steps show if
it has printed the right time. Then each rival is started beside it. The two take turns in blocks of steps, so
that the cores' drift cancels. A rival is left out if its bytes or the computing alone take longer than `auto`
to the same loss. A time to a loss is a measured step multiplied by the package's step ratio.

Each result is added to --output as a line of JSON. Needs root and iproute2.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import multiprocessing
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from itertools import count, product
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from huggingface_hub import constants, hf_hub_download

from benchmarks import auto_steps_job
from benchmarks.auto_gain import AUTO, PRELOADED, make_settings, run_worker
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import (
    DEVICE,
    QUEUE_SECONDS,
    NamespaceHosts,
    check_namespace_requirements,
    make_rate_limit_command,
)
from hf_decentral.utils.files import write_json

STOCK = ["allreduce", "plain"]
CHECKED_STEPS = 20
STEPS_AFTER_CHANGE = 100
BLOCK = 4  # timed steps, after one that refills the link; even, for the two rounds of aer
CLOSE = 1.15  # a rival within this factor gets further blocks
MAX_BLOCKS = 2


class Job:
    """A running job, which trains only when it is asked to.

    Attributes:
        steps: what the job has recorded of each step so far.
    """

    def __init__(self, folder: Path, workers: list[Any]) -> None:
        self._folder = folder
        self._workers = workers
        self.steps: list[dict[str, Any]] = []

    def train(self, steps: int) -> list[float]:
        """Let it train so many steps, and on until ``auto`` has chosen. Return the last ones' seconds."""
        last = len(self.steps) + steps
        write_json(self._folder / "turn.json", {"last_step": last})
        while len(self.steps) < last or not self.steps[-1]["may_pause"]:
            if not all(worker.is_alive() for worker in self._workers):
                print(self.read_output())
                raise LaunchError("a worker has ended", "expected it to train", "fix the error above")
            time.sleep(0.2)
            self.steps = list(map(json.loads, (self._folder / "steps.jsonl").read_text().split("\n")[:-1]))
        return [step["seconds"] for step in self.steps[-steps:]]

    def time_block(self) -> float:
        return fmean(self.train(1 + BLOCK)[1:])

    def read_output(self) -> str:
        return "".join(path.read_text("utf-8") for path in sorted(self._folder.glob("*.txt")))


class Cluster:
    """Two nodes, or the processes of one machine, on which jobs of one model take turns."""

    def __init__(self, hosts: NamespaceHosts, model: str, options: argparse.Namespace) -> None:
        self._hosts = hosts
        self._processes = options.one_machine or 1
        self._job = {"model": model, "tokens": options.tokens}
        self._ports = count(29500)

    def set_link(self, rate: str) -> None:
        device = DEVICE if self._hosts.hosts > 1 else "lo"
        for host in range(self._hosts.hosts):
            packets = ("ip", "link", "set", "lo", "mtu", "9000")  # so that they fit the token bucket
            for command in (packets, make_rate_limit_command(device, rate, QUEUE_SECONDS)):
                subprocess.run(self._hosts.wrap_command(host, command), check=True)

    @contextmanager
    def start(self, settings: dict[str, str]) -> Iterator[Job]:
        """Start a job with these variables, and kill it at the end."""
        world = self._hosts.hosts * self._processes
        shared = self._hosts.rendezvous_env_vars | settings
        shared |= {"MASTER_PORT": next(self._ports), "WORLD_SIZE": world, "LOCAL_WORLD_SIZE": self._processes}
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            write_json(folder / "job.json", self._job)
            (folder / "steps.jsonl").touch()
            workers = []
            try:
                for rank in range(world):
                    host, local_rank = divmod(rank, self._processes)
                    own = shared | {"RANK": rank, "GROUP_RANK": host, "LOCAL_RANK": local_rank}
                    variables = {key: str(value) for key, value in own.items()} | {"OMP_NUM_THREADS": "1"}
                    namespace = self._hosts.wrap_command(host, [])[-1]
                    arguments = (
                        Path(auto_steps_job.__file__),
                        folder / "job.json",
                        rank,
                        namespace,
                        variables,
                    )
                    worker = multiprocessing.get_context("fork").Process(target=run_worker, args=arguments)
                    worker.start()
                    workers.append(worker)
                yield Job(folder, workers)
            finally:
                for worker in workers:
                    worker.kill()
                    worker.join()


def compare_steps(auto: Job, rival: Job, step_ratios: float) -> float:
    """Return ``auto``'s step over a rival's. Each block of the rival lies between two of ``auto``."""
    before = auto.time_block()
    ratios: list[float] = []
    while len(ratios) < MAX_BLOCKS:
        seconds = rival.time_block()
        after = auto.time_block()
        ratios.append(fmean([before, after]) / seconds)
        before = after
        if median(ratios) * step_ratios < 1 / CLOSE:
            break
    return median(ratios)


def time_rivals(cluster: Cluster, auto: Job, bandwidth: float, names: list[str]) -> dict[str, Any]:
    """Return ``auto``'s step and time to a loss over those of each rival that might beat it."""
    choice = auto.steps[-1]["choice"]
    to_loss = fmean(step["seconds"] for step in auto.steps[-CHECKED_STEPS:]) * choice["step_ratio"]
    candidates = auto.steps[-1]["candidates"]
    results = {}
    for own in candidates or [{"method": STOCK, "sent_bytes": 0, "step_ratio": 1, "warm_up": 1}]:
        topology, averaging = own["method"]
        name = "stock" if own["method"] == STOCK else f"{topology}+{averaging}"
        is_chosen = own["method"] == [choice["topology"], choice["averaging"]] and name != "stock"
        shortest = max(auto.steps[-1]["compute"], 8 * own["sent_bytes"] / bandwidth)
        is_ruled_out = shortest * own["step_ratio"] > to_loss
        if is_chosen or is_ruled_out or (names and not any(part in name for part in names)):
            continue
        settings = {"DECENTRAL_TOPOLOGY": topology, "DECENTRAL_AVERAGING": averaging}
        with cluster.start({} if name == "stock" else settings) as rival:
            rival.train(own["warm_up"])
            step_ratios = choice["step_ratio"] / own["step_ratio"]
            over_step = compare_steps(auto, rival, step_ratios)
        results[name] = {"step": round(over_step, 3), "time_to_loss": round(over_step * step_ratios, 3)}
        print(f"  over {name}: {results[name]}", flush=True)
    return results


def follow_link(cluster: Cluster, auto: Job, rate: str) -> dict[str, Any]:
    """Change the link, and compare the run with one that begins on the new link."""
    cluster.set_link(rate)
    auto.train(STEPS_AFTER_CHANGE)
    with cluster.start(make_settings(AUTO)) as fresh:
        fresh.train(1)
        choices = {"changed_to": auto.steps[-1]["choice"], "fresh_choice": fresh.steps[-1]["choice"]}
        return {"then": rate, "over_fresh_step": compare_steps(auto, fresh, math.inf), **choices}


def measure(model: str, rate: str, options: argparse.Namespace) -> dict[str, Any]:
    """Run ``auto`` and its rivals on one model and link."""
    with NamespaceHosts(["100gbit"] * (1 if options.one_machine else 2)) as hosts:
        hosts.reduce_cpu_cost()
        cluster = Cluster(hosts, model, options)
        cluster.set_link(rate)
        with cluster.start(make_settings(AUTO)) as auto:
            auto.train(1)
            choice = auto.steps[-1]["choice"]
            trial = [(step["method"], round(step["seconds"], 2)) for step in auto.steps]
            checked = auto.train(CHECKED_STEPS)
            seconds = fmean(checked)
            result = {"model": model, "link": rate, "choice": choice, "trial": trial, "step_seconds": seconds}
            result["printed_over_next"] = choice["step_seconds"] / seconds
            # A control: no forecast can be closer than one half of these steps is to the other.
            result["drift"] = fmean(checked[: CHECKED_STEPS // 2]) / fmean(checked[CHECKED_STEPS // 2 :])
            # The first step is slow under any method.
            result["trial_cost_steps"] = sum(own / seconds - 1 for _, own in trial[1:])
            print(result, flush=True)
            if options.then:
                result |= follow_link(cluster, auto, options.then)
            else:
                result["over"] = time_rivals(cluster, auto, parse_bit_rate(rate) or math.inf, options.rivals)
            result["output"] = [line for line in auto.read_output().splitlines() if "hf-decentral" in line]
    return result


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=auto_steps_job.MODELS, default=auto_steps_job.MODELS)
    parser.add_argument("--links", nargs="+", default=["100mbit", "1gbit"])
    parser.add_argument("--tokens", type=int, default=64, help="of a process in a step")
    parser.add_argument(
        "--rivals", nargs="+", help="only those with these in their names, such as stock, aer, int4"
    )
    parser.add_argument("--then", help="the bandwidth to which the link changes after auto has chosen")
    parser.add_argument("--one_machine", type=int, metavar="PROCESSES", help="with the link on loopback")
    parser.add_argument("--output", type=Path, default=Path("runs/auto_steps.jsonl"))
    options = parser.parse_args()
    check_namespace_requirements()
    options.output.parent.mkdir(parents=True, exist_ok=True)

    for model, file in product(options.models, ("config.json", "model.safetensors")):
        hf_hub_download(auto_steps_job.MODELS[model][1], file)
    constants.HF_HUB_OFFLINE = True  # the emulated hosts reach no hub, and would retry for a minute

    torch.set_num_threads(1)  # a process with threads cannot be forked
    for name in PRELOADED:
        import_module(name)
    gc.freeze()
    for model, rate in product(options.models, options.links):
        result = measure(model, rate, options)
        print(*result["output"], sep="\n", flush=True)
        with options.output.open("a", encoding="utf-8") as file:
            print(json.dumps(result), file=file)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()
