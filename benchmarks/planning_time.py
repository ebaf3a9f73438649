"""Time the planning of a step of 512 instructions for 16 workers.

python -m benchmarks.planning_time
"""

from __future__ import annotations

import argparse
import time
from statistics import median

import numpy as np

from benchmarks.length_samples import PASS_OVERHEAD, SAMPLES_PER_STEP, draw_lengths
from hf_decentral.features.balance.lengths.costs import TokenCost
from hf_decentral.features.balance.lengths.plan import BatchLengths, plan_step

SAMPLES, WORKERS, STEPS = 512, 16, 50


def time_plan(size: int, is_measured: bool, seed: int) -> float:
    lengths = np.reshape(draw_lengths(SAMPLES // SAMPLES_PER_STEP, seed), (-1, size)).tolist()
    batches = [BatchLengths(size * max(batch), tuple(batch), pool=True) for batch in lengths]
    costs = {worker: TokenCost(1 + worker / WORKERS, PASS_OVERHEAD) for worker in range(WORKERS)}
    began = time.perf_counter()
    plan_step(batches, costs, is_measured)
    return time.perf_counter() - began


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    for size in (1, 2, 8, 32):
        measured, fixed = (median(time_plan(size, known, k) for k in range(STEPS)) for known in (True, False))
        print(f"micro-batches of {size}: {1000 * measured:.1f} ms; {1000 * fixed:.1f} ms with fixed speeds")


if __name__ == "__main__":
    main()
