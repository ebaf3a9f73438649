"""A plan: all configurations by the time to the same loss, and whether one is worth a change."""

from __future__ import annotations

import math
import shlex
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from textwrap import wrap
from typing import NamedTuple

from hf_decentral.codecs.formats import GRADIENT_ONLY, PLAIN, describe_format, for_gossip
from hf_decentral.config.strategy import ALLREDUCE
from hf_decentral.errors import missing_flag, out_of_range
from hf_decentral.network import COMM_TIMEOUT
from hf_decentral.timing.assumed import MOST_WORKERS, check_even, laid_out, per_host
from hf_decentral.timing.candidates import Candidate, candidates
from hf_decentral.timing.measured import Measured
from hf_decentral.timing.predict import Prediction, changed, predict, seconds
from hf_decentral.timing.prices import GOSSIP, checked, steps_to_same_loss
from hf_decentral.timing.units import bits_per_second, format_number

WORTH = 1.03
"""Rows that need less than 3 % more time to the same loss than the fastest count as equally fast."""


@dataclass(frozen=True)
class Recommendation:
    """What to do.

    Attributes:
        topology: as :func:`hf_decentral.topology.build` reads it; ``"allreduce"`` where it advises to stay.
        codec: the averaging method, as the plugin reads it; ``"plain"``: none.
        why: a sentence with the numbers.
        speedup_over_allreduce: how many times as soon it reaches the loss of All-Reduce with plain gradients.
    """

    topology: str
    codec: str
    why: str
    speedup_over_allreduce: float


def best(rows: Sequence[Prediction]) -> Prediction:
    """The first at the same loss, of the rows without a mark, or with one if all have one.

    Of equally fast rows it is All-Reduce, then one without a codec, then the one that mixes fastest, then the
    one that sends least; but int2, and then int1, only where more bits are slower.
    """
    good = [row for row in rows if not row.mark] or rows
    limit = WORTH * min(row.same_loss_seconds for row in good)

    def order(row: Prediction) -> tuple[bool, bool, int, float, float, float]:
        rounds = math.inf if row.rounds_to_consensus is None else row.rounds_to_consensus
        coarse = 1 + GRADIENT_ONLY.index(row.codec) if row.codec in GRADIENT_ONLY else 0
        return row.topology != ALLREDUCE, row.codec != PLAIN, coarse, rounds, row.sent_bytes, row.step_seconds

    return min((row for row in good if row.same_loss_seconds <= limit), key=order)


def called(row: Prediction | Point | Recommendation) -> str:
    """A configuration in words."""
    if row.topology == ALLREDUCE:
        return describe_format(row.codec)
    return row.topology if row.codec == PLAIN else f"{row.topology} with {row.codec}"


def launched(row: Prediction) -> str:
    """The words with which a configuration is launched."""
    words = ["--topology", row.topology, *([] if row.codec == PLAIN else ["--averaging", row.codec])]
    if row.ddp_bucket_mb is not None:
        words += ["--ddp_bucket_cap_mb", str(row.ddp_bucket_mb)]
    return shlex.join(words)


@dataclass(frozen=True)
class Plan:
    """All configurations that were compared.

    Attributes:
        rows: the first at the same loss first; All-Reduce is among them.
        recommendation: which one to take.
        left_out: what was asked for and cannot run, with the reason.
        gossip_break_even: the highest price of gossip (its steps to All-Reduce's loss, relative to
            All-Reduce) at which it is recommended; None if no price from 1 up changes the advice.
    """

    rows: list[Prediction]
    recommendation: Recommendation
    left_out: Mapping[str, str] = field(default_factory=dict)
    gossip_break_even: float | None = None


def plan(
    measured: Measured,
    *,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    steps: int | None = None,
    global_batch: float | None = None,
    price: float | None = None,
    prices: Mapping[str, float] | None = None,
) -> Plan:
    """Predict when All-Reduce and decentralized configurations reach the same loss, and recommend one.

    Args:
        measured: the cluster, as calibrated (:func:`hf_decentral.timing.measured.read`) or as assumed
            (:func:`hf_decentral.timing.assumed.assumed`).
        topologies: compare these with All-Reduce; None: those worth comparing.
        averagings: compare these averaging methods only; None: plain, bf16, int8 to int1 and those measured.
        steps: of the run, for its hours.
        global_batch: samples of a step over all workers, for the throughput.
        price: of a worker and hour, for the cost.
        prices: steps to All-Reduce's loss, relative to All-Reduce, by name, such as ``{"gossip": 1.1}``; they
            replace those of :data:`hf_decentral.timing.prices.PRICES`.

    Raises:
        SettingsError: a name that does not exist, or a number out of range.
    """
    for name, value in (("steps", steps), ("global_batch", global_batch)):
        if value is not None and not 0 < value < math.inf:
            raise out_of_range(name, value, "a number above 0", "leave it out if it is not known")
    if price is not None and not 0 <= price < math.inf:
        raise out_of_range("price", price, "money per worker and hour, 0 or more", "leave it out")
    compared, left_out = candidates(measured, topologies, averagings)
    own = checked(prices or {})
    rows = predict(measured, compared, steps=steps, global_batch=global_batch, price=price, prices=own)
    extremes = _extremes(measured, compared)
    return Plan(
        sorted(rows, key=lambda row: row.same_loss_seconds),
        _advice(measured, rows, extremes),
        left_out,
        _break_even(measured, rows, extremes, own),
    )


def choose(
    measured: Measured,
    *,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    order: str = "awc",
    delay: int | None = None,
    allreduce: bool = False,
) -> Recommendation:
    """The first at the same loss: what ``topology="auto"`` takes. A pure function of its arguments.

    Args:
        measured: the cluster.
        topologies: choose among these; None: those worth comparing.
        averagings: choose among these averaging methods; None: plain, bf16, int8 to int1 and those measured.
        order: where the average stands relative to the local step.
        delay: local steps that an exchange travels; None: as the order says.
        allreduce: choose All-Reduce of gradients too, plain or in codes. Otherwise ``complete``, the mean of
            all parameters in every step, stands in for it: a run that gossips cannot go back.

    Raises:
        SettingsError: a name that does not exist.
    """
    compared, _ = candidates(measured, topologies, averagings, order, delay)
    rows = predict(measured, compared, interval=False)
    reduced = [row for row in rows if row.topology == ALLREDUCE and row.codec in (averagings or (row.codec,))]
    among = [row for row in rows if row.topology != ALLREDUCE] + (reduced if allreduce else [])
    if not among:
        return Recommendation("complete", PLAIN, "there is nothing to choose from", 1.0)
    row = best(among)
    limits = {
        "compute": "nearly all of it is computing",
        "wire": f"the wire adds {format_number(1000 * row.wire_seconds)} ms",
        "stragglers": f"waiting for slow steps adds {format_number(1000 * row.straggler_seconds)} ms",
    }
    reason = f"every other is likely to train badly too ({row.mark})" if row.mark else limits[row.limited_by]
    why = (
        f"{_ms(row)} a step, {row.speedup_over_allreduce:.2f} times as fast as All-Reduce to the same loss; "
        f"{reason}; All-Reduce would take {_ms(rows[0])}"
    )
    first = best(among + reduced)
    if not allreduce and first.topology == ALLREDUCE:
        why += f". {called(first)} is better here: launch with {launched(first)} next time"
    return _take(row, why)


def _take(row: Prediction, why: str) -> Recommendation:
    return Recommendation(row.topology, row.codec, why, row.speedup_over_allreduce)


def _ms(row: Prediction) -> str:
    return f"{format_number(1000 * row.step_seconds)} ms"


_Extremes = Callable[[int], list[float]]


def _extremes(measured: Measured, compared: Sequence[Candidate]) -> _Extremes:
    """Step times of a candidate, by its index, with computing and transfers off by their uncertainty."""
    clusters = [changed(measured, compute, wire) for compute in (-1, 1) for wire in (-1, 1)]
    return cache(lambda index: [seconds(cluster, compared[index]) for cluster in clusters])


def _break_even(
    measured: Measured, rows: Sequence[Prediction], extremes: _Extremes, prices: Mapping[str, float]
) -> float | None:
    """Return the highest price of gossip, in hundredths, at which the advice is to gossip."""

    def stays(percent: int) -> bool:
        tried = {**prices, GOSSIP: percent / 100}
        priced = [
            replace(row, steps_to_same_loss=steps_to_same_loss(row.topology, row.codec, tried))
            for row in rows
        ]
        return _advice(measured, priced, extremes).topology == ALLREDUCE

    percents = range(100, math.ceil(100 * rows[0].step_seconds / min(row.step_seconds for row in rows)) + 1)
    first = bisect_left(percents, True, key=stays)
    return percents[first - 1] / 100 if 0 < first < len(percents) else None


def _advice(measured: Measured, rows: Sequence[Prediction], extremes: _Extremes) -> Recommendation:
    """Stay with All-Reduce as it is, send it in codes, or leave it."""
    stock, *others = rows
    if measured.workers == 1:
        return _take(stock, "one worker has nobody to average with: train plainly")
    reason, passed_over = _no_gain(others), ""
    reduced = [row for row in rows if row.topology == ALLREDUCE]
    chain = [best(rows), best(reduced)]  # each must beat the next one, whatever the uncertainty
    if chain[-1].codec in GRADIENT_ONLY:
        chain.append(best([row for row in reduced if row.codec not in GRADIENT_ONLY]))
    for row, kept in pairwise(dict.fromkeys((*chain, stock))):
        price, sooner = row.steps_to_same_loss / kept.steps_to_same_loss, row.speedup_over_allreduce
        times = zip(extremes(rows.index(kept)), extremes(rows.index(row)), strict=True)
        worst = min(before / after for before, after in times) / price
        if worst >= 1:
            more = "" if price == 1 else f", and {row.steps_to_same_loss:.3g} times as many steps"
            if kept is not stock:
                more += f". {called(kept)} would be {kept.speedup_over_allreduce:.2f} times as fast"
            return _take(
                row,
                f"{called(row)} ({launched(row)}) reaches the same loss {sooner:.2f} times as fast "
                f"as All-Reduce: {_ms(row)} a step instead of {_ms(stock)}{more}{passed_over}",
            )
        reason = (
            f"{called(row)} should gain {100 * (sooner - 1):.0f} % to the same loss, but these figures are "
            f"so uncertain that it may also lose {100 * (1 - worst):.0f} %; calibrate to know"
        )
        passed_over += (
            f". {called(row)} may be faster ({sooner:.2f} times), but within the uncertainty of these "
            f"figures it may also be slower than {called(kept)}"
        )
    return _take(stock, f"stay with All-Reduce ({launched(stock)}): {reason}")


def _no_gain(others: Sequence[Prediction]) -> str:
    """Why no other row is worth a change, if none is."""
    if not others:
        return "there is nothing else to compare it with"
    row = min(others, key=lambda row: (bool(row.mark), row.same_loss_seconds))
    if row.mark:
        return f"every other way is likely to train badly (the best, {called(row)}: {row.mark})"
    percent = 100 * (row.speedup_over_allreduce - 1)
    gain = f"gains only {percent:.0f} %" if percent >= 0.5 else "gains nothing"
    return f"the best other way to the same loss, {called(row)}, {gain}"


CURVES = ("complete", "aer", "hierarchical", "base_graph", "one_peer_exponential", "ring")
_CURVE_FORMATS = (for_gossip(GRADIENT_ONLY[-1]), GRADIENT_ONLY[-1])  # the coarsest of gossip, and of all


class Point(NamedTuple):
    """The step time of a configuration with some number of workers.

    Attributes:
        topology: its name, or ``"allreduce"``.
        codec: the averaging method.
        workers: their number.
        step_seconds: of a step.
        efficiency: the step time of a single worker, as a share of this one.
    """

    topology: str
    codec: str
    workers: int
    step_seconds: float
    efficiency: float


def scaling(
    measured: Measured,
    topologies: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    most: int = MOST_WORKERS,
) -> list[Point]:
    """Predictions for 1, 2, 4, ... hosts, with as many workers on each as the first has.

    Links and compute times stay the same, as on a network without oversubscription.

    Args:
        measured: the cluster.
        topologies: those to compare with All-Reduce, where they serve so many workers; None: :data:`CURVES`,
            and All-Reduce in 4 bits and in 1.
        averagings: the averaging methods; None: plain.
        most: the largest number of workers.

    Raises:
        SettingsError: a name that does not exist, or an unknown rate between hosts.
    """
    sizes = per_host(measured)
    if len(sizes) == 1 and bits_per_second(measured.cluster.link) is None:
        raise missing_flag("--link with a rate", "for step times on more than one host")
    alone = measured.cluster.law.mean + measured.work.local_seconds
    points, hosts = [], 1
    while hosts * sizes[0] <= most:
        grown = laid_out(measured, hosts, sizes[0])
        compared, _ = candidates(grown, topologies or CURVES, averagings or (PLAIN,))
        if topologies is averagings is None and hosts > 1:
            compared[1:1] = [Candidate(ALLREDUCE, name) for name in _CURVE_FORMATS]
        for candidate in compared if grown.workers > 1 else ():
            step = seconds(grown, candidate)
            points.append(Point(candidate.topology, candidate.averaging, grown.workers, step, alone / step))
        hosts *= 2
    return points


_LAUNCH = """\
# What hf-decentral plan recommends for {machines}: {advice}. Why:
{why}
compute_environment: LOCAL_MACHINE
distributed_type: {distributed}
num_machines: {hosts}
num_processes: {workers}
{address}
main_training_function: main
{precision}
downcast_bf16: 'no'
rdzv_backend: static
same_network: true
use_cpu: false                # the scripts use CPUs by themselves where there is no accelerator
gpu_ids: all
# Accelerate leaves this section unread where no MPI host file is named; hf_decentral has its settings there.
mpirun_config:
"""
_SEVERAL = """\
machine_rank: 0               # 0, 1, 2, ...: another number on each machine
main_process_ip: 192.0.2.1    # replace it by the address of machine 0
main_process_port: 29500"""
_ONE = """\
machine_rank: 0
main_process_port: 0          # any free port"""
_UNKNOWN = "mixed_precision: 'no'         # or 'bf16', 'fp16': as your script is to compute"


def launch_command(measured: Measured, file: Path) -> str:
    """Return the command that trains with a :func:`launch_file`, and what the user must fill in."""
    command, hosts = f"accelerate launch --config_file {shlex.quote(str(file))}", len(per_host(measured))
    if hosts == 1:
        return f"{command} train.py  # your script"
    return (
        f"Run on each machine, with its RANK (0 to {hosts - 1}) and the ADDRESS of machine 0:\n"
        f"{command} --machine_rank RANK --main_process_ip ADDRESS train.py  # your script"
    )


def launch_file(measured: Measured, advice: Recommendation) -> str:
    """The text of a file for ``accelerate launch``, like those in ``accelerate_configs``.

    Raises:
        SettingsError: hosts have unequal numbers of workers.
    """
    sizes = per_host(measured)
    check_even(sizes)
    several, known = len(sizes) > 1, measured.about.get("mixed_precision")
    settings = {"topology": f"'{advice.topology}'" if "(" in advice.topology else advice.topology}
    if advice.codec != PLAIN:
        settings["averaging"] = f"'{advice.codec}'" if "(" in advice.codec else advice.codec
    each = f"{sizes[0]} worker{'s' * (sizes[0] > 1)}"
    if several:
        settings["comm_timeout"] = f"{COMM_TIMEOUT:g}"
    text = _LAUNCH.format(
        machines=f"{len(sizes)} machines with {each} each" if several else "one machine",
        advice=called(advice),
        why="\n".join(
            wrap(advice.why, 110, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
        ),
        # The launcher's name for one process per worker, on CPUs too.
        distributed="MULTI_GPU" if measured.workers > 1 else "NO",
        hosts=len(sizes),
        workers=measured.workers,
        address=_SEVERAL if several else _ONE,
        precision=f"mixed_precision: '{known}'" if known else _UNKNOWN,
    )
    return text + "".join(f"  decentral_{name}: {value}\n" for name, value in settings.items())
