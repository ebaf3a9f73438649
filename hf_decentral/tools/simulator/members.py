"""Track which workers are present while some die and others join, and who can average with whom."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

from hf_decentral.errors import SettingsError, TopologyError, no_workers_left_error, out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.topology.combinators import without
from hf_decentral.topology.custom import find_reachable_workers

Neighbours = Sequence[Sequence[int]]
"""The neighbours of each worker, ascending."""


def find_neighbours(topology: Topology) -> tuple[tuple[int, ...], ...]:
    """Return each worker's neighbours: those it sends to or receives from in any round of the topology.

    For a topology that is not periodic, only the first 64 rounds are examined.
    """
    near: list[set[int]] = [set() for _ in range(topology.workers)]
    for round in topology.list_repeating_rounds() or topology.rounds():
        for i in range(round.workers):
            for j in round.get_in_neighbours(i):
                near[i].add(j)
                near[j].add(i)
    return tuple(tuple(sorted(others)) for others in near)


def find_partners(neighbours: Neighbours, split: bool = False) -> list[list[int]]:
    """Return for each worker the neighbours with which it may start a pairwise average.

    Args:
        split: if true, only odd-numbered workers start an average, and only with even-numbered ones.
    """
    pairs = [
        [j for j in near if j != i and not (split and (i - j) % 2 == 0)] for i, near in enumerate(neighbours)
    ]
    unreachable = set(range(len(pairs))) - find_reachable_workers(pairs, 0)
    if unreachable:
        odd = ", and with split=True an odd worker averages with even ones only" if split else ""
        raise TopologyError(
            f"workers {', '.join(map(str, sorted(unreachable)))} are not connected to worker 0",
            f"the pairs that average must connect all workers{odd}",
            "use a connected topology" + (", or leave split out" if split else ""),
        )
    return [[] if split and i % 2 == 0 else near for i, near in enumerate(pairs)]


# Checkpoints store this class's repr, so its name and fields must stay.
@dataclass(frozen=True)
class Members:
    """A schedule of when workers leave (``deaths``) and join (``joins``) a simulated run.

    Times are step numbers in a synchronous run, and simulated seconds in an asynchronous one.
    """

    workers: int  # `W`, including those that join later
    deaths: Mapping[int, float] = field(default_factory=dict)  # when a worker leaves
    # When a worker joins, after being absent from the start or from its death on.
    joins: Mapping[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name, times in (("deaths", self.deaths), ("joins", self.joins)):
            if not all(0 <= worker < self.workers for worker in times):
                advice = "workers are numbered from 0; those that join later are counted too"
                raise out_of_range_error(name, dict(times), f"workers of 0 to {self.workers - 1}", advice)
            if not all(0 <= time < math.inf for time in times.values()):
                raise out_of_range_error(
                    name, dict(times), "times of 0 or more", "omit workers that never leave or join"
                )
        for worker, time in self.deaths.items():
            if self.joins.get(worker) == time:
                advice = "let it join later than it dies, or die later than it joins"
                raise out_of_range_error(
                    "joins", dict(self.joins), f"not time {time} for worker {worker}", advice
                )
        for time in (0, *self.change_times):
            if len(self.get_absent_workers(time)) == self.workers:
                raise no_workers_left_error(self.workers)

    @property
    def change_times(self) -> tuple[float, ...]:
        """The sorted times at which any worker leaves or joins."""
        return tuple(sorted({*self.deaths.values(), *self.joins.values()}))

    def get_absent_workers(self, time: float) -> frozenset[int]:
        """Return the workers that are dead or have not joined yet at ``time``."""
        changing = {*self.deaths, *self.joins}
        return frozenset(worker for worker in changing if not self._is_alive(worker, time))

    def get_joining_workers(self, time: float) -> tuple[int, ...]:
        """Return the workers that join at exactly ``time``, ascending."""
        return tuple(sorted(worker for worker, at in self.joins.items() if at == time))

    def restrict_to_live_workers(self, topology: Topology) -> Topology:
        """Return ``topology`` restricted to the workers that are alive in each step; averaging still
        preserves their mean.
        """
        if not self.change_times:
            return topology
        for name, times in (("deaths", self.deaths), ("joins", self.joins)):
            if any(time != int(time) for time in times.values()):
                advice = "only algorithms without a global step, such as 'ad_psgd', count in seconds"
                raise out_of_range_error(name, dict(times), "whole numbers of steps", advice)
        if topology.least:
            raise SettingsError(
                f"deaths or joins were given with topology {topology.name!r}",
                "expected rounds at fixed steps: the consensus distance that triggers these rounds would "
                "include absent workers",
                "leave deaths and joins out, or use the topology inside above(...) alone",
            )
        period = topology.period

        @lru_cache(maxsize=2 * (period or 4))
        def restrict_round(step: int, absent: frozenset[int]) -> Round:
            return without(absent, topology)(step) if absent else topology(step)

        def get_round(step: int) -> Round:
            return restrict_round(step if period is None else step % period, self.get_absent_workers(step))

        gone = dict.fromkeys(self.get_absent_workers(time) for time in (0, *self.change_times))
        return replace(
            topology,
            name=f"present(deaths={dict(self.deaths)}, joins={dict(self.joins)}, {topology.name})",
            period=None,
            at=get_round,
            phases=tuple(without(absent, topology) for absent in gone),
        )

    def _is_alive(self, worker: int, time: float) -> bool:
        dies = self.deaths.get(worker, math.inf)
        joins = self.joins.get(worker, -math.inf)
        if -math.inf < joins <= dies:  # it is absent from the start
            return joins <= time < dies
        return time < dies or time >= joins > -math.inf


def find_workers_to_copy_from(
    worker: int, neighbours: Neighbours, absent: Collection[int]
) -> tuple[int, ...]:
    """Return the workers from which a joining worker may copy its parameters.

    These are its live neighbours or, if it has none, all other live workers.
    """
    gone = {*absent, worker}
    near = tuple(j for j in neighbours[worker] if j not in gone)
    return near or tuple(j for j in range(len(neighbours)) if j not in gone)
