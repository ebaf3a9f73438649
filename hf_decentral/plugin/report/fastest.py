"""Estimate how long a run's fastest machine would take alone, and say which machines to leave out.

That machine is the planner's baseline too: the passes shrink with its speed, and the rest of a step stays.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.utils.launched import is_in_detached_run, is_under_our_launcher

WORTHWHILE = 1.2  # a smaller gain gets advice
NOTICEABLE = 1.1  # a smaller ratio of two times is called level
_WEAK = 2.0  # among many machines each adds little, so only one that is this much slower is pointed out
_WITHOUT_HOME = "hf-decentral launch --setup --processes 0 --ssh HOST ..."


def compute_pass_share(step: JobTimes, scale: float) -> float:
    """Return the passes' share of a step's computing alone, where they take ``scale`` > 1 times as long."""
    alone = step.alone["computing"]
    return (alone - step.spent["computing"]) * scale / (scale - 1) / alone if alone > 0 else 1.0


@dataclass(frozen=True)
class Baselines:
    """The machines that a run is compared with: the one that reports, and the fastest.

    Attributes:
        speeds: each machine's rows in a unit of time, over all its workers.
        own: the machine that reports.
        pass_share: the passes' share of that machine's computing alone.
        saved_share: the part of those passes' time that less padding saves.
    """

    names: Mapping[int, str]
    speeds: Mapping[int, float]
    own: int = 0
    pass_share: float = 1.0
    saved_share: float = 0.0

    @property
    def own_name(self) -> str:
        """What the reader calls the machine that reports."""
        return self.names[self.own] if is_in_detached_run() else "this machine"

    @property
    def faster_name(self) -> str:
        """The name of the fastest machine; empty unless it is noticeably faster than the one that reports."""
        return self.names[max(self.speeds, key=self.speeds.__getitem__)] if self._lead > 1 else ""

    @property
    def _lead(self) -> float:
        lead = max(self.speeds.values()) / self.speeds[self.own] if self.own in self.speeds else 1.0
        return lead if lead >= NOTICEABLE else 1.0

    def estimate_seconds_alone(self, times: JobTimes) -> float:
        """Return how long the fastest machine alone would take for a step or a job with these times."""
        passes = min(1.0, self.pass_share) * times.alone["computing"] + times.alone.get("evaluation", 0.0)
        return sum(times.alone.values()) - passes * (1 - 1 / self._lead)

    def compute_gain_over_fastest(self, times: JobTimes) -> float:
        """Return how many times as fast as the fastest machine alone the run is."""
        return self.estimate_seconds_alone(times) / sum(times.spent.values())

    def compute_padding_gain(self, times: JobTimes) -> float:
        """Return the factor of the run's gain that comes from less padding, and not from more machines."""
        alone = sum(times.alone.values())
        saved = self.saved_share * min(1.0, self.pass_share) * times.alone["computing"]
        return alone / (alone - saved) if saved > 0 else 1.0

    def advise_leaving_out(self, times: JobTimes, step_ratio: float) -> str:
        """Return the advice to train without the machine that reports; nothing if it is worth its place."""
        if not self.faster_name:
            return ""
        from_machines = self.compute_gain_over_fastest(times) / self.compute_padding_gain(times)
        gain = round(from_machines / step_ratio, 2)
        total = sum(self.speeds.values())
        whom = "it"
        if gain < WORTHWHILE and len(self.speeds) > 2:
            effect = "slow the job" if gain < 1 else "add little"
            finding = f"the machines beside {self.faster_name} {effect}"
            whom = "them"
        elif gain < 1:
            finding = f"{self.own_name} slows the job"
        elif gain < WORTHWHILE or (
            self._lead >= _WEAK and total < WORTHWHILE * (total - self.speeds[self.own])
        ):
            finding = f"{self.own_name} adds little"
        else:
            return ""
        advice = f"{finding}, so leave {whom} out"
        if is_in_detached_run():
            return f"{advice} of --ssh"
        return f"{advice}: {_WITHOUT_HOME}" if is_under_our_launcher() else advice
