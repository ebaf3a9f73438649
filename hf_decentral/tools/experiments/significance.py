"""Paired bootstrap tests of two systems' translations of the same sentences."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from hf_decentral.errors import DataError, DecentralizedError
from hf_decentral.tools.experiments.results import FinishedRun
from hf_decentral.tools.text.metrics import bleu, find_wordnet, meteor

RESAMPLES = 1000
_SEED = 12345  # sacrebleu's default, so both metrics are tested on the same resamples


def bleu_p_value(baseline: list[str], system: list[str], references: list[str], tokenize: str) -> float:
    """Return the p-value of sacrebleu's paired bootstrap for the difference in BLEU."""
    first, second = (bleu(lines, references, tokenize=tokenize).score for lines in (baseline, system))
    if first == second:
        return 1.0  # sacrebleu counts only larger differences, and so calls identical systems different
    from sacrebleu.metrics.bleu import BLEU
    from sacrebleu.significance import PairedTest

    test = PairedTest(
        [("baseline", baseline), ("system", system)],
        {"BLEU": BLEU(tokenize=tokenize)},
        [references],
        test_type="bs",
        n_samples=RESAMPLES,
    )
    _, results = test()
    return float(results["BLEU"][1].p_value)  # type: ignore[union-attr, arg-type]


def paired_bootstrap_p_value(baseline: Sequence[float], system: Sequence[float]) -> float:
    """Return the paired bootstrap's p-value for a mean of sentence scores, such as METEOR."""
    import numpy as np

    differences = np.subtract(system, baseline)
    resamples = np.random.default_rng(_SEED).choice(differences, size=(RESAMPLES, len(differences)))
    gaps = np.abs(resamples.mean(axis=1))
    extreme = np.count_nonzero(gaps - gaps.mean() >= abs(differences.mean()))
    return float((extreme + 1) / (RESAMPLES + 1))


def add_p_values(run: FinishedRun, folder: Path, baseline_folder: Path) -> list[str]:
    """Test whether a run's BLEU and METEOR differ significantly from the baseline's, and add the p-values to
    its summary. Return a note for each test that was skipped.
    """
    try:
        references = _read_sentences(folder / "references.txt")
        if references != _read_sentences(baseline_folder / "references.txt"):
            return [f"no significance test for {run.label}: its test sentences are not the baseline's"]
        baseline, system = (_read_sentences(each / "predictions.txt") for each in (baseline_folder, folder))
        tokenize = re.search(r"tok:(ja-mecab|ko-mecab|[^|]+)", run.get("bleu_signature") or "")
        run.summary["bleu_p_value"] = bleu_p_value(
            baseline, system, references, tokenize[1] if tokenize else "13a"
        )
        if run.get("meteor") is None:
            return []
        wordnet = find_wordnet(run.get("wordnet")) or find_wordnet()
        scores = (
            [
                meteor([line], [wanted], wordnet=wordnet)
                for line, wanted in zip(lines, references, strict=True)
            ]
            for lines in (baseline, system)
        )
        run.summary["meteor_p_value"] = paired_bootstrap_p_value(*scores)
    except DecentralizedError as error:
        return [
            f"a significance test for {run.label} is left out: {' '.join(str(error).split()).rstrip('.')}"
        ]
    return []


def _read_sentences(path: Path) -> list[str]:
    try:
        # Not splitlines(), which also splits at separators that a sentence may contain.
        return path.read_text(encoding="utf-8").removesuffix("\n").split("\n")
    except (OSError, ValueError) as error:
        raise DataError(
            f"{path.name} cannot be read ({error})", "expected one sentence per line", "restore the file"
        ) from error
