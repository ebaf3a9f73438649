"""Under gossip each token weighs the same, and a loss has the stock job's scale."""

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests import processes
from tests.trainer import runs

SHORT = [0.0] + [-100.0] * 14
LONG = [1.0] * 15
STEPS = 200


class Coin(torch.nn.Module):
    """Learns the share of heads among all labels. With a slope of 0, each label's loss is 1."""

    def __init__(self, slope=1.0, divides_by_count=True):
        super().__init__()
        self.share = torch.nn.Parameter(torch.zeros(1))
        self.slope = slope
        self.divides_by_count = divides_by_count

    def forward(self, labels, num_items_in_batch=None, **kwargs):
        losses = 1 + self.slope * (self.share - labels[labels != -100]).square()
        if num_items_in_batch is None:
            return losses
        return {"loss": losses.sum() / num_items_in_batch if self.divides_by_count else losses.mean()}


class ScaledCoin(Coin):
    def forward(self, labels, **kwargs):
        return {"loss": super().forward(labels, **kwargs)["loss"] * 2 / 2}


class DividingTrainer(DecentralizedTrainer):
    """Divides by the count, and does not multiply by the processes."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return model(**inputs).sum() / num_items_in_batch


class CallingTrainer(DecentralizedTrainer):
    def compute_loss(self, *args, **kwargs):
        return super().compute_loss(*args, **kwargs)


def train(
    folder, model, kind=DecentralizedTrainer, texts=(SHORT, SHORT, SHORT, LONG), resume=None, **changed
):
    flags = {"max_steps": 4, "per_device_train_batch_size": 1, "logging_steps": 3, "topology": "complete"}
    arguments = DecentralizedTrainingArguments(**runs.settings(folder, **flags | changed))
    trainer = kind(model, arguments, train_dataset=[{"labels": torch.tensor(text)} for text in texts] * 100)
    trainer.train(resume)
    return [line.get("loss", line.get("train_loss")) for line in trainer.state.log_history]


def learn_share(folder, resume=None, **changed):
    model = Coin()
    flags = {"max_steps": STEPS, "logging_steps": STEPS, "optim": "accumadam", "learning_rate": 0.05}
    train(folder, model, resume=resume, save_strategy="steps", save_steps=STEPS - 5, **flags | changed)
    return model.share.item()


def learn_first_word(folder, **changed):
    """Return the odds that a language model gives to the long text's first word, which are 1 in 4."""
    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=2, n_positions=16, n_embd=8, n_layer=0, n_head=1))
    inputs = torch.zeros(16, dtype=torch.long)
    texts = [
        {"input_ids": inputs, "labels": torch.tensor([0, *text]).long()} for text in (SHORT,) * 3 + (LONG,)
    ]
    flags = {"max_steps": STEPS, "optim": "accumadam", "learning_rate": 0.03, "topology": "complete"}
    flags |= {"per_device_train_batch_size": 1, "max_grad_norm": 0.0, "logging_steps": STEPS}
    arguments = DecentralizedTrainingArguments(**runs.settings(folder, **flags | changed))
    trainer = DecentralizedTrainer(model, arguments, train_dataset=texts * 100)
    trainer.train()
    assert trainer.plugin.handles[0].recent_steps.means["mean_labels"] > 2
    return model.eval()(inputs[None]).logits[0, 0].softmax(0)[1].item()


def run_cases(rank, folder):
    return {
        "share": learn_share(f"{folder}/whole"),
        "resumed": learn_share(f"{folder}/resumed", f"{folder}/whole/checkpoint-{STEPS - 5}"),
        "own counts": learn_share(f"{folder}/own", average_tokens_across_devices=False),
        "balanced": learn_first_word(f"{folder}/balanced", balance="speed"),
        "no label at all": train(folder, Coin(0.0), texts=([-100.0] * 15,)),
        "stock loss": train(folder, Coin(0.0)),
        "unfiltered": train(folder, Coin(0.0), logging_nan_inf_filter=False),
        "ignored count": train(folder, Coin(0.0, divides_by_count=False)),
        "scaled mean": train(folder, ScaledCoin(0.0, divides_by_count=False)),
        "no label": train(folder, Coin(0.0), texts=([-100.0] * 15, LONG)),
        "calling": train(folder, Coin(0.0), CallingTrainer, [LONG]),
        "dividing": train(folder, Coin(0.0), DividingTrainer, [LONG]),
        "dividing under DDP": train(folder, Coin(0.0), DividingTrainer, [LONG], topology="allreduce"),
    }


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return processes.run(2, run_cases, str(tmp_path_factory.mktemp("tokens")))[0]


@pytest.mark.processes
def test_a_long_sample_counts_for_its_labels_and_a_resume_is_exact(results):
    assert results["share"] == pytest.approx(15 / 18, abs=0.1)
    assert results["resumed"] == results["share"]
    assert results["own counts"] < 0.4


@pytest.mark.processes
@pytest.mark.parametrize(
    "case", ["stock loss", "unfiltered", "ignored count", "scaled mean", "no label", "calling"]
)
def test_the_log_has_the_mean_loss_of_the_labels(results, case):
    assert results[case] == pytest.approx([1.0, 1.0], abs=1e-3)


@pytest.mark.processes
def test_a_subclass_that_divides_by_the_count_has_the_stock_loss(results):
    assert results["dividing"] == results["dividing under DDP"] == [0.5, 0.5]


@pytest.mark.processes
def test_each_token_weighs_the_same_in_balanced_batches(results):
    assert results["balanced"] == pytest.approx(0.25, abs=0.12)


@pytest.mark.processes
def test_steps_without_labels_log_zero_as_the_stock_job_does(results):
    assert results["no label at all"] == [0.0, 0.0]
