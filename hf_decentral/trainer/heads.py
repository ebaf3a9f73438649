"""List the models of transformers by what they divide their loss by.

A head is a model class that computes a loss, such as ``LlamaForCausalLM``.
"""

from __future__ import annotations

from enum import Enum, auto

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers.loss.loss_utils import (
    ForSequenceClassificationLoss,
    ForTokenClassification,
)
from transformers.models.auto import modeling_auto


class Divisor(Enum):
    """The number by which a head divides the sum of its samples' losses."""

    NUM_ITEMS = auto()  # the head divides by num_items_in_batch if given, or else by its number of labels
    LABELS = auto()  # the head ignores num_items_in_batch, and divides by its number of labels


_DECODERS = (
    *("Llama", "Mistral", "Qwen2", "Qwen3", "Gemma", "Gemma2", "Gemma3", "Phi", "Phi3", "GPTNeoX", "Olmo2"),
    *("Olmo3", "SmolLM3", "OPT", "Granite", "Starcoder2"),
)


_ENCODERS = ("Bert", "Roberta", "XLMRoberta", "DistilBert", "ModernBert", "DebertaV2", "Electra", "Albert")


_CAUSAL_HEADS = ("GPT2LMHeadModel", *(f"{family}ForCausalLM" for family in _DECODERS))


# This maps each classifier that transformers has for these decoders to the loss function of its task.
DECODER_CLASSIFIERS = {
    classifiers[model_type]: loss
    for classifiers, loss in (
        (modeling_auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES, ForSequenceClassificationLoss),
        (modeling_auto.MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING_NAMES, ForTokenClassification),
    )
    for model_type, causal_head in modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.items()
    if causal_head in _CAUSAL_HEADS and model_type in classifiers
}


_ENCODER_DECODERS = ("T5", "MT5", "Bart", "Pegasus", "M2M100", "Whisper")


# The table lists classes, since a suffix does not tell the loss: BartForCausalLM has another divisor than
# other causal models, and MixtralForCausalLM adds a second term.
# tests/features/balance/compare_heads.py compares every entry with DDP.
HEADS = {
    **dict.fromkeys(_CAUSAL_HEADS, Divisor.NUM_ITEMS),
    **{
        f"{family}For{task}": Divisor.LABELS
        for family in _ENCODERS
        for task in ("MaskedLM", "SequenceClassification", "TokenClassification", "MultipleChoice")
    },
    "ModernBertForMaskedLM": Divisor.NUM_ITEMS,
    **dict.fromkeys(DECODER_CLASSIFIERS, Divisor.LABELS),
    **{f"{family}ForConditionalGeneration": Divisor.LABELS for family in _ENCODER_DECODERS},
    "MarianMTModel": Divisor.LABELS,
}


def unwrap_to_head(model: nn.Module) -> list[nn.Module]:
    """Return the wrappers of DDP, torch.compile and peft from the outside in, and last the model itself."""
    inner = model.module if isinstance(model, DistributedDataParallel) else model._modules.get("_orig_mod")
    if inner is None:
        get_base_model = getattr(type(model), "get_base_model", None)
        if get_base_model is not None:
            inner = get_base_model(model)
    if inner is None or inner is model:
        return [model]
    return [model, *unwrap_to_head(inner)]


def get_original_class(head: nn.Module) -> type:
    """Return a model's class, and not the subclass that FSDP2 has given it."""
    return next(cls for cls in type(head).__mro__ if not cls.__module__.startswith("torch.distributed.fsdp"))


def find_loss_divisor(model: nn.Module) -> Divisor | None:
    """Return what a model divides its loss by, or None for unlisted classes, subclasses and remote code."""
    head_class = get_original_class(unwrap_to_head(model)[-1])
    if not head_class.__module__.startswith("transformers.models."):
        return None
    return HEADS.get(head_class.__name__)
