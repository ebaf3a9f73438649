"""Agree on who computes which rows of a step.

Under All-Reduce each step has one small all-gather, in which every worker reports its view of the shares, its
times and the labels that it has loaded::

    assign rows -> load -> gather -> views differ, or a host is new or lost?  adopt the reports, and repeat
                                  -> the policy chooses other shares?  adopt them, and repeat
                                  -> compute -> a host is missing from the mean?  repeat the step

Samples of unequal length are planned by ``token_sharing`` in place of the policy, from the same gather.

Under gossip a worker needs no other's counts, so the gather takes place only every few steps, and while
new shares are on trial.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from accelerate import Accelerator
from torch import nn

from hf_decentral.features.balance.costs import StepShape
from hf_decentral.features.balance.device import has_memory_for_second_pass
from hf_decentral.features.balance.lengths.inputs import PaddingRule, count_tokens
from hf_decentral.features.balance.policy import RebalancePolicy
from hf_decentral.features.balance.reader import GlobalBatch, GlobalBatchReader, Pass
from hf_decentral.features.balance.shares import (
    MicroBatchSplitLimits,
    RowRange,
    Speeds,
    assign_rows_to_workers,
    count_rows_per_worker,
    list_whole_ranges,
    take_strictest_split_limits,
)
from hf_decentral.features.balance.speed import ComputeTimer, Duration, WorkerTimes
from hf_decentral.features.balance.token_sharing import LengthReport, Phase, TokenSharing
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler

_EARLY_GOSSIP_REVIEWS = (4, 8)
_GOSSIP_REVIEW_EVERY = 16
_MEMORY_STEPS = 3  # the first steps, which have equal shares and create the optimizer's state


class WorkerSpeedAndLabelCounts(NamedTuple):
    """What a worker sends in a step's gather.

    Attributes:
        view: a checksum of what it has assigned the rows from, and of its policy's age.
        speed: its own entry in those speeds.
        is_memory_full: whether its device has no room for a second pass.
        labels: the labels in its ranges, for each micro-batch of the step.
    """

    worker: int
    view: float
    speed: float
    is_memory_full: bool
    times: WorkerTimes
    rule: Sequence[float]
    lengths: LengthReport
    labels: Sequence[float]

    def to_float_list(self) -> list[float]:
        """Return the fields as one flat list."""
        times = *self.times.compute, *self.times.step, self.times.samples
        own = self.worker, self.view, self.speed, self.is_memory_full
        return list(map(float, (*own, *times, *self.rule, *self.lengths, *self.labels)))

    @classmethod
    def from_float_list(cls, numbers: Sequence[float]) -> WorkerSpeedAndLabelCounts:
        """Rebuild a report from :meth:`to_float_list`."""
        return cls(
            int(numbers[0]),
            numbers[1],
            numbers[2],
            bool(numbers[3]),
            WorkerTimes(Duration(*numbers[4:6]), Duration(*numbers[6:8]), int(numbers[8])),
            numbers[9:11],
            LengthReport(*numbers[11:20]),
            numbers[20:],
        )


class RowAgreement:
    """Keeps the live workers' views of the assignment equal, and changes it with their speeds.

    Args:
        count_labels: a function that returns the divisor of a loaded range's loss.
        worker: this process's number in the run, over all slots of a lighthouse.
        fixed_speeds: a speed for each of the run's workers; 0 for all if they are to be measured.
        find_padding_rule: None if steps must not be shared by tokens.
    """

    _handler = CurrentHandler()

    def __init__(
        self,
        accelerator: Accelerator,
        handler: SyncHandler,
        gather: Gather,
        count_labels: Callable[[GlobalBatch, Pass], float],
        worker: int,
        fixed_speeds: Sequence[float],
        find_padding_rule: Callable[[], PaddingRule] | None,
    ) -> None:
        self._handler = handler
        self._gather = gather
        self._count_labels = count_labels
        self._worker = worker
        self._policy = None if any(fixed_speeds) else RebalancePolicy()
        self._speeds: Speeds = {k: float(speed or 1) for k, speed in enumerate(fixed_speeds)}
        self.limits = MicroBatchSplitLimits()
        self._sharing = TokenSharing(worker, find_padding_rule, is_measured=self._policy is not None)
        self._lengths: dict[int, LengthReport] = {}
        self.timer = ComputeTimer(accelerator.device.type == "cuda", self._sharing.model.add_step)
        self._device = accelerator.device
        self._workers = len(fixed_speeds)
        self._is_memory_full = False
        self._single_pass: tuple[int, ...] = ()
        self._typical_sizes: tuple[int, ...] = ()
        self._steps = self._policy_began = 0

    def restrict(self, limits: MicroBatchSplitLimits) -> None:
        """Tighten the limits between two steps; the other workers adopt them in the next gather."""
        self.limits = take_strictest_split_limits([self.limits, limits])

    def get_assignment(self, sizes: Sequence[int]) -> Mapping[int, Sequence[Pass]]:
        """Return each live worker's passes in the current step, which has these sizes."""
        return self._sharing.plan or self._assign_rows(sizes)

    def _assign_rows(self, sizes: Sequence[int]) -> dict[int, list[RowRange]]:
        """Return each live worker's ranges in a step of these sizes, if the shares stay."""
        fits = StepShape(tuple(sizes), self.limits, self._single_pass).fits_memory(self._speeds)
        speeds = self._speeds if fits else dict.fromkeys(self._speeds, 1.0)
        return assign_rows_to_workers(sizes, speeds, self.limits)

    def list_ranges_to_load(self, sizes: Sequence[int]) -> list[RowRange]:
        """Return what this worker collates in a step of these sizes, if the shares stay."""
        if self._sharing.phase is Phase.BY_TOKENS:
            return list_whole_ranges(sizes)
        return self._assign_rows(sizes)[self._worker]

    @contextmanager
    def measure_passes(self, step: GlobalBatch, models: Sequence[nn.Module]) -> Iterator[None]:
        """Time this worker's passes of a step."""
        sizes = step.micro_batch_sizes
        shares = self._handler.state.shares
        own = self.get_assignment(sizes)[self._worker]
        shares.equal_share_seconds = self._policy.equal_share_seconds if self._policy else None
        shares.has_fixed_speeds = self._policy is None
        tokens = [count_tokens(step.loaded[part]) for part in own]
        self._sharing.record_step(shares, self._handler.tally.tokens, tokens, self._lengths, len(sizes))
        with self.timer.time_step(models, len(sizes) >= len(self._typical_sizes)):
            yield
        accumulates = len(self._typical_sizes) > self._workers
        is_open = self._policy is not None and self._sharing.plan is None
        if is_open and self._steps < _MEMORY_STEPS and not accumulates:
            self._is_memory_full |= not has_memory_for_second_pass(self._device, models)

    def finish_step(self, reader: GlobalBatchReader, sizes: Sequence[int]) -> None:
        """Record a step that need not be repeated."""
        tally = self._handler.tally
        by_tokens = self._sharing.plan is not None
        shares = self._handler.state.shares
        if by_tokens or shares.by_tokens:
            tally.recent_batch_shares.clear()  # tokens are summed, since a single step's say little
        tally.recent_batch_shares.append(
            self._sharing.count_recent_tokens()
            if by_tokens
            else count_rows_per_worker(self._assign_rows(sizes))
        )
        shares.by_tokens = by_tokens
        shares.single_pass_workers = self._single_pass
        self._sharing.review(self.limits, reader.loading_seconds)
        self._steps += 1

    def agree(self, reader: GlobalBatchReader, step: GlobalBatch) -> list[WorkerSpeedAndLabelCounts]:
        """Load this worker's ranges, and return the live workers' reports once all have the same view."""
        if self._handler.replicas_differ:  # a run that has turned to gossip no longer regroups by length
            self._sharing.phase = Phase.ENDED
        steps = self._steps - self._policy_began
        due = steps in _EARLY_GOSSIP_REVIEWS or steps % _GOSSIP_REVIEW_EVERY == 0
        due |= self._policy is not None and self._policy.is_trying
        gathers = not self._handler.replicas_differ or (due and (self._policy is not None or not steps))
        while True:
            own = self._load_rows_and_build_report(reader, step)
            if not gathers:
                self._lengths = {own.worker: own.lengths}
                return [own]
            every = self._handler.gather_between_hosts(self._gather(own.to_float_list()))
            reports = list(map(WorkerSpeedAndLabelCounts.from_float_list, every))
            speeds = {report.worker: report.speed for report in reports}
            single_pass = tuple(report.worker for report in reports if report.is_memory_full)
            is_known = (speeds, single_pass) == (self._speeds, self._single_pass)
            has_same_view = is_known and all(report.view == own.view for report in reports)
            self._lengths = {report.worker: report.lengths for report in reports}
            if (
                self._sharing.adopt(self._lengths, has_same_view, is_first_step=not self._steps)
                or not has_same_view
            ):
                self._speeds = speeds
                self._single_pass = single_pass
                self.limits = take_strictest_split_limits(report.rule for report in reports)
                self._policy = self._policy and RebalancePolicy()  # so that a new host decides alike
                self._policy_began = self._steps
                self._typical_sizes = ()
            elif (chosen := self._choose_worker_speeds(step.micro_batch_sizes, reports)) != speeds:
                self._speeds = chosen
            else:
                return reports
            self.timer.reset()

    def _load_rows_and_build_report(
        self, reader: GlobalBatchReader, step: GlobalBatch
    ) -> WorkerSpeedAndLabelCounts:
        sizes = step.micro_batch_sizes
        labels = [0.0] * len(step.batches)
        if reader.loader.num_workers:  # what they prefetched for other shares is missed only for a few steps
            self.timer.end_step()
        self._sharing.load_and_plan(reader, step, self._speeds, self.limits)
        reader.load_missing_row_ranges(step, self.list_ranges_to_load(sizes))
        self.timer.end_step()
        passes = self.get_assignment(sizes)[self._worker]
        for part in passes:
            # Where micro-batches share a pass, only their total counts, or each sample has as many labels.
            count = self._count_labels(step, part)
            for batch, samples in Counter(part.batch_indices).items():
                labels[batch] += count * (samples / part.size)
        state = sorted(self._speeds.items()), self._single_pass, self._steps - self._policy_began
        view = zlib.crc32(repr((*state, *map(int, self.limits), *self._sharing.view)).encode())
        speed = self._speeds[self._worker]
        times = self.timer.estimate_times()
        may_begin = self._may_share_by_tokens(accumulates=len(sizes) > reader.workers)
        lengths = self._sharing.build_report(step, passes, self.limits, may_begin)
        return WorkerSpeedAndLabelCounts(
            self._worker, view, speed, self._is_memory_full, times, self.limits, lengths, labels
        )

    def _may_share_by_tokens(self, accumulates: bool) -> bool:
        """Return whether this worker can take any number of passes from this step on."""
        has_memory = accumulates or self._device.type == "cpu"
        is_checked = self._policy is not None and self._steps >= _MEMORY_STEPS
        return has_memory or (is_checked and not self._is_memory_full)

    def _choose_worker_speeds(
        self, sizes: Sequence[int], reports: Sequence[WorkerSpeedAndLabelCounts]
    ) -> Speeds:
        if self._policy is None or self._sharing.plan:
            return self._speeds
        self._typical_sizes = max(self._typical_sizes, tuple(sizes), key=len)  # an epoch may end short
        return self._policy.choose_speeds(
            self._steps - self._policy_began,
            self._speeds,
            {report.worker: report.times for report in reports},
            StepShape(self._typical_sizes, self.limits, self._single_pass),
        )
