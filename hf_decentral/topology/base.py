"""A topology is a function from the number of a step to the round of that step."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import count
from typing import TYPE_CHECKING

from hf_decentral.errors import TopologyError
from hf_decentral.rounds import Round

if TYPE_CHECKING:
    from torch import Tensor

Hosts = Sequence[int] | None
"""The host of each worker as a plain number; None stands for one worker a host."""

Group = tuple[int, ...]


def group_by_host(workers: int, hosts: Hosts) -> list[Group]:
    """The workers of each host, hosts in the order of their first worker."""
    members: dict[int, list[int]] = {}
    for worker, host in enumerate(hosts if hosts is not None else range(workers)):
        members.setdefault(host, []).append(worker)
    return [tuple(group) for group in members.values()]


def shifted(weights: Mapping[int, float], workers: int) -> Round:
    """The round in which every worker ``i`` hears ``i + shift`` with the weight of that shift.

    Args:
        weights: the weight of each shift, which all lead to different workers; shift 0 is the own weight.
    """
    return Round(
        tuple(
            tuple(sorted(((i + shift) % workers, weight) for shift, weight in weights.items()))
            for i in range(workers)
        )
    )


@dataclass(frozen=True)
class Topology:
    """Who averages with whom, step by step. A pure value: no process is needed to make or draw one."""

    name: str  # the name under which it stands in the table
    workers: int  # number of workers, `W`
    period: int | None  # the rounds repeat after so many steps; None if they never do
    at: Callable[[int], Round] = field(repr=False, compare=False)  # the round of a step, from 0 on
    # The topologies of which one that never repeats is made, for what must be opened beforehand.
    phases: tuple[Topology, ...] = field(default=(), repr=False, compare=False)
    change: int = field(default=0, repr=False, compare=False)  # the step at which the second phase begins
    # The host of each worker where averages over two hosts travel by shards (shards.py); None: every round
    # travels as its weights say.
    hosts: tuple[int, ...] | None = None
    least: float = 0.0  # a round takes place unless the consensus distance is below this; 0: always
    push: bool = False  # the weights are for push-sum: columns sum to one, rows need not

    def __call__(self, step: int) -> Round:
        """The round of a step."""
        return self.at(step)

    @staticmethod
    def cycle(name: str, rounds: Sequence[Round], hosts: Hosts = None, push: bool = False) -> Topology:
        """The topology that repeats the given rounds for ever; the rest as in the attributes."""
        period = tuple(rounds)
        where = None if hosts is None else tuple(hosts)

        def at(step: int) -> Round:
            return period[step % len(period)]

        return Topology(name, period[0].workers, len(period), at, hosts=where, push=push)

    def repeated(self) -> tuple[Round, ...] | None:
        """The rounds that come again and again, each once; None where ever new ones come."""
        if self.period is not None:
            return tuple(dict.fromkeys(self.rounds()))
        distinct: dict[Round, None] = {}
        for phase in self.phases:
            rounds = phase.repeated()
            if rounds is None:
                return None
            distinct.update(dict.fromkeys(rounds))
        return tuple(distinct) or None

    def active(self) -> list[Round]:
        """The rounds, as far as they can be listed, in which anything travels."""
        return [round for round in self.repeated() or self.rounds() if not round.idle]

    def rounds(self, count: int | None = None) -> tuple[Round, ...]:
        """The first ``count`` rounds; by default one period, or 64 rounds where there is none."""
        return tuple(self.at(step) for step in range(count or self.period or 64))


def compose_rounds(matrices: Iterable[Tensor]) -> Tensor:
    """The weights of several rounds, one after the other, as one matrix."""
    return reduce(lambda before, weights: weights @ before, matrices)


def cannot_serve(name: str, workers: int, needs: str, serves: Callable[[int], bool]) -> TopologyError:
    """A topology for those numbers of workers only that it ``serves``; the nearest ones are named."""
    below = next((n for n in range(workers - 1, 1, -1) if serves(n)), None)
    above = next(n for n in count(workers + 1) if serves(n))
    nearest = str(above) if below is None else f"{below} and {above}"
    return TopologyError(
        f"topology {name!r} was asked for with {workers} workers",
        f"it needs {needs}; nearest: {nearest}",
        "run that many, or take base_graph, random_matching or another that serves any number",
    )


def permutation(count: int, *seeds: object) -> list[int]:
    """The numbers 0 to ``count - 1`` in an order that depends on the seeds alone, all orders alike likely.

    Each number is given 64 bits of SHAKE-128 of the seeds, by which they are sorted. A generator of a library
    would do as well until two hosts have two versions of it.
    """
    import numpy as np  # here: looking up a name needs none

    bits = hashlib.shake_128(" ".join(map(str, seeds)).encode()).digest(8 * count)
    order: list[int] = np.argsort(np.frombuffer(bits, dtype="<u8"), kind="stable").tolist()
    return order
