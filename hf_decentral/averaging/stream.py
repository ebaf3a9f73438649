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

This module says what is sent when. ``engine/stream.py`` sends it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import NamedTuple

from hf_decentral.averaging.base import (
    Averaging,
    GossipPlan,
    StreamSchedule,
    combine_plan_checks,
    require_order,
)
from hf_decentral.codecs import signs
from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.rounds import Round

_MAX_CHUNK_ELEMENTS = 1 << 21  # bounds the temporaries on a GPU


class Chunk(NamedTuple):
    """Consecutive rows of one parameter, which is seen as a matrix with its first axis as the rows."""

    parameter: int
    first_row: int
    rows: int
    columns: int

    @property
    def payload_bytes(self) -> int:
        """The size of this chunk in a message."""
        return signs.count_payload_bytes(self.rows, self.columns)


Fragment = list[Chunk]
"""The chunks of one message."""


def stream(period: int, delay: int) -> Averaging:
    """Return streamed gossip, which sends a machine's difference from a shared model in fragments.

    A machine sends about ``1.1 / period`` bits per parameter and step to each other machine.

    Args:
        period: the steps in which every parameter is sent once.
        delay: the steps for which a fragment is in flight.
    """
    if period < 1:
        raise out_of_range_error("period", period, "1 or more", "write 'stream(25)', or use topology 'auto'")
    if not 1 <= delay <= period:
        advice = f"write 'stream({period}, {min(period, 2)})': a fragment must arrive before its next turn"
        raise out_of_range_error("the stream's delay", delay, f"1 to its period, {period}", advice)
    check = combine_plan_checks(require_order("awc"), _check_topology, _check_no_other_delay)
    return Averaging(check=check, stream=StreamSchedule(period, delay), joins=False)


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


def split_into_fragments(shapes: Sequence[Sequence[int]], count: int) -> list[Fragment]:
    """Cut parameters into ``count`` fragments of nearly equal payloads; a large one spans several.

    A model with fewer rows than that leaves some fragments empty.
    """
    chunks = list(_iterate_chunks(shapes))
    total = count_message_bytes(chunks)
    fragments: list[Fragment] = [[] for _ in range(count)]
    before = 0  # the bytes of all earlier chunks
    for chunk in chunks:
        size, row = chunk.payload_bytes, 0
        while row < chunk.rows:
            # A row belongs to the fragment in which its first byte falls. Integers round alike everywhere.
            index = (before * chunk.rows + row * size) * count // (total * chunk.rows)
            room = ((index + 1) * total - before * count) * chunk.rows
            end = min(chunk.rows, -(-room // (size * count)))
            fragments[index].append(chunk._replace(first_row=chunk.first_row + row, rows=end - row))
            row = end
        before += size
    return fragments


def group_chunks(chunks: Sequence[Chunk], max_bytes: int) -> list[Fragment]:
    """Put whole chunks into messages of at most ``max_bytes``; a larger chunk gets one to itself."""
    fragments: list[Fragment] = []
    room = -1
    for chunk in chunks:
        if chunk.payload_bytes > room:
            fragments.append([])
            room = max_bytes
        fragments[-1].append(chunk)
        room -= chunk.payload_bytes
    return fragments


def count_message_bytes(fragment: Fragment) -> int:
    """Return the size of a fragment's message."""
    return sum(chunk.payload_bytes for chunk in fragment)


def _iterate_chunks(shapes: Sequence[Sequence[int]]) -> Iterator[Chunk]:
    for parameter, shape in enumerate(shapes):
        if not prod(shape):
            continue  # such as a shard of FSDP2 that got no rows
        rows, columns = prod(shape[:1]), prod(shape[1:])
        most = max(1, _MAX_CHUNK_ELEMENTS // columns)
        for first in range(0, rows, most):
            yield Chunk(parameter, first, min(most, rows - first), columns)
