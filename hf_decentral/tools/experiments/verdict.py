"""Decide what a comparison's runs support. The terminal, the picture and the JSON all show this verdict."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.tools.experiments import compare, significance
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.results import MethodRuns, find_one_machine
from hf_decentral.tools.experiments.tables import ROWS

# The "stock choices" are the methods that plain PyTorch offers.
_STOCK_METHODS = (ALLREDUCE, f"{ALLREDUCE}+bf16")
_SHORT_STEPS = 1000


@dataclass(frozen=True)
class Verdict:
    """The result of a comparison, as sentences without a full stop.

    Attributes:
        findings: the main result first.
        caveats: why a claim is missing, or holds only in part.
        reference: the method against which the first finding measures; None if nothing is compared.
        allows_speedups: whether the runs' times may be compared.
        speedup: the gain over the reference, if the findings state one.
        wait: the finding on DDP's wait for the network, if there is one.
    """

    findings: list[str]
    caveats: list[str]
    reference: MethodRuns | None = None
    allows_speedups: bool = False
    speedup: float | None = None
    wait: str | None = None

    @property
    def sentences(self) -> list[str]:
        """The findings and then the caveats."""
        return [*self.findings, *self.caveats]


class _MethodComparison(NamedTuple):
    """The method that a verdict is about, and its rivals: the stock choices, or else the first method.

    Attributes:
        others: the remaining methods that trained, such as gradient compression beside gossip.
    """

    subject: MethodRuns
    rivals: list[MethodRuns]
    others: list[MethodRuns]

    @property
    def baseline(self) -> MethodRuns:
        """Plain DDP or, without it, the first rival."""
        return next(filter(_is_plain_ddp, self.rivals), self.rivals[0])

    @property
    def subject_title(self) -> str:
        """The subject's name at the start of a sentence."""
        label = self.subject.label
        if not uses_gossip(self.subject):
            return label
        if label.startswith("gossip"):
            return "Gossip" + label.removeprefix("gossip")
        return f"Gossip ({label})"

    @property
    def has_equal_time(self) -> bool:
        """Whether all runs had a time limit, to which they fitted their schedules."""
        return all(method.mean("max_seconds") for method in (self.subject, *self.rivals))

    @property
    def has_equal_steps(self) -> bool:
        """Whether all runs were given the same number of steps."""
        steps = {method.mean("steps") for method in (self.subject, *self.rivals)}
        return len(steps) == 1 and not self.has_equal_time

    def find_best_rival(self) -> MethodRuns:
        """Return the fastest rival after equal steps, and otherwise the one with the lowest loss."""
        key = "seconds" if self.has_equal_steps else "val_loss"
        finite = [method for method in self.rivals if method.mean("val_loss") is not None]
        return min(finite or [self.baseline], key=lambda method: method.mean(key) or math.inf)

    def compute_comparable_seconds(self, rival: MethodRuns) -> tuple[float, float] | None:
        """Return the seconds of the subject and a rival: for their equal steps, or to the rival's final loss.

        Return None if the runs have neither equal steps nor equal time. Their learning rate schedules then
        differ in length, so that the time to a given loss would mislead.
        """
        if self.has_equal_time:
            subject_seconds = compare.compute_mean_time_to_loss(self.subject, rival)
            rival_seconds = compare.compute_mean_time_to_loss(rival, rival)
        elif self.has_equal_steps and compare.compute_loss_gap(self.subject, rival) is not None:
            subject_seconds = self.subject.mean("seconds")
            rival_seconds = rival.mean("seconds")
        else:
            return None
        return (subject_seconds, rival_seconds) if subject_seconds and rival_seconds else None

    def compute_speedup(self, rival: MethodRuns) -> float | None:
        """Return how many times as fast as a rival the subject is; None if their times do not compare."""
        times = self.compute_comparable_seconds(rival)
        if times is None:
            return None
        subject_seconds, rival_seconds = times
        return rival_seconds / subject_seconds


def uses_gossip(method: MethodRuns) -> bool:
    """Return whether a method trained by gossip."""
    return method.runs[0].was_trained and method.runs[0].get("topology") not in (ALLREDUCE, None)


def _is_stock_method(method: MethodRuns) -> bool:
    return method.runs[0].topology_and_averaging in _STOCK_METHODS


def _is_plain_ddp(method: MethodRuns) -> bool:
    return method.runs[0].topology_and_averaging == ALLREDUCE and method.runs[0].get("workers") != 1


def _choose_comparison(methods: Sequence[MethodRuns]) -> _MethodComparison | None:
    """Choose the first method that gossips or, without one, the best that is no stock choice."""
    trained = [method for method in methods if method.runs[0].was_trained]
    alone = find_one_machine(trained)
    rivals = [method for method in trained if _is_stock_method(method) or method is alone]
    if len(rivals) in (0, len(trained)):
        rivals = [alone] if alone else trained[:1]
    others = [method for method in trained if method not in rivals]
    if not others:
        return None
    subject = next(filter(uses_gossip, others), None) or compare.rank_methods(others, rivals[0])[0]
    return _MethodComparison(subject, rivals, [method for method in others if method is not subject])


def reach_verdict(
    methods: Sequence[MethodRuns],
    conditions: Conditions,
    mismatches: Sequence[str] = (),
    notes: Sequence[str] = (),
) -> Verdict:
    """Return the verdict on several methods.

    Args:
        mismatches: how the runs differ in model, tokenizer or data. They then get no findings.
        notes: the reasons why a metric or significance test is missing.
    """
    caveats = [f"The run {name} diverged, and has no results" for name in conditions.diverged]
    caveats += map(compare.format_mismatch, mismatches)
    comparison = None if mismatches else _choose_comparison(methods)
    if comparison is not None or conditions.computed_link:
        caveats += conditions.list_caveats(methods)
    caveats += [f"Note: {note}" for note in notes]
    if comparison is None:
        return Verdict([], caveats)

    allows_speedups = not conditions.list_objections(methods)
    best = comparison.find_best_rival()
    baseline = comparison.baseline
    speedup = comparison.compute_speedup(best)
    # Times computed from the bytes sent ignore that gossip overlaps with compute. So they can show that it
    # gains, but not that it does not.
    shows_no_gain = speedup is None or speedup < 1 + compare.SAME_TIME
    if allows_speedups and not (conditions.computed_link and shows_no_gain):
        findings = _describe_speedups(comparison, best, bool(conditions.computed_link))
    else:
        # After equal time the best rival is the measure, since beating the slowest one would read as a gain.
        best = best if comparison.has_equal_time else baseline
        speedup = None
        quality = _describe_quality(comparison, best)
        findings = [f"{comparison.subject_title} {quality}{_describe_lowest_loss(comparison, best)}"]

    wait = conditions.describe_wait(baseline) if allows_speedups and _is_plain_ddp(baseline) else None
    if wait:
        findings.append(wait)
    findings = _add_translation_scores(findings, comparison, methods)
    subject = comparison.subject
    is_short = comparison.has_equal_steps and 0 < (subject.mean("steps") or 0) < _SHORT_STEPS
    is_judged_by_loss = subject.mean("bleu") is None
    if is_short and is_judged_by_loss and uses_gossip(subject) and _has_higher_loss(subject, best):
        caveats.append("Gossip looks worse in short trials than in long runs, so give it more steps")
    return Verdict(findings, caveats, best, allows_speedups, speedup, wait)


def _describe_speedups(comparison: _MethodComparison, best: MethodRuns, is_computed: bool) -> list[str]:
    """Compare the subject with the best stock choice, and then with plain DDP."""
    subject = comparison.subject
    baseline = comparison.baseline
    name = best.label
    if _is_stock_method(best) and not _is_stock_method(subject):
        kind = "best stock choice here" if len(comparison.rivals) > 1 else "only stock choice that ran"
        name = f"the {kind} ({name})"
    headline = f"{comparison.subject_title} {_describe_speed_and_quality(comparison, best, name)}"
    headline += _describe_faster_third_method(comparison, best)
    if is_computed:
        headline += "; the times are computed"
    findings = [headline]

    times = comparison.compute_comparable_seconds(baseline)
    if times and comparison.has_equal_steps:
        quality = "" if best is baseline else _build_quality_clause(subject, baseline)
        subject_seconds, baseline_seconds = times
        share = f"{subject_seconds / baseline_seconds:.2f} of {baseline.label}'s time"
        findings.append(f"It takes {share} ({compare.format_durations(*times)}){quality}")
    elif best is not baseline:
        findings.append(f"It {_describe_speed_and_quality(comparison, baseline, baseline.label)}")
    return findings


def _describe_speed_and_quality(comparison: _MethodComparison, rival: MethodRuns, name: str) -> str:
    """Describe the subject's speed and loss against a rival, which the sentence calls ``name``."""
    subject = comparison.subject
    times = comparison.compute_comparable_seconds(rival)
    if times is None:
        result = compare.describe_result(subject, rival)
        return result if name == rival.label else f"shows no speedup over {name}: it {result}"
    subject_seconds, rival_seconds = times
    speed = f"{rival_seconds / subject_seconds:.2f} times as fast as {name}"
    if comparison.has_equal_time:
        return f"is {speed}: it reaches that run's final loss in {compare.format_durations(*times)}"
    return f"takes the same steps {speed}{_build_quality_clause(subject, rival)}"


def _describe_faster_third_method(comparison: _MethodComparison, best: MethodRuns) -> str:
    """Return a clause on the fastest method, if that is neither the subject nor the best stock choice."""
    clause = ""
    speedup_to_beat = max(1.0, round(comparison.compute_speedup(best) or 0.0, 2))
    for method in comparison.others:
        times = comparison._replace(subject=method).compute_comparable_seconds(best)
        if times is None or (comparison.has_equal_steps and _has_higher_loss(method, best)):
            continue
        seconds, stock_seconds = times
        speedup = round(stock_seconds / seconds, 2)  # speedups are compared at the printed precision
        if speedup > speedup_to_beat:
            speedup_to_beat = speedup
            duration = compare.format_duration(seconds)
            clause = f"; {method.label} wins, with {duration} ({speedup:.2f} times as fast as {best.label})"
    return clause


def _describe_lowest_loss(comparison: _MethodComparison, best: MethodRuns) -> str:
    """Return a clause on the lowest loss after equal time, if the headline does not name its method."""
    if not comparison.has_equal_time:
        return ""
    methods = [comparison.subject, best, *comparison.others]
    lowest = min(methods, key=lambda method: method.mean("val_loss") or math.inf)
    if lowest is comparison.subject or lowest is best:
        return ""
    return f"; {lowest.label} ends at the lowest loss"


def _has_higher_loss(method: MethodRuns, rival: MethodRuns) -> bool:
    gap = compare.compute_loss_gap(method, rival) or 0.0
    return gap > 0 and not compare.is_loss_tied_with_baseline(method, rival)


def _describe_quality(comparison: _MethodComparison, rival: MethodRuns) -> str:
    """Compare the subject's final model with a rival's, without their times."""
    subject = comparison.subject
    if comparison.has_equal_steps and significance.has_learned(subject) and significance.has_learned(rival):
        return _describe_bleu(subject, rival)
    return compare.describe_result(subject, rival, with_time=False)


def _build_quality_clause(method: MethodRuns, rival: MethodRuns) -> str:
    """Return the clause on the final models: their BLEU if both translate, and otherwise their loss."""
    if significance.has_learned(method) and significance.has_learned(rival):
        return f", and {_describe_bleu(method, rival)}"
    return _build_loss_clause(method, rival)


def _describe_bleu(method: MethodRuns, rival: MethodRuns) -> str:
    """Compare two models that translate. Their loss is mentioned only as a warning."""
    warning = _build_loss_clause(method, rival) if _has_higher_loss(method, rival) else ""
    return f"scores {compare.describe_bleu_gap(method, rival)}{warning}"


def _build_loss_clause(method: MethodRuns, rival: MethodRuns) -> str:
    """Return the clause on the final loss. Faster steps with a worse loss are no speedup of the run."""
    gap = compare.compute_loss_gap(method, rival) or 0.0
    if compare.is_loss_tied_with_baseline(method, rival):
        return f", with a level loss ({100 * gap:+.2f} %{compare.describe_scatter(method, rival)})"
    if gap > 0:
        return f", but with a {100 * gap:.1f} % higher loss"
    return f", with a {-100 * gap:.1f} % lower loss"


def _add_translation_scores(
    findings: list[str], comparison: _MethodComparison, methods: Sequence[MethodRuns]
) -> list[str]:
    """Return the findings with those on BLEU and METEOR. A failure to learn is reported first."""
    pair = comparison.subject, comparison.baseline
    metrics = [key for key in significance.METRICS if all(each.mean(key) is not None for each in pair)]
    if not metrics:
        return findings
    failed = [method.label for method in pair if not significance.has_learned(method)]
    scores = ", and ".join(f"{each.label} has {_format_scores(each, metrics)}" for each in pair)
    if len(failed) == len(pair):
        return [f"Neither model has learned to translate: {scores}", *findings]
    untouched = [each for each in methods if not each.runs[0].was_trained and each.mean("bleu") is not None]
    return [
        *(f"{label} has not learned to translate" for label in failed),
        *findings,
        f"In the end, {scores}",
        *(_describe_fine_tuning_gain(comparison, each, metrics) for each in untouched),
    ]


def _format_scores(method: MethodRuns, metrics: Sequence[str]) -> str:
    return " and ".join(f"{ROWS[key].heading} {method.mean(key):{ROWS[key].format}}" for key in metrics)


def _describe_fine_tuning_gain(
    comparison: _MethodComparison, untouched: MethodRuns, metrics: Sequence[str]
) -> str:
    """Say what fine-tuning gained over the model with which it began."""

    def format_score_gains(method: MethodRuns) -> str:
        gains = []
        for key in metrics:
            score_before = untouched.mean(key)
            if score_before is not None:
                gain = (method.mean(key) or 0) - score_before
                gains.append(f"{gain:+{ROWS[key].format}} {ROWS[key].heading}")
        return " and ".join(gains)

    subject = comparison.subject
    baseline = comparison.baseline
    return (
        f"Against the untouched model, fine-tuning gives {format_score_gains(subject)} with "
        f"{'gossip' if uses_gossip(subject) else subject.label}, and {format_score_gains(baseline)} with "
        f"{baseline.label}"
    )
