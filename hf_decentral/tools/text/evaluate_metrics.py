"""BLEU and METEOR as metrics of `evaluate`, which need no network and no cache.

    metrics = evaluate.combine([BleuMetric(target_lang="de"), MeteorMetric()])
    metrics.compute(predictions=predictions, references=references)    # bleu, bleu_signature and meteor

They are imported, and not loaded: ``evaluate.load`` downloads a metric from the Hub, and copies even a local
one into the Hugging Face cache.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import datasets
import evaluate

from hf_decentral.tools.text.metrics import References, bleu, meteor


class _TranslationMetric(evaluate.Metric):  # type: ignore[misc]
    """A metric that keeps its sentences in memory, so that workers and concurrent runs share no file."""

    def __init__(self) -> None:
        # evaluate creates a cache folder even if it stores nothing there, and the home may be read-only.
        with tempfile.TemporaryDirectory() as folder:
            super().__init__(keep_in_memory=True, cache_dir=folder)

    def _info(self) -> evaluate.MetricInfo:
        text = datasets.Value("string")
        one_reference = datasets.Features({"predictions": text, "references": text})
        several_references = datasets.Features({"predictions": text, "references": datasets.Sequence(text)})
        return evaluate.MetricInfo(
            description=self.__doc__, citation="", features=[one_reference, several_references]
        )


class BleuMetric(_TranslationMetric):
    """Corpus BLEU by sacrebleu, as a metric of `evaluate`. It returns ``bleu`` and ``bleu_signature``.

    Args:
        target_lang: a code or name of the target language. Chinese, Japanese and Korean get their own
            tokenizers, and all others ``13a``.
    """

    def __init__(self, target_lang: str | None = None) -> None:
        super().__init__()
        self._target_lang = target_lang

    def _compute(self, predictions: list[str], references: References) -> dict[str, Any]:
        scored = bleu(predictions, references, target_lang=self._target_lang)
        return {"bleu": scored.score, "bleu_signature": scored.signature}


class MeteorMetric(_TranslationMetric):
    """METEOR by nltk, as a metric of `evaluate`. It returns ``meteor``.

    Args:
        wordnet: a folder ``nltk_data``, or ``wordnet.zip``. By default, nltk's own folders are searched.
    """

    def __init__(self, wordnet: str | Path | None = None) -> None:
        super().__init__()
        self._wordnet = wordnet

    def _compute(self, predictions: list[str], references: References) -> dict[str, Any]:
        return {"meteor": meteor(predictions, references, wordnet=self._wordnet)}
