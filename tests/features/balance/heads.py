"""Compare a head whose batches are split with the same head under DDP."""

from functools import partial

import torch

from tests.features.balance.tiny_models import build, build_with_peft
from tests.features.balance.trainers import make_trainer, train
from tests.trainer import runs

# Each task and divisor of the table, and each head that the package treats specially.
# ``make clients`` runs all heads, in compare_heads.py.
TYPICAL_HEADS = (
    "GPT2LMHeadModel", "GPT2ForSequenceClassification", "GPT2ForTokenClassification",
    "LlamaForCausalLM", "LlamaForSequenceClassification", "LlamaForTokenClassification",
    "BertForMaskedLM", "BertForSequenceClassification", "BertForTokenClassification", "BertForMultipleChoice",
    "ModernBertForMaskedLM", "DistilBertForMaskedLM", "DebertaV2ForSequenceClassification",
    "Gemma3TextForSequenceClassification", "T5ForConditionalGeneration", "WhisperForConditionalGeneration",
    "MarianMTModel",
)  # fmt: skip
TWO_STEPS = {"max_steps": 2, "max_grad_norm": 1e9, "train_sampling_strategy": "sequential"}


def make_rows(name):
    """Return two steps' rows. The slow worker's last two have few targets in one, and none in the other."""
    rows = []
    for k, targets in enumerate([6, 0, 3, 4, 6, 5, 2, 0, 3, 6, 2, 0, 5, 3, 0, 0]):
        ids = torch.arange(1, 7) + k
        labels = torch.where(
            torch.arange(6) < targets, ids % 2 if "Classif" in name or "Choice" in name else ids, -100
        )
        inputs = {"input_ids": torch.stack([ids, ids + 5]) if "Choice" in name else ids}
        if "Whisper" in name:
            inputs = {"input_features": ids.repeat(2, 1).sin()}
        rows.append({**inputs, "labels": labels[0] if "Sequence" in name or "Choice" in name else labels})
    return rows


def check_split(folder, model, data, name, collator=None, **more):
    trainers = [make_trainer(folder, model, data, TWO_STEPS | more, balance=b) for b in (None, "3,1")]
    start, passes = runs.weights(trainers[0].model), []
    trainers[1].model.register_forward_pre_hook(lambda module, _: passes.append(module.training))
    for trainer in trainers:
        trainer.data_collator = collator or trainer.data_collator
    (expected, logs, _), (found, own_logs, _) = map(train, trainers)
    tolerance = 2e-2 if more.get("bf16") else 1e-4
    assert (found - expected).norm() < tolerance * (expected - start).norm(), name
    assert torch.allclose(own_logs, logs, rtol=tolerance), name
    # No pass but those of training: in evaluation mode, fused losses build all logits.
    assert passes == [True] * 2 * (2 - torch.distributed.get_rank()), name


def compare_head(folder, name, *adapter):
    model = partial(build_with_peft if adapter else build, name, *adapter)
    # The gradients of a sample's choices nearly cancel, which leaves mostly bf16's rounding.
    check_split(folder, model, partial(make_rows, name), (name, *adapter), bf16="Choice" not in name)
