"""List the transformers models whose loss is known, and check that a script has not changed that loss.

A head is a model class that computes a loss, such as ``LlamaForCausalLM``.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from enum import Enum, auto

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers.loss import loss_utils
from transformers.loss.loss_utils import (
    LOSS_MAPPING,
    ForCausalLMLoss,
    ForMaskedLMLoss,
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
_DECODER_CLASSIFIERS = {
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
    **dict.fromkeys(_DECODER_CLASSIFIERS, Divisor.LABELS),
    **{f"{family}ForConditionalGeneration": Divisor.LABELS for family in _ENCODER_DECODERS},
    "MarianMTModel": Divisor.LABELS,
}
# These peft methods leave the loss as it is. AdaLoRA adds a term to it, and CPT weights the labels.
PEFT_METHODS = ("LORA", "IA3", "LOHA", "LOKR", "VERA", "PROMPT_TUNING", "P_TUNING", "PREFIX_TUNING")
# Code from modules with these prefixes is stock code, as opposed to the script's own.
STOCK = ("transformers.", "hf_decentral.")
# When these libraries wrap a forward method, they leave its loss as it is.
_TRUSTED_LIBRARIES = ("torch.", "transformers.", "accelerate.", "peft.", "trl.", "hf_decentral.")
_LOSS_CLASSES = ("CrossEntropyLoss", "BCEWithLogitsLoss", "MSELoss")
_LOSS_FUNCTIONS = ("cross_entropy", "binary_cross_entropy_with_logits", "mse_loss", "fixed_cross_entropy")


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


def _get_original_class(head: nn.Module) -> type:
    """Return a model's class, and not the subclass that FSDP2 has given it."""
    return next(cls for cls in type(head).__mro__ if not cls.__module__.startswith("torch.distributed.fsdp"))


def find_loss_divisor(model: nn.Module) -> Divisor | None:
    """Return what a model divides its loss by, or None for unlisted classes, subclasses and remote code."""
    head_class = _get_original_class(unwrap_to_head(model)[-1])
    if not head_class.__module__.startswith("transformers.models."):
        return None
    return HEADS.get(head_class.__name__)


def explain_unknown_loss(model: nn.Module, any_head: bool = False) -> str:
    """Return why a model's loss is not known, or an empty string if it is.

    Args:
        any_head: accept every head of a listed family, for a trainer that takes only its outputs.
    """
    layers = unwrap_to_head(model)
    divisor = find_loss_divisor(model)
    head = layers[-1]
    name = _get_original_class(head).__name__
    module = _get_original_class(head).__module__
    is_family_listed = module.startswith("transformers.models.") and HEADS.keys() & vars(sys.modules[module])
    if divisor is None and not (any_head and is_family_listed):
        return f"the loss of {name} is not known"
    for layer in layers:
        functions = (layer.forward, *layer._forward_hooks.values())
        if not all(is_defined_in(function, _TRUSTED_LIBRARIES) for function in functions):
            return f"the forward() of {name} is replaced or has a hook"
        for config in getattr(layer, "peft_config", {}).values():
            if config.peft_type not in PEFT_METHODS:
                return f"the loss under peft's {type(config).__name__} is not known"
    if divisor is not None and _has_custom_loss_function(head):
        return f"{name} has its own loss_function"
    changed = next(_find_changed_loss_parts(head), "")
    if changed:
        return f"the script has changed {changed}, which {name} may use"
    return ""


def _has_custom_loss_function(head: nn.Module) -> bool:
    """Return whether a head that may call its ``loss_function`` has another than that of its task."""
    name = _get_original_class(head).__name__
    if HEADS[name] is Divisor.NUM_ITEMS:
        stock: object = ForMaskedLMLoss if name.endswith("MaskedLM") else ForCausalLMLoss
    elif name in _DECODER_CLASSIFIERS:
        stock = _DECODER_CLASSIFIERS[name]
    else:
        return False
    function = LOSS_MAPPING.get(getattr(head, "loss_type", ""), ForCausalLMLoss)
    return getattr(head, "_loss_function", function) is not stock


def _find_changed_loss_parts(head: nn.Module) -> Iterator[str]:
    """Yield the names of the loss's classes, functions and layers that are not stock."""
    for module in (sys.modules[_get_original_class(head).__module__], nn, nn.functional, loss_utils):
        for name in sorted(vars(module).keys() & {*_LOSS_CLASSES, *_LOSS_FUNCTIONS}):
            part = vars(module)[name]
            functions = (part.__init__, part.forward) if hasattr(part, "forward") else (part,)
            # isfunction rejects a functools.partial, which could bind class weights.
            if not all(inspect.isfunction(f) and is_defined_in(f, _TRUSTED_LIBRARIES) for f in functions):
                yield name
    layer = getattr(head, "mlm_loss_fct", None)  # only DistilBERT keeps its loss as a layer
    if layer:
        is_plain = type(layer) is nn.CrossEntropyLoss and layer.weight is None
        if not is_plain or (layer.reduction, layer.ignore_index) != ("mean", -100):
            yield "mlm_loss_fct"


def is_method_defined_in(target: object, name: str, modules: tuple[str, ...]) -> bool:
    """Return whether all definitions of a method come from these modules, transformers or this package."""
    methods = (vars(owner)[name] for owner in (target, *type(target).__mro__) if name in vars(owner))
    return all(is_defined_in(method, (*STOCK, *modules)) for method in methods)


def is_defined_in(function: object, modules: tuple[str, ...]) -> bool:
    """Return whether a callable, and all that it wraps, come from modules with one of these prefixes."""
    inner = getattr(function, "__wrapped__", None)
    function = getattr(function, "func", function)
    # The globals tell the true module, since functools.wraps copies __module__ from the wrapped function.
    module = getattr(function, "__globals__", {}).get("__name__", type(function).__module__)
    return module.startswith(modules) and (inner is None or is_defined_in(inner, modules))
