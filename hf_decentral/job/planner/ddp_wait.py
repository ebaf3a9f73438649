"""Predict how long plain DDP waits for its link, as ``hf-decentral plan`` does.

The verdicts of ``reproduce`` and ``demo``, and a run's closing report, take their figures from here.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.assumed import NominalClusterSpec, build_nominal_cluster_profile
from hf_decentral.job.planner.candidates import CandidateStrategy
from hf_decentral.job.planner.predict import predict_step_time
from hf_decentral.job.planner.units import serialize_rate
from hf_decentral.sync.codecs.gradients.formats import PLAIN

# Bandwidths with two significant digits, from 1 Mbit/s to 990 Gbit/s.
_ROUND_BANDWIDTHS = [digits * 10.0**exponent for exponent in range(5, 11) for digits in range(10, 100)]


@dataclass(frozen=True)
class DdpJob:
    """A DDP job with one worker on each machine, as the flags of ``hf-decentral plan`` describe it.

    Attributes:
        compute_seconds: one worker's step without communication (``--step-seconds``).
        step_cv: the relative spread of that time (``--step-cv``); None: the planner's default.
    """

    parameter_bytes: float
    machines: int
    compute_seconds: float
    step_cv: float | None = None

    def predict_step_seconds(self, bits_per_second: float) -> float:
        """Return the time of a step on links of this bandwidth."""
        figures = NominalClusterSpec(
            parameter_bytes=self.parameter_bytes,
            hosts=self.machines,
            link=serialize_rate(bits_per_second),
            step_seconds=self.compute_seconds,
            step_cv=self.step_cv,
        )
        return predict_step_time(build_nominal_cluster_profile(figures), CandidateStrategy(ALLREDUCE, PLAIN))

    def predict_wait_share(self, bits_per_second: float) -> float:
        """Return the share of a step in which a worker does not compute."""
        return 1 - self.compute_seconds / self.predict_step_seconds(bits_per_second)

    def find_bandwidth(self, wait_share: float) -> float:
        """Return the round bandwidth, in bits per second, whose predicted wait is nearest to this share."""
        first_shorter = bisect_left(
            _ROUND_BANDWIDTHS, True, key=lambda bandwidth: self.predict_wait_share(bandwidth) <= wait_share
        )
        neighbours = _ROUND_BANDWIDTHS[max(0, first_shorter - 1) : first_shorter + 1]
        return min(neighbours, key=lambda bandwidth: abs(self.predict_wait_share(bandwidth) - wait_share))
