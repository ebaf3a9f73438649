"""Decide whether a run's steps are shared by tokens, and keep the workers' plans equal.

All that workers tell each other is sent in the gather that each step has anyway::

    WATCHING -> the reports show text of unequal lengths?  BY_TOKENS
    BY_TOKENS -> the plans differ, or sharing by samples would be faster?  ENDED

A step is planned with the costs of the gather before, so its labels can be counted before its own.
"""

from __future__ import annotations

import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from statistics import fmean, median
from typing import NamedTuple

from hf_decentral.features.balance.lengths.costs import UNMEASURED, TokenCost, TokenCostModel
from hf_decentral.features.balance.lengths.inputs import PaddingRule, build_inputs, count_tokens, read_lengths
from hf_decentral.features.balance.lengths.plan import BatchLengths, Plan, plan_step, predict_step_seconds
from hf_decentral.features.balance.reader import GlobalBatch, GlobalBatchReader, Pass
from hf_decentral.features.balance.shares import (
    LossReduction,
    MicroBatchSplitLimits,
    Speeds,
    assign_rows_to_workers,
    list_whole_ranges,
)
from hf_decentral.sync.handlers.state import Shares
from hf_decentral.sync.handlers.tally import TokenTotals
from hf_decentral.utils.log import print_notice_once_per_terminal

_FEWEST_STEPS = 6
_RECENT_STEPS = 16
_TOLERATED_LOSS = 0.5  # steps, within the recent ones
_SLOWER = (
    "that is predicted to be faster. If loading all samples on each worker is slow, try more "
    "dataloader_num_workers; on unequal machines, try smaller micro-batches"
)


class Phase(IntEnum):
    """How steps are shared. It only rises, and workers that differ take the highest."""

    WATCHING = 0
    BY_TOKENS = 1
    ENDED = 2


class LengthReport(NamedTuple):
    """A worker's part of a step's gather.

    Attributes:
        is_ready: whether its inputs and its memory allow sharing by tokens; later, whether that still pays.
        can_trim: whether its model is known to ignore padding.
        shortest: the shortest sample that it has seen, and ``longest`` the longest with padding; or 0.
        tokens: the padded tokens of its passes.
        plan: a checksum of its plan.
    """

    phase: float
    is_ready: float
    can_trim: float
    shortest: float
    longest: float
    tokens: float
    plan: float
    seconds_per_token: float
    overhead: float


class _Outcome(NamedTuple):
    """A step's predicted seconds under both ways of sharing, and those spent loading the others' samples."""

    by_tokens: float
    by_samples: float
    loading: float


class TokenSharing:
    """Plans the steps of one run by tokens, and tells the report what they would cost on one worker.

    Args:
        find_rule: None if steps must be shared by samples. Costs are then learned only for the report.
        is_measured: False if the user has fixed the speeds, so that no plan may depend on a clock.

    Attributes:
        plan: that of the current step, or None if it is shared by samples.
    """

    def __init__(self, worker: int, find_rule: Callable[[], PaddingRule] | None, is_measured: bool) -> None:
        self._worker = worker
        self._find_rule = find_rule
        self._is_measured = is_measured
        self._rule = PaddingRule()
        self._is_slower = False
        self.phase = Phase.ENDED if find_rule is None else Phase.WATCHING
        self.model = TokenCostModel()
        self.plan: Plan | None = None
        self._costs: dict[int, TokenCost] = {}
        self._batches: list[BatchLengths] = []
        self._shortest = self._longest = 0
        self._have_lengths_differed = False
        self._outcomes: deque[_Outcome] = deque(maxlen=_RECENT_STEPS)
        self._tokens: deque[Counter[int]] = deque(maxlen=_RECENT_STEPS)

    @property
    def view(self) -> tuple[object, ...]:
        """What must be equal on all workers for their plans to be."""
        return int(self.phase), sorted(self._costs.items())

    def load_and_plan(
        self, reader: GlobalBatchReader, step: GlobalBatch, speeds: Speeds, limits: MicroBatchSplitLimits
    ) -> None:
        """Set :attr:`plan`, and add this worker's inputs to the step."""
        self.plan = None
        if limits.lockstep:
            self.phase = Phase.ENDED
        if self._find_rule and self.phase is not Phase.ENDED:
            self._rule = self._find_rule()
        if self.phase is not Phase.BY_TOKENS:
            return
        wholes = list_whole_ranges(step.micro_batch_sizes)
        reader.load_missing_row_ranges(step, wholes)
        self._batches = self._read_lengths(step, wholes, limits)
        if not self._batches:
            self._end("some micro-batches hold more than text")
            return
        has_costs = self._is_measured and self._costs.keys() == speeds.keys()
        costs = self._costs if has_costs else {k: TokenCost(1 / speed) for k, speed in speeds.items()}
        self.plan = plan_step(self._batches, costs, has_costs)
        collated = [step.loaded[whole] for whole in wholes]
        for group in self.plan[self._worker]:
            step.loaded[group] = build_inputs(group, collated, self._batches, self._rule)

    def _read_lengths(
        self, step: GlobalBatch, passes: Sequence[Pass], limits: MicroBatchSplitLimits
    ) -> list[BatchLengths]:
        """Return the lengths of loaded passes, or nothing unless all have some."""
        read = [read_lengths(step.loaded[part], part.size, self._rule, limits.reduction) for part in passes]
        return list(filter(None, read)) if all(read) else []

    def build_report(
        self, step: GlobalBatch, passes: Sequence[Pass], limits: MicroBatchSplitLimits, may_begin: bool
    ) -> LengthReport:
        """Return what the others need to know, once this worker's passes are loaded."""
        batches = self._batches if self.plan else self._read_lengths(step, passes, limits)
        for batch in batches:
            self._shortest = min(self._shortest or batch.padded_length, *batch.lengths)
            self._longest = max(self._longest, batch.padded_length)
        # Sharing by samples collates a part again, so it can split micro-batches that stay whole here.
        can_split = limits.reduction is not LossReduction.INDIVISIBLE and max(step.micro_batch_sizes) > 1
        is_coarser = can_split and not all(batch.is_divisible for batch in batches)
        can_begin = (
            may_begin and bool(batches) and (not is_coarser or (self._is_measured and len(passes) > 1))
        )
        is_ready = not self._is_slower if self.plan else can_begin
        tokens = sum(count_tokens(step.loaded[part]) for part in passes if not part.is_padding)
        cost = self.model.fit_cost() if self._have_lengths_differed else UNMEASURED
        checksum = zlib.crc32(repr(self.plan).encode())
        return LengthReport(
            self.phase, is_ready, self._rule.can_trim, self._shortest, self._longest, tokens, checksum, *cost
        )

    def adopt(self, reports: Mapping[int, LengthReport], has_same_view: bool, is_first_step: bool) -> bool:
        """Take over the live workers' reports, and return whether the step must be planned again."""
        every = reports.values()
        costs = {k: TokenCost(report.seconds_per_token, report.overhead) for k, report in reports.items()}
        self._costs = {} if UNMEASURED in costs.values() else costs
        shortest = min(report.shortest for report in every)
        longest = max(report.longest for report in every)
        self._have_lengths_differed = 0 < shortest < longest or self.plan is not None
        if self._have_lengths_differed and self._rule.obstacle:
            self._rule.announce_obstacle()
        is_ready = all(report.is_ready for report in every)
        if not has_same_view:
            self.phase = Phase(int(max(report.phase for report in every)))
        elif len({report.plan for report in every}) > 1:
            self._end("the workers see different lengths or layers, as with random cropping")
        elif self.plan and not is_ready:
            self._end(_SLOWER)
        elif self.phase is Phase.WATCHING and self._have_lengths_differed and is_ready:
            self.phase = Phase.BY_TOKENS
            # Unknown code first takes one step with equal shares, which shows if a pass communicates.
            return is_first_step and (not self._is_measured or all(report.can_trim for report in every))
        return self.plan is not None and self.phase is Phase.ENDED

    def _end(self, reason: str) -> None:
        self.phase = Phase.ENDED
        print_notice_once_per_terminal(
            f"balance: steps are shared by samples and not by tokens, because {reason}."
        )

    def record_step(
        self,
        shares: Shares,
        totals: TokenTotals,
        own: Sequence[int],
        reports: Mapping[int, LengthReport],
        batches: int,
    ) -> None:
        """Give the report the costs in tokens, if lengths differ.

        Args:
            own: the padded tokens of this worker's passes.
            reports: under gossip, most steps have only this worker's.
            batches: the number of the script's micro-batches in the step.
        """
        tokens = Counter({worker: int(report.tokens) for worker, report in reports.items()})
        if not (self._have_lengths_differed and all(own) and tokens.total()):
            return
        self._tokens.append(tokens)
        if len(reports) > 1 or self.plan:
            totals.stock += sum(batch.tokens for batch in self._batches) if self.plan else tokens.total()
            totals.computed += tokens.total()
        share = fmean(count for step in self._tokens for count in step.values())
        passes = max(1, batches // max(1, len(self._costs)))
        shares.equal_share_seconds = {
            worker: known.predict_seconds([share / passes] * passes) for worker, known in self._costs.items()
        }

    def count_recent_tokens(self) -> dict[int, int]:
        """Return the padded tokens that each live worker has computed in the recent steps."""
        return {worker: sum(step[worker] for step in self._tokens) for worker in self._tokens[-1]}

    def review(self, limits: MicroBatchSplitLimits, loading_seconds: float) -> None:
        """Note if sharing by tokens costs time, which ends it in the next gather."""
        if not (self.plan and self._is_measured and self._costs):
            return
        speeds = {k: 1 / cost.predict_seconds([self._batches[0].tokens]) for k, cost in self._costs.items()}
        ranges = assign_rows_to_workers([len(batch.lengths) for batch in self._batches], speeds, limits)
        by_samples = max(
            self._costs[k].predict_seconds(
                part.size * self._batches[part.batch].padded_length for part in own
            )
            for k, own in ranges.items()
        )
        further = loading_seconds * (1 - 1 / len(speeds))
        self._outcomes.append(_Outcome(predict_step_seconds(self.plan, self._costs), by_samples, further))
        if len(self._outcomes) < _FEWEST_STEPS:
            return
        planned, unplanned, loading = zip(*self._outcomes, strict=True)
        lost = sum(planned) + len(loading) * median(loading) - sum(unplanned)
        self._is_slower = lost > _TOLERATED_LOSS * fmean(unplanned)
