"""The timing model of a cluster: compute time distributions, and the bandwidths and latencies of links.

A compute time depends only on seed, step and worker, not on the number of workers. It comes from a
counter-based generator (Philox 4x64, Salmon et al. 2011).
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.names import NameRegistry

Vector = NDArray[np.float64]
Numbers = tuple[float, ...]


class RandomStreamId(IntEnum):
    """Identifies what a random number is drawn for, so that different uses get independent numbers."""

    COMPUTE = 0
    PARTNER = 1
    GIVER = 2
    COMMON = 3


@lru_cache(maxsize=256)  # the compared methods draw the same steps again
def draw_uniform_per_worker(seed: int, step: int, workers: int, purpose: RandomStreamId) -> Vector:
    """Return one uniform random number in (0, 1) per worker, determined by seed, step and purpose.

    The array is cached: do not modify it.
    """
    counter = np.array([0, 0, 0, int(purpose)], dtype=np.uint64)
    key = np.array([seed % 2**64, step], dtype=np.uint64)
    raw = np.random.Philox(counter=counter, key=key).random_raw(workers)
    # Use the upper 52 bits; adding half a unit keeps the result strictly between 0 and 1.
    fractions: Vector = ((raw >> np.uint64(12)).astype(np.float64) + 0.5) * 2.0**-52
    return fractions


@lru_cache(maxsize=16)
def _draw_uniforms_for_all_steps(seed: int, steps: int, workers: int, purpose: RandomStreamId) -> Vector:
    """Return :func:`draw_uniform_per_worker` of the first ``steps`` steps, ``[steps, W]``; read only."""
    return np.array([draw_uniform_per_worker(seed, step, workers, purpose) for step in range(steps)])


def draw_uniform(seed: int, step: int, worker: int, purpose: RandomStreamId) -> float:
    """Return one worker's uniform random number in (0, 1), determined by seed, step and purpose."""
    workers = 64 * (worker // 64 + 1)  # so that the workers of a step share a cached draw
    return float(draw_uniform_per_worker(seed, step, workers, purpose)[worker])


_NUMBER = r"(?:\d+(?:\.\d*)?(?:[eE][+-]?\d+)?|\.\d+(?:[eE][+-]?\d+)?)"
_DISTRIBUTION_SPEC = re.compile(
    rf"\s*(?:([a-z]+)\s*\(\s*({_NUMBER}(?:\s*,\s*{_NUMBER})*)\s*\)|({_NUMBER}))\s*"
)


def normal_quantile(probabilities: Vector) -> Vector:
    """Return the inverse of the standard normal CDF at each of the probabilities."""
    import torch

    deviates: Vector = torch.special.ndtri(torch.from_numpy(probabilities)).numpy()
    return deviates


class _DistributionFamily(NamedTuple):
    """A family of distributions: its syntax, parameter check, quantile function and mean."""

    syntax: str
    valid: Callable[[Numbers], bool]
    expected: str
    quantile: Callable[[Numbers, Vector], Vector]
    mean: Callable[[Numbers], float]


_FAMILIES = NameRegistry(
    "distribution of compute times",
    {
        "constant": _DistributionFamily(
            "constant(SECONDS)",
            lambda n: n[0] > 0,
            "seconds above 0",
            lambda n, u: np.full_like(u, n[0]),
            lambda n: n[0],
        ),
        "exponential": _DistributionFamily(
            "exponential(SHIFT, MEAN)",
            lambda n: n[1] > 0,
            "a minimum time of 0 or more, and a mean extra time above 0",
            lambda n, u: n[0] - n[1] * np.log1p(-u),
            lambda n: n[0] + n[1],
        ),
        "gaussian": _DistributionFamily(
            "gaussian(MEAN, DEVIATION)",
            lambda n: n[0] >= 3 * n[1] and n[0] > 0,
            "seconds above 0, and a standard deviation of at most a third of them (so few draws are clipped)",
            lambda n, u: np.maximum(n[0] + n[1] * normal_quantile(u), n[0] / 100),
            lambda n: n[0],
        ),
        "lognormal": _DistributionFamily(
            "lognormal(MEDIAN, SIGMA)",
            lambda n: n[0] > 0 and n[1] <= 3,
            "the median in seconds, above 0, and the standard deviation of the logarithm, at most 3",
            lambda n, u: n[0] * np.exp(n[1] * normal_quantile(u)),
            lambda n: n[0] * math.exp(n[1] * n[1] / 2),
        ),
        "empirical": _DistributionFamily(
            "empirical(SHORTEST, ..., LONGEST)",
            lambda n: n[0] > 0 and len(n) > 1 and all(a <= b for a, b in pairwise(n)),
            "two or more ascending times above 0, at evenly spaced quantiles from 0 to 1",
            lambda n, u: np.interp(u, np.linspace(0.0, 1.0, len(n)), n),
            lambda n: (sum(n) - (n[0] + n[-1]) / 2) / (len(n) - 1),
        ),
    },
)


@dataclass(frozen=True)
class Distribution:
    """The probability distribution of a duration in seconds."""

    kind: str  # the family, such as "lognormal"
    numbers: Numbers  # the family's parameters

    def quantile(self, quantiles: Vector) -> Vector:
        """Return the durations at the given probabilities, ``[W]``."""
        return _FAMILIES[self.kind].quantile(self.numbers, quantiles)

    @property
    def mean(self) -> float:
        """The expected time, in seconds."""
        return _FAMILIES[self.kind].mean(self.numbers)

    @property
    def spec_string(self) -> str:
        """The distribution as a string that :func:`parse_distribution` reads, such as
        ``"lognormal(0.1, 0.3)"``.
        """
        return f"{self.kind}({', '.join(f'{number:.9g}' for number in self.numbers)})"

    def scaled(self, factor: float) -> Distribution:
        """Return the distribution with all durations multiplied by ``factor``."""
        scales = 1 if self.kind == "lognormal" else len(self.numbers)  # sigma has no unit
        return Distribution(self.kind, (*(n * factor for n in self.numbers[:scales]), *self.numbers[scales:]))


def parse_distribution(text: str) -> Distribution:
    """Parse a spec such as ``"lognormal(0.1, 0.3)"`` into a distribution of durations.

    Args:
        text: seconds as a number (constant), or one of ``"gaussian(0.1, 0.02)"`` (mean, standard deviation),
            ``"exponential(0.05, 0.05)"`` (a shift, and the mean of an exponential time on top of it),
            ``"lognormal(0.1, 0.3)"`` (median, standard deviation of the logarithm) and
            ``"empirical(0.09, 0.1, 0.2)"`` (measured times at even quantiles, the median in the middle).

    Raises:
        SettingsError: the spec is malformed, or its parameters are out of range.
    """
    match = _DISTRIBUTION_SPEC.fullmatch(str(text))
    if match is None:
        raise SettingsError(
            f"{str(text)!r} was given as the compute time of a step",
            f"expected seconds, such as 0.1, or one of {', '.join(f.syntax for f in _FAMILIES.values())}",
            "write for example 'lognormal(0.1, 0.3)', in quotes on a command line",
        )
    name, written = ("constant", match[3]) if match[3] else (match[1], match[2])
    kind = _FAMILIES[name]
    numbers = tuple(float(number) for number in written.split(","))
    fits = len(numbers) == kind.syntax.count(",") + 1 or name == "empirical"
    if not (fits and sum(numbers) < math.inf and kind.valid(numbers)):
        raise SettingsError(
            f"{str(text)!r} was given as the compute time of a step",
            f"{kind.syntax} takes {kind.expected}",
            "correct the parameters",
        )
    return Distribution(name, numbers)


@dataclass(frozen=True)
class Cluster:
    """A timing model of a cluster: the workers' compute times, and their links' bandwidths and latencies."""

    compute: str = "0.1"  # spec of the distribution of a step's compute time
    # Factors on the compute time of some workers, such as `{3: 2.0}` for a straggler.
    slow: Mapping[int, float] = field(default_factory=dict)
    # The bandwidth of each host's link in either direction, such as `"1gbit"`; `"none"`: no limit.
    link: str = "none"
    latency: float = 0.0  # of a message between hosts, in seconds
    hosts: Hosts = None  # the host of each worker; None: each has its own
    inside: str = "none"  # the bandwidth at which a worker sends to others of its own host
    inside_latency: float = 0.0  # of a message inside a host, in seconds
    half_duplex: bool = False  # both directions share the link, so an exchange takes twice as long
    collective: float = 1.0  # measured time of an all-reduce, divided by the formula's
    contention: float = 1.0  # the same ratio for a worker's messages to several peers at once
    # Correlation of two workers' compute times in the same step, from 0 to 1 (of their normal scores).
    correlation: float = 0.0
    # The rate of a worker that uses its host's link alone, as a share of `link`: a quarter where each of four
    # workers has a network card of its own.
    alone: float = 1.0

    def __post_init__(self) -> None:
        parse_distribution(self.compute)
        parse_bit_rate(self.link)
        parse_bit_rate(self.inside)
        for name in ("latency", "inside_latency"):
            value = getattr(self, name)
            if not 0 <= value < math.inf:
                raise out_of_range_error(name, value, "seconds, 0 or more", "0 is a link without latency")
        for name in ("collective", "contention", "alone"):
            if not 0 < getattr(self, name) < math.inf:
                advice = "1 leaves the formula's time unchanged"
                raise out_of_range_error(name, getattr(self, name), "a factor above 0", advice)
        if not 0 <= self.correlation <= 1:
            advice = "0 makes the workers' times independent, and 1 makes them equal"
            raise out_of_range_error("correlation", self.correlation, "a number from 0 to 1", advice)
        for worker, factor in self.slow.items():
            if worker < 0 or not 0 < factor < math.inf:
                advice = "2.0 makes a worker twice as slow, 0.5 twice as fast"
                raise out_of_range_error(
                    "slow", dict(self.slow), "worker indices from 0, factors above 0", advice
                )

    @cached_property
    def distribution(self) -> Distribution:
        """The distribution of a step's compute time, without the slowdown of individual slow workers."""
        return parse_distribution(self.compute)

    def check(self, workers: int) -> None:
        """Raise a :class:`SettingsError` if the host list or a slow worker's rank does not fit ``workers``
        workers.
        """
        if self.hosts is not None and len(self.hosts) != workers:
            advice = "give the host of each worker, or leave it out for one worker per host"
            raise out_of_range_error("hosts", list(self.hosts), f"{workers} entries, one per worker", advice)
        if self.slow and max(self.slow) >= workers:
            advice = f"the workers of this run are 0 to {workers - 1}"
            raise out_of_range_error("slow", dict(self.slow), f"workers below {workers}", advice)

    def draw_compute_seconds(self, workers: int, step: int, seed: int = 0) -> Vector:
        """Draw each worker's random compute time for a step, ``[W]`` in seconds."""
        own = draw_uniform_per_worker(seed, step, workers, RandomStreamId.COMPUTE)
        return self._quantiles_to_compute_seconds(self._correlate_quantiles(own, step, seed))

    def draw_step_seconds(self, workers: int, steps: int, seed: int = 0) -> Vector:
        """Draw :meth:`draw_compute_seconds` for the first ``steps`` steps at once, ``[steps, W]``."""
        quantiles = _draw_uniforms_for_all_steps(seed, steps, workers, RandomStreamId.COMPUTE)
        if self.correlation:
            quantiles = self._mix_in_shared_noise(
                quantiles, _draw_uniforms_for_all_steps(seed, steps, 1, RandomStreamId.COMMON)
            )
        return self._quantiles_to_compute_seconds(quantiles)

    def _quantiles_to_compute_seconds(self, quantiles: Vector) -> Vector:
        """Return the workers' compute times at the given probabilities, ``[..., W]``."""
        times = self.distribution.quantile(quantiles)
        for worker, factor in self.slow.items():
            times[..., worker] *= factor
        return times

    @cached_property
    def without_jitter(self) -> Cluster:
        """This cluster with every step taking the mean compute time."""
        return replace(self, compute=f"{self.distribution.mean:.12g}", correlation=0.0)

    def draw_worker_seconds(self, worker: int, step: int, seed: int = 0) -> float:
        """Draw one worker's random compute time for a step, in seconds."""
        own = np.array([draw_uniform(seed, step, worker, RandomStreamId.COMPUTE)])
        return float(
            self.distribution.quantile(self._correlate_quantiles(own, step, seed))[0]
        ) * self.slow.get(worker, 1.0)

    def _correlate_quantiles(self, quantiles: Vector, step: int, seed: int) -> Vector:
        """Correlate the workers' uniform random numbers ``[W]``, so that their slow steps tend to coincide.

        A component shared by all workers is mixed in (a Gaussian copula).
        """
        if not self.correlation:
            return quantiles
        return self._mix_in_shared_noise(
            quantiles, draw_uniform_per_worker(seed, step, 1, RandomStreamId.COMMON)
        )

    def _mix_in_shared_noise(self, quantiles: Vector, shared_quantiles: Vector) -> Vector:
        """Mix the uniform random numbers ``[..., 1]`` that all workers share into their own, ``[..., W]``."""
        import torch

        mixed = math.sqrt(1 - self.correlation) * normal_quantile(quantiles) + math.sqrt(
            self.correlation
        ) * normal_quantile(shared_quantiles)
        shared: Vector = torch.special.ndtr(torch.from_numpy(mixed)).numpy()
        return shared
