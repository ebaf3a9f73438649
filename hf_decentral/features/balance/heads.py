"""Check that a script has not changed the loss of a model that ``trainer/heads.py`` lists."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator

from torch import nn
from transformers.loss import loss_utils
from transformers.loss.loss_utils import (
    LOSS_MAPPING,
    ForCausalLMLoss,
    ForMaskedLMLoss,
)

from hf_decentral.trainer.heads import (
    DECODER_CLASSIFIERS,
    HEADS,
    Divisor,
    find_loss_divisor,
    get_original_class,
    unwrap_to_head,
)
from hf_decentral.trainer.upstream import is_defined_in

# These peft methods leave the loss as it is. AdaLoRA adds a term to it, and CPT weights the labels.
PEFT_METHODS = ("LORA", "IA3", "LOHA", "LOKR", "VERA", "PROMPT_TUNING", "P_TUNING", "PREFIX_TUNING")
# When these libraries wrap a forward method, they leave its loss as it is.
_TRUSTED_LIBRARIES = ("torch.", "transformers.", "accelerate.", "peft.", "trl.", "hf_decentral.")
_LOSS_CLASSES = ("CrossEntropyLoss", "BCEWithLogitsLoss", "MSELoss")
_LOSS_FUNCTIONS = ("cross_entropy", "binary_cross_entropy_with_logits", "mse_loss", "fixed_cross_entropy")


def explain_unknown_loss(model: nn.Module, any_head: bool = False) -> str:
    """Return why a model's loss is not known, or an empty string if it is.

    Args:
        any_head: accept every head of a listed family, for a trainer that takes only its outputs.
    """
    layers = unwrap_to_head(model)
    divisor = find_loss_divisor(model)
    head = layers[-1]
    name = get_original_class(head).__name__
    module = get_original_class(head).__module__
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
    name = get_original_class(head).__name__
    if HEADS[name] is Divisor.NUM_ITEMS:
        stock: object = ForMaskedLMLoss if name.endswith("MaskedLM") else ForCausalLMLoss
    elif name in DECODER_CLASSIFIERS:
        stock = DECODER_CLASSIFIERS[name]
    else:
        return False
    function = LOSS_MAPPING.get(getattr(head, "loss_type", ""), ForCausalLMLoss)
    return getattr(head, "_loss_function", function) is not stock


def _find_changed_loss_parts(head: nn.Module) -> Iterator[str]:
    """Yield the names of the loss's classes, functions and layers that are not stock."""
    for module in (sys.modules[get_original_class(head).__module__], nn, nn.functional, loss_utils):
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
