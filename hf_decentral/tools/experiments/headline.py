"""Write a comparison's main result: gossip against All-Reduce, and against one machine."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.tools.experiments import compare
from hf_decentral.tools.experiments.results import MethodRuns, find_one_machine, pair_by_seed

_SIGNIFICANT = 0.05


def describe_gossip(methods: Sequence[MethodRuns], by_time_to_loss: bool = False) -> list[str]:
    """Return sentences on the first method that gossips; none if it, or a method to compare, is missing.

    Args:
        by_time_to_loss: compare the times to a loss even if the runs had equal steps, and not equal time.
    """
    alone = find_one_machine(methods)
    spread = [method for method in methods if method.runs[0].was_trained and method is not alone]
    gossip = next((m for m in spread if m.runs[0].get("topology") not in (ALLREDUCE, None)), None)
    all_reduce = next((m for m in spread if m.runs[0].topology_and_averaging == ALLREDUCE), None)
    references = [method for method in (all_reduce, alone) if method is not None]
    if gossip is None or not references:
        return []
    is_timed = by_time_to_loss or all(m.mean("max_seconds") for m in (gossip, *references))
    describe = _describe_time_to_loss if is_timed else _describe_final_loss
    first, *others = (describe(gossip, reference) for reference in references)
    name = f"Gossip{gossip.label[6:]}" if gossip.label.startswith("gossip") else f"Gossip ({gossip.label})"
    bleu = _describe_bleu(gossip, references[0], is_tested=references[0] is methods[0])
    return [f"{name} {first}", *(f"It {text}" for text in others), *bleu]


def _describe_time_to_loss(gossip: MethodRuns, reference: MethodRuns) -> str:
    """Say when gossip reached the reference's final loss, or else how it ended."""
    seconds, target = (_compute_mean_time_to_loss(method, reference) for method in (gossip, reference))
    if not seconds or not target:
        return _describe_final_loss(gossip, reference)
    return (
        f"reached {reference.label}'s final loss in {compare.format_duration(seconds)} instead of "
        f"{compare.format_duration(target)}, {target / seconds:.2f} times as fast"
    )


def _compute_mean_time_to_loss(method: MethodRuns, reference: MethodRuns) -> float | None:
    times = [compare.compute_time_to_final_loss(*pair) for pair in pair_by_seed(method, reference)]
    reached = [seconds for seconds in times if seconds is not None]
    return statistics.fmean(reached) if reached == times else None


def _describe_final_loss(gossip: MethodRuns, reference: MethodRuns) -> str:
    """Compare the final losses and, after equal steps, the speed. A worse loss is no speedup of the run."""
    text = compare.describe_result_vs_baseline(gossip, reference)
    gap = compare.compute_loss_gap(gossip, reference)
    seconds, target = gossip.mean("seconds"), reference.mean("seconds")
    if gap is None or not seconds or not target or gossip.mean("steps") != reference.mean("steps"):
        return text
    if math.isclose(seconds, target, rel_tol=compare.SAME_TIME):
        return text
    is_as_good = gap < 0 or compare.is_loss_tied_with_baseline(gossip, reference)
    return f"{text}{',' if is_as_good else '; its steps are'} {target / seconds:.2f} times as fast"


def _describe_bleu(gossip: MethodRuns, reference: MethodRuns, is_tested: bool) -> list[str]:
    """Compare the BLEU scores. ``is_tested`` says whether gossip's p-values are against this reference."""
    score, target = gossip.mean("bleu"), reference.mean("bleu")
    if score is None or target is None:
        return []
    text = f"Its BLEU is {score:.2f} against {reference.label}'s {target:.2f}"
    if is_tested and (p_values := gossip.get_values_per_seed("bleu_p_value")):
        count = sum(p < _SIGNIFICANT for p in p_values)
        seeds = f" with {count} of {len(p_values)} seeds" if len(p_values) > 1 else ""
        text += f"; the difference is {f'significant{seeds}' if count else 'not significant'}"
    return [text]
