"""A measured cluster with a model on it: what ``calibrate`` writes and ``plan`` reads."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from itertools import combinations, pairwise
from operator import index
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from hf_decentral.errors import SettingsError, out_of_range
from hf_decentral.files import read_config, write_json
from hf_decentral.timing.cluster import Cluster
from hf_decentral.timing.links import Links
from hf_decentral.timing.units import bits_per_second, rate

logger = logging.getLogger(__name__)

VERSION = 1
Piece = tuple[float, float]
"""When a gradient is ready, as a share of backward, and its share of the bytes."""

Shapes = tuple[tuple[int, ...], ...]

EVEN: tuple[Piece, ...] = tuple(((k + 1) / 16, 1 / 16) for k in range(16))
"""Sixteen equal layers."""

_LARGEST = 4  # sizes of messages that determine the rate
_LEAST_FACTOR = 0.01
_REQUIRED = ("compute", "link")  # their defaults would invent a cluster


@dataclass(frozen=True)
class Row:
    """Messages of one size."""

    bytes: int  # size of a message
    seconds: float  # the median of the repeats, in each of which the slowest worker counts
    low: float  # the lower quartile
    high: float  # the upper quartile
    repeats: int  # their number

    @property
    def spread(self) -> float:
        """Distance of the quartiles, relative to the median."""
        return (self.high - self.low) / self.seconds


@dataclass(frozen=True)
class Line:
    """Links of one kind, when all of them are loaded at once."""

    bits_per_second: float  # of the slowest; in each direction at once, unless the links are half duplex
    latency: float  # seconds of an empty message
    spread: float  # the larger `Row.spread` of the two largest sizes
    rates: tuple[float, ...]  # of each host with the best of its partners, in bits per second
    rows: tuple[Row, ...]  # by size


def row(size: int, seconds: Sequence[float]) -> Row:
    """The repeats of one size."""
    low, middle, high = np.quantile(seconds, (0.25, 0.5, 0.75))
    return Row(size, float(middle), float(low), float(high), len(seconds))


def line(rows: Sequence[Row], rates: Sequence[float]) -> Line:
    """The links on which these messages travelled, by the lower quartiles: disturbances only add time."""
    latency, per_byte = straight([row.bytes for row in rows], [row.low for row in rows])
    spread = max(row.spread for row in rows[-2:])
    return Line(8 / per_byte, latency, spread, tuple(rates), tuple(rows))


def straight(sizes: Sequence[float], seconds: Sequence[float]) -> tuple[float, float]:
    """``latency`` and ``per_byte`` of ``seconds = latency + size * per_byte``, both 0 or more.

    ``per_byte`` is the median slope between any two of the largest sizes (Theil 1950, Sen 1968), so that one
    of them may be far off, and small messages, which a shaper lets pass in a burst, do not count. The latency
    is the median of what is then left of all. Sizes ascend.
    """
    points = list(zip(sizes, seconds, strict=True))
    slopes = [(b - a) / (y - x) for (x, a), (y, b) in combinations(points[-_LARGEST:], 2)]
    per_byte = median(slopes) if slopes else 0.0
    if per_byte <= 0:
        return 0.0, seconds[-1] / sizes[-1]
    return max(0.0, median(time - size * per_byte for size, time in points)), per_byte


@dataclass(frozen=True)
class Probed:
    """The links of a run; other attributes are those of :class:`Cluster`."""

    hosts: tuple[int, ...]  # the host of each worker
    # The links between hosts, used by all workers of a host; None: there is one host.
    between: Line | None = None
    inside: Line | None = None  # the links between workers of a host; None: no host has two
    half_duplex: bool = False
    collective: float = 1.0
    reduced: tuple[Row, ...] = ()  # all-reduces over all workers, by size
    backend: str = ""  # the library that carried the messages
    contention: float = 1.0
    alone: float = 1.0

    @property
    def cluster(self) -> Cluster:
        """The links as a cluster, without compute times."""
        shared = ("hosts", "half_duplex", "collective", "contention", "alone")
        return Cluster(
            link=rate(self.between.bits_per_second if self.between else None),
            latency=self.between.latency if self.between else 0.0,
            inside=rate(self.inside.bits_per_second if self.inside else None),
            inside_latency=self.inside.latency if self.inside else 0.0,
            **{name: getattr(self, name) for name in shared},
        )


def collective(cluster: Cluster, workers: int, rows: Sequence[Row]) -> float:
    """Measured over calculated time of the bytes of all-reduces, without latency.

    Args:
        cluster: the links, with ``collective=1``.
    """
    groups = Links(cluster, workers).together().groups
    ratios, heavy = [], []
    for row in rows:
        way = int(np.argmin(groups.latency[0] + row.bytes * groups.per_byte[0]))  # ring or tree
        latency, bytes_alone = float(groups.latency[0, way]), row.bytes * float(groups.per_byte[0, way])
        ratios.append(max(_LEAST_FACTOR, (row.seconds - latency) / bytes_alone) if bytes_alone else 1.0)
        if row.seconds > 2 * latency:  # else latency hides the bytes
            heavy.append(ratios[-1])
    return float(np.median(heavy[-2:])) if heavy else ratios[-1] if ratios else 1.0


@dataclass(frozen=True)
class Coding:
    """The messages of an averaging method."""

    payload: float  # bytes of a message, as a share of the parameters' bytes
    before_seconds: float = 0.0  # to encode all parameters
    after_seconds: float = 0.0  # to decode the message of one neighbour, and to average it

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            if not 0 <= value < math.inf:
                raise out_of_range(name, value, "a finite number, 0 or more", "measure the coding again")

    def times(self, factor: float) -> Coding:
        """The same for ``factor`` times as many parameters."""
        return Coding(self.payload, factor * self.before_seconds, factor * self.after_seconds)


@dataclass(frozen=True)
class Work:
    """What a step costs a worker beside forward and backward, whose time the cluster has.

    Overheads are by how much real steps were longer than calculated, for each copy of the parameters that a
    worker sent: messages take processors and memory from the computing, and do not always flow.
    """

    parameter_bytes: float  # bytes of the trained parameters; gradients have as many
    forward_share: float = 1 / 3  # share of forward in forward and backward
    local_seconds: float = 0.0  # the optimizer's own step, over all parameters
    combine_seconds: float = 0.0  # the weighted sum with one copy of all parameters that arrived
    message_overhead_seconds: float = 0.0  # where a worker sends one message at a time
    fanout_overhead_seconds: float = 0.0  # where it sends several at once
    collective_overhead_seconds: float = 0.0  # in a collective
    allreduce_overhead_seconds: float = 0.0  # of an All-Reduce of all gradients, in all
    pieces: tuple[Piece, ...] = EVEN  # the gradients in the order in which backward makes them
    codings: Mapping[str, Coding] = field(default_factory=dict)  # of averaging methods that encode, by name
    gradient_codings: Mapping[str, Coding] = field(default_factory=dict)  # of the quantized All-Reduce
    shapes: Shapes = ()  # of the trained parameters; empty: not known

    def __post_init__(self) -> None:
        if not 0 < self.parameter_bytes < math.inf:
            advice = "count 4 bytes a parameter in float32"
            raise out_of_range("parameter_bytes", self.parameter_bytes, "bytes, more than 0", advice)
        if not 0 <= self.forward_share < 1:
            advice = "a third is usual: backward takes twice as long"
            raise out_of_range("forward_share", self.forward_share, "0 or more, and below 1", advice)
        for name, value in self._seconds.items():
            if not 0 <= value < math.inf:
                raise out_of_range(name, value, "seconds, 0 or more", "0 is no time at all")
        shares = [share for _, share in self.pieces]
        times = [time for time, _ in self.pieces]
        ascend = all(before <= after for before, after in pairwise([0.0, *times, 1.0]))
        if not (ascend and abs(sum(shares) - 1) <= 1e-6 and min(shares) >= 0):
            expected = "ascending shares of backward from 0 to 1, with shares of the bytes that sum to 1"
            raise out_of_range("pieces", self.pieces, expected, "leave it out for sixteen equal layers")
        sides = [side for shape in self.shapes for side in shape]
        if self.shapes and (min(sides, default=0) < 0 or not any(map(math.prod, self.shapes))):
            expected = "no negative length, and at least one parameter"
            raise out_of_range("shapes", self.shapes, expected, "leave it out for those of a transformer")

    def times(self, factor: float) -> Work:
        """The same for ``factor`` times as many parameters."""
        codings = {name: coding.times(factor) for name, coding in self.codings.items()}
        seconds: dict[str, Any] = {name: factor * value for name, value in self._seconds.items()}
        return replace(
            self,
            parameter_bytes=factor * self.parameter_bytes,
            codings=codings,
            gradient_codings={name: coding.times(factor) for name, coding in self.gradient_codings.items()},
            shapes=self.shapes if factor == 1 else (),
            **seconds,
        )

    @property
    def _seconds(self) -> dict[str, float]:
        names = [part.name for part in fields(self) if part.name.endswith("_seconds")]
        return {name: getattr(self, name) for name in names}


@dataclass(frozen=True)
class Measured:
    """A cluster with a model on it."""

    workers: int  # number of workers, `W`
    cluster: Cluster  # compute times of forward and backward, and the links
    work: Work  # the rest of a step
    model: str = ""  # its name
    # Relative errors of `"compute"`, `"link"` and `"inside"`, from the quartiles.
    uncertainty: Mapping[str, float] = field(default_factory=dict)
    # `"dtype"` of the parameters (by default `"float32"`), and for people the backend, the device, and tables
    # of messages by size.
    about: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.workers < 1:
            raise out_of_range("workers", self.workers, "1 or more", "count the processes")
        self.cluster.check(self.workers)

    @property
    def hosts(self) -> tuple[int, ...]:
        """The host of each worker."""
        return tuple(self.cluster.hosts if self.cluster.hosts is not None else range(self.workers))

    def stretched(self, compute: float = 1.0, link: float = 1.0, inside: float = 1.0) -> Measured:
        """The same cluster with computing and transfers so many times longer."""
        c = self.cluster

        def slower(text: str, factor: float) -> str:
            bits = bits_per_second(text)
            return rate(bits and bits / factor)

        longer = replace(
            c,
            compute=c.law.times(compute).text,
            link=slower(c.link, link),
            latency=c.latency * link,
            inside=slower(c.inside, inside),
            inside_latency=c.inside_latency * inside,
        )
        return replace(self, cluster=longer)


def write(path: Path, measured: Measured) -> None:
    """Write it as JSON."""
    write_json(path, content(measured))


def content(measured: Measured) -> dict[str, Any]:
    """What :func:`write` writes."""
    return {"version": VERSION, **asdict(measured)}


def read(path: Path) -> Measured:
    """Read what :func:`write` wrote.

    Raises:
        SettingsError: there is no such file, or it holds something else.
    """
    try:
        content = read_config(path)
    except ValueError as error:
        raise _not_a_cluster_file(str(path), str(error)) from error
    return from_content(content, str(path))


def from_content(content: Any, path: str) -> Measured:
    """The inverse of :func:`content`, after JSON; ``path`` is for the error."""
    if not isinstance(content, dict) or content.get("version") != VERSION:
        raise _not_a_cluster_file(path, f"it has no version {VERSION}")
    try:
        measured = _measured(**{name: value for name, value in content.items() if name != "version"})
    except SettingsError as error:
        raise _not_a_cluster_file(path, str(error)) from error
    except (TypeError, ValueError, KeyError, AttributeError) as error:
        raise _not_a_cluster_file(path, f"{type(error).__name__}: {error}") from error
    _check_missing(content, measured, path)
    return measured


def _check_missing(content: dict[str, Any], measured: Measured, path: str) -> None:
    """Refuse a file without a compute time or link rate, and name the other numbers that take defaults."""
    given = {FORMER.get(name, name) for name in (*content["cluster"], *content["work"])}
    if required := [name for name in _REQUIRED if name not in given]:
        raise _not_a_cluster_file(path, f'"cluster" has no {" and no ".join(map(repr, required))}')
    assumed = [
        f"{name}={value}"
        for part in (measured.cluster, measured.work)
        for name, value in asdict(part).items()
        if name not in given and not isinstance(value, Mapping | tuple)
    ]
    if assumed:
        logger.warning("%s is incomplete; assuming %s", path, ", ".join(assumed))


FORMER = {
    "crowding": "contention",
    "drag_seconds": "message_overhead_seconds",
    "crowd_seconds": "fanout_overhead_seconds",
    "collective_seconds": "collective_overhead_seconds",
    "reduce_seconds": "allreduce_overhead_seconds",
}
"""Names in files of version 0.1."""


def _measured(workers: int, cluster: dict[str, Any], work: dict[str, Any], **others: Any) -> Measured:
    """From the types of JSON to those of the dataclasses."""
    cluster, work = (
        {FORMER.get(name, name): value for name, value in fields.items()} for fields in (cluster, work)
    )
    slow = {int(worker): factor for worker, factor in cluster.get("slow", {}).items()}
    hosts = cluster.get("hosts")
    pieces = tuple((time, share) for time, share in work["pieces"])
    codings = {name: Coding(**coding) for name, coding in work["codings"].items()}
    work["gradient_codings"] = {name: Coding(**c) for name, c in work.get("gradient_codings", {}).items()}
    work["shapes"] = tuple(tuple(map(index, shape)) for shape in work.get("shapes", ()))
    return Measured(
        index(workers),
        Cluster(**{**cluster, "slow": slow, "hosts": None if hosts is None else tuple(hosts)}),
        Work(**{**work, "pieces": pieces, "codings": codings}),
        **others,
    )


def _not_a_cluster_file(path: str, problem: str) -> SettingsError:
    return SettingsError(
        f"{path} cannot be read as a cluster: {problem}",
        "expected the JSON file that hf-decentral calibrate writes",
        "calibrate again, or describe the cluster with flags",
    )
