"""Run this worker's passes of a step with the loss weights that give DDP's gradient."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral.errors import ParameterError
from hf_decentral.features.balance.agreement import RowAgreement, WorkerSpeedAndLabelCounts
from hf_decentral.features.balance.collectives import (
    explain_lost_worker,
    refuse_collective,
    wait_until_all_interrupted,
)
from hf_decentral.features.balance.ddp import (
    announce_last_pass,
    broadcast_buffers,
    fill_skipped_gradients,
    forget_interrupted_pass,
)
from hf_decentral.features.balance.lengths.inputs import PaddingRule, count_tokens
from hf_decentral.features.balance.losses import EQUAL_PASSES, LabelCounter, SplitRule
from hf_decentral.features.balance.reader import GlobalBatch, GlobalBatchReader, Pass
from hf_decentral.features.balance.shares import LossReduction, RowRange, list_whole_ranges
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.transport.interception import CollectiveWatch, PassInterrupted
from hf_decentral.utils.patching import temporarily_set_attributes


class WeightedMicroBatch(NamedTuple):
    """One forward pass of this worker.

    Attributes:
        weight: the factor by which ``accelerator.backward`` multiplies its loss.
        worker_labels: the labels of the DDP worker that these rows belong to.
        total_labels: the labels of the whole step. Under gossip, both are estimated from this worker's.
        counted: the inputs whose tokens this pass adds to the script's count, with the script's padding.
        rounds: for each sample, the place of its micro-batch among those of its DDP worker.
        is_first: whether a step, or its repetition, begins here.
    """

    inputs: Any
    weight: float
    worker_labels: float
    total_labels: float
    counted: Sequence[Any]
    rounds: Sequence[int]
    is_first: bool
    is_last: bool


class TrainingScript(NamedTuple):
    """What the balancer needs to know about the code that runs the passes.

    Attributes:
        warn: a function that tells the user why the shares stay equal from now on.
        is_interruptible: whether it catches :class:`PassInterrupted` and asks for the next batch.
        find_padding_rule: returns how this step's samples may be regrouped. None if steps must not be shared
            by tokens, as in a loop, which may count its iterations.
    """

    rule: SplitRule
    count_labels: LabelCounter
    warn: Callable[[str], None]
    is_interruptible: bool
    find_padding_rule: Callable[[], PaddingRule] | None = None


class BatchBalancer:
    """Shares the steps of one run among its live workers.

    Args:
        worker: this process's number in the run, over all slots of a lighthouse.
        fixed_speeds: a speed for each of the run's workers; 0 for all if they are to be measured.

    Attributes:
        labels_by_worker: the labels that each live worker had in the last gather.
    """

    _handler = CurrentHandler()

    def __init__(
        self,
        accelerator: Accelerator,
        handler: SyncHandler,
        gather: Gather,
        script: TrainingScript,
        worker: int,
        fixed_speeds: Sequence[float],
    ) -> None:
        self._accelerator = accelerator
        self._handler = handler
        self._script = script
        self._worker = worker
        self.workers = len(fixed_speeds)
        self._is_incomplete = False
        self._agreement = RowAgreement(
            accelerator, handler, gather, self._count_labels, worker, fixed_speeds, script.find_padding_rule
        )
        self._agreement.restrict(script.rule.limits)
        self._live_workers = 0
        self._busy_workers = 0
        self._has_ddp_passes = True
        self._communicates = self._is_interrupted = self._ran_backward = False
        self._step_began = self._step_seconds = 0.0
        self.labels_by_worker: list[float] = []

    def list_ranges_to_load(self, sizes: Sequence[int]) -> list[RowRange]:
        """Return the ranges that this worker collates in a step of these sizes, if the shares stay."""
        return self._agreement.list_ranges_to_load(sizes)

    def iterate_batches(
        self, reader: GlobalBatchReader, step: GlobalBatch, models: Sequence[nn.Module]
    ) -> Iterator[WeightedMicroBatch]:
        """Yield this worker's inputs of a step; the caller runs forward and backward on each. Collective.

        Only the last synchronizes gradients. If a host was lost meanwhile, the gradients are zeroed, and the
        step begins again with that host's rows shared among the others. It also begins again, with DDP's
        passes, if all workers were about to communicate in unequal ones.
        """
        sizes = step.micro_batch_sizes
        while True:
            reports = self._agreement.agree(reader, step)
            self.labels_by_worker = [sum(report.labels) for report in reports]
            with self._handler.translate_errors(), self._handler.traffic.time_wait():
                broadcast_buffers(models)
            # Inside a pass it would count as the script's communication.
            self._handler.streams.send_postponed_fragments()
            self._begin_passes(sizes)
            with self._agreement.measure_passes(step, models):
                for batch in self._iterate_weighted_batches(reader, step, reports):
                    self._agreement.timer.start_pass(count_tokens(batch.inputs))
                    with self._patch_backward_and_grad_sync(batch, models):
                        yield batch
                    if self._is_interrupted:
                        forget_interrupted_pass(models)
                        break
                    if not self._ran_backward:
                        raise ParameterError(
                            "a balanced micro-batch ended without accelerator.backward()",
                            "that call weights each batch's loss by its share of the step",
                            "call it for every batch and evaluate with another loader, or give balance=equal",
                        )
            self._step_seconds = time.monotonic() - self._step_began
            if self._communicates:
                self._agreement.restrict(EQUAL_PASSES)
            if not (self._is_incomplete or self._is_interrupted):
                break
            for optimizer in self._handler.optimizers:
                optimizer.zero_grad()
        self._agreement.finish_step(reader, sizes)

    def _begin_passes(self, sizes: Sequence[int]) -> None:
        assignment = self._agreement.get_assignment(sizes).values()
        self._live_workers = len(assignment)
        self._step_began = time.monotonic()
        is_busy = [not ranges[0].is_padding for ranges in assignment]
        # A node that is one worker has a full gradient if any of its processes has samples.
        nodes = self._handler.state.nodes or [(k,) for k in range(len(is_busy))]
        self._busy_workers = sum(len(ranks) for ranks in nodes if any(is_busy[k] for k in ranks))
        self._has_ddp_passes = len(set(map(len, assignment))) == 1 and all(
            isinstance(rows, RowRange) and rows.size == sizes[rows.batch]
            for ranges in assignment
            for rows in ranges
        )
        self._is_incomplete = self._is_interrupted = self._communicates = False

    def _handle_collective(self, batch: WeightedMicroBatch, name: str) -> None:
        """Let a script's collective run if all workers have DDP's passes, and keep to those from now on."""
        if self._agreement.limits.lockstep:
            return
        if not self._has_ddp_passes:
            if batch.is_last and not self._script.is_interruptible:
                return  # a loop may communicate under `if accelerator.sync_gradients:`
            seconds = max(self._step_seconds, time.monotonic() - self._step_began)
            if not (self._script.is_interruptible and wait_until_all_interrupted(seconds)):
                refuse_collective(name)
            self._is_interrupted = True
        self._communicates = True
        self._script.warn(f"the model or the script communicates ({name}) inside a pass, not between steps")
        if self._is_interrupted:
            raise PassInterrupted

    def _count_labels(self, step: GlobalBatch, rows: Pass) -> float:
        count = self._script.count_labels(step.loaded[rows])  # of padding too, for what the script notes
        return 0.0 if rows.is_padding else float(rows.size if count is None else count)

    def _iterate_weighted_batches(
        self, reader: GlobalBatchReader, step: GlobalBatch, reports: Sequence[WorkerSpeedAndLabelCounts]
    ) -> Iterator[WeightedMicroBatch]:
        ranges = self._agreement.get_assignment(step.micro_batch_sizes)[self._worker]
        accumulation = len(step.batches) // reader.workers
        is_local = self._handler.replicas_differ
        counted = [report.labels for report in reports if not is_local or report.worker == self._worker]
        labels = [sum(counts) for counts in zip(*counted, strict=True)]
        weights = [self._compute_loss_weight(step, rows, labels) for rows in ranges]
        # Gradients are averaged over the live workers, in place of those that the loader deals to.
        scale = self._live_workers / reader.workers
        if is_local:
            labels, total_weight = self._average_inside_node(labels, sum(weights))
            if self._agreement.limits.reduction is not LossReduction.SUM:
                scale = accumulation / (total_weight or 1)  # as large a gradient as with an equal share
            # A loss that is divided by these is a mean already, which the scale must not change.
            labels = [scale * count for count in labels]
            scale *= self._live_workers / self._busy_workers
        for index, (rows, weight) in enumerate(zip(ranges, weights, strict=True)):
            inputs_counted = _list_counted_inputs(step, rows)
            if not weight:  # a mean over no labels is NaN, also when multiplied by 0
                rows = RowRange(rows.batch, 0, len(step.batches[rows.batch]))
                reader.load_missing_row_ranges(step, [rows])
            first = rows.batch // accumulation * accumulation
            step_labels = sum(labels if is_local else labels[first : first + accumulation])
            rounds = [batch % accumulation for batch in rows.batch_indices]
            place = inputs_counted, rounds, index == 0, index == len(ranges) - 1
            yield WeightedMicroBatch(step.loaded[rows], scale * weight, step_labels, sum(labels), *place)

    def _average_inside_node(self, labels: list[float], weight: float) -> tuple[list[float], float]:
        """Return the mean labels and loss weight of a node that is one worker, whose samples count alike."""
        if (node := self._handler.node) is None:
            return labels, weight
        with self._handler.translate_errors(), self._handler.traffic.time_wait():
            *labels, weight = map(fmean, zip(*node.gather([*labels, weight]), strict=True))
        return labels, weight

    def _compute_loss_weight(self, step: GlobalBatch, rows: Pass, labels: Sequence[float]) -> float:
        """Return the factor that makes a range's loss its part of its micro-batch's loss."""
        reduction = self._agreement.limits.reduction
        share = rows.size / len(step.batches[rows.batch])
        if rows.is_padding:
            return 0.0
        if reduction is LossReduction.SUM or share == 1:
            return 1.0
        if reduction is LossReduction.MEAN_OVER_ROWS:
            return share
        count = self._count_labels(step, rows)
        if self._handler.replicas_differ:  # the labels of the other ranges are not known
            return share if count else 0.0
        return count / (labels[rows.batch] or 1)

    @contextmanager
    def _patch_backward_and_grad_sync(
        self, batch: WeightedMicroBatch, models: Sequence[nn.Module]
    ) -> Iterator[None]:
        """Make the Accelerator weight a batch's loss, and synchronize only after the last batch."""
        accelerator = self._accelerator
        backward = self._accelerator.backward
        watch = CollectiveWatch(partial(self._handle_collective, batch))

        def weighted_backward(loss: Tensor, **kwargs: object) -> None:
            watch.stop()  # the plugin's own collectives follow
            loss = loss if batch.weight == 1 else loss * batch.weight
            self._ran_backward = True
            if not batch.is_last:
                with loss.register_hook(lambda _: watch.start()):  # type: ignore[no-untyped-call]
                    backward(loss, **kwargs)
                return
            announce_last_pass(models)
            is_ddp = self._has_ddp_passes and self._live_workers == self.workers
            with explain_lost_worker(), nullcontext() if is_ddp else fill_skipped_gradients(loss, models):
                backward(loss, **kwargs)
            self._agreement.timer.stop()
            if self._handler.discard_gradients_if_worker_lost(self._live_workers):
                self._is_incomplete = True
                accelerator.gradient_state._set_sync_gradients(False)  # so that a loop takes no step

        self._ran_backward = False
        accelerator.gradient_state._set_sync_gradients(batch.is_last)
        gather = self._agreement.timer.exclude_from_timing(accelerator.gather)
        with ExitStack() as stack:
            if not batch.is_last:
                for model in models:
                    stack.enter_context(accelerator.no_sync(model))
            stack.enter_context(
                temporarily_set_attributes(
                    accelerator, backward=weighted_backward, gather=gather, _do_sync=lambda: None
                )
            )
            for gossip in self._handler.handles:  # the order cta averages in a step's first forward pass
                average = watch.pause()(gossip.average_with_neighbours)
                stack.enter_context(temporarily_set_attributes(gossip, average_with_neighbours=average))
            stack.callback(watch.stop)
            watch.start()
            yield


def _list_counted_inputs(step: GlobalBatch, part: Pass) -> list[Any]:
    """Return a range's part of its micro-batch; for a group, those whose first sample it holds."""
    if part.is_padding:
        return []
    wholes = list_whole_ranges(step.micro_batch_sizes)
    if not isinstance(part, RowRange):
        return [step.loaded[wholes[sample.batch]] for sample in part.samples if sample.place == 0]
    whole = step.loaded.get(wholes[part.batch])
    size = wholes[part.batch].size
    if part.size == size or not isinstance(whole, Mapping) or "input_ids" not in whole:
        return [step.loaded[part]]
    # A range that is collated alone has other padding. These parts add up to the whole in any layout.
    columns = {name: x.flatten() for name, x in whole.items() if isinstance(x, Tensor)}
    return [
        {name: x[len(x) * part.start // size : len(x) * part.stop // size] for name, x in columns.items()}
    ]
