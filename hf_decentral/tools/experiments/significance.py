"""Bootstrap intervals and paired tests of translation scores, and samples of the translations."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError, DecentralizedError
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, pair_by_seed
from hf_decentral.tools.text import metrics

METRICS = ("bleu", "meteor")
RESAMPLES = 1000
SIGNIFICANT = 0.05
_SEED = 12345  # sacrebleu's default, so its command tests BLEU on the same resamples
_MIN_BLEU = 2.0  # below it, a few common words and punctuation make the score
_SAMPLES = 3


def has_learned(method: MethodRuns) -> bool:
    """Return whether a method's models translate at all. They do not if their BLEU is near 0, or if most of
    their outputs repeat each other, whatever the source says.
    """
    variety = method.mean("distinct_translations")
    return (method.mean("bleu") or 0) >= _MIN_BLEU and (variety is None or variety > 0.5)


def add_intervals_and_p_values(methods: Sequence[MethodRuns]) -> list[str]:
    """Add to each scored method the 95 % intervals of its mean scores, and to its runs' summaries the
    p-values against the first method. Return a note for each method that is left out.

    All runs are scored on the same resamples of the test sentences, so the tests are paired.
    """
    baseline = methods[0]
    notes = []
    resampled: dict[int, dict[str, Any]] = {}  # by the id of a run, and by metric
    for method in methods:
        if method.mean("bleu") is None:
            continue
        try:
            for run, folder in zip(method.runs, method.folders, strict=True):
                resampled[id(run)] = _score_resamples(run, folder, baseline.folders[0])
        except DecentralizedError as error:
            cause = " ".join(str(error).split()).rstrip(".")
            notes.append(f"{method.label} has no intervals and significance tests. {cause}")
            continue
        _add_intervals(method, [resampled[id(run)] for run in method.runs])
        if method.mean("meteor") is not None and "meteor" not in method.intervals:
            notes.append(f"METEOR's intervals and tests need WordNet: {metrics.advise_downloading_wordnet()}")
        if method is not baseline and (has_learned(method) or has_learned(baseline)):
            for run, other in pair_by_seed(method, baseline):
                ours = resampled[id(run)]
                theirs = resampled.get(id(other), {})
                for metric in (metric for metric in ours if metric in theirs):
                    run.summary[f"{metric}_p_value"] = _compute_p_value(abs(ours[metric] - theirs[metric]))
    return notes


def _add_intervals(method: MethodRuns, scores_by_seed: Sequence[dict[str, Any]]) -> None:
    import numpy as np

    for metric in METRICS:
        if all(metric in scores for scores in scores_by_seed):
            means = np.mean([scores[metric][1:] for scores in scores_by_seed], axis=0)
            low, high = np.percentile(means, (2.5, 97.5))
            method.intervals[metric] = float(low), float(high)


def _score_resamples(run: FinishedRun, folder: Path, baseline_folder: Path) -> dict[str, Any]:
    """Return an array for each of a run's metrics: the score of all sentences, and then of each resample.

    Also add ``distinct_translations`` to its summary, as a share of the distinct references.
    """
    import numpy as np

    lines, references = (_read_sentences(folder / name) for name in ("predictions.txt", "references.txt"))
    if references != _read_sentences(baseline_folder / "references.txt"):
        raise DataError(
            "its scored sentences are not the baseline's", "a paired test needs the same", "use one test set"
        )
    run.summary["distinct_translations"] = len(set(lines)) / len(set(references))
    count = len(references)
    rows = [np.arange(count), *np.random.default_rng(_SEED).choice(count, size=(RESAMPLES, count))]
    tokenize = re.search(r"tok:(ja-mecab|ko-mecab|[^|]+)", run.get("bleu_signature") or "")
    scores = {"bleu": np.array(_score_bleu(lines, references, tokenize[1] if tokenize else "13a", rows))}
    if run.get("meteor") is not None:
        # The run may have named a folder of another machine.
        wordnet = metrics.find_wordnet(run.get("wordnet")) or metrics.find_wordnet()
        if wordnet is not None:
            sentences = np.array(metrics.list_meteor_scores(lines, references, wordnet))
            scores["meteor"] = np.array([sentences[row].mean() for row in rows])
    return scores


def _score_bleu(lines: list[str], references: list[str], tokenize: str, rows: Sequence[Any]) -> list[float]:
    """Return the corpus BLEU of the sentences that each row lists. Their n-grams are counted only once."""
    import numpy as np

    metrics.validate_inputs(lines, references)
    scorer = metrics.build_bleu_metric(tokenize)
    scored = (scorer.corpus_score([line], [[wanted]]) for line, wanted in zip(lines, references, strict=True))
    counts = np.array([[*each.counts, *each.totals, each.sys_len, each.ref_len] for each in scored])
    sums = (counts[row].sum(axis=0).tolist() for row in rows)
    return [scorer.compute_bleu(each[:4], each[4:8], *each[8:], smooth_method="exp").score for each in sums]


def _compute_p_value(gaps: Any) -> float:
    """Return the paired bootstrap's p-value, given the gap on all sentences and then on each resample."""
    observed = gaps[0]
    resamples = gaps[1:]
    if observed == 0:
        return 1.0  # sacrebleu counts only larger differences, and so calls identical systems different
    return float(((resamples - resamples.mean() > observed).sum() + 1) / (RESAMPLES + 1))


def list_samples(methods: Sequence[MethodRuns]) -> list[list[tuple[str, str]]]:
    """Return three test sentences, each as pairs of a name and a text: source, reference and each method's
    translation with its first seed. They lie at a quarter, half and three quarters of the test set.
    """
    if methods[0].mean("bleu") is None or not methods[0].folders:
        return []
    first = methods[0].folders[0]
    columns = []
    try:
        if (first / "sources.txt").is_file():  # earlier releases wrote none
            columns.append(("source", _read_sentences(first / "sources.txt")))
        references = _read_sentences(first / "references.txt")
        columns.append(("reference", references))
        for method in methods:
            if _read_sentences(method.folders[0] / "references.txt") == references:
                columns.append((method.label, _read_sentences(method.folders[0] / "predictions.txt")))
    except DataError:
        return []  # the note on the intervals names the file
    places = sorted({len(references) * k // (_SAMPLES + 1) for k in range(1, _SAMPLES + 1)})
    return [[(name, lines[k]) for name, lines in columns if len(lines) == len(references)] for k in places]


def _read_sentences(path: Path) -> list[str]:
    try:
        # Not splitlines(), which also splits at separators that a sentence may contain.
        return path.read_text(encoding="utf-8").removesuffix("\n").split("\n")
    except (OSError, ValueError) as error:
        raise DataError(
            f"the file {path.name} cannot be read ({error})",
            "expected one sentence per line",
            "restore the file",
        ) from error
