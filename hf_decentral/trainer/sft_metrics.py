"""Give TRL's SFTTrainer the metrics that it logs under DDP, without its gathers in every pass."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import torch
from accelerate import Accelerator

from hf_decentral.balance.balancer import WeightedMicroBatch
from hf_decentral.balance.losses import count_labels
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.patching import temporarily_set_attributes

_TOKENS, _MEAN_OVER_WORKERS = "num_tokens", "aux_loss"


class SftTrainer(Protocol):
    """The attributes in which SFTTrainer keeps its metrics."""

    accelerator: Accelerator
    _metrics: dict[str, defaultdict[str, list[float]]]
    _total_train_tokens: int


class DeferredSftMetrics:
    """Keeps each pass's own metrics until they are logged.

    Under DDP a metric has one value for each round of micro-batches: the mean over that round's labels.
    """

    def __init__(self, trainer: SftTrainer, gather: Gather) -> None:
        self._trainer, self._gather = trainer, gather
        self._steps: dict[int, list[tuple[int, str, float, float]]] = {}  # round, name, value, weight

    @contextmanager
    def record_pass(self, step: int, batch: WeightedMicroBatch) -> Iterator[None]:
        """Let the pass inside the context compute its metrics on this worker alone, and set them aside."""
        trainer, own = self._trainer, defaultdict[str, list[float]](list)
        if batch.is_first:
            self._steps[step] = []
        with (
            temporarily_set_attributes(trainer.accelerator, gather_for_metrics=torch.atleast_1d),
            temporarily_set_attributes(trainer, _metrics={"train": own}, _total_train_tokens=0),
        ):
            yield
        labels = count_labels(batch.inputs, skip_first_label=True) or 0.0
        for name, values in own.items() if batch.weight else ():
            weight = 1.0 if name == _MEAN_OVER_WORKERS else labels
            self._steps[step] += [(batch.round, name, value, weight) for value in values]

    def flush(self) -> None:
        """Hand all workers' metrics since the last call to the Trainer. Collective."""
        if not self._steps:
            return
        trainer, rounds = self._trainer, defaultdict[tuple[int, int, str], list[tuple[float, float]]](list)
        for records in self._gather([(step, *entry) for step, own in self._steps.items() for entry in own]):
            for step, index, name, value, weight in records:
                rounds[step, index, name].append((value, weight))
        self._steps.clear()
        for (_, _, name), parts in sorted(rounds.items()):
            if name == _TOKENS:
                trainer._total_train_tokens += sum(int(value) for value, _ in parts)
                trainer._metrics["train"][name] = [trainer._total_train_tokens]
            else:
                total = sum(value * weight for value, weight in parts if weight)
                trainer._metrics["train"][name].append(total / (sum(weight for _, weight in parts) or 1))
