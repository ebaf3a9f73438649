"""Without faults, hosts of a lighthouse train as the workers of DDP do."""

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, WeightedRandomSampler
from transformers import Trainer, TrainingArguments
from transformers.optimization import Adafactor

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.elastic.state import TrainingState
from tests import processes
from tests.elastic import hosts
from tests.trainer.runs import settings, weights

SHORT = {"max_steps": 7, "per_device_train_batch_size": 4, "optim": "sgd", "learning_rate": 0.1}


class Classes(Dataset):
    """Row k has the class k % 3, so every third row is a poor share."""

    def __init__(self):
        self.x, self.epochs = torch.randn(36, 4, generator=torch.Generator().manual_seed(0)), set()

    def set_epoch(self, epoch):
        self.epochs.add(epoch)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return {"x": self.x[row] + row % 3, "labels": row % 3, "row": row}


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.rows = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)), []

    def forward(self, x, labels, row):
        self.rows.append(row.tolist())
        return {"loss": nn.functional.cross_entropy(self.net(x), labels)}


class Adversarial:
    def training_step(self, model, inputs, *args):
        loss = super().training_step(model, inputs, *args)
        model(**{**inputs, "x": -inputs["x"]})["loss"].backward()
        return loss


class Weighted:
    def _get_train_sampler(self, *args):
        return WeightedRandomSampler(torch.ones(36), 36, replacement=False)


def train(base, arguments, folder, *mixins):
    model, data = Classifier(), Classes()
    args = arguments(**settings(folder, **SHORT, ddp_find_unused_parameters=False))
    type("Own", (*mixins, base), {})(model, args, train_dataset=data).train()
    return weights(model), model.net[1].running_mean, model.rows, data.epochs


def with_ddp(rank, folder):
    return [train(Trainer, TrainingArguments, folder, *mixins) for mixins in ((), (Adversarial,))]


def with_lighthouse(rank, store, folder):
    hosts.as_under_torchrun()
    results = []
    for mixins in ((), (Adversarial,), (Weighted,)):
        own = f"{folder}/{len(results)}"
        results.append(train(DecentralizedTrainer, DecentralizedTrainingArguments, own, *mixins))
        store.set(f"{rank} has {len(results)}", "")
        store.wait([f"{host} has {len(results)}" for host in range(3)])
    return results


@pytest.mark.processes
def test_rows_buffers_and_a_second_backward_pass(tmp_path):
    stock = processes.run(3, with_ddp, str(tmp_path / "stock"))
    ours = hosts.run(3, with_lighthouse, str(tmp_path))
    for rank in range(3):
        for case in range(2):
            (trained, buffer, rows, epochs), expected = ours[rank][case], stock[rank][case]
            assert (rows, epochs) == expected[2:]
            torch.testing.assert_close(trained, expected[0])
            torch.testing.assert_close(buffer, stock[0][case][1])  # DDP's are those of its first worker
    first_epoch = [row for host in ours for batch in host[2][2][:3] for row in batch]
    assert sorted(first_epoch) == list(range(36))


def test_a_joiner_keeps_the_precision_of_the_optimizers_state():
    def state():
        model = nn.Linear(4, 4).bfloat16()
        optimizer = Adafactor(model.parameters())
        return model, optimizer, TrainingState(model, [optimizer], {})

    (model, donor, sent), (_, joiner, received) = state(), state()
    model(torch.randn(2, 4).bfloat16()).sum().backward()
    donor.step()
    received.load(sent.pack([True, True]))
    torch.testing.assert_close(joiner.state_dict()["state"], donor.state_dict()["state"], rtol=0, atol=0)
