"""Models, losses and data whose balanced training is compared with stock DDP's."""

from types import SimpleNamespace

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Dataset, IterableDataset, default_collate

from hf_decentral.sync.transport import stopwatch

ROWS = 38


class Rows(Dataset):
    """Row k has k % 6 labels, so some have none."""

    def __init__(self, rows=ROWS):
        self.x = torch.randn(rows, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        labels = torch.where(torch.arange(5) < row % 6, row % 3, -100)
        return {"input_ids": self.x[row] + row % 3, "labels": labels, "row": row}


class LabelledRows(Rows):
    def __getitem__(self, row):
        return {**super().__getitem__(row), "labels": torch.where(torch.arange(5) <= row % 5, row % 3, -100)}


class Stream(IterableDataset):
    def __init__(self, first=0):
        self.first = first

    def __iter__(self):
        return map(Rows(60).__getitem__, range(self.first, 60))


class ShuffledStream(IterableDataset):
    """Shuffles by torch's global generator, from its third block of rows on."""

    def __iter__(self):
        rows = Rows(64)
        for first in range(0, 64, 16):
            order = torch.randperm(16) if first else torch.arange(16)
            yield from (rows[first + k] for k in order.tolist())


class OpenedRows(Rows):
    """Can be read only in a loader's process whose ``worker_init_fn`` has run."""

    is_open = False

    def __getitem__(self, row):
        assert self.is_open
        return super().__getitem__(row)


def collate_destructively(rows):
    torch.rand(len(rows))  # as masking does
    labels = torch.stack([row.pop("labels") for row in rows])
    return {**default_collate(rows), "labels": labels}


class Clock:
    """Replaces the clock of this process's timers, and advances only when a model computes."""

    now, seconds_per_row = 0.0, 1.0

    @classmethod
    def install(cls):
        stopwatch.time = SimpleNamespace(perf_counter=lambda: cls.now)


class MeanOverLabels(nn.Module):
    declared = "mean_over_labels"

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.batches = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)), []

    def predict(self, x, row):
        if torch.is_grad_enabled():
            self.batches.append(row.tolist())
            Clock.now += Clock.seconds_per_row * len(row)
        return self.net(x)[:, :, None].expand(-1, -1, 5)

    def forward(self, input_ids, labels, row):
        losses = functional.cross_entropy(self.predict(input_ids, row), labels, reduction="none")
        return {"loss": losses.sum() / labels.ne(-100).sum()}  # its gradient is NaN without labels


class SumOverLabels(MeanOverLabels):
    declared = "sum"

    def forward(self, input_ids, labels, row, num_items_in_batch=None, **kwargs):
        loss = functional.cross_entropy(self.predict(input_ids, row), labels, reduction="sum")
        return {"loss": loss / num_items_in_batch}


class IgnoresTheCount(MeanOverLabels):
    """As T5 and BERT do."""

    def forward(self, input_ids, labels, row, **kwargs):
        return super().forward(input_ids, labels, row)


class MeanOverRows(MeanOverLabels):
    declared = "mean_over_rows"

    def forward(self, input_ids, labels, row):
        losses = functional.cross_entropy(self.predict(input_ids, row), labels, reduction="none")
        return {"loss": (losses.sum(1) / labels.ne(-100).sum(1)).mean()}


class InBatchNegatives(MeanOverLabels):
    declared = None

    def forward(self, input_ids, labels, row):
        points = self.predict(input_ids, row)[:, :, 0]
        return {"loss": functional.cross_entropy(points @ input_ids[:, :3].T, torch.arange(len(row)))}


class GatheredNegatives(MeanOverLabels):
    declared = None

    def forward(self, input_ids, labels, row):
        every = [torch.empty_like(input_ids) for _ in range(torch.distributed.get_world_size())]
        torch.distributed.all_gather(every, input_ids)
        scores = self.predict(input_ids, row)[:, :, 0] @ torch.cat(every)[:, :3].T
        return {"loss": functional.cross_entropy(scores, torch.arange(len(row)))}


class WeightedClasses(MeanOverLabels):
    declared = None

    def forward(self, input_ids, labels, row):
        logits, rare = self.predict(input_ids, row)[:, :, 0], (row % 10 == 0).long()
        return {"loss": functional.cross_entropy(logits, rare, torch.tensor([1.0, 9.0, 1.0]))}


class GradientPenalty(MeanOverLabels):
    declared = None

    def forward(self, input_ids, labels, row):
        loss = super().forward(input_ids.requires_grad_(), labels, row)["loss"]
        return {"loss": loss + torch.autograd.grad(loss, input_ids, create_graph=True)[0].square().sum()}


class Normalized(MeanOverLabels):
    def __init__(self):
        super().__init__()
        self.net.insert(1, nn.BatchNorm1d(8))


class RatedRows(MeanOverLabels):
    """Only some rows have a target, and no label says so."""

    declared = None

    def forward(self, input_ids, labels, row):
        each, known = self.predict(input_ids, row).square().mean((1, 2)), labels[:, 1] >= 0
        return {"loss": (each * known).sum() / known.sum()}


class Branched(MeanOverLabels):
    """As a vision tower that rows of text skip, under reentrant checkpointing."""

    def __init__(self):
        super().__init__()
        self.tower = nn.Linear(4, 4)

    def predict(self, x, row):
        if (has_image := row % 4 == 0).any():
            x = x + has_image[:, None] * checkpoint(self.tower, x.requires_grad_(), use_reentrant=True)
        return super().predict(x, row)


class LongRows(IterableDataset):
    """Rows that differ only in their middle, in another order on worker 1."""

    def __iter__(self):
        for row in range(60)[:: -1 if torch.distributed.get_rank() else 1]:
            yield {**Rows()[1], "input_ids": functional.pad(torch.full((4,), row / 60), (510, 510))}


class ReadsTheMiddle(MeanOverLabels):
    def predict(self, x, row):
        return super().predict(x[:, 510:514], row)
