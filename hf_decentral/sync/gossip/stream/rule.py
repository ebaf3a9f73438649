"""Streamed gossip: machines stay near one shared model, with a fraction of a bit per parameter and step.

Every worker holds its own weights ``x`` and a copy of the shared model ``z``, which is bitwise equal on all.
The parameters are cut into ``period`` fragments, and one of them has its turn after each local step::

    x_m <- the mean of x over the workers of machine m        all parameters, exactly
    q_m  = Q(x_m - z)                                         this step's fragment, in one bit per element

    ``delay`` steps later, with q = sum_m w_m q_m and w_m the share of the workers that machine m has:

    z   <- z + q
    x_m <- x_m + q - q_m

No step changes the workers' mean. What the quantizer ``Q`` drops stays in ``x_m - z``, and is sent at the
fragment's next turn, so there is no separate residual. For the same reason a message that all machines
discard loses nothing. CocktailSGD (Wang et al., ICML 2023) also sends parts of the difference from a shared
model while it computes.

From three machines on, every row has an *owner*, the only machine that receives the ``q_m``. It quantizes
their mean again, keeps what that drops as a residual ``e``, and sends ``q`` to all::

    s = sum_m w_m g_m q_m        q = Q(s + e / 2)        e <- e + s - q

So a machine sends less than two messages, however many machines there are. The outer learning rate ``g_m``
is 1, unless the machine takes shorter local steps; see ``outer_step.py``. What no exchange
changes is now ``z + e + sum_m w_m g_m (x_m - z)``.

With an ``interval``, a matrix has its turn every so many steps, in as many bytes per step. ``Q`` then keeps
only its leading directions. The machines' differences in those directions cost the most loss, so it pays to
average them early. Vectors and thin matrices keep their one turn in a period.

This module says what is sent when. ``exchange.py`` sends it.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, zip_longest
from math import prod
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs import factors, signs
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    GossipPlan,
    StreamSchedule,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.bucket import group_up_to_size

_MAX_CHUNK_ELEMENTS = 1 << 21  # bounds the temporaries on a GPU
_LARGE_MODEL_ELEMENTS = 1 << 28  # in one process
_LARGE_CHUNK_ELEMENTS = 7 << 20  # below 32 MiB, from which malloc would map each temporary of a CPU again
_MIN_RANK = 2  # below it, most of a payload would be the factors' units
_MIN_ROWS_FOR_COLUMN_SCALES = 256  # with fewer, a cut would add over 6 % to an owner's part


class Chunk(NamedTuple):
    """Consecutive rows of one parameter, which is seen as a matrix with its first axis as the rows.

    It is sent as factors of its ``rank``, or as signs if that is 0. ``owner`` is the machine that
    averages it, or None if each machine does.
    """

    parameter: int
    first_row: int
    rows: int
    columns: int
    rank: int = 0
    owner: int | None = None
    has_column_scales: bool = True

    @property
    def payload_bytes(self) -> int:
        """The size of this chunk in a message."""
        if self.rank:
            return factors.count_payload_bytes(self.rows, self.columns, self.rank)
        return signs.count_payload_bytes(self.rows, self.columns, self.has_column_scales)

    def encode(self, matrices: Tensor) -> Tensor:
        """Return the payloads ``[N, bytes]`` of matrices ``[N, rows, columns]``."""
        if self.rank:
            return factors.encode(matrices, self.rank)
        return signs.encode(matrices, self.has_column_scales)

    def decode(self, payload: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the matrix ``[rows, columns]`` that one payload stands for."""
        if self.rank:
            return factors.decode(payload, self.rows, self.columns, self.rank, dtype)
        return signs.decode(payload, self.rows, self.columns, dtype, self.has_column_scales)


Fragment = list[Chunk]
"""The chunks that have their turn together, in the order of their owners."""


def stream(period: int, delay: int, interval: int = 0) -> Averaging:
    """Return streamed gossip, which sends a machine's difference from a shared model in fragments.

    Each of two machines sends about ``1.1 / period`` bits per parameter and step, and each of more machines
    less than twice that.

    Args:
        period: the steps in which every parameter is sent once.
        delay: the steps for which a fragment is in flight.
        interval: the steps between two turns of a matrix, which then sends low-rank factors; 0 for one turn
            in a period, with signs.
    """
    if period < 1:
        raise out_of_range_error("period", period, "1 or more", "write 'stream(25)', or use topology 'auto'")
    if not 1 <= delay <= period:
        advice = f"write 'stream({period}, {min(period, 2)})': a fragment must arrive before its next turn"
        raise out_of_range_error("the stream's delay", delay, f"1 to its period, {period}", advice)
    if interval and not delay <= interval < period:
        expected = f"at least the delay of {delay}, and less than the period of {period}"
        advice = f"write 'stream({period}, {delay})', or use topology 'auto'"
        raise out_of_range_error("the stream's interval", interval, expected, advice)
    check = combine_plan_checks(require_order("awc"), _check_topology, _check_no_other_delay)
    return Averaging(check=check, stream=StreamSchedule(period, delay, interval), joins=False)


def _check_topology(plan: GossipPlan) -> None:
    topology = plan.topology
    everybody = Round.from_averaging_groups([range(topology.workers)], topology.workers)
    if topology.least or topology.list_repeating_rounds() != (everybody,):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {topology.name!r}",
            "expected all workers in every round, since all of them hold the shared model",
            "use topology 'complete', and a longer period to send less",
        )


def _check_no_other_delay(plan: GossipPlan) -> None:
    if plan.delay is not None:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with delay={plan.delay}",
            "expected the delay as the method's second argument",
            f"leave delay out, and write 'stream(PERIOD, {plan.delay})'",
        )


class Turns:
    """The timetable of streamed gossip: which chunks of the parameters are sent after each step.

    Every owner gets about equally many bytes.
    """

    def __init__(
        self,
        shapes: Sequence[Sequence[int]],
        schedule: StreamSchedule,
        owners: int = 0,
        chunk_elements: int = 0,
    ) -> None:
        self._rows = [prod(shape[:1]) for shape in shapes]
        self._cycles: list[list[Fragment]] = []
        for part in assign_owners(list_chunks(shapes, chunk_elements), owners):
            self._add_cycles(part, schedule)

    def _add_cycles(self, chunks: Sequence[Chunk], schedule: StreamSchedule) -> None:
        """Add two repeating sequences of fragments that together send these chunks.

        One sends matrices as low-rank factors in every interval, the other the rest as signs in every period.
        """
        share = schedule.interval / schedule.period
        matrices = [chunk for chunk in chunks if _factorize(chunk, share).rank]
        others = [chunk for chunk in chunks if not _factorize(chunk, share).rank]
        in_factors: list[Fragment] = []
        for fragment in split_into_fragments(matrices, schedule.interval or 1):
            parts = [_factorize(chunk, share) for chunk in fragment]
            in_factors.append([part for part in parts if part.rank])
            others += [part for part in parts if not part.rank]  # a few rows that a cut has left
        in_signs = split_into_fragments(others, schedule.period)
        self._cycles += [in_factors, [list(map(self._choose_scales, fragment)) for fragment in in_signs]]

    def _choose_scales(self, chunk: Chunk) -> Chunk:
        """Return the chunk, without column scales if it is a few rows that were cut out for an owner."""
        is_thin = chunk.rows < min(_MIN_ROWS_FOR_COLUMN_SCALES, self._rows[chunk.parameter])
        return chunk._replace(has_column_scales=chunk.owner is None or not is_thin)

    def get_fragment(self, step: int) -> Fragment:
        """Return the chunks that are sent after optimizer step ``step``."""
        return [chunk for cycle in self._cycles for chunk in cycle[step % len(cycle)]]


def assign_owners(chunks: Sequence[Chunk], owners: int) -> list[Fragment]:
    """Return each owner's equal part of the chunks; all as one part if there are no owners.

    The parts do not depend on the schedule, so the residuals stay with their owners when that changes.
    """
    if not owners:
        return [list(chunks)]
    parts = split_into_fragments(chunks, owners)
    return [[chunk._replace(owner=owner) for chunk in part] for owner, part in enumerate(parts)]


def split_by_owner(fragment: Fragment, machines: int) -> list[Fragment]:
    """Return the chunks of a fragment that each machine owns."""
    return [[chunk for chunk in fragment if chunk.owner == machine] for machine in range(machines)]


def plan_full_round(chunks: Sequence[Chunk], owners: int, max_bytes: int) -> list[Fragment]:
    """Return fragments that send every chunk once, with about ``max_bytes`` for each owner at most."""
    get_size = attrgetter("payload_bytes")
    by_owner = [group_up_to_size(part, get_size, max_bytes) for part in assign_owners(chunks, owners)]
    return [list(chain(*parts)) for parts in zip_longest(*by_owner, fillvalue=())]


def _factorize(chunk: Chunk, share: float) -> Chunk:
    """Return the chunk with the rank at which its factors take ``share`` of the bytes of its signs.

    If that rank is below ``_MIN_RANK``, the chunk is returned unchanged.
    """
    rank = factors.choose_rank(chunk.rows, chunk.columns, share * chunk.payload_bytes)
    return chunk._replace(rank=rank) if rank >= _MIN_RANK else chunk


def choose_chunk_elements(model_elements: int) -> int:
    """Return the size of a large model's chunks, since the twin launches 50 kernels for each; else 0."""
    return _LARGE_CHUNK_ELEMENTS if model_elements >= _LARGE_MODEL_ELEMENTS else 0


def resolve_chunk_elements(chunk_elements: int) -> int:
    """Return the size of the largest chunk, for a result of :func:`choose_chunk_elements`."""
    return chunk_elements or _MAX_CHUNK_ELEMENTS


def list_chunks(shapes: Sequence[Sequence[int]], chunk_elements: int = 0) -> list[Chunk]:
    """Return all rows of parameters with these shapes, in chunks that are sent as signs."""
    largest = resolve_chunk_elements(chunk_elements)
    chunks = []
    for parameter, shape in enumerate(shapes):
        if not prod(shape):
            continue  # such as a shard of FSDP2 that got no rows
        rows = prod(shape[:1])
        columns = prod(shape[1:])
        most = max(1, largest // columns)
        for first in range(0, rows, most):
            chunks.append(Chunk(parameter, first, min(most, rows - first), columns))
    return chunks


def split_into_fragments(chunks: Sequence[Chunk], count: int) -> list[Fragment]:
    """Cut chunks into ``count`` fragments of nearly equal payloads; a large one spans several.

    A model with fewer rows than that leaves some fragments empty.
    """
    total = count_message_bytes(chunks)
    fragments: list[Fragment] = [[] for _ in range(count)]
    before = 0  # the bytes of all earlier chunks
    for chunk in chunks:
        size = chunk.payload_bytes
        row = 0
        while row < chunk.rows:
            # A row belongs to the fragment in which its first byte falls. Integers round alike everywhere.
            index = (before * chunk.rows + row * size) * count // (total * chunk.rows)
            room = ((index + 1) * total - before * count) * chunk.rows
            end = min(chunk.rows, -(-room // (size * count)))
            fragments[index].append(chunk._replace(first_row=chunk.first_row + row, rows=end - row))
            row = end
        before += size
    return fragments


def count_message_bytes(fragment: Sequence[Chunk]) -> int:
    """Return the size of a fragment's message."""
    return sum(chunk.payload_bytes for chunk in fragment)


def split_message(fragment: Sequence[Chunk], message: Tensor) -> Sequence[Tensor]:
    """Return each chunk's payload, given one or several messages with their bytes in the last axis."""
    return message.split_with_sizes([chunk.payload_bytes for chunk in fragment], -1)
