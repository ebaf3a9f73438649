"""A deadline on the compute time of a step, as in QuanTimed-DSGD (arXiv 1907.10595).

A slow worker steps with the mean gradient of the ``floor(batch * deadline / its time)`` samples that it has
finished, or with 0. A fast one takes no more than its batch. The training loss and the check for NaN use the
whole batch.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass

import numpy as np

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner.cluster import Cluster, Vector
from hf_decentral.tools.simulator.results import SimulationSettings


@dataclass(frozen=True)
class DeadlineCluster(Cluster):
    """A timing model of a cluster in which each worker's gradient computation is cut off after ``deadline``
    seconds per step, so slow workers use only part of their batch.
    """

    deadline: float = math.inf

    def draw_compute_seconds(self, workers: int, step: int, seed: int = 0) -> Vector:
        """Return each worker's compute time, at most the deadline."""
        return np.minimum(super().draw_compute_seconds(workers, step, seed), self.deadline)

    def draw_step_seconds(self, workers: int, steps: int, seed: int = 0) -> Vector:
        """Return each worker's compute time in each step, at most the deadline."""
        return np.minimum(super().draw_step_seconds(workers, steps, seed), self.deadline)

    def count_finished_samples(self, settings: SimulationSettings, step: int) -> list[int]:
        """Return how many samples of its batch each worker finishes before the deadline."""
        shares = np.minimum(
            1, self.deadline / super().draw_compute_seconds(settings.workers, step, settings.seed)
        )
        return [int(share * settings.batch + 1e-9) for share in shares]  # 0.1 / 0.3 of 3 samples is one


def apply_compute_deadline(
    cluster: Cluster | None, deadline: float | None, setup: SimulationSettings
) -> Cluster | None:
    """Return the cluster with each step's compute time capped at ``deadline`` seconds.

    If ``deadline`` is None, an algorithm that needs one gets the mean compute time, and any other runs
    uncapped. Raise SettingsError if a deadline cannot apply to this run.
    """
    if deadline is None:
        if cluster is None or not setup.algorithm.deadline:
            return cluster
        deadline = cluster.distribution.mean
    if setup.algorithm.alone:
        raise out_of_range_error(
            "deadline", deadline, f"none: {setup.algorithm} has no global step", "omit it"
        )
    if cluster is None:
        raise out_of_range_error(
            "deadline", deadline, "compute times as well", "give --compute, or a Cluster"
        )
    sample = (
        cluster.distribution.mean * min(cluster.slow.get(w, 1.0) for w in range(setup.workers)) / setup.batch
    )
    if not sample <= deadline < math.inf:
        expected = f"at least {sample:.3g} seconds, the fastest worker's mean time for one sample"
        raise out_of_range_error(
            "deadline", deadline, expected, f"give deadline={max(cluster.distribution.mean, 2 * sample):.3g}"
        )
    return DeadlineCluster(**asdict(cluster), deadline=deadline)
