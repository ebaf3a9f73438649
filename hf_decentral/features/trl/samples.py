"""Separate ``SFTTrainer``'s metrics of a pass by the micro-batches that its samples came from.

TRL logs the mean over micro-batches of each one's mean over its labels, which depends on the grouping.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from hf_decentral.features.trl import table
from hf_decentral.trainer.upstream import is_method_defined_in, is_trl_trainer

OUTPUTS = {"entropy": "entropy", "mean_token_accuracy": "is_top1"}
"""Each metric's field in the model's output, which is 0 where there is no label."""


def can_separate_metrics(trainer: object) -> bool:
    """Return whether a trainer logs nothing for each micro-batch, or only what this module separates."""
    if not is_trl_trainer(trainer):
        return True
    return (
        table.find_known_trainer(trainer) is table.SFT
        and table.is_trl_version_tested()
        and is_method_defined_in(trainer, "compute_loss", (table.SFT.module,))
    )


def count_missing_tokens(inputs: object, counted: Sequence[Any]) -> int:
    """Return how many more tokens TRL would count in the script's inputs than in those of a pass.

    Without an attention mask, as for packed samples, it counts the padding too.
    """
    if not isinstance(inputs, Mapping) or "attention_mask" in inputs or "position_ids" not in inputs:
        return 0
    return int(sum(batch["position_ids"].numel() for batch in counted) - inputs["position_ids"].numel())


class MetricSums:
    """Adds up the metrics of samples for each micro-batch."""

    def __init__(self) -> None:
        self._labels: Counter[int] = Counter()
        self._sums = defaultdict[tuple[int, str], float](float)

    @contextmanager
    def watch_pass(self, model: nn.Module, batches: Sequence[int]) -> Iterator[None]:
        """Add the forward pass inside the context, whose samples belong to these micro-batches."""

        def record(module: nn.Module, inputs: object, output: Any) -> None:
            if not hasattr(output, "label_mask"):  # a further pass, for the logits
                return
            fields = [
                getattr(output, name).detach().float().sum(1) for name in ("label_mask", *OUTPUTS.values())
            ]
            for batch, (labels, *sums) in zip(batches, torch.stack(fields, 1).tolist(), strict=True):
                self._labels[batch] += labels
                for name, value in zip(OUTPUTS, sums, strict=True):
                    self._sums[batch, name] += value

        with model.register_forward_hook(record):
            yield

    def compute_means(self) -> dict[int, dict[str, tuple[float, float]]]:
        """Return each metric's value and its number of labels, by micro-batch in their order."""
        return {
            batch: {name: (self._sums[batch, name] / (labels or 1), labels) for name in OUTPUTS}
            for batch, labels in sorted(self._labels.items())
        }
