"""Collect what a streamed run costs beyond its step time, for its gain over one machine and its advice."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.stream import estimate_catch_up_seconds
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.sync.chooser.step_ratios import estimate_stream_ratio


@dataclass(frozen=True)
class StreamCosts:
    """The costs of a run's streamed gossip. It keeps no model alive.

    Attributes:
        waited_seconds: how long a mean step has waited for the other machines' fragments.
    """

    job: Job
    period: int
    waited_seconds: float = 0.0

    @property
    def catch_up_seconds(self) -> float:
        """Each step's share of the expected wait at the end of the run."""
        return estimate_catch_up_seconds(derive_conditions(self.job), self.job.steps)

    def explain_further_steps(self) -> str:
        """Return the advice for a run whose steps are fast enough, but too many."""
        in_long_run = estimate_stream_ratio(self.job.training._replace(steps=0), self.period)
        if estimate_stream_ratio(self.job.training, self.period) <= in_long_run:
            return ""
        return (
            "the further steps take most of the gain; "
            f"the link carries one bit of each weight in {self.period} steps, so a longer job gains more"
        )
