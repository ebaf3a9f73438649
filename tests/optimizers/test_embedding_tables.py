"""A recommender under ``--optim accumadam``, with the stock job as its oracle.

Its rows are rarely used, and the gradients of its L1 loss often cancel exactly.
"""

import pytest
import torch
from torch import nn
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import run
from tests.trainer import runs

USERS, ITEMS, RANK = 400, 200, 4


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        # The first column is a bias, and the others are factors.
        self.users = nn.Embedding.from_pretrained(0.1 * torch.randn(USERS, 1 + RANK), freeze=False)
        self.items = nn.Embedding.from_pretrained(0.1 * torch.randn(ITEMS, 1 + RANK), freeze=False)

    def forward(self, user, item, labels):
        ratings = rate(self.users(user), self.items(item))
        return {"loss": nn.functional.l1_loss(ratings, labels)}


def rate(users, items):
    return users[:, 0] + items[:, 0] + (users[:, 1:] * items[:, 1:]).sum(1)


def make_ratings(count):
    draw = torch.Generator().manual_seed(1)
    sizes = torch.tensor([0.5] + [0.2] * RANK)
    users = sizes * torch.randn(USERS, 1 + RANK, generator=draw)
    items = sizes * torch.randn(ITEMS, 1 + RANK, generator=draw)
    user = torch.randint(USERS, (count,), generator=draw)
    item = torch.randint(ITEMS, (count,), generator=draw)
    labels = rate(users[user], items[item]) + 0.2 * torch.randn(count, generator=draw)
    return torch.utils.data.StackDataset(user=user, item=item, labels=labels)


def train_both(rank, folder):
    """Return the held-out loss and the largest move of a weight, for the stock job and for ours."""
    ratings = make_ratings(12_000)
    train_set = torch.utils.data.Subset(ratings, range(10_000))
    settings = runs.settings(folder, max_steps=300, per_device_train_batch_size=32, learning_rate=0.02)
    settings["logging_strategy"] = "no"
    ours = DecentralizedTrainingArguments(**settings, optim="accumadam", topology="complete")
    results = []
    for kind, args in ((Trainer, TrainingArguments(**settings)), (DecentralizedTrainer, ours)):
        model = Recommender()
        start = runs.weights(model)
        kind(model, args, train_dataset=train_set).train()
        with torch.no_grad():
            loss = model(**ratings[10_000:])["loss"]
        results.append((float(loss), float((runs.weights(model) - start).abs().max())))
    return results


@pytest.mark.exhaustive
@pytest.mark.processes
def test_accumadam_ends_near_the_stock_job(tmp_path):
    for (stock_loss, stock_move), (loss, move) in run(2, train_both, tmp_path):
        assert stock_loss < 0.3  # it begins at 0.6
        assert loss < 1.1 * stock_loss
        assert move < 2 * stock_move
