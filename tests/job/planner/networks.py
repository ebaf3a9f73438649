"""A simulated network with known links and its own clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from hf_decentral.job.planner.probe import ExchangePeers, Pattern, Times


@dataclass
class Network:
    """A stand-in for :class:`hf_decentral.job.planner.probe.TransferTimer`. Rates are bits per second.

    Attributes:
        hosts: the host of each worker.
        link: of each host, in either direction.
        card: of each worker, to other hosts.
        inside: of each worker, inside its host.
        latency: seconds of a message.
        burst: bytes that pass a link at once after a pause.
        half: the directions of a link take turns.
        collective: how many times longer than its formula an all-reduce takes.
        joining: seconds that a pattern takes longer for the first time.
        noise: relative deviation of all times.
        waits: the mean seconds that a transfer also waits for a processor, drawn exponentially.
        disturbed: from when to when, by its own clock, everything takes three times as long.
    """

    hosts: tuple[int, ...]
    link: float = 1e9
    card: float = np.inf
    inside: float = 1e11
    latency: float = 1e-4
    burst: float = 0.0
    half: bool = False
    collective: float = 1.0
    joining: float = 0.0
    noise: float = 0.0
    waits: float = 0.0
    disturbed: tuple[float, float] = (0.0, 0.0)
    backend: str = "none"
    elapsed: float = 0.0
    largest: int = 0
    joined: list[Pattern] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._took = np.zeros(len(self.hosts))
        self._luck = np.random.default_rng(0)

    def time_transfer(self, action: Callable[[], bool], repeats: int, use_barrier: bool = False) -> Times:
        results = []
        for _ in range(repeats):
            action()
            longer = 3.0 if self.disturbed[0] <= self.elapsed < self.disturbed[1] else 1.0
            results.append(self._took * longer * np.exp(self.noise * self._luck.standard_normal()))
            if self.waits:
                results[-1] += (self._took > 0) * self._luck.exponential(self.waits)
            self.elapsed += float(results[-1].max())
        return np.stack(results, axis=1)

    def barrier(self) -> None:
        """Everybody is there."""

    def exchange(self, pattern: Pattern, size: int) -> bool:
        self.largest = max(self.largest, size)
        loads: Counter[tuple[str, int, str]] = Counter()
        for me, part in pattern.items():
            for to in part.to:
                crosses = self.hosts[me] != self.hosts[to]
                for worker, way in ((me, "out"), (to, "in")):
                    way = "both" if self.half else way
                    loads["card" if crosses else "inside", worker, way] += size
                    loads["link", self.hosts[worker], way] += size * crosses
        rates = {"card": self.card, "inside": self.inside, "link": self.link}
        seconds = {
            key: 8 * max(0.0, load - self.burst * (key[0] == "link")) / rates[key[0]]
            for key, load in loads.items()
        }
        self._took = np.array([self._waits(me, pattern.get(me), seconds) for me in range(len(self.hosts))])
        if pattern not in self.joined:
            self.joined.append(pattern)
            self._took[:] += self.joining
        return True

    def _waits(
        self, me: int, part: ExchangePeers | None, seconds: dict[tuple[str, int, str], float]
    ) -> float:
        """Until the last of what a worker hears has arrived; 0: it hears nobody."""
        if part is None or not part.sources:
            return 0.0
        both = {me, *part.sources}
        whose = {("link", self.hosts[item]) for item in both} | {
            (kind, item) for kind in ("card", "inside") for item in both
        }
        return self.latency + max(value for key, value in seconds.items() if key[:2] in whose)

    def all_reduce(self, size: int) -> bool:
        """On a ring, which passes each link once."""
        workers = len(self.hosts)
        rate = self.link if len(set(self.hosts)) > 1 else self.inside
        phases = 2 * (workers - 1)
        took = phases * (self.latency + self.collective * 8 * size / workers / rate)
        self._took = np.full(workers, took)
        return True
