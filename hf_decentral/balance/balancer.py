"""Agree on who computes which rows of a step, and run this worker's part with the right loss weights.

Under All-Reduce each step has one small all-gather, in which every worker reports its view of the shares, its
time per row and the labels that it has loaded::

    assign rows -> load -> gather -> views differ, or a host is new or lost?  adopt the reports, and repeat
                                  -> other shares are faster?  adopt the measured speeds, and repeat
                                  -> compute -> a host is missing from the mean?  repeat the step

Under gossip a worker needs no other's counts, so the gather takes place only every few steps.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral.balance.reader import GlobalBatch, GlobalBatchReader
from hf_decentral.balance.shares import (
    LossReduction,
    MicroBatchSplitLimits,
    RowRange,
    Speeds,
    assign_rows_to_workers,
    count_rows_per_worker,
    take_strictest_split_limits,
)
from hf_decentral.balance.speed import ComputeSecondsPerExample, ComputeTimer, RebalancePolicy
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.engine.handler import SyncHandler

_EARLY_GOSSIP_REVIEWS, _GOSSIP_REVIEW_EVERY = (4, 8), 16
_TRIAL_GAP_FACTOR = 8


class WorkerSpeedAndLabelCounts(NamedTuple):
    """What a worker sends in a step's gather.

    Attributes:
        view: a checksum of the speeds and the rule from which it has assigned the rows.
        speed: its own entry in those speeds.
        labels: the labels in its ranges, for each micro-batch of the step.
    """

    worker: int
    view: float
    speed: float
    time: ComputeSecondsPerExample
    rule: Sequence[float]
    labels: Sequence[float]

    def to_float_list(self) -> list[float]:
        """Return the fields as one flat list."""
        return list(map(float, (self.worker, self.view, self.speed, *self.time, *self.rule, *self.labels)))

    @classmethod
    def from_float_list(cls, numbers: Sequence[float]) -> WorkerSpeedAndLabelCounts:
        """Rebuild a report from :meth:`to_float_list`."""
        return cls(
            int(numbers[0]),
            numbers[1],
            numbers[2],
            ComputeSecondsPerExample(*numbers[3:5]),
            numbers[5:8],
            numbers[8:],
        )


class WeightedMicroBatch(NamedTuple):
    """One forward pass of this worker.

    Attributes:
        weight: the factor by which ``accelerator.backward`` multiplies its loss.
        worker_labels: the labels of the DDP worker that these rows belong to; under gossip, of this one.
        total_labels: the labels of the whole step; under gossip, of this worker.
        is_first: whether a step, or its repetition, begins here.
    """

    inputs: Any
    weight: float
    worker_labels: float
    total_labels: float
    is_first: bool
    is_last: bool


class LossInspectionCallbacks(NamedTuple):
    """What the balancer needs to know about a script's loss.

    Attributes:
        count_labels: a function that returns the number of labels in collated inputs, or None if it has none.
        find_split_rule: a function that finds out how micro-batches may be split. It is collective within a
            launch, and is called only while the shares are unequal.
    """

    count_labels: Callable[[Any], float | None]
    find_split_rule: Callable[[GlobalBatchReader, GlobalBatch], MicroBatchSplitLimits]


class BatchBalancer:
    """Shares the steps of one run among its live workers.

    Args:
        worker: this process's number in the run, over all slots of a lighthouse.
        fixed_speeds: a speed for each of the run's workers; 0 for all if they are to be measured.

    Attributes:
        labels_by_worker: the labels that each live worker had in the last gather.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        handler: SyncHandler,
        gather: Gather,
        loss: LossInspectionCallbacks,
        worker: int,
        fixed_speeds: Sequence[float],
    ) -> None:
        self._accelerator, self._handler, self._gather, self._loss = accelerator, handler, gather, loss
        self._worker, self.workers = worker, len(fixed_speeds)
        self._policy = None if any(fixed_speeds) else RebalancePolicy()
        self._speeds: Speeds = {k: float(speed or 1) for k, speed in enumerate(fixed_speeds)}
        self._rule, self._next_trial, self._trial_gap = MicroBatchSplitLimits(), 0, _TRIAL_GAP_FACTOR
        self._timer = ComputeTimer(accelerator.device.type == "cuda")
        self._steps = 0
        self._is_incomplete = False
        self.labels_by_worker: list[float] = []

    def get_own_row_ranges(self, sizes: Sequence[int]) -> list[RowRange]:
        """Return the ranges that this worker computes in a step of these sizes, if the shares stay."""
        return assign_rows_to_workers(sizes, self._speeds, self._rule)[self._worker]

    def iterate_batches(
        self, reader: GlobalBatchReader, step: GlobalBatch, models: Sequence[nn.Module]
    ) -> Iterator[WeightedMicroBatch]:
        """Yield this worker's inputs of a step; the caller runs forward and backward on each. Collective.

        Only the last synchronizes gradients. If a host was lost meanwhile, the gradients are zeroed, and the
        step begins again with that host's rows shared among the others.
        """
        while True:
            reports = self._agree_on_row_assignment(reader, step)
            rows = count_rows_per_worker(
                assign_rows_to_workers(step.micro_batch_sizes, self._speeds, self._rule)
            )
            with self._timer.time_step(models, rows[self._worker]):
                for batch in self._iterate_weighted_batches(reader, step, reports):
                    with self._patch_backward_and_grad_sync(batch, models):
                        yield batch
            if not self._is_incomplete:
                break
            for optimizer in self._handler.optimizers:
                optimizer.zero_grad()
        self._handler.tally.rows.append(rows)
        self._steps += 1

    def _agree_on_row_assignment(
        self, reader: GlobalBatchReader, step: GlobalBatch
    ) -> list[WorkerSpeedAndLabelCounts]:
        """Load this worker's ranges, and return the live workers' reports once all have the same view."""
        steps = self._steps
        due = steps in _EARLY_GOSSIP_REVIEWS or steps % _GOSSIP_REVIEW_EVERY == 0
        gathers = not self._handler.replicas_differ or (due and self._policy is not None)
        while True:
            gathers |= self._recheck_loss_reduction_if_due(reader, step)
            own = self._load_rows_and_build_report(reader, step)
            if not gathers:
                return [own]
            every = self._handler.gather_between_hosts(self._gather(own.to_float_list()))
            reports = list(map(WorkerSpeedAndLabelCounts.from_float_list, every))
            speeds = {report.worker: report.speed for report in reports}
            if speeds != self._speeds or any(report.view != own.view for report in reports):
                self._speeds, self._rule = (
                    speeds,
                    take_strictest_split_limits(report.rule for report in reports),
                )
                self._policy = self._policy and RebalancePolicy()  # so that a new host decides alike
            elif (chosen := self._choose_worker_speeds(step.micro_batch_sizes, reports)) != speeds:
                self._speeds = chosen
            else:
                self.labels_by_worker = [sum(report.labels) for report in reports]
                return reports
            self._timer.reset()

    def _recheck_loss_reduction_if_due(self, reader: GlobalBatchReader, step: GlobalBatch) -> bool:
        """Try the loss when the shares first become unequal, and after ever longer gaps; return whether due.

        A single batch may hide that a loss is no mean, for example if all its rows have one class.
        """
        is_unequal = len(self._speeds) < self.workers or len(set(self._speeds.values())) > 1
        if not is_unequal or self._steps < self._next_trial:
            return False
        self._next_trial, self._trial_gap = self._steps + self._trial_gap, _TRIAL_GAP_FACTOR * self._trial_gap
        if self._rule.reduction is not LossReduction.INDIVISIBLE:
            self._rule = take_strictest_split_limits([self._rule, self._loss.find_split_rule(reader, step)])
        return True

    def _load_rows_and_build_report(
        self, reader: GlobalBatchReader, step: GlobalBatch
    ) -> WorkerSpeedAndLabelCounts:
        ranges, labels = self.get_own_row_ranges(step.micro_batch_sizes), [0.0] * len(step.batches)
        reader.load_missing_row_ranges(step, ranges)
        for rows in ranges:
            labels[rows.batch] += self._count_labels(step, rows)
        view = zlib.crc32(repr((sorted(self._speeds.items()), *map(int, self._rule))).encode())
        speed = self._speeds[self._worker]
        return WorkerSpeedAndLabelCounts(
            self._worker, view, speed, self._timer.estimate_seconds_per_example(), self._rule, labels
        )

    def _count_labels(self, step: GlobalBatch, rows: RowRange) -> float:
        count = 0 if rows.is_padding else self._loss.count_labels(step.loaded[rows])
        return rows.size if count is None else count

    def _iterate_weighted_batches(
        self, reader: GlobalBatchReader, step: GlobalBatch, reports: Sequence[WorkerSpeedAndLabelCounts]
    ) -> Iterator[WeightedMicroBatch]:
        ranges, accumulation = (
            self.get_own_row_ranges(step.micro_batch_sizes),
            len(step.batches) // self.workers,
        )
        is_local = self._handler.replicas_differ
        counted = [report.labels for report in reports if not is_local or report.worker == self._worker]
        labels = [sum(counts) for counts in zip(*counted, strict=True)]
        weights = [self._compute_loss_weight(step, rows, labels) for rows in ranges]
        # The mean is taken over the live workers only.
        scale = len(self._speeds) / self.workers
        if is_local and self._rule.reduction is not LossReduction.SUM:
            scale = accumulation / (sum(weights) or 1)  # as large a gradient as with an equal share
        for index, (rows, weight) in enumerate(zip(ranges, weights, strict=True)):
            if not weight:  # a mean over no labels is NaN, also when multiplied by 0
                rows = RowRange(rows.batch, 0, len(step.batches[rows.batch]))
                reader.load_missing_row_ranges(step, [rows])
            first = rows.batch // accumulation * accumulation
            own = sum(labels if is_local else labels[first : first + accumulation])
            place = index == 0, index == len(ranges) - 1
            yield WeightedMicroBatch(step.loaded[rows], scale * weight, own, sum(labels), *place)

    def _compute_loss_weight(self, step: GlobalBatch, rows: RowRange, labels: Sequence[float]) -> float:
        """Return the factor that makes a range's loss its part of its micro-batch's loss."""
        reduction, share = self._rule.reduction, rows.size / len(step.batches[rows.batch])
        if rows.is_padding:
            return 0.0
        if reduction is LossReduction.SUM or share == 1:
            return 1.0
        if reduction is LossReduction.MEAN_OVER_ROWS:
            return share
        count = self._count_labels(step, rows)
        if self._handler.replicas_differ:  # the labels of the other ranges are not known
            return share * bool(count)
        return count / (labels[rows.batch] or 1)

    @contextmanager
    def _patch_backward_and_grad_sync(
        self, batch: WeightedMicroBatch, models: Sequence[nn.Module]
    ) -> Iterator[None]:
        """Make the Accelerator weight a batch's loss, and synchronize only after the last batch."""
        accelerator, backward = self._accelerator, self._accelerator.backward

        def weighted_backward(loss: Tensor, **kwargs: Any) -> None:
            backward(loss if batch.weight == 1 else loss * batch.weight, **kwargs)
            if not batch.is_last:
                return
            self._timer.stop()
            if self._handler.discard_gradients_if_worker_lost(len(self._speeds)):
                self._is_incomplete = True
                accelerator.gradient_state._set_sync_gradients(False)  # so that a loop takes no step

        self._is_incomplete = False
        accelerator.gradient_state._set_sync_gradients(batch.is_last)
        gather = self._timer.exclude_from_timing(accelerator.gather)
        with ExitStack() as stack:
            for model in () if batch.is_last else models:
                stack.enter_context(accelerator.no_sync(model))
            stack.enter_context(
                temporarily_set_attributes(
                    accelerator, backward=weighted_backward, gather=gather, _do_sync=lambda: None
                )
            )
            yield

    def _choose_worker_speeds(
        self, sizes: Sequence[int], reports: Sequence[WorkerSpeedAndLabelCounts]
    ) -> Speeds:
        if self._policy is None:
            return self._speeds
        return self._policy.choose_speeds(
            self._steps,
            self._speeds,
            {report.worker: report.time for report in reports},
            lambda speeds: count_rows_per_worker(assign_rows_to_workers(sizes, speeds, self._rule)),
        )


@contextmanager
def temporarily_set_attributes(target: object, **methods: Any) -> Iterator[None]:
    """Set attributes on one instance inside the context."""
    before = {name: vars(target)[name] for name in methods if name in vars(target)}
    vars(target).update(methods)
    try:
        yield
    finally:
        for name in methods:
            del vars(target)[name]
        vars(target).update(before)
