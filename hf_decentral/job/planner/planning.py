"""Rank configurations by their time to All-Reduce's loss, and recommend one."""

from __future__ import annotations

import math
import shlex
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise
from typing import Protocol

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO
from hf_decentral.job.config.values import EQUAL
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.candidates import (
    CandidateStrategy,
    get_parameter_dtype,
    list_candidates,
    merge_equivalent_formats,
    predict_auto_choice,
)
from hf_decentral.job.planner.gossip_ratios import (
    ASSUMED_WORKER_TOKENS,
    FINE_TUNING,
    PRETRAINING,
    TrainingKind,
)
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.predict import (
    Prediction,
    predict_candidate_performance,
    predict_step_time,
    shift_profile_by_uncertainty,
)
from hf_decentral.job.planner.prices import GOSSIP, get_steps_to_loss_ratio, validate_steps_to_loss_ratios
from hf_decentral.job.planner.stream_costs import list_automatic_stream
from hf_decentral.job.planner.units import format_number
from hf_decentral.sync.codecs.gradients.formats import (
    GRADIENT_ONLY,
    PLAIN,
    get_gradient_format_title,
    is_gradient_only,
    strip_arguments,
)

TIE_RATIO = 1.03
"""Rows that need less than 3 % more time to the same loss than the fastest count as equally fast."""
_HIDDEN_SHARE = 0.05  # of a step; communication that adds less counts as overlapped


@dataclass(frozen=True)
class Recommendation:
    """The configuration that the planner recommends, and why.

    Attributes:
        topology: the topology's name for :func:`hf_decentral.topology.build`, ``"allreduce"``, or ``"auto"``
            for the streamed gossip that a run chooses by itself.
        codec: the averaging method, as the plugin reads it; ``"plain"``: none.
        why: an explanation with the predicted times.
        speedup_over_allreduce: the speedup over plain All-Reduce, in time to the same loss.
        optim: the optimizer that this speedup assumes; None if it needs no particular one.
    """

    topology: str
    codec: str
    why: str
    speedup_over_allreduce: float
    optim: str | None = None


def pick_best_prediction(rows: Sequence[Prediction]) -> Prediction:
    """Return the predicted configuration that reaches All-Reduce's loss in the least time.

    Configurations with a warning of poor training are skipped, unless every one has such a warning. Streamed
    gossip is skipped if an All-Reduce with fewer steps overlaps its communication too.

    Near ties are broken by these preferences, in order: All-Reduce, no compression, formats with more bits
    over the low-bit ones that only All-Reduce has, faster mixing, and fewer bytes.
    """
    good = [row for row in rows if not row.mark] or rows
    hidden = [
        row.steps_to_same_loss
        for row in good
        if row.topology == ALLREDUCE and row.wire_seconds <= _HIDDEN_SHARE * row.step_seconds
    ]
    fewest_steps = min(hidden, default=math.inf)
    good = [row for row in good if not (row.is_streamed and row.steps_to_same_loss > fewest_steps)]
    limit = TIE_RATIO * min(row.loss_adjusted_step_seconds for row in good)

    def preference(row: Prediction) -> tuple[bool, bool, int, float, float, float]:
        rounds = math.inf if row.rounds_to_consensus is None else row.rounds_to_consensus
        coarse = 1 + GRADIENT_ONLY.index(strip_arguments(row.codec)) if is_gradient_only(row.codec) else 0
        return row.topology != ALLREDUCE, row.codec != PLAIN, coarse, rounds, row.sent_bytes, row.step_seconds

    return min((row for row in good if row.loss_adjusted_step_seconds <= limit), key=preference)


class _Configuration(Protocol):
    """Anything that names a topology and an averaging method."""

    @property
    def topology(self) -> str: ...

    @property
    def codec(self) -> str: ...


def format_method_name(prediction: _Configuration) -> str:
    """Return a configuration's readable name, such as ``"aer with int4"`` or ``"All-Reduce in 4 bits"``."""
    if prediction.topology == ALLREDUCE:
        return get_gradient_format_title(prediction.codec)
    if prediction.topology == AUTO:
        return "streamed gossip"
    return (
        prediction.topology if prediction.codec == PLAIN else f"{prediction.topology} with {prediction.codec}"
    )


def format_launch_flags(prediction: Prediction) -> str:
    """Return the command-line flags that select this configuration."""
    words = [
        "--topology",
        prediction.topology,
        *([] if prediction.codec == PLAIN else ["--averaging", prediction.codec]),
    ]
    if prediction.topology == AUTO:  # `hf-decentral launch` implies it with AccumAdam
        words = []
    if prediction.ddp_bucket_mb is not None:
        words += ["--ddp_bucket_cap_mb", str(prediction.ddp_bucket_mb)]
    if prediction.balance != EQUAL:
        words += ["--balance", prediction.balance]
    if prediction.optim is not None:
        words += ["--optim", prediction.optim]
    return shlex.join(words)


@dataclass(frozen=True)
class PlannerResult:
    """The predictions for all compared configurations, with the recommendation.

    Attributes:
        rows: the predictions, including All-Reduce's, sorted by the time to reach the same loss.
        recommendation: the configuration to use.
        left_out: the reason for each requested configuration that cannot run.
        gossip_break_even: the highest step ratio of gossip at which it would be recommended; None if no
            ratio of 1 or more changes the advice.
        auto_choice: the format that ``--averaging auto`` would choose under Adam, and that under other
            optimizers; None if its formats were not compared.
        training: the kind and length of run that gossip's step ratio assumes; None for an adapter.
    """

    rows: list[Prediction]
    recommendation: Recommendation
    left_out: Mapping[str, str] = field(default_factory=dict)
    gossip_break_even: float | None = None
    auto_choice: tuple[str, str] | None = None
    training: TrainingKind | None = None


def plan(
    measured: ClusterProfile,
    *,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    steps: int | None = None,
    global_batch: float | None = None,
    price: float | None = None,
    prices: Mapping[str, float] | None = None,
    step_tokens: float | None = None,
    fine_tuning: bool = False,
) -> PlannerResult:
    """Predict when All-Reduce and decentralized configurations reach the same loss, and recommend one.

    Args:
        measured: from a file (:func:`hf_decentral.job.planner.measured.read_cluster_file`) or
            from nominal figures (:func:`hf_decentral.job.planner.assumed.build_nominal_cluster_profile`).
        topologies: compare these with All-Reduce; None: the default ones. Streamed gossip is among them if
            ``averagings`` is None too.
        averagings: compare these averaging methods only; None: all formats and the measured codecs.
        steps: the length of the run, to predict its hours and the further steps that gossip needs.
        global_batch: samples of a step over all workers, for the throughput.
        price: money per worker and hour, to predict the cost.
        prices: step ratios by name, such as ``{"gossip": 1.1}``: the steps to All-Reduce's loss, relative
            to All-Reduce. They override :data:`hf_decentral.job.planner.prices.STEP_RATIOS`.
        step_tokens: tokens of a step over all workers, which with ``steps`` give the tokens per parameter;
            None: 2,048 for each worker.
        fine_tuning: whether the run starts from a pretrained model.

    Raises:
        SettingsError: a name that does not exist, or a number out of range.
    """
    for name, value in (("steps", steps), ("global_batch", global_batch), ("step_tokens", step_tokens)):
        if value is not None and not 0 < value < math.inf:
            raise out_of_range_error(name, value, "a number above 0", "leave it out if it is not known")
    if price is not None and not 0 <= price < math.inf:
        raise out_of_range_error("price", price, "money per worker and hour, 0 or more", "leave it out")
    compared, left_out = list_candidates(measured, topologies, averagings)
    compared, repeated = merge_equivalent_formats(measured, compared, averagings or ())
    if topologies is None and averagings is None:
        compared += list_automatic_stream(measured)
    compared = [replace(candidate, planned_steps=steps or 0) for candidate in compared]
    given_ratios = validate_steps_to_loss_ratios(prices or {})
    training = _describe_training(measured, steps, step_tokens, fine_tuning)
    rows = predict_candidate_performance(
        measured,
        compared,
        steps=steps,
        global_batch=global_batch,
        price=price,
        prices=given_ratios,
        training=training,
    )
    bounds = _make_step_time_range_estimator(measured, compared)
    return PlannerResult(
        sorted(rows, key=lambda row: row.loss_adjusted_step_seconds),
        _make_recommendation(measured, rows, bounds),
        left_out | repeated,
        _find_gossip_break_even(measured, rows, bounds, given_ratios),
        predict_auto_choice(
            measured, {row.codec: row.step_seconds for row in rows if row.topology == ALLREDUCE}
        ),
        training,
    )


def _describe_training(
    profile: ClusterProfile, steps: int | None, step_tokens: float | None, is_fine_tuning: bool
) -> TrainingKind | None:
    """Return the kind and length of a run that trains all weights; an adapter has its own step ratios."""
    if find_rank(profile):
        return None
    parameters = profile.work.parameter_bytes / get_parameter_dtype(profile).itemsize
    tokens = (steps or 0) * (step_tokens or ASSUMED_WORKER_TOKENS * profile.workers)
    return TrainingKind(FINE_TUNING if is_fine_tuning else PRETRAINING, tokens / parameters, not step_tokens)


def recommend_strategy(
    measured: ClusterProfile,
    *,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    order: str = "awc",
    delay: int | None = None,
    allreduce: bool = False,
) -> Recommendation:
    """Return the topology and averaging method predicted to reach All-Reduce's loss in the least time.

    ``topology="auto"`` uses this. It is deterministic.

    Args:
        measured: the cluster.
        topologies: choose among these; None: the default ones.
        averagings: choose among these averaging methods; None: all formats and the measured codecs.
        order: the order of averaging and the local step.
        delay: local steps that an exchange stays in flight; None: the order's default.
        allreduce: also consider All-Reduce, plain or quantized. A run that already gossips cannot switch
            to it; the nearest choice is then ``complete``, which averages all parameters in every step.

    Raises:
        SettingsError: a name that does not exist.
    """
    compared, _ = list_candidates(measured, topologies, averagings, order, delay)
    if averagings is None:
        compared, _ = merge_equivalent_formats(measured, compared, ())
    # The run already has its optimizer, which is not known here.
    rows = predict_candidate_performance(measured, compared, interval=False, can_choose_optimizer=False)
    reduced = [row for row in rows if row.topology == ALLREDUCE and row.codec in (averagings or (row.codec,))]
    among = [row for row in rows if row.topology != ALLREDUCE] + (reduced if allreduce else [])
    if not among:
        return Recommendation("complete", PLAIN, "there is nothing to choose from", 1.0)
    row = pick_best_prediction(among)
    limits = {
        "compute": "nearly all of it is compute",
        "wire": f"communication adds {format_number(1000 * row.wire_seconds)} ms",
        "stragglers": f"waiting for slow steps adds {format_number(1000 * row.straggler_seconds)} ms",
    }
    reason = f"all others are likely to train badly too ({row.mark})" if row.mark else limits[row.limited_by]
    why = (
        f"{_format_step_time(row)} a step, {row.speedup_over_allreduce:.2f} times as fast as All-Reduce "
        f"to the same loss; {reason}; All-Reduce would take {_format_step_time(rows[0])}"
    )
    first = pick_best_prediction(among + reduced)
    if not allreduce and first.topology == ALLREDUCE:
        flags = format_launch_flags(first)
        why += f". {format_method_name(first)} is better here: launch with {flags} next time"
    return _build_recommendation_from_prediction(row, why)


def _build_recommendation_from_prediction(prediction: Prediction, explanation: str) -> Recommendation:
    return Recommendation(
        prediction.topology,
        prediction.codec,
        explanation,
        prediction.speedup_over_allreduce,
        prediction.optim,
    )


def _format_step_time(prediction: Prediction) -> str:
    return f"{format_number(1000 * prediction.step_seconds)} ms"


_BoundsLookup = Callable[[int], list[float]]


def _make_step_time_range_estimator(
    profile: ClusterProfile, candidates: Sequence[CandidateStrategy]
) -> _BoundsLookup:
    """Return a cached function that maps a candidate's index to its step times under measurement error.

    The function gives four step times, one for each combination of fastest or slowest compute with fastest or
    slowest transfers.
    """
    clusters = [
        shift_profile_by_uncertainty(profile, compute, wire) for compute in (-1, 1) for wire in (-1, 1)
    ]
    return cache(lambda index: [predict_step_time(cluster, candidates[index]) for cluster in clusters])


def _find_gossip_break_even(
    profile: ClusterProfile,
    predictions: Sequence[Prediction],
    get_time_range: _BoundsLookup,
    step_ratios: Mapping[str, float],
) -> float | None:
    """Return the largest ratio of gossip's steps to All-Reduce's (for equal loss) at which gossip still wins.

    The ratio has two decimals. It is None if the recommendation is the same for every ratio of 1 or more.
    """

    def keeps_all_reduce(percent: int) -> bool:
        tried = {**step_ratios, GOSSIP: percent / 100}
        adjusted = [
            row
            if row.topology == ALLREDUCE
            else replace(row, steps_to_same_loss=get_steps_to_loss_ratio(row.topology, row.codec, tried))
            for row in predictions
        ]
        return _make_recommendation(profile, adjusted, get_time_range).topology == ALLREDUCE

    percents = range(
        100, math.ceil(100 * predictions[0].step_seconds / min(row.step_seconds for row in predictions)) + 1
    )
    first = bisect_left(percents, True, key=keeps_all_reduce)
    return percents[first - 1] / 100 if 0 < first < len(percents) else None


def _make_recommendation(
    profile: ClusterProfile, predictions: Sequence[Prediction], get_time_range: _BoundsLookup
) -> Recommendation:
    """Choose between plain All-Reduce, quantized All-Reduce and gossip, and explain the choice.

    An alternative to plain All-Reduce must be faster even at the worst end of the measurements' uncertainty.
    """
    baseline, *others = predictions
    if profile.workers == 1:
        return _build_recommendation_from_prediction(
            baseline, "one worker has nobody to average with: train without this package"
        )
    reason, passed_over = _explain_why_all_reduce_wins(others), ""
    reduced = [row for row in predictions if row.topology == ALLREDUCE]
    # Each must beat the next one, whatever the uncertainty.
    chain = [pick_best_prediction(predictions), pick_best_prediction(reduced)]
    if is_gradient_only(chain[-1].codec):
        chain.append(pick_best_prediction([row for row in reduced if not is_gradient_only(row.codec)]))
    for row, kept in pairwise(dict.fromkeys((*chain, baseline))):
        ratio, speedup = row.steps_to_same_loss / kept.steps_to_same_loss, row.speedup_over_allreduce
        times = zip(
            get_time_range(predictions.index(kept)), get_time_range(predictions.index(row)), strict=True
        )
        worst = min(before / after for before, after in times) / ratio
        if worst >= 1:
            more = "" if ratio == 1 else f", and {row.steps_to_same_loss:.3g} times as many steps"
            if kept is not baseline:
                name = format_method_name(kept)
                more += f". {name} would be {kept.speedup_over_allreduce:.2f} times as fast"
            return _build_recommendation_from_prediction(
                row,
                f"{format_method_name(row)} ({format_launch_flags(row)}) "
                f"reaches the same loss {speedup:.2f} times as fast as All-Reduce: {_format_step_time(row)} "
                f"a step instead of {_format_step_time(baseline)}{more}{passed_over}",
            )
        reason = (
            f"{format_method_name(row)} should gain {100 * (speedup - 1):.0f} % to the same loss, but these "
            f"figures are so uncertain that it may also lose {100 * (1 - worst):.0f} %; calibrate to find out"
        )
        passed_over += (
            f". {format_method_name(row)} may be faster ({speedup:.2f} times), but within the uncertainty "
            f"of these figures it may also be slower than {format_method_name(kept)}"
        )
    return _build_recommendation_from_prediction(
        baseline, f"stay with All-Reduce ({format_launch_flags(baseline)}): {reason}"
    )


def _explain_why_all_reduce_wins(alternatives: Sequence[Prediction]) -> str:
    """Return a sentence on why none of the other configurations is worth leaving plain All-Reduce for."""
    if not alternatives:
        return "there is nothing else to compare it with"
    row = min(alternatives, key=lambda row: (bool(row.mark), row.loss_adjusted_step_seconds))
    if row.mark:
        return f"every alternative is likely to train badly (the best, {format_method_name(row)}: {row.mark})"
    percent = 100 * (row.speedup_over_allreduce - 1)
    gain = f"gains only {percent:.0f} %" if percent >= 0.5 else "gains nothing"
    return f"the best other configuration, {format_method_name(row)}, {gain}"
