"""BLEU as an `evaluate` metric: ``evaluate.load(metrics.get_metric_script_path("bleu"))``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import datasets
import evaluate

from hf_decentral.tools.text.metrics import bleu, validate_inputs


class TextPairMetric(evaluate.Metric, ABC):  # type: ignore[misc]  # abstract, so that `evaluate.load` skips it
    """Base class of `evaluate` metrics that compare predictions with one or more references each.

    With several processes, create the metric on each with ``num_process``, ``process_id``, the same
    ``experiment_id`` and a shared ``cache_dir``. Every process calls ``compute``, with empty lists if it has
    no sentences. Process 0 gets the result and the others get None.
    """

    description = citation = inputs = ""

    def _info(self) -> Any:
        texts = datasets.Value("string")
        return evaluate.MetricInfo(
            description=self.description,
            citation=self.citation,
            inputs_description=self.inputs,
            # Always lists, so that a process without sentences needs no example to know its columns.
            features=datasets.Features({"predictions": texts, "references": datasets.Sequence(texts)}),
        )

    @abstractmethod
    def _compute(self, *, predictions: Any, references: Any, **options: Any) -> dict[str, Any]: ...

    def add_batch(self, *, predictions: Any = None, references: Any = None, **kwargs: Any) -> None:
        """Add a batch of predictions and their references.

        Raises:
            DataError: unequal lengths or an entry that is not a string; its index is relative to this batch.
        """
        hypotheses, lists = validate_inputs(predictions, references, min_sentences=0)
        super().add_batch(predictions=hypotheses, references=lists, **kwargs)

    def add(self, *, prediction: Any = None, reference: Any = None, **kwargs: Any) -> None:
        """Add one prediction and its references.

        Raises:
            DataError: an entry that is not a string.
        """
        self.add_batch(predictions=[prediction], references=[reference], **kwargs)


class DecentralBleu(TextPairMetric):
    """Corpus BLEU; ``compute`` also takes ``target_lang``, ``tokenize`` and ``lowercase``."""

    description = "Corpus BLEU by sacrebleu, with the tokenizer of the target language."
    citation = "Matt Post, A Call for Clarity in Reporting BLEU Scores, WMT 2018."
    inputs = """
Options of compute: target_lang, tokenize, lowercase, as in hf_decentral.tools.text.metrics.bleu.
The result has score (0 to 100) and signature, and counts, totals, precisions, bp, sys_len and ref_len.
"""

    def _compute(self, *, predictions: Any, references: Any, **options: Any) -> dict[str, Any]:
        scored = bleu(predictions, references, **options)
        return {
            "score": scored.score,
            "signature": scored.signature,
            "counts": list(scored.counts),
            "totals": list(scored.totals),
            "precisions": list(scored.precisions),
            "bp": scored.brevity_penalty,
            "sys_len": scored.predicted_tokens,
            "ref_len": scored.reference_tokens,
        }
