"""Compute an evaluation's batches with few exchanges, and give each round's results to every worker."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import Any, cast

import torch
from accelerate.utils import recursively_apply, send_to_device
from torch import Tensor

from hf_decentral.features.evaluation.limits import KEEPS_RESULTS, Freedom, Limit, leaves_labels_unchanged
from hf_decentral.features.evaluation.plan import Costs, Delivery, Plan, make_plan
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.transport.interception import PassInterrupted, count_backend_calls, watch_collectives
from hf_decentral.sync.transport.link_test import measure_link_bandwidth, ring_all_reduce_mean_
from hf_decentral.sync.transport.processes import get_comm_device
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.patching import temporarily_set_attributes

PADDING = -100
_MAX_SECONDS = 20.0  # between exchanges, so that the progress bar moves
# Results of this size are not worth a link test.
_SMALL_BYTES = 2**16
_ASSUMED_RATE = 1e8
Result = tuple[Any, ...]
"""A batch's loss, logits, labels and main input."""


@dataclass
class Batch:
    """The batch of one rank in one round, with the number and the largest width of that round's labels."""

    round: int
    rank: int
    inputs: Any
    is_last: bool
    is_copy: bool = False  # its own rank computes it too
    may_communicate: bool = True  # False while workers compute different rounds, or other ranks' batches
    items: float | None = None
    width: int = 0
    result: Result | None = None
    others: Sequence[Batch] = ()  # those of this round that this worker has taken over

    def copy_inputs_to(self, device: torch.device) -> Any:
        """Return the inputs on a device; a BatchEncoding itself would move there, and stay."""
        return send_to_device(copy(self.inputs), device)


def list_leaves(value: Any) -> list[Any]:
    """Return all but the Nones in nested tuples, lists and mappings."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, tuple | list):
        return [leaf for item in value for leaf in list_leaves(item)]
    return [] if value is None else [value]


def count_bytes(value: Any) -> int:
    """Estimate the size of nested tensors; it is never zero."""
    return 1 + sum(getattr(leaf, "nbytes", 8) for leaf in list_leaves(value))


def _get_width(value: object) -> int:
    return value.shape[1] if isinstance(value, Tensor) and value.ndim > 1 else 0


def _widen(tensor: Tensor, own: int, widest: int) -> Tensor:
    if not 0 < _get_width(tensor) == own < widest:
        return tensor
    return torch.nn.functional.pad(tensor, (0, 0) * (tensor.ndim - 2) + (0, widest - own), value=PADDING)


class SharedRounds:
    """The rounds of one evaluation.

    Each worker reads only its own loader, and sends the inputs that another is to compute. So random
    collators and iterable datasets yield the stock batches.

    A pass may communicate only if all workers compute their own batch of one round. Any other pass ends
    before its collective is sent, and its own rank repeats it. From then on no batch moves.

    Attributes:
        step: computes a batch's loss, logits and labels; set it before :meth:`compute_rounds`.
        trl_metrics: the deferred metrics of a TRL trainer, if batches may move.
    """

    step: Callable[[Any], Result]
    trl_metrics: Any = None

    def __init__(self, trainer: PluginTrainer, loader: Any, gather: Gather, is_movable: bool) -> None:
        self._trainer = trainer
        self._loader = loader
        self._gather = gather
        self._is_movable = is_movable
        self._rank = trainer.accelerator.process_index
        self._device = trainer.args.device
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._keeps_labels = leaves_labels_unchanged(trainer)
        self._has_ended = False
        self._needs_labels = True
        self._is_sendable = True
        self._obstacle = ""  # what this worker has seen that keeps batches from moving
        self.costs = Costs()
        self.has_recomputed = False

    def read_batches(self, iterator: Iterator[Any], first_round: int) -> Iterator[Batch]:
        """Yield this worker's batches, and leave the loader active, since Accelerate asks it for the end."""
        for index, inputs in enumerate(iterator, first_round):
            self._has_ended = self._loader.end_of_dataloader
            yield Batch(index, self._rank, inputs, self._has_ended)
            if self._has_ended:
                break
        self._has_ended = True

    def compute_rounds(self, first: Batch, rest: Iterator[Batch]) -> Iterator[tuple[Batch, list[Result]]]:
        """Yield each own batch with its round's results, or only its own if they are left to the Trainer."""
        waiting = list(self._exchange_inputs([first], Plan(Delivery.TOGETHER, 1)))
        self._needs_labels = first.items is not None or first.width > 0
        self._compute_first(first)
        while waiting or not self._has_ended:
            plan = self._agree_on_plan()
            batches = self._exchange_inputs(chain(waiting, islice(rest, plan.rounds)), plan)
            waiting = []
            if plan.delivery is Delivery.TOGETHER:
                yield from self._exchange_results(batches)
                continue
            self.has_recomputed |= plan.delivery is Delivery.RECOMPUTED
            for batch in batches:
                yield batch, self._compute_round(batch)

    def _compute_first(self, first: Batch) -> None:
        """Compute the first batch as the stock loop does, to see its costs and whether batches can move."""
        random_state = get_random_state(self._device)
        calls = count_backend_calls(self._device)
        first.result = self._compute(first)
        self._is_sendable = all(isinstance(leaf, Tensor) for leaf in list_leaves(first.result))
        if not self._obstacle and calls != count_backend_calls(self._device):
            self._obstacle = "the model communicates in its pass"
        if not random_state.equal(get_random_state(self._device)):  # ViTMAE draws masks even now
            self._obstacle = "the model draws random numbers"
        if not all(isinstance(leaf, Tensor | int | str) for leaf in list_leaves(first.inputs)):
            self._obstacle = "the inputs hold more than tensors, integers and strings"

    def _handle_collective(self, batch: Batch, name: str) -> None:
        self._obstacle = f"the model communicates ({name}) in its pass"
        if not batch.may_communicate:
            raise PassInterrupted

    def _stop_moving_if_hindered(self, obstacles: Sequence[str]) -> None:
        """Keep all further batches on their worker, if any worker has seen an obstacle."""
        if self._is_movable and (cause := max(obstacles)):
            self._is_movable = False
            Limit(Freedom.AHEAD, f"{cause}. {KEEPS_RESULTS}").announce()

    def _agree_on_plan(self) -> Plan:
        handler = self._trainer.plugin.handler
        own = (
            self.costs,
            self._obstacle,
            self._is_sendable,
            handler.state.link,
            read_launch_info().round_trip,
        )
        costs, obstacles, sendable, links, round_trips = zip(*self._gather(own), strict=True)
        self._stop_moving_if_hindered(obstacles)
        bandwidth = find_bandwidth(self._trainer, costs, links[0], self._is_movable)
        plan = plan_rounds(self._trainer, costs, bandwidth, self._is_movable, max(round_trips))
        return plan if all(sendable) else Plan(Delivery.EACH_ROUND, plan.rounds)

    def _gather_by_round(self, values: list[Any]) -> Iterator[tuple[Any, ...]]:
        every = self._gather((values, self._has_ended))
        left = [f"{'' if has_ended else 'more than '}{len(own)}" for own, has_ended in every]
        check_same_on_all_workers("the number of batches left to evaluate", left)
        return zip(*(own for own, _ in every), strict=True)

    def _describe_labels(self, inputs: Any) -> tuple[float | None, int]:
        """Return the number and the width of a batch's labels, where the rest of its round needs them."""
        trainer = self._trainer
        items = None
        if not self._keeps_labels or not isinstance(inputs, Mapping):
            return None, 0
        if trainer.args.average_tokens_across_devices:
            with temporarily_set_attributes(trainer.args, average_tokens_across_devices=False):
                items = trainer._get_num_items_in_batch([inputs], torch.device("cpu"))
        width = _get_width(inputs.get("labels")) if self._preprocess else 0
        return items.item() if isinstance(items, Tensor) else items, width

    def _exchange_inputs(self, batches: Iterable[Batch], plan: Plan) -> Iterator[Batch]:
        """Yield the batches with what they need of other workers; one given away has an empty result."""
        to_all = plan.delivery is Delivery.RECOMPUTED
        if not (to_all or plan.seconds or self._needs_labels):
            yield from batches  # without reading ahead, loading overlaps with computing
            return
        ahead = [_offload_inputs(batch) for batch in batches]
        takers = plan.reassign_batches([batch.round for batch in ahead if batch.result is None])
        own = [
            (*self._describe_labels(b.inputs), b.inputs if to_all or (b.round, b.rank) in takers else None)
            for b in ahead
        ]
        for batch, parts in zip(ahead, self._gather_by_round(own), strict=True):
            items, widths, inputs = zip(*parts, strict=True)
            batch.items = None if None in items else sum(items)
            batch.width = max(widths)
            batch.may_communicate = not (to_all or takers)
            batch.others = [
                replace(batch, rank=k, inputs=given, result=None, is_copy=to_all)
                for k, given in enumerate(inputs)
                if k != self._rank and (to_all or takers.get((batch.round, k)) == self._rank)
            ]
            if (batch.round, batch.rank) in takers:
                batch.result = ()
            yield batch

    def _exchange_results(self, batches: Iterable[Batch]) -> Iterator[tuple[Batch, list[Result]]]:
        done = []
        own = []
        for batch in batches:
            own.append(self._compute_by_rank((batch, *batch.others)))
            done.append(_offload_inputs(batch))
        rounds = self._gather_results(own)
        workers = self._trainer.accelerator.num_processes
        if unfinished := [pair for pair in zip(done, rounds, strict=True) if len(pair[1]) < workers]:
            own = [self._compute_by_rank(self._list_missing(batch, found)) for batch, found in unfinished]
            for (_, found), late in zip(unfinished, self._gather_results(own), strict=True):
                found.update(late)
        for batch, found in zip(done, rounds, strict=True):
            yield batch, [found[rank] for rank in range(workers)]

    def _gather_results(self, own: list[dict[int, Result]]) -> list[dict[int, Result]]:
        """Return each round's results by rank, whoever has computed them."""
        return [
            {rank: result for part in parts for rank, result in part.items()}
            for parts in self._gather_by_round(own)
        ]

    def _compute_by_rank(self, batches: Iterable[Batch], offloads: bool = True) -> dict[int, Result]:
        """Return the results of one round's batches, except those that were given away or interrupted."""
        results = {}
        for batch in batches:
            with suppress(PassInterrupted):
                if result := self._compute(batch):
                    results[batch.rank] = send_to_device(result, "cpu") if offloads else result
                del result  # so that the device holds one batch's logits at a time
        return results

    def _list_missing(self, batch: Batch, results: Mapping[int, Result]) -> list[Batch]:
        """Return this worker's batch if its round lacks that result, for a pass that may communicate."""
        self._stop_moving_if_hindered([self._obstacle or "the model communicates in its pass"])
        return [] if batch.rank in results else [replace(batch, may_communicate=True)]

    def _compute_round(self, batch: Batch) -> list[Result]:
        args = self._trainer.args
        batches = sorted((batch, *batch.others), key=lambda b: b.rank)
        # Otherwise the Trainer keeps all results on the device anyway.
        offloads = bool(batch.others and (args.batch_eval_metrics or args.eval_accumulation_steps))
        results = self._compute_by_rank(batches, offloads)
        if len(results) == len(batches):
            return list(results.values())
        # Every worker has run the same batches, so all were interrupted, and leave this round to the Trainer.
        results |= self._compute_by_rank(self._list_missing(batch, results), offloads=False)
        return [send_to_device(results[batch.rank], self._device)]

    def _compute(self, batch: Batch) -> Result:
        """Return a batch's result as its rank would compute it in the stock loop."""
        if batch.result is not None:
            result = batch.result
            batch.result = None
            return result
        trainer = self._trainer
        began = time.perf_counter()
        self._loader.end_of_dataloader = batch.is_last
        inputs = batch.copy_inputs_to(self._device)
        input_bytes = count_bytes(inputs)
        with ExitStack() as stack:
            if self._is_movable or not batch.may_communicate:
                stack.enter_context(watch_collectives(partial(self._handle_collective, batch)))
            if batch.items is not None:
                items = torch.tensor(batch.items, device=self._device)
                stack.enter_context(
                    temporarily_set_attributes(trainer, _get_num_items_in_batch=lambda *_: items)
                )
            if self.trl_metrics is not None:
                stack.enter_context(self.trl_metrics.attribute_to(batch.round, batch.rank, not batch.is_copy))
            loss, logits, labels = self.step(inputs)
        if logits is not None and self._preprocess is not None:
            logits, labels = recursively_apply(_widen, (logits, labels), _get_width(labels), batch.width)
            logits = self._preprocess(logits, labels)
        result = loss, logits, labels, get_main_input(trainer, inputs)
        seconds = read_clock_after_device_sync(self._device) - began
        self.costs.add_batch(seconds, input_bytes, count_bytes(result))
        return result


def get_random_state(device: torch.device) -> Tensor:
    """Return the state of a device's global generator."""
    module = torch if device.type == "cpu" else torch.get_device_module(device)
    return cast(Tensor, module.get_rng_state())


def find_bandwidth(trainer: PluginTrainer, costs: Sequence[Costs], link: Any, is_movable: bool) -> float:
    """Return the link's bits per second; measure them if they are unknown and matter. Collective."""
    size = max(each.result_bytes // each.batches for each in costs)
    if link is None and is_movable and size > _SMALL_BYTES:  # before train()
        link = trainer.plugin.handler.state.link = measure_link_bandwidth(
            ring_all_reduce_mean_, len(costs), size, get_comm_device(trainer.args.device)
        )
    return link.bits_per_second if link else _ASSUMED_RATE


def plan_rounds(
    trainer: PluginTrainer, costs: Sequence[Costs], bandwidth: float, is_movable: bool, round_trip: float
) -> Plan:
    """Return the quickest plan whose next exchange comes well within the timeout."""
    return make_plan(costs, bandwidth, is_movable, _get_max_seconds_between_exchanges(trainer), round_trip)


def _get_max_seconds_between_exchanges(trainer: PluginTrainer) -> float:
    """Return how long a worker may compute while others wait."""
    return min(_MAX_SECONDS, trainer.plugin.handler.config.comm_timeout / 4)


class Pacer:
    """Has workers that each compute all batches wait for the slowest at intervals, to avoid a timeout."""

    def __init__(self, trainer: PluginTrainer) -> None:
        self._gather = trainer._make_desync_detecting_gather("the next batches of an evaluation")
        self._interval = _get_max_seconds_between_exchanges(trainer)
        self._began = time.perf_counter()
        self._calls = 0
        self._due = 1

    def advance(self) -> None:
        """Count a piece of finished work, and wait if that is due. Collective."""
        self._calls += 1
        if self._calls == self._due:
            with watch_collectives(lambda _: None):  # this one is not the script's
                seconds = max(self._gather(time.perf_counter() - self._began))
            self._due += max(1, int(self._calls * self._interval / seconds))


def agree_on_metrics(trainer: PluginTrainer, metrics: dict[str, Any]) -> None:
    """Take the first worker's numbers, so that unequal hardware chooses one best checkpoint. Collective."""
    numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
    metrics.update(trainer._make_desync_detecting_gather("an evaluation")(numbers)[0])


def get_main_input(trainer: PluginTrainer, inputs: Any) -> Any:
    """Return the input that ``compute_metrics`` has asked for, or None."""
    if "inputs" not in trainer.args.include_for_metrics:
        return None
    return inputs[getattr(trainer.model, "main_input_name", "input_ids")]


def _offload_inputs(batch: Batch) -> Batch:
    batch.inputs = send_to_device(batch.inputs, "cpu")
    return batch
