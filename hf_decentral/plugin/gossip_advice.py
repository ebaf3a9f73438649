"""Predict what a smaller format would save a gossip run that waits for its link, and the memory it takes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from torch import Tensor

from hf_decentral import codecs
from hf_decentral.averaging.vectors import get_state_dtype
from hf_decentral.engine.bucket import split_into_buckets
from hf_decentral.engine.handle import Gossip
from hf_decentral.engine.method_state import count_stateful_rounds
from hf_decentral.handlers.base import SyncHandler
from hf_decentral.rounds import Order
from hf_decentral.utils.log import format_seconds, format_with_unit
from hf_decentral.workers.parameters import to_local

_LARGER_FORMATS = ("plain", "bf16", "fp16", "int8")
_WORTH_SUGGESTING = 0.1  # of a step
_PASSES_SHARE = 0.75  # of a step's computing; the link is idle during the rest
_WORKING_BUCKETS = 2.5  # that a GPU needs to quantize one, by tests/virtual_gpu/gossip_memory.py


@dataclass(frozen=True)
class SmallerFormat:
    """A format that a gossip run could take instead of its own. It keeps no model alive."""

    name: str
    current: str
    memory: str  # what it takes, in words
    sent_bytes: float | None = None  # by this host in a step; None: half as many as now
    overlap: float = 1.0  # the share of the steps whose passes can hide a transfer
    coded_numel: float = 0.0  # of this process in a mean step
    like: Tensor | None = None  # empty, with the dtype and device of the weights

    def describe_saving(self, busy: float, waited: float, sent: float, rate: float) -> str:
        """Return the advice to take this format, or nothing if it would save little.

        Args:
            busy: the seconds of a step that a faster link would not shorten.
            waited: its other seconds.
            sent: this host's bytes in a step.
            rate: the link's bytes per second.
        """
        step, fewer = busy + waited, sent / 2 if self.sent_bytes is None else self.sent_bytes
        saved = min(waited, (sent - fewer) / rate)
        if sent / rate < _PASSES_SHARE * self.overlap * busy or saved < _WORTH_SUGGESTING * step:
            return ""
        saved -= self._measure_work(self.name) - self._measure_work(self.current)
        if saved < _WORTH_SUGGESTING * step:
            return ""
        return (
            f"in a new run with --averaging {self.name}, a step would take about "
            f"{format_seconds(step - saved)} instead of {format_seconds(step)}, with {self.memory}"
        )

    def _measure_work(self, name: str) -> float:
        if self.like is None or name == "plain":
            return 0.0
        from hf_decentral.timing.codec_costs import measure_coding_seconds

        return measure_coding_seconds(name, self.coded_numel, self.like.device, self.like.dtype)


def find_smaller_format(handler: SyncHandler) -> SmallerFormat | None:
    """Return the format to suggest to a gossip run; None if that would replace a method or rules."""
    if not handler.handles:  # fault-tolerant gossip cannot quantize
        can_halve = handler.tally.faults is not None and handler.config.averaging == "plain"
        return SmallerFormat("bf16", "plain", "no more memory") if can_halve else None
    handle, remote = handler.handles[0], handler.tally.remote or frozenset()
    plan, topology = handle.plan, handle.topology
    params = [to_local(p) for own in handler.handles for p in own.exchanged_params]
    if plan.averaging not in _LARGER_FORMATS or plan.rules:
        return None
    if topology.least or (topology.phases and not topology.period):  # its traffic changes during the run
        return None
    if not params or any(p.is_complex() for p in params):
        return None
    name, numel = "int4" if count_stateful_rounds(plan) else "int8", sum(p.numel() for p in params)
    message, rounds = codecs.TABLE[name].make().size(numel), topology.rounds()
    # Compressed messages cannot be summed on the way, so each edge that leaves the host carries one.
    local = set(range(handle.workers)) - remote
    edges = fmean(sum(j in remote for i in local for j in round.get_out_neighbours(i)) for round in rounds)
    active = fmean(not round.is_idle for round in rounds)
    return SmallerFormat(
        name,
        plan.averaging,
        _describe_memory(handle, params, message),
        sent_bytes=edges * message * len(handle.transport.shard_group),
        overlap=active * ((plan.order is Order.AWC) + plan.extra_delay_steps),
        coded_numel=active * numel,
        like=params[0].new_empty(0),
    )


def _describe_memory(handle: Gossip, params: Sequence[Tensor], message_bytes: int) -> str:
    """Say how much a process holds for int4 gossip, or for int8 gossip if the rounds do not repeat."""
    size, rounds = sum(p.nbytes for p in params), count_stateful_rounds(handle.plan)
    width = get_state_dtype(params[0]).itemsize
    vector = width * sum(p.numel() for p in params)
    senders = max(len(round.get_in_neighbours(handle.worker)) for round in handle.topology.rounds())
    held: float = size + (1 + senders) * message_bytes
    state, place = vector * (1 + (2 * rounds or 1)), "a process"
    if params[0].is_cuda:
        buckets, place = split_into_buckets(params, 1, handle.plan.bucket_mb), "on each GPU"
        largest = width * max(sum(same[0].numel() for same in bucket) for bucket in buckets)
        held += _WORKING_BUCKETS * largest
        if rounds:
            state = size + largest * (size < vector)  # 16-bit weights need one more float32 bucket
            place += f", and {format_with_unit((2 * rounds + 2) * vector, 'B')} of RAM for each"
    held += state
    return f"{held / size:.1f} extra copies of the weights ({format_with_unit(held, 'B')} {place})"
