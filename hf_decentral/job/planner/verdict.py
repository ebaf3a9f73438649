"""Compare a plan with the best stock choice, the fastest setup without this package, and say what to do."""

from __future__ import annotations

from dataclasses import dataclass, replace

from hf_decentral.job.config.strategy import ALLREDUCE, AUTO
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.candidates import CandidateStrategy
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.launch_file import format_setting_lines
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.plan_report import (
    format_milliseconds,
    name_one_machine,
    predict_one_machine_seconds,
)
from hf_decentral.job.planner.planning import (
    PlannerResult,
    Recommendation,
    name_method_in_advice,
    pick_best_prediction,
)
from hf_decentral.job.planner.predict import Prediction, predict_step_time, shift_profile_by_uncertainty
from hf_decentral.job.planner.ranking import TIE_RATIO
from hf_decentral.sync.codecs.gradients.formats import PLAIN

ASSUMED_STEPS = 10_000
"""The run's length if none is given."""


@dataclass(frozen=True)
class StockChoice:
    """A way to train without this package, and the seconds of its step for the same global batch.

    Attributes:
        advice: the words that open the verdict if this choice wins.
    """

    name: str
    step_seconds: float
    advice: str = "Change nothing"


def list_stock_choices(job: Job) -> list[StockChoice]:
    """Return the ways to train a job without this package, the fastest first."""
    is_hybrid = job.is_sharded and job.machines > 1
    library = "FSDP or ZeRO" if job.is_sharded else "DDP"
    spread = "FSDP's hybrid sharding" if is_hybrid else library
    where = f"on {job.machines} machines" if job.machines > 1 else "on one machine"
    replicas = job.merge_nodes() if is_hybrid else job
    plain = predict_step_time(replicas, CandidateStrategy(ALLREDUCE, PLAIN))
    choices = [StockChoice(f"{spread} {where}", plain)]
    if job.workers > 1 and (is_hybrid or not job.is_sharded):
        halved = predict_step_time(replicas, CandidateStrategy(ALLREDUCE, "bf16"))
        advice = "Change nothing"
        if TIE_RATIO * halved < plain:
            advice += ", except to send gradients in bf16"
        if halved < plain:
            choices.append(StockChoice(f"{spread} with bf16 gradients {where}", halved, advice))
    if job.machines > 1:
        machine = name_one_machine(job)
        name = f"{library} on {machine}" if job.is_sharded else f"{machine} alone"
        advice = f"Change nothing, and stay on {machine}"
        choices.append(StockChoice(name, predict_one_machine_seconds(job), advice))
    return sorted(choices, key=lambda choice: choice.step_seconds)


@dataclass(frozen=True)
class Verdict:
    """A plan's recommendation beside the stock choices.

    Attributes:
        job: as it is given, with equal shares. Its ``steps`` are 0 if the plan assumes :data:`ASSUMED_STEPS`.
        stock: the result of :func:`list_stock_choices`.
    """

    job: Job
    plan: PlannerResult
    stock: list[StockChoice]

    @property
    def speedup(self) -> float:
        """How many times as fast as the best stock choice the recommendation reaches the same loss."""
        return self.compute_speedup(self.plan.recommended_row)

    @property
    def is_worthwhile(self) -> bool:
        """Whether the recommendation is clearly faster than the best stock choice."""
        return round(self.speedup, 2) >= TIE_RATIO  # as it is printed

    @property
    def advice(self) -> Recommendation:
        """The recommendation, with the verdict as its reason."""
        return replace(self.plan.recommendation, why=self.summarize())

    def compute_speedup(self, row: Prediction) -> float:
        """Return how many times as fast as the best stock choice a row reaches the same loss."""
        return self.stock[0].step_seconds / row.loss_adjusted_step_seconds

    def summarize(self) -> str:
        """Return the verdict in one sentence."""
        if self.job.workers == 1:
            return "Change nothing: one worker has nobody to average with."
        method = self.plan.recommendation.method
        name = name_method_in_advice(self.plan.recommended_row)
        gain = self._describe_gain()
        if self.is_worthwhile and method:
            return f"With decentral_method: {method}, this job will use {name}, and reach {gain}."
        if self.is_worthwhile:
            return f"With {name}, this job will reach {gain}."
        if method:
            return f"{self.stock[0].advice}: decentral_method: {method} would use {name}, and reach {gain}."
        return f"{self.stock[0].advice}: {name} would reach {gain}."

    def describe(self, balanced: ClusterProfile) -> list[str]:
        """Return the lines that open a plan: the verdict, what to add, and the step times behind it."""
        row = self.plan.recommended_row
        if self.job.workers == 1:
            return [self.summarize()]
        stock = ["stock choices, with a step's time for the same global batch:"]
        stock += [f"  {each.name}: {format_milliseconds(each.step_seconds)} ms" for each in self.stock]
        cost = f"{name_method_in_advice(row)}, with {format_milliseconds(row.step_seconds)} ms a step"
        if row.steps_to_same_loss != 1:
            cost += f" and {row.steps_to_same_loss:.3g} times as many steps"
            if row.is_ratio_assumed:
                cost += " (assumed)"
        if not self.is_worthwhile:
            return [self.summarize(), *self._explain_faster_row(), "", f"with this package: {cost}", *stock]
        flag = ""
        if row.ddp_bucket_mb is not None:
            flag = f", and give your script --ddp_bucket_cap_mb {row.ddp_bucket_mb}"
        return [
            f"{self.summarize()} Add these lines to each machine's accelerate config{flag}:",
            "",
            "mpirun_config:",
            *format_setting_lines(balanced, self.advice),
            "",
            f"recommended: {cost}{self._describe_risk()}",
            *stock,
        ]

    def _explain_faster_row(self) -> list[str]:
        """Return why the advice passes over the table's fastest method, if that beats the stock choices."""
        row = pick_best_prediction(self.plan.rows)
        speedup = self.compute_speedup(row)
        method = self.plan.recommendation.method
        if not method or round(speedup, 2) < TIE_RATIO:
            return []
        if row.topology == ALLREDUCE:
            reason = "prefers a more exact format unless the gain is larger, and skips untested ones"
        elif method == AUTO:
            reason = "gossips with your own optimizer, and only if the run's timed steps show a gain"
        else:
            reason = "never gossips"
        name = name_method_in_advice(row)
        return ["", f"The table has {name} at {speedup:.2f} times as fast. But {method} {reason}."]

    def _describe_gain(self) -> str:
        steps = self.job.steps
        length = f"for a job of {steps:,} steps" if steps else f"assuming {ASSUMED_STEPS:,} steps"
        if not find_rank(self.job):
            length += " of fine-tuning" if self.job.is_fine_tuning else " of pre-training"
        gain = f"the same loss {self.speedup:.2f} times as fast"
        return f"{gain} as the best stock choice ({self.stock[0].name}), {length}"

    def _describe_risk(self) -> str:
        """Return a warning if the stock job wins at either end of the figures' uncertainty."""
        row = self.plan.recommended_row
        shifted = (Job.from_profile(shift_profile_by_uncertainty(self.job, sign, sign)) for sign in (-1, 1))
        low, high = (list_stock_choices(job)[0].step_seconds for job in shifted)
        percent = round(100 * (1 - min(low / row.low, high / row.high) / row.steps_to_same_loss))
        if percent <= 0:
            return ""
        return f". Within these figures' uncertainty it may lose {percent} %, so calibrate"
