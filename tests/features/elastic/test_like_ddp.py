"""Without faults, hosts of a lighthouse train as the workers of DDP do."""

import pytest
import torch
from accelerate import DataLoaderConfiguration
from torch import nn
from torch.utils.data import DataLoader, Dataset, WeightedRandomSampler
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.plugin.dealing import shard_dataset
from tests import processes
from tests.features.elastic import hosts
from tests.plugin import loops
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


class Tokens(Classes):
    """Rows have 0 to 5 labels."""

    def __getitem__(self, row):
        labels = torch.where(torch.arange(5) < row % 6, row % 3, -100)
        return {**super().__getitem__(row), "labels": labels}


class Tagger(Classifier):
    def forward(self, x, labels, row, num_items_in_batch=None, **kwargs):
        self.rows.append(row.tolist())
        logits = self.net(x)[:, :, None].expand(-1, -1, 5)
        return {"loss": nn.functional.cross_entropy(logits, labels, reduction="sum") / num_items_in_batch}


class Cached:
    """A contrastive loss whose backward pass runs one more for each chunk of the batch."""

    def compute_loss(self, model, inputs, **kwargs):
        def run_chunks(gradient):
            with torch.enable_grad():
                for chunk in range(2):
                    model(**{key: rows[chunk::2] for key, rows in inputs.items()})["loss"].backward()

        loss = torch.ones((), requires_grad=True)
        loss.register_hook(run_chunks)
        return loss * 1


CASES = {
    "plain": (),
    "a second backward pass": (Adversarial,),
    "nested backward passes": (Cached,),
    "unequal token counts": (),
}


def train(base, arguments, folder, case, *mixins):
    tokens = case == "unequal token counts"
    model, data = (Tagger(), Tokens()) if tokens else (Classifier(), Classes())
    more = {
        "gradient_accumulation_steps": 1 + tokens,
        "logging_steps": 1,
        "ddp_find_unused_parameters": False,
    }
    args = arguments(**settings(f"{folder}/{case}", **SHORT, **more))
    trainer = type("Own", (*mixins, base), {})(model, args, train_dataset=data)
    trainer.train()
    losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
    return weights(model), model.net[1].running_mean, model.rows, data.epochs, losses


def train_in_a_loop(seed, lighthouse):
    torch.manual_seed(seed)
    accelerator = loops.accelerator(dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True))
    data = Classes()
    loader = DataLoader(data, batch_size=5, shuffle=True)
    if lighthouse:
        plugin = DecentralizedPlugin("allreduce").attach(accelerator)
        loader = plugin.shard(loader)
    loader, net = accelerator.prepare(loader), Classifier()
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
    if lighthouse:
        batches = (batch for _, (batch,) in plugin.batches(loader, 9))
    else:
        batches = (batch for _ in range(3) for batch in loader)
    for batch in batches:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    assert loader.dataset is data
    return weights(net), net.net[1].running_mean, net.rows, data.epochs, []


def with_ddp(rank, folder):
    results = {"a loop": train_in_a_loop(5, lighthouse=False)}
    return results | {case: train(Trainer, TrainingArguments, folder, case, *CASES[case]) for case in CASES}


def with_lighthouse(rank, store, folder):
    def wait_for_all(case):
        store.set(f"{rank} has {case}", "")
        store.wait([f"{host} has {case}" for host in range(3)])

    hosts.as_under_torchrun()
    results = {"a loop": train_in_a_loop(5 + rank, lighthouse=True)}  # all take the first host's seed
    for case, mixins in (CASES | {"weighted": (Weighted,)}).items():
        wait_for_all(case)
        hosts.start_lighthouse(rank, store)
        results[case] = train(DecentralizedTrainer, DecentralizedTrainingArguments, folder, case, *mixins)
    wait_for_all("ended")
    return results


@pytest.mark.python313
@pytest.mark.processes
def test_rows_weights_buffers_and_logged_losses(tmp_path):
    stock = processes.run(3, with_ddp, str(tmp_path / "stock"))
    ours = hosts.run(3, with_lighthouse, str(tmp_path))
    for rank in range(3):
        for case, expected in stock[rank].items():
            trained, buffer, rows, epochs, losses = ours[rank][case]
            assert (rows, epochs) == expected[2:4], case
            assert losses == pytest.approx(expected[4], rel=1e-5), case
            torch.testing.assert_close(trained, expected[0], msg=case)
            torch.testing.assert_close(buffer, stock[0][case][1], msg=case)  # DDP's first worker's
    first_epoch = [row for host in ours for batch in host["weighted"][2][:3] for row in batch]
    assert sorted(first_epoch) == list(range(36))


def test_a_share_of_a_data_set_has_all_classes_though_they_take_turns():
    shares = [list(shard_dataset(range(900), slot, 3)) for slot in range(3)]
    assert sorted(row for share in shares for row in share) == list(range(900))
    for share in shares:
        assert share == sorted(share) and min(torch.tensor(share).remainder(3).bincount(minlength=3)) > 75
