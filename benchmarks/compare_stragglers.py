"""Compare asynchronous methods with All-Reduce by simulated time to a loss, with one slow worker.

    HF_DECENTRAL_MNIST=mnist.npz python benchmarks/compare_stragglers.py

Every cell gets the same search over learning rate and momentum, and is then measured on other seeds.
Periods and server arguments are not tuned. The task is short and communication is nearly free, so local steps
gain nothing; and the shards are random, so the slow worker's data is hardly missed.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from itertools import product
from statistics import median

from hf_decentral.errors import DecentralizedError, exit_without_traceback
from hf_decentral.job.planner import Cluster
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import problems
from hf_decentral.tools.simulator.asynchronous import AsyncSimulation
from hf_decentral.tools.simulator.deadline import apply_compute_deadline
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.results import SimulationSettings

WORKERS, WIDTH, RECORD = 8, 32, 4
COMPUTE, DEADLINE = "gaussian(0.1, 0.01)", 0.11
TUNING_SEEDS, SEEDS = (0, 1), (2, 3, 4)
# Momentum, and lr / (1 - momentum). Likely winners come first, so that the others are cut short.
GRID = list(product((0.5, 0.0, 0.8), (0.4, 0.2, 0.8, 0.1, 1.6)))
METHODS = ["allreduce", "allreduce+deadline", *(name for name, row in algorithms.TABLE.items() if row.alone)]
build_problem = cache(problems.build)


def measure_time_to_loss(
    args: argparse.Namespace, method: str, slow: float, lr: float, momentum: float, seed: int, limit: float
) -> float:
    """Return when a run first reaches the loss; infinity if it does not within the steps or ``limit``."""
    problem = build_problem(args.problem, WIDTH, seed)
    # SGD with momentum is linear, so averaging all parameters after each step is All-Reduce exactly.
    name, topology = ("dpsgd", "complete") if method.startswith("allreduce") else (method, "ring")
    algorithm = replace(algorithms.build(name), lr=lr, settings={"momentum": momentum})
    setup = SimulationSettings(problem, algorithm, topology, WORKERS, problem.batch, seed)
    cluster = Cluster(COMPUTE, slow={0: slow}, link=args.link)
    if method.endswith("deadline"):
        cluster = apply_compute_deadline(cluster, DEADLINE, setup)
    run = (AsyncSimulation if algorithm.alone else LockstepSimulation)(setup, cluster=cluster)
    while run.done < args.steps and run.seconds < limit:
        try:
            run.step()
        except DecentralizedError:  # diverged
            break
        if (seed in SEEDS or run.done % RECORD == 0) and run.evaluate()[0] <= args.loss:
            return run.seconds
    return math.inf


def tune_and_measure(measure: Callable[[float, float, int, float], float]) -> str:
    """Pick the setting whose slower tuning seed is fastest, and return its times as a table cell."""
    best, chosen = math.inf, None
    for momentum, rate in GRID:
        setting, worst = (rate * (1 - momentum), momentum), 0.0
        for seed in TUNING_SEEDS:
            if worst < best:
                worst = max(worst, measure(*setting, seed, best))
        if worst < best:
            best, chosen = worst, setting
    if chosen is None:
        return "not reached"
    times = [measure(*chosen, seed, math.inf) for seed in SEEDS]
    return f"**{median(times):.1f}** ({min(times):.1f}-{max(times):.1f}); {chosen[0]:.2g}, {chosen[1]:g}"


def main(argv: list[str] | None = None) -> None:
    """Print a Markdown table: median seconds (range); learning rate, momentum."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--problem", default="mnist-mlp", choices=problems.names())
    parser.add_argument("--loss", type=float, default=0.4, help="the validation loss to reach")
    parser.add_argument("--steps", type=int, default=200, help="steps after which a run is given up")
    parser.add_argument("--slow", type=float, nargs="+", default=[1, 2, 10], help="factors for worker 0")
    parser.add_argument("--link", default="1gbit")
    parser.add_argument("--methods", nargs="+", default=METHODS, choices=METHODS)
    args = parser.parse_args(argv)
    for slow in args.slow:  # refuse bad values before any run
        Cluster(slow={0: slow}, link=args.link)
    print("| method |", " | ".join(f"{slow:g}x" for slow in args.slow), "|")
    print("| --- " * (1 + len(args.slow)) + "|")
    for method in args.methods:
        cells = [tune_and_measure(partial(measure_time_to_loss, args, method, slow)) for slow in args.slow]
        print(f"| `{method}` |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
