"""The description of a cluster and a model, which ``calibrate`` writes and ``plan`` reads."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, is_dataclass, replace
from itertools import combinations, pairwise
from pathlib import Path
from statistics import median
from typing import Any, ClassVar

import numpy as np

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.job.planner.units import parse_bit_rate, serialize_rate
from hf_decentral.migrations import CLUSTER_VERSION, upgrade_cluster
from hf_decentral.utils.files import read_config_dict, write_json

logger = logging.getLogger(__name__)

Piece = tuple[float, float]
"""A group of gradients: the share of backward at which it is ready, and its share of the bytes."""

Shapes = tuple[tuple[int, ...], ...]

EQUAL_LAYERS: tuple[Piece, ...] = tuple(((k + 1) / 16, 1 / 16) for k in range(16))
"""The default gradient groups: sixteen equal layers."""

_RATE_SIZES = 4  # this many of the largest message sizes determine the rate
_MIN_FACTOR = 0.01
# With defaults for these, the plan would be for an invented cluster.
_REQUIRED = {"cluster": ("compute", "link"), "work": ("pieces", "codings")}


@dataclass(frozen=True)
class MessageTiming:
    """The measured transfer time of messages of one size."""

    bytes: int  # size of a message
    seconds: float  # median over the repeats, each timed by its slowest worker
    low: float  # the lower quartile
    high: float  # the upper quartile
    repeats: int  # number of measurements

    @property
    def relative_iqr(self) -> float:
        """The interquartile range of the repeated transfer times, relative to their median."""
        return (self.high - self.low) / self.seconds


@dataclass(frozen=True)
class LinkEstimate:
    """The measured rate and latency of the links between hosts, or inside hosts, when all are busy."""

    bits_per_second: float  # of the slowest link; per direction, unless the links are half duplex
    latency: float  # seconds of an empty message
    spread: float  # the larger spread of the two largest message sizes
    rates: tuple[float, ...]  # each host's rate with its fastest partner, in bits per second
    rows: tuple[MessageTiming, ...]  # by size


def summarize_message_timings(size: int, seconds: Sequence[float]) -> MessageTiming:
    """Return the quartiles of the repeated timings of one message size."""
    low, middle, high = np.quantile(seconds, (0.25, 0.5, 0.75))
    return MessageTiming(size, float(middle), float(low), float(high), len(seconds))


def fit_link_estimate(timings: Sequence[MessageTiming], host_rates: Sequence[float]) -> LinkEstimate:
    """Fit a rate and a latency to message timings. Uses the lower quartiles, since noise only adds time."""
    latency, per_byte = fit_latency_and_seconds_per_byte(
        [row.bytes for row in timings], [row.low for row in timings]
    )
    spread = max(row.relative_iqr for row in timings[-2:])
    return LinkEstimate(8 / per_byte, latency, spread, tuple(host_rates), tuple(timings))


def fit_latency_and_seconds_per_byte(sizes: Sequence[float], seconds: Sequence[float]) -> tuple[float, float]:
    """Fit ``seconds = latency + size * per_byte``, and return ``latency`` and ``per_byte``, both >= 0.

    ``per_byte`` is the median slope between pairs of the largest sizes (Theil 1950, Sen 1968). That tolerates
    one outlier and ignores small messages, which a traffic shaper passes in a burst. The latency is the
    median residual over all sizes. ``sizes`` must ascend.
    """
    points = list(zip(sizes, seconds, strict=True))
    slopes = [(b - a) / (y - x) for (x, a), (y, b) in combinations(points[-_RATE_SIZES:], 2)]
    per_byte = median(slopes) if slopes else 0.0
    if per_byte <= 0:
        return 0.0, seconds[-1] / sizes[-1]
    return max(0.0, median(time - size * per_byte for size, time in points)), per_byte


@dataclass(frozen=True)
class LinkProbeResult:
    """The measured speeds of the links between and inside hosts, and of an all-reduce over them.

    The link fields are those of :class:`Cluster`, which documents them.
    """

    hosts: tuple[int, ...]  # the host of each worker
    # The links between hosts, used by all workers of a host; None: there is one host.
    between: LinkEstimate | None = None
    inside: LinkEstimate | None = None  # the links between workers of a host; None: no host has two
    half_duplex: bool = False
    collective: float = 1.0
    reduced: tuple[MessageTiming, ...] = ()  # all-reduces over all workers, by size
    backend: str = ""  # the library that carried the messages
    contention: float = 1.0
    alone: float = 1.0

    @property
    def cluster(self) -> Cluster:
        """A :class:`Cluster` with these links and default compute times."""
        shared = ("hosts", "half_duplex", "collective", "contention", "alone")
        return Cluster(
            link=serialize_rate(self.between.bits_per_second if self.between else None),
            latency=self.between.latency if self.between else 0.0,
            inside=serialize_rate(self.inside.bits_per_second if self.inside else None),
            inside_latency=self.inside.latency if self.inside else 0.0,
            **{name: getattr(self, name) for name in shared},
        )


def estimate_all_reduce_slowdown(cluster: Cluster, workers: int, timings: Sequence[MessageTiming]) -> float:
    """Return how many times longer the measured all-reduces took than the link rates predict, ignoring
    latency.

    Args:
        cluster: the links, with ``collective=1``.
    """
    groups = NetworkCostModel(cluster, workers).estimate_all_reduce_costs().groups
    ratios = []
    heavy = []
    for row in timings:
        way = int(np.argmin(groups.latency[0] + row.bytes * groups.per_byte[0]))  # ring or tree
        latency = float(groups.latency[0, way])
        bytes_alone = row.bytes * float(groups.per_byte[0, way])
        ratios.append(max(_MIN_FACTOR, (row.seconds - latency) / bytes_alone) if bytes_alone else 1.0)
        if row.seconds > 2 * latency:  # otherwise the latency dominates, and the ratio is noise
            heavy.append(ratios[-1])
    return float(np.median(heavy[-2:])) if heavy else ratios[-1] if ratios else 1.0


@dataclass(frozen=True)
class CompressionCost:
    """The message size of a codec, and its time to encode and decode."""

    payload: float  # bytes of a message, as a share of the parameters' bytes
    before_seconds: float = 0.0  # to encode all parameters
    after_seconds: float = 0.0  # to decode the message of one neighbour, and to average it

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            if not 0 <= value < math.inf:
                raise out_of_range_error(name, value, "a finite number, 0 or more", "calibrate again")

    def scaled(self, factor: float) -> CompressionCost:
        """Return a copy with the encoding and decoding times of a model ``factor`` times as large."""
        return CompressionCost(self.payload, factor * self.before_seconds, factor * self.after_seconds)


@dataclass(frozen=True)
class ModelWorkload:
    """The model's size, and a worker's time per step for the optimizer, averaging and compression.

    The overhead fields hold the measured extra time of real steps over the prediction, per full copy of the
    parameters sent. It arises because communication competes with compute for processors and memory, and
    because transfers sometimes stall.
    """

    parameter_bytes: float  # bytes of the trained parameters; gradients have as many
    forward_share: float = 1 / 3  # the forward pass's share of the compute time
    local_seconds: float = 0.0  # the optimizer's own step, over all parameters
    combine_seconds: float = 0.0  # the weighted sum with one received copy of all parameters
    message_overhead_seconds: float = 0.0  # if a worker sends one message at a time
    fanout_overhead_seconds: float = 0.0  # if it sends several at once
    collective_overhead_seconds: float = 0.0  # in a collective
    allreduce_overhead_seconds: float = 0.0  # the total for an All-Reduce of all gradients
    pieces: tuple[Piece, ...] = EQUAL_LAYERS  # gradient groups, in the order backward produces them
    codings: Mapping[str, CompressionCost] = field(default_factory=dict)  # gossip's codecs, by name
    gradient_codings: Mapping[str, CompressionCost] = field(default_factory=dict)  # All-Reduce's quantizers
    shapes: Shapes = ()  # of the trained parameters; empty: not known

    def __post_init__(self) -> None:
        if not 0 < self.parameter_bytes < math.inf:
            advice = "count 4 bytes a parameter in float32"
            raise out_of_range_error("parameter_bytes", self.parameter_bytes, "bytes, more than 0", advice)
        if not 0 <= self.forward_share < 1:
            advice = "a third is usual: backward takes twice as long"
            raise out_of_range_error("forward_share", self.forward_share, "0 or more, and below 1", advice)
        for name, value in self._phase_seconds_by_name.items():
            if not 0 <= value < math.inf:
                raise out_of_range_error(name, value, "seconds, 0 or more", "use 0 to ignore this cost")
        shares = [share for _, share in self.pieces]
        times = [time for time, _ in self.pieces]
        ascend = all(before <= after for before, after in pairwise([0.0, *times, 1.0]))
        if not (ascend and abs(sum(shares) - 1) <= 1e-6 and min(shares) >= 0):
            expected = "ascending shares of backward from 0 to 1, with shares of the bytes that sum to 1"
            raise out_of_range_error("pieces", self.pieces, expected, "leave it out for sixteen equal layers")
        sides = [side for shape in self.shapes for side in shape]
        if self.shapes and (min(sides, default=0) < 0 or not any(map(math.prod, self.shapes))):
            expected = "no negative length, and at least one parameter"
            raise out_of_range_error("shapes", self.shapes, expected, "omit it to assume a transformer")

    def scaled(self, factor: float) -> ModelWorkload:
        """Return a copy for a model ``factor`` times as large, with its bytes and all times scaled."""
        codings = {name: coding.scaled(factor) for name, coding in self.codings.items()}
        seconds: dict[str, Any] = {
            name: factor * value for name, value in self._phase_seconds_by_name.items()
        }
        return replace(
            self,
            parameter_bytes=factor * self.parameter_bytes,
            codings=codings,
            gradient_codings={name: coding.scaled(factor) for name, coding in self.gradient_codings.items()},
            shapes=self.shapes if factor == 1 else (),
            **seconds,
        )

    @property
    def _phase_seconds_by_name(self) -> dict[str, float]:
        names = [part.name for part in fields(self) if part.name.endswith("_seconds")]
        return {name: getattr(self, name) for name in names}


@dataclass(frozen=True)
class ClusterProfile:
    """The planner's input: a cluster's compute times and links and a model's costs, measured or assumed."""

    workers: int  # number of workers, `W`
    cluster: Cluster  # compute times of forward and backward, and the links
    work: ModelWorkload  # the model's size and the other costs of a step
    model: str = ""  # the model's name
    # Relative errors of `"compute"`, `"link"` and `"inside"`, from the quartiles.
    uncertainty: Mapping[str, float] = field(default_factory=dict)
    # The parameters' `"dtype"` (by default `"float32"`), and details such as the backend, the device and the
    # message timings by size.
    about: Mapping[str, Any] = field(default_factory=dict)

    # How pydantic reads a cluster file, in all its sections. People write `"compute": 0.2` without quotes.
    __pydantic_config__: ClassVar = {"extra": "forbid", "coerce_numbers_to_str": True}

    def __post_init__(self) -> None:
        if self.workers < 1:
            raise out_of_range_error("workers", self.workers, "1 or more", "count the processes")
        self.cluster.check(self.workers)

    @property
    def hosts(self) -> tuple[int, ...]:
        """The host of each worker."""
        return tuple(self.cluster.hosts if self.cluster.hosts is not None else range(self.workers))

    @property
    def is_on_cpu(self) -> bool:
        """Whether the gradients were measured on CPUs, which send them in smaller chunks."""
        return self.about.get("backend") == "gloo"

    def stretched(self, compute: float = 1.0, link: float = 1.0, inside: float = 1.0) -> ClusterProfile:
        """Return the cluster with its compute and transfer times multiplied by the given factors."""
        c = self.cluster

        def scale_rate(text: str, factor: float) -> str:
            bits = parse_bit_rate(text)
            return serialize_rate(bits and bits / factor)

        longer = replace(
            c,
            compute=c.distribution.scaled(compute).spec_string,
            link=scale_rate(c.link, link),
            latency=c.latency * link,
            inside=scale_rate(c.inside, inside),
            inside_latency=c.inside_latency * inside,
        )
        return replace(self, cluster=longer)


def write_cluster_file(path: Path, profile: ClusterProfile) -> None:
    """Write a cluster description as JSON."""
    write_json(path, serialize_cluster(profile))


def serialize_cluster(profile: ClusterProfile) -> dict[str, Any]:
    """Return the content of a cluster file as a dict, including its version."""
    return {"version": CLUSTER_VERSION, **asdict(profile)}


def read_cluster_file(path: Path) -> ClusterProfile:
    """Read a cluster file.

    Raises:
        SettingsError: the file is missing or is not a valid cluster file.
    """
    try:
        content = read_config_dict(path)
    except ValueError as error:
        raise _make_invalid_cluster_file_error(str(path), str(error)) from error
    return deserialize_cluster(content, str(path))


def deserialize_cluster(content: Any, path: str) -> ClusterProfile:
    """Build a :class:`ClusterProfile` from a cluster file's parsed JSON; ``path`` is only for messages."""
    from pydantic import TypeAdapter, ValidationError  # slow to import, and most runs read no cluster file

    if not isinstance(content, dict) or "version" not in content:
        raise _make_invalid_cluster_file_error(path, f"it has no version {CLUSTER_VERSION}")
    content = upgrade_cluster(content, path)
    try:
        measured: ClusterProfile = TypeAdapter(ClusterProfile).validate_python(content)
    except ValidationError as error:
        raise _make_invalid_cluster_file_error(path, _describe_invalid_key(error.errors()[0])) from error
    _check_booleans(content, measured, path)
    _check_missing_fields(content, measured, path)
    if measured.cluster.hosts is None:
        return measured
    return replace(measured, cluster=replace(measured.cluster, hosts=measured.hosts))  # as a tuple


def _describe_invalid_key(error: Mapping[str, Any]) -> str:
    """Return one of pydantic's errors as a sentence that names the key, such as ``cluster.hosts.1``."""
    key = ".".join(map(str, error["loc"]))
    if error["type"] == "missing":
        return f"{key} is missing"
    if error["type"] == "unexpected_keyword_argument":
        sections = {(): ClusterProfile, ("cluster",): Cluster, ("work",): ModelWorkload}
        section = sections.get(error["loc"][:-1], CompressionCost)
        return f"{key} is not one of the keys {', '.join(part.name for part in fields(section))}"
    if error["type"] == "value_error":  # raised by a section's own checks
        return f"in {key or 'the file'}, {error['ctx']['error']}"
    given = json.dumps(error["input"], ensure_ascii=False, default=str, skipkeys=True)
    return f"{key} is {given:.60}. {error['msg']}"


def _check_booleans(values: Mapping[str, Any], section: object, path: str, prefix: str = "") -> None:
    """Raise if a key that takes a number has a boolean, which pydantic has read as 1 or 0."""
    for key, value in values.items():
        read = getattr(section, key)
        if is_dataclass(read):
            _check_booleans(value, read, path, f"{prefix}{key}.")
        elif isinstance(value, bool) and not isinstance(read, bool):
            problem = f"{prefix}{key} is {json.dumps(value)}, but must be a number"
            raise _make_invalid_cluster_file_error(path, problem)


def _check_missing_fields(content: dict[str, Any], profile: ClusterProfile, path: str) -> None:
    """Raise if a cluster file lacks the compute time or link rate, and warn of other missing fields."""
    given = {*content["cluster"], *content["work"]}
    for section, names in _REQUIRED.items():
        if missing := [name for name in names if name not in given]:
            raise _make_invalid_cluster_file_error(
                path, f'"{section}" has no {" and no ".join(map(repr, missing))}'
            )
    assumed = [
        f"{name}={value}"
        for part in (profile.cluster, profile.work)
        for name, value in asdict(part).items()
        if name not in given and not isinstance(value, Mapping | tuple)
    ]
    if assumed:
        logger.warning("%s is incomplete; assuming %s", path, ", ".join(assumed))


def _make_invalid_cluster_file_error(path: str, problem: str) -> SettingsError:
    return SettingsError(
        f"{path} cannot be read as a cluster: {problem}",
        "expected the JSON file that hf-decentral calibrate writes",
        "calibrate again, or describe the cluster with flags",
    )
