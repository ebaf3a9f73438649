"""Rank configurations by their time to All-Reduce's loss, and recommend one."""

from __future__ import annotations

import math
import shlex
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, COMPRESSION
from hf_decentral.job.config.values import EQUAL
from hf_decentral.job.planner import stream
from hf_decentral.job.planner.candidates import (
    CandidateStrategy,
    get_parameter_dtype,
    list_auto_formats,
    list_candidates,
    merge_equivalent_formats,
)
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.predict import Prediction, predict_candidate_performance
from hf_decentral.job.planner.prices import GOSSIP, find_given_ratio, validate_steps_to_loss_ratios
from hf_decentral.job.planner.ranking import Cost, choose_method, rank_methods
from hf_decentral.job.planner.scaling import ScalingPoint
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.job.planner.units import format_number
from hf_decentral.sync.codecs.gradients.formats import (
    AUTO_CHOICES,
    AUTO_FORMAT,
    FORMATS,
    PLAIN,
    get_gradient_format_title,
    is_quantized,
    strip_arguments,
)
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.topology.hierarchical import aer
from hf_decentral.topology.static import complete

USUAL_TOPOLOGY = "aer"
"""The topology that ``auto`` takes between machines, unless it takes streamed gossip."""
_BASELINE = CandidateStrategy(ALLREDUCE, PLAIN)


@dataclass(frozen=True)
class Recommendation:
    """The configuration that the planner recommends, and why.

    Attributes:
        topology: the topology's name for :func:`hf_decentral.topology.build`, or ``"allreduce"``.
        codec: the averaging method, as the plugin reads it; ``"plain"``: none.
        why: an explanation with the predicted times.
        speedup_over_allreduce: the speedup over plain All-Reduce, in time to the same loss.
        optim: the optimizer that this speedup assumes; None if it needs no particular one.
        method: the value of the setting ``method`` under which a run takes this configuration by itself;
            None if it must be named.
    """

    topology: str
    codec: str
    why: str
    speedup_over_allreduce: float
    optim: str | None = None
    method: str | None = None


def pick_best_prediction(rows: Sequence[Prediction]) -> Prediction:
    """Return the predicted configuration that ranks first by its time to All-Reduce's loss."""
    return rank_methods(_get_costs(_sort_by_safety(rows)))[0]


def choose_prediction(rows: Sequence[Prediction]) -> Prediction:
    """Return the predicted configuration that ``auto`` takes, which prefers those that keep the loss."""
    return choose_method(_get_costs(_sort_by_safety(rows)))


def _sort_by_safety(rows: Sequence[Prediction]) -> list[Prediction]:
    """Return All-Reduce first, and then the rows with a more exact format, faster mixing and fewer bytes."""
    coarseness = {name: place for place, name in enumerate(FORMATS)}

    def preference(row: Prediction) -> tuple[float, ...]:
        rounds = math.inf if row.rounds_to_consensus is None else row.rounds_to_consensus
        coarse = coarseness.get(strip_arguments(row.codec), math.inf)
        return row.topology != ALLREDUCE, coarse, rounds, row.sent_bytes, row.step_seconds

    return sorted(rows, key=preference)


def _get_costs(rows: Sequence[Prediction]) -> dict[Prediction, Cost]:
    return {
        row: Cost(row.step_seconds, row.steps_to_same_loss, not row.missing_bytes, not row.mark)
        for row in rows
    }


def choose_automatic(job: Job, allows_stream: bool = True) -> Prediction:
    """Return the prediction for what ``method=auto`` takes: a gradient format, or streamed gossip.

    Args:
        allows_stream: False for ``method=compression``.
    """
    names = list(list_auto_formats(job) if job.is_measured_below_4_bits else AUTO_CHOICES)
    if job.machines == 1:
        names = [PLAIN]
    elif job.is_sharded or get_parameter_dtype(job).itemsize == 2:
        names.remove("bf16")  # FSDP2 has no hook for it, and half precision has no bytes to save
    formats = [CandidateStrategy(ALLREDUCE, name) for name in names]
    rows = predict_candidate_performance(job, formats, interval=False)
    if allows_stream and job.machines > 1:
        rows.append(predict_stream(replace(job, has_accumadam=False)))
    return choose_method(_get_costs(rows))


def predict_stream(
    job: Job, *, interval: bool = False, global_batch: float | None = None, price: float | None = None
) -> Prediction:
    """Return the prediction for streamed gossip between the job's machines, with the job's optimizer.

    The keyword arguments are those of :func:`predict_candidate_performance`.
    """
    schedule = stream.format_stream(stream.fit_stream(derive_conditions(job.merge_nodes())))
    candidate = CandidateStrategy(stream.TOPOLOGY, schedule, complete(job.machines), between_nodes=True)
    job = replace(job, spare_bytes=max(0.0, job.spare_bytes))  # streamed gossip fits any job that runs
    if not job.is_measured_below_4_bits:  # at worst, a machine learns nothing from the others
        job = replace(job, given_ratios={GOSSIP: float(job.machines), **job.given_ratios})
    _, row = predict_candidate_performance(
        job, [_BASELINE, candidate], interval=interval, global_batch=global_batch, price=price
    )
    return row


def list_automatic_gossip(job: Job) -> list[CandidateStrategy]:
    """Return the candidates of ``topology="auto"`` between machines: plain, in bf16 and streamed."""
    halved = ["bf16"] if get_parameter_dtype(job).itemsize > 2 else []
    streamed = stream.format_stream(stream.fit_stream(derive_conditions(job)))
    return [CandidateStrategy(AUTO, name, aer(job.workers, job.hosts)) for name in (PLAIN, *halved, streamed)]


def choose_gossip(job: Job) -> Prediction:
    """Return the prediction for the gossip that ``topology="auto"`` takes between this job's machines."""
    job = replace(job, spare_bytes=max(0.0, job.spare_bytes))  # streamed gossip fits any job that runs
    _, *rows = predict_candidate_performance(job, [_BASELINE, *list_automatic_gossip(job)], interval=False)
    return choose_prediction(rows)


def format_method_name(prediction: Prediction | ScalingPoint) -> str:
    """Return a configuration's readable name, such as ``"aer with int4"`` or ``"All-Reduce in 4 bits"``."""
    if prediction.topology == ALLREDUCE:
        return get_gradient_format_title(prediction.codec)
    if is_stream(prediction.codec):
        return "streamed gossip"
    if prediction.topology == AUTO:
        return f"{prediction.codec} gossip"
    return (
        prediction.topology if prediction.codec == PLAIN else f"{prediction.topology} with {prediction.codec}"
    )


def name_method_in_advice(prediction: Prediction) -> str:
    """Return the method's name with its format or topology, such as ``"gradient compression in int4"``."""
    if (prediction.topology, prediction.codec) == (ALLREDUCE, PLAIN):
        return "uncompressed All-Reduce"
    if prediction.topology == ALLREDUCE:
        return f"gradient compression in {prediction.codec}"
    name = format_method_name(prediction)
    if prediction.topology == AUTO or prediction.is_streamed:
        return name
    return f"gossip on {name}"


def format_launch_flags(prediction: Prediction) -> str:
    """Return the command-line flags that select this configuration."""
    words = [
        "--topology",
        prediction.topology,
        *([] if prediction.codec == PLAIN else ["--averaging", prediction.codec]),
    ]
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
        gossip_break_even: the highest step ratio at which gossip ranks before All-Reduce; None if no ratio
            of 1 or more changes that order.
    """

    rows: list[Prediction]
    recommendation: Recommendation
    left_out: Mapping[str, str] = field(default_factory=dict)
    gossip_break_even: float | None = None

    @property
    def recommended_row(self) -> Prediction:
        """The prediction for the recommended configuration."""
        return _find_row(self.rows, self.recommendation.topology, self.recommendation.codec)


def _find_row(rows: Sequence[Prediction], topology: str, codec: str) -> Prediction:
    return next(row for row in rows if (row.topology, row.codec) == (topology, codec))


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

    Without ``topologies`` and ``averagings``, the recommendation is what ``method=auto`` takes. With
    ``topologies=["allreduce"]`` alone, it is what ``method=compression`` takes. Otherwise it is the best row.

    Args:
        measured: from a file (:func:`hf_decentral.job.planner.measured.read_cluster_file`) or
            from nominal figures (:func:`hf_decentral.job.planner.assumed.build_nominal_cluster_profile`).
        topologies: compare these with All-Reduce; None: the default ones.
        averagings: compare these averaging methods only; None: all formats and the measured codecs.
        steps: the length of the run, to predict its hours and the further steps that gossip needs.
        global_batch: samples of a step over all workers, for the throughput.
        price: money per worker and hour, to predict the cost.
        prices: step ratios by name, such as ``{"gossip": 1.1}``: the steps to All-Reduce's loss, relative
            to All-Reduce. They override the package's table.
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
    job = Job.from_profile(
        measured,
        steps=steps or 0,
        step_tokens=step_tokens or 0.0,
        is_fine_tuning=fine_tuning,
        given_ratios=validate_steps_to_loss_ratios(prices or {}),
    )
    compared, left_out = _list_job_candidates(job, topologies, averagings)
    method = _find_method(topologies, averagings)
    chosen = None if method is None else choose_automatic(job, allows_stream=method == AUTO)
    if chosen and not chosen.is_streamed and CandidateStrategy(ALLREDUCE, chosen.codec) not in compared:
        compared.append(CandidateStrategy(ALLREDUCE, chosen.codec))  # it was merged with a similar format
    rows = predict_candidate_performance(job, compared, global_batch=global_batch, price=price)
    if method == AUTO and job.machines > 1:
        unconverted = replace(job, has_accumadam=False)
        rows.append(predict_stream(unconverted, interval=True, global_batch=global_batch, price=price))
    best = pick_best_prediction(rows) if chosen is None else _find_row(rows, chosen.topology, chosen.codec)
    return PlannerResult(
        sorted(rows, key=lambda row: row.loss_adjusted_step_seconds),
        _make_recommendation(job, rows, best, method),
        left_out,
        _find_gossip_break_even(rows, job.given_ratios),
    )


def _find_method(topologies: Sequence[str] | None, averagings: Sequence[str] | None) -> str | None:
    """Return the value of ``method`` that chooses among these names by itself, if there is one."""
    if topologies is None and averagings is None:
        return AUTO
    if set(topologies or ()) == {ALLREDUCE} and set(averagings or ()) <= {AUTO_FORMAT}:
        return COMPRESSION
    return None


def _list_job_candidates(
    job: Job, topologies: Sequence[str] | None, averagings: Sequence[str] | None
) -> tuple[list[CandidateStrategy], dict[str, str]]:
    """Return the methods that a job can launch, and the reason for each requested one that it cannot."""
    nodes = job.merge_nodes()
    if job.is_sharded:
        names = topologies if averagings else topologies or ()  # by default, auto is the only gossip
        compared, left_out = list_candidates(nodes, names, averagings)
        if job.machines == 1:
            asked = sorted({*(topologies or ()), *(averagings or ())} - {ALLREDUCE, PLAIN})
            left_out |= dict.fromkeys(asked, "with a sharded model, it needs several machines")
        elif "bf16" in (averagings or ()):
            left_out["allreduce + bf16"] = "FSDP2 has no hook for it"
        compared[1:] = [each for each in compared if each.rounds is not None or is_quantized(each.averaging)]
    else:
        compared, left_out = list_candidates(job, topologies, averagings)
    compared, repeated = merge_equivalent_formats(job, compared, averagings or ())
    if topologies is None and averagings is None and job.machines > 1:
        compared.append(CandidateStrategy(AUTO, choose_gossip(nodes).codec, aer(job.machines)))
    for index, each in enumerate(compared):
        if gossips_between_nodes(job, each.topology, each.averaging):
            compared[index] = replace(each, between_nodes=True)
    return compared, left_out | repeated


def gossips_between_nodes(job: Job, topology: str, averaging: str) -> bool:
    """Return whether a method treats each of the job's machines as one worker."""
    if topology == ALLREDUCE or job.machines == 1:
        return False
    return job.is_sharded or topology == AUTO or is_stream(averaging)


def recommend_strategy(
    measured: ClusterProfile,
    *,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    order: str = "awc",
    delay: int | None = None,
) -> tuple[str, str]:
    """Return the topology and averaging for a cluster file, on one machine or under given settings.

    It is deterministic, and has the step ratios of :func:`plan`.

    Args:
        measured: the cluster.
        topologies: choose among these; None: the default ones.
        averagings: choose among these averaging methods; None: all formats and the measured codecs.
        order: the order of averaging and the local step.
        delay: local steps that an exchange stays in flight; None: the order's default.

    Raises:
        SettingsError: a name that does not exist.
    """
    compared, _ = list_candidates(measured, topologies, averagings, order, delay)
    gossip = [candidate for candidate in compared if candidate.topology != ALLREDUCE]
    if not gossip:
        return "complete", PLAIN
    _, *rows = predict_candidate_performance(measured, [_BASELINE, *gossip], interval=False)
    row = choose_prediction(rows)
    return row.topology, row.codec


def recommend_gossip(job: Job) -> tuple[str, str]:
    """Return the topology and averaging for a cluster file of several machines."""
    averaging = choose_gossip(job).codec
    return stream.TOPOLOGY if is_stream(averaging) else USUAL_TOPOLOGY, averaging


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


def _find_gossip_break_even(
    predictions: Sequence[Prediction], step_ratios: Mapping[str, float]
) -> float | None:
    """Return the largest ratio of gossip's steps to All-Reduce's (for equal loss) at which gossip still wins.

    The ratio has two decimals. It is None if the recommendation is the same for every ratio of 1 or more.
    """

    def keeps_all_reduce(percent: int) -> bool:
        tried = {**step_ratios, GOSSIP: percent / 100}
        adjusted = [
            row
            if row.topology == ALLREDUCE
            else replace(row, steps_to_same_loss=find_given_ratio(row.topology, row.codec, tried) or 1.0)
            for row in predictions
        ]
        return pick_best_prediction(adjusted).topology == ALLREDUCE

    percents = range(
        100, math.ceil(100 * predictions[0].step_seconds / min(row.step_seconds for row in predictions)) + 1
    )
    first = bisect_left(percents, True, key=keeps_all_reduce)
    return percents[first - 1] / 100 if 0 < first < len(percents) else None


def _make_recommendation(
    job: Job, predictions: Sequence[Prediction], row: Prediction, method: str | None
) -> Recommendation:
    """Return the recommendation of one of the predictions, compared with plain All-Reduce."""
    baseline = _find_row(predictions, ALLREDUCE, PLAIN)
    others = [each for each in predictions if each is not baseline]
    selection = format_launch_flags(row) if method is None else f"decentral_method: {method}"
    if job.workers == 1:
        why = "one worker has nobody to average with: train without this package"
    elif row is baseline:
        reason = "compression would gain too little" if method else _explain_why_all_reduce_wins(others)
        why = f"stay with All-Reduce ({selection}): {reason}"
    else:
        why = (
            f"{format_method_name(row)} ({selection}) reaches the same loss "
            f"{row.speedup_over_allreduce:.2f} times as fast as All-Reduce: {_format_step_time(row)} "
            f"a step instead of {_format_step_time(baseline)}"
        )
        if row.steps_to_same_loss != 1:
            why += f", and {row.steps_to_same_loss:.3g} times as many steps"
        worst = min(baseline.low / row.low, baseline.high / row.high) / row.steps_to_same_loss
        if worst < 1:
            why += f". Within these figures' uncertainty it may lose {100 * (1 - worst):.0f} %, so calibrate"
    return replace(_build_recommendation_from_prediction(row, why), method=method)


def _explain_why_all_reduce_wins(alternatives: Sequence[Prediction]) -> str:
    """Return a sentence on why none of the other configurations is worth leaving plain All-Reduce for."""
    alternatives = [row for row in alternatives if not row.missing_bytes]
    if not alternatives:
        return "there is nothing else to compare it with"
    row = min(alternatives, key=lambda row: (bool(row.mark), row.loss_adjusted_step_seconds))
    if row.mark:
        return f"every alternative is likely to train badly (the best, {format_method_name(row)}: {row.mark})"
    percent = 100 * (row.speedup_over_allreduce - 1)
    gain = f"gains only {percent:.0f} %" if percent >= 0.5 else "gains nothing"
    return f"the best other configuration, {format_method_name(row)}, {gain}"
