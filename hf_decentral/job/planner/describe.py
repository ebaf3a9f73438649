"""Turn the measured step times and links of all workers into a cluster description."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from statistics import mean, median, median_low
from typing import Any

import numpy as np
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.cluster import Distribution, Vector, normal_quantile
from hf_decentral.job.planner.codec_costs import CodecCosts
from hf_decentral.job.planner.measured import (
    EQUAL_LAYERS,
    ClusterProfile,
    CompressionCost,
    LinkEstimate,
    LinkProbeResult,
    ModelWorkload,
    Piece,
    Shapes,
)
from hf_decentral.job.planner.timers import StepTimeSummary

MAX_GRADIENT_GROUPS = 32
_MIN_SLOW_RATIO = 1.01  # a smaller difference between two workers' median times is ignored
_SIGNIFICANCE = 3.0  # standard deviations
_MIN_CORRELATION = 0.1
_BLOCKS = 5  # of consecutive steps; the spread of their means estimates the uncertainty
_NORMAL_IQR = 1.349  # interquartile range of a normal distribution, in standard deviations
_MEDIAN_ERROR_RATIO = 1.253  # standard error of the median, relative to that of the mean
_CONSTANT_CV = 0.005  # coefficient of variation below which all times count as equal
_EMPIRICAL_POINTS = 33  # the most quantiles of an empirical distribution


def fit_distribution(samples: Sequence[float]) -> str:
    """Fit a distribution to measured times, and return it as text such as ``"lognormal(0.1, 0.3)"``.

    Times whose coefficient of variation is below 0.5 % give ``constant``.

    Otherwise the better fit of ``gaussian`` and ``lognormal`` is used if it passes a Lilliefors test at 1 %:
    ``D (sqrt(n) - 0.01 + 0.85 / sqrt(n)) <= 1.035`` for ``n`` samples at Kolmogorov-Smirnov distance ``D``
    (Stephens 1974, mean and variance unknown).

    The fallback is ``empirical`` with at most 33 points. It has exactly the samples' mean, so an outlier
    still counts as one sample in ``n``.

    Args:
        samples: seconds, one or more.

    Raises:
        SettingsError: there are none, or one is not finite or not above 0.
    """
    times = np.sort(np.asarray(samples, dtype=np.float64).ravel())
    wrong = times[~(np.isfinite(times) & (times > 0))]
    if not len(times) or len(wrong):
        bad = f"{wrong[0]} is among {len(times)} measured times" if len(wrong) else None
        raise SettingsError(
            bad or "no measured times were given",
            "expected one or more, each in seconds, finite and above 0",
            "measure a few steps first",
        )
    mean = float(times.mean())
    logs = np.log(times)
    deviation, sigma = (float(x.std(ddof=1)) if len(x) > 1 else 0.0 for x in (times, logs))
    if deviation < _CONSTANT_CV * mean:
        return Distribution("constant", (mean,)).spec_string
    smooth = []
    if mean >= 3.0001 * deviation:  # a bit more than "gaussian" requires, so that rounding keeps it valid
        smooth.append(
            (_compute_kolmogorov_smirnov_distance(times), Distribution("gaussian", (mean, deviation)))
        )
    if sigma <= 2.999:
        smooth.append(
            (
                _compute_kolmogorov_smirnov_distance(logs),
                Distribution("lognormal", (math.exp(logs.mean()), sigma)),
            )
        )
    root = math.sqrt(len(times))
    near = [fitted for fitted in smooth if fitted[0] <= 1.035 / (root - 0.01 + 0.85 / root)]
    if near:
        return min(near, key=lambda fitted: round(fitted[0], 6))[1].spec_string  # a tie goes to gaussian
    return Distribution("empirical", _fit_empirical_quantiles(times)).spec_string


def _compute_kolmogorov_smirnov_distance(values: Vector) -> float:
    """Return the Kolmogorov-Smirnov distance between sorted values and their fitted normal distribution."""
    deviates = torch.from_numpy((values - values.mean()) / values.std(ddof=1))
    below: Vector = torch.special.ndtr(deviates).numpy()
    ranks = np.arange(len(values) + 1) / len(values)
    return float(max((ranks[1:] - below).max(), (below - ranks[:-1]).max()))


def _fit_empirical_quantiles(times: Vector) -> tuple[float, ...]:
    """Summarize sorted times by a few values at evenly spaced quantiles.

    Each value is a triangular-weighted average of the times around its quantile, so that linear interpolation
    between the values preserves the mean time.
    """
    parts = min(_EMPIRICAL_POINTS, len(times)) - 1
    # In every one of these cells the quantile function is constant, and the weights are linear.
    cells = parts * len(times)
    held = np.repeat(times, parts)
    part = np.repeat(np.arange(parts), len(times))
    weight = (np.arange(cells) + 0.5) / len(times) - part

    def distribute(values: Vector) -> Vector:
        ends = parts + 1
        left = (1 - weight) * values
        right = weight * values
        return np.asarray(np.bincount(part, left, ends) + np.bincount(part + 1, right, ends), np.float64)

    # Rounding may put equal points out of order.
    return tuple(np.maximum.accumulate(distribute(held) / distribute(np.ones(cells))).tolist())


def build_cluster_profile(
    step_summaries: Sequence[StepTimeSummary],
    link_probe: LinkProbeResult,
    costs: Sequence[CodecCosts] = (),
    *,
    model: str = "",
    about: Mapping[str, Any] | None = None,
    shapes: Shapes = (),
) -> ClusterProfile:
    """Build the planner's cluster description from raw step times, link measurements and codec costs.

    It is deterministic, so all workers get the same result.

    Args:
        step_summaries: the step times of each worker, at least one step each.
        link_probe: the measured links.
        costs: the codec costs of each worker; if omitted, averaging and encoding take no time.
        model: the name of the model.
        about: extra information to store in the cluster file.
        shapes: the shapes of the trained parameters.
    """
    times = [own.compute_seconds for own in step_summaries]
    slow = find_slow_workers(times)
    normalized = [seconds / slow.get(worker, 1.0) for worker, own in enumerate(times) for seconds in own]
    forward = estimate_forward_time_fraction(step_summaries)
    cluster = replace(
        link_probe.cluster,
        compute=fit_distribution(normalized),
        slow=slow,
        correlation=estimate_compute_time_correlation(times),
    )
    uncertainty = {"compute": estimate_compute_time_uncertainty(times)}
    uncertainty |= {name: line.spread / 2 for name, line in get_link_estimates(link_probe).items()}
    typical = _compute_median_codec_costs(costs) if costs else CodecCosts()
    work = ModelWorkload(
        parameter_bytes=step_summaries[0].parameter_bytes,
        forward_share=forward,
        local_seconds=median(median(own.local_seconds) for own in step_summaries),
        combine_seconds=typical.combine_seconds,
        pieces=group_gradients_by_ready_time(step_summaries[0].ready, forward),
        codings=typical.codings,
        gradient_codings=typical.gradient_codings,
        shapes=shapes,
    )
    metadata = {**_collect_measurement_metadata(link_probe, step_summaries), **(about or {})}
    return ClusterProfile(len(step_summaries), cluster, work, model, uncertainty, metadata)


def get_link_estimates(link_probe: LinkProbeResult) -> dict[str, LinkEstimate]:
    """Return the measured links by kind: ``"link"`` between hosts, ``"inside"`` within a host."""
    both = {"link": link_probe.between, "inside": link_probe.inside}
    return {name: line for name, line in both.items() if line is not None}


def find_slow_workers(times: Sequence[Sequence[float]]) -> dict[int, float]:
    """Return the workers that are consistently slower or faster than the median worker, each with its compute
    time relative to that worker's.

    The planner models them apart from random slow steps: gossip can hide random delays, but not a worker that
    is always slow.

    Args:
        times: compute times of the steps of each worker.
    """
    medians = [median(own) for own in times]
    typical = median_low(medians)  # with two workers, the faster one is the reference
    noise = [
        _MEDIAN_ERROR_RATIO * _compute_interquartile_range(own) / _NORMAL_IQR / math.sqrt(len(own))
        for own in times
    ]
    reference = noise[medians.index(typical)]
    return {
        worker: middle / typical
        for worker, middle in enumerate(medians)
        if max(middle / typical, typical / middle) > _MIN_SLOW_RATIO
        and abs(middle - typical) > _SIGNIFICANCE * math.hypot(noise[worker], reference)
    }


def estimate_compute_time_correlation(times: Sequence[Sequence[float]]) -> float:
    """Return how strongly the workers' slow steps coincide, as a correlation; 0 if it is not significant.

    Each worker's step times are ranked and mapped to normal quantiles, and their correlation is averaged over
    all pairs of workers.
    """
    count = min(len(own) for own in times)
    if len(times) < 2 or count < 4 or any(np.ptp(own) == 0 for own in times):
        return 0.0
    values = np.array([own[:count] for own in times])
    ranks = np.argsort(np.argsort(values, kind="stable"), kind="stable")
    scores = normal_quantile((ranks + 0.5) / count)
    pairs = np.atleast_2d(np.corrcoef(scores))[np.triu_indices(len(times), 1)]
    middle = float(pairs.mean())
    sure = _SIGNIFICANCE / math.sqrt(count * len(pairs))
    return min(1.0, middle) if middle > max(sure, _MIN_CORRELATION) else 0.0


def estimate_compute_time_uncertainty(times: Sequence[Sequence[float]]) -> float:
    """Return the relative uncertainty of the mean compute time, from each worker's step times.

    It is half the interquartile range of the means of consecutive blocks of steps.
    """
    blocks = [
        float(block.mean()) / mean(own)
        for own in times
        for block in np.array_split(np.asarray(own), min(_BLOCKS, len(own)))
    ]
    return _compute_interquartile_range(blocks) / 2


def estimate_forward_time_fraction(step_summaries: Sequence[StepTimeSummary]) -> float:
    """Return the forward pass's fraction of a step's compute time.

    If no worker timed the forward pass, assume a third, capped at the point where the first gradient was
    ready.
    """
    known = [own.forward_share for own in step_summaries if own.forward_share is not None]
    if known:
        return min(0.99, median(known))
    return min([ModelWorkload.forward_share, *(time for time, _ in step_summaries[0].ready)])


def group_gradients_by_ready_time(
    ready_times: Sequence[tuple[float, int]], forward_seconds: float
) -> tuple[Piece, ...]:
    """Merge gradients into groups in the order in which backward produces them.

    Return, for each group, the fraction of backward after which it is ready and its fraction of the bytes.

    Args:
        ready_times: when each gradient is ready, and its size, as in :attr:`StepTimeSummary.ready`.
        forward_seconds: the forward pass's share of the compute time.
    """
    whole = sum(size for _, size in ready_times)
    if not whole:
        return EQUAL_LAYERS
    groups: list[Piece] = []
    held = 0
    latest = 0.0
    for time, size in sorted(ready_times):
        held += size
        latest = max(latest, min(1.0, max(0.0, (time - forward_seconds) / (1 - forward_seconds))))
        if held * MAX_GRADIENT_GROUPS >= whole:
            groups.append((latest, held / whole))
            held = 0
    if held:
        groups.append((latest, held / whole))
    return tuple(groups)


def _compute_interquartile_range(values: Sequence[float]) -> float:
    low, high = np.quantile(values, (0.25, 0.75))
    return float(high - low)


def _compute_median_codec_costs(costs: Sequence[CodecCosts]) -> CodecCosts:
    """Return the median over the workers of their times to encode, decode and average."""
    return CodecCosts(
        median(own.combine_seconds for own in costs),
        _compute_median_compression_costs([own.codings for own in costs]),
        _compute_median_compression_costs([own.gradient_codings for own in costs]),
    )


def _compute_median_compression_costs(
    costs_by_worker: Sequence[Mapping[str, CompressionCost]],
) -> dict[str, CompressionCost]:
    return {
        name: CompressionCost(
            coding.payload,
            median(own[name].before_seconds for own in costs_by_worker),
            median(own[name].after_seconds for own in costs_by_worker),
        )
        for name, coding in costs_by_worker[0].items()
    }


def _collect_measurement_metadata(
    link_probe: LinkProbeResult, step_summaries: Sequence[StepTimeSummary]
) -> dict[str, Any]:
    tables = {
        name: [asdict(row) for row in line.rows] for name, line in get_link_estimates(link_probe).items()
    }
    if link_probe.reduced:
        tables["all-reduce"] = [asdict(row) for row in link_probe.reduced]
    return {
        "backend": link_probe.backend,
        "dtype": str(step_summaries[0].dtype).removeprefix("torch."),
        "steps": [len(own.compute_seconds) for own in step_summaries],
        "mean_compute_seconds": [mean(own.compute_seconds) for own in step_summaries],
        "messages": tables,
        "host_bits_per_second": {
            name: list(line.rates) for name, line in get_link_estimates(link_probe).items()
        },
    }
