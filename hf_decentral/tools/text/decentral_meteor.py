"""METEOR as an `evaluate` metric: ``evaluate.load(metrics.get_metric_script_path("meteor"))``."""

from __future__ import annotations

from typing import Any

from hf_decentral.tools.text.decentral_bleu import TextPairMetric
from hf_decentral.tools.text.metrics import meteor


class DecentralMeteor(TextPairMetric):
    """Mean METEOR; ``compute`` also takes ``alpha``, ``beta``, ``gamma`` and ``wordnet``."""

    description = "METEOR by nltk, with a locally installed WordNet."
    citation = "Alon Lavie and Abhaya Agarwal, METEOR, WMT 2007."
    inputs = """
Options of compute: alpha, beta, gamma, wordnet, as in hf_decentral.tools.text.metrics.meteor.
The result has meteor (0 to 1).
"""

    def _compute(self, *, predictions: Any, references: Any, **options: Any) -> dict[str, Any]:
        return {"meteor": meteor(predictions, references, **options)}
