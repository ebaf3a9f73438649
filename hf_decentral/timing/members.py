"""Who takes part when: workers that die, and workers that join."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

from hf_decentral.errors import SettingsError, TopologyError, nobody_left, out_of_range
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.topology.combinators import without
from hf_decentral.topology.custom import find_reachable

Neighbours = Sequence[Sequence[int]]
"""For each worker those with whom it may talk, ascending."""


def neighbours(topology: Topology) -> tuple[tuple[int, ...], ...]:
    """For each worker all that it hears, or that hear it, in any round (of the first 64 if none repeats)."""
    near: list[set[int]] = [set() for _ in range(topology.workers)]
    for round in topology.repeated() or topology.rounds():
        for i in range(round.workers):
            for j in round.senders(i):
                near[i].add(j)
                near[j].add(i)
    return tuple(tuple(sorted(others)) for others in near)


def partners(neighbours: Neighbours, split: bool = False) -> list[list[int]]:
    """With whom each worker begins averages in pairs.

    Args:
        split: only odd workers begin averages, with even ones.
    """
    pairs = [
        [j for j in near if j != i and not (split and (i - j) % 2 == 0)] for i, near in enumerate(neighbours)
    ]
    apart = set(range(len(pairs))) - find_reachable(pairs, 0)
    if apart:
        odd = ", and with split=True an odd worker averages with even ones only" if split else ""
        raise TopologyError(
            f"workers {', '.join(map(str, sorted(apart)))} never meet worker 0",
            f"the pairs that average must connect all workers{odd}",
            "take a connected topology" + (", or leave split out" if split else ""),
        )
    return [[] if split and i % 2 == 0 else near for i, near in enumerate(pairs)]


@dataclass(frozen=True)
class Members:
    """Who takes part when: in steps for a run in lock step, else in seconds."""

    workers: int  # number of workers, `W`, with those that join later
    deaths: Mapping[int, float] = field(default_factory=dict)  # when a worker leaves
    # When a worker joins, after being absent from the start or from its death on.
    joins: Mapping[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name, times in (("deaths", self.deaths), ("joins", self.joins)):
            if not all(0 <= worker < self.workers for worker in times):
                advice = "workers are numbered from 0; those that join later are counted too"
                raise out_of_range(name, dict(times), f"workers of 0 to {self.workers - 1}", advice)
            if not all(0 <= time < math.inf for time in times.values()):
                raise out_of_range(name, dict(times), "times of 0 or more", "leave out who never does")
        for worker, time in self.deaths.items():
            if self.joins.get(worker) == time:
                advice = "let it join later than it dies, or die later than it joins"
                raise out_of_range("joins", dict(self.joins), f"not time {time} for worker {worker}", advice)
        for time in (0, *self.times):
            if len(self.absent(time)) == self.workers:
                raise nobody_left(self.workers)

    @property
    def times(self) -> tuple[float, ...]:
        """When anything changes, ascending."""
        return tuple(sorted({*self.deaths.values(), *self.joins.values()}))

    def absent(self, time: float) -> frozenset[int]:
        """The workers that take no part at some time."""
        changing = {*self.deaths, *self.joins}
        return frozenset(worker for worker in changing if not self._takes_part(worker, time))

    def joining(self, time: float) -> tuple[int, ...]:
        """The workers that begin to take part at exactly this time, ascending."""
        return tuple(sorted(worker for worker, at in self.joins.items() if at == time))

    def present(self, topology: Topology) -> Topology:
        """The rounds of a topology among those who take part, whose mean is kept."""
        if not self.times:
            return topology
        for name, times in (("deaths", self.deaths), ("joins", self.joins)):
            if any(time != int(time) for time in times.values()):
                advice = "only algorithms without a global step, such as 'ad_psgd', count in seconds"
                raise out_of_range(name, dict(times), "whole numbers of steps", advice)
        if topology.least:
            raise SettingsError(
                f"deaths or joins were given with topology {topology.name!r}",
                "expected rounds at fixed steps: the consensus distance, for which these wait, is that of "
                "all workers, the absent ones too",
                "leave deaths and joins out, or use the topology inside above(...) alone",
            )
        period = topology.period

        @lru_cache(maxsize=2 * (period or 4))
        def mended(step: int, absent: frozenset[int]) -> Round:
            return without(absent, topology)(step) if absent else topology(step)

        def at(step: int) -> Round:
            return mended(step if period is None else step % period, self.absent(step))

        gone = dict.fromkeys(self.absent(time) for time in (0, *self.times))
        return replace(
            topology,
            name=f"present(deaths={dict(self.deaths)}, joins={dict(self.joins)}, {topology.name})",
            period=None,
            at=at,
            phases=tuple(without(absent, topology) for absent in gone),
        )

    def _takes_part(self, worker: int, time: float) -> bool:
        dies, joins = self.deaths.get(worker, math.inf), self.joins.get(worker, -math.inf)
        if -math.inf < joins <= dies:  # it is absent from the start
            return joins <= time < dies
        return time < dies or time >= joins > -math.inf


def givers(worker: int, neighbours: Neighbours, absent: Collection[int]) -> tuple[int, ...]:
    """From whom a worker that joins takes its parameters: neighbours that take part, or else all others."""
    gone = {*absent, worker}
    near = tuple(j for j in neighbours[worker] if j not in gone)
    return near or tuple(j for j in range(len(neighbours)) if j not in gone)
