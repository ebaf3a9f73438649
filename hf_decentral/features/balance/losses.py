"""Describe how a loss may be split, from what is known or declared, and count the labels of a batch."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from transformers.loss.loss_utils import LOSS_MAPPING, ForCausalLMLoss

from hf_decentral.features.balance.shares import LossReduction, MicroBatchSplitLimits
from hf_decentral.trainer.heads import unwrap_to_head
from hf_decentral.utils.files import get_docs_page_path

IGNORED_LABEL = -100
_WHOLE = MicroBatchSplitLimits(LossReduction.INDIVISIBLE)
EQUAL_PASSES = MicroBatchSplitLimits(LossReduction.INDIVISIBLE, lockstep=True)
LabelCounter = Callable[[Any], float | None]
"""Returns the divisor of the loss of collated inputs, or None if that is their number of rows."""


class SplitRule(NamedTuple):
    """How a run's micro-batches may be split; if not at all, why, and what would allow it."""

    limits: MicroBatchSplitLimits
    reason: str = ""
    advice: str = ""


ROUTER_RULE = SplitRule(_WHOLE, "the router's auxiliary loss is not a sum over samples")
_DECLARE = (
    "declare a sum or mean with balance_loss if the loss treats each sample separately, which one with "
    f"in-batch negatives does not ({get_docs_page_path('rented/balance.md')})"
)
# sentence-transformers' losses that compare the samples of a batch, or take statistics over it.
_INTERACTING_LOSSES = re.compile(
    "MultipleNegatives|InBatchNegatives|GISTEmbed|^Batch.*Triplet|MegaBatch|CoSENT|OnlineContrastive"
    "|GlobalOrthogonal|Flops|CSRReconstruction"
)


def name_interacting_loss(loss: object) -> str:
    """Return the first known loss whose samples interact, in a module or a dict of them; or ""."""
    roots = loss.values() if isinstance(loss, Mapping) else [loss]
    for module in (module for root in roots if isinstance(root, nn.Module) for module in root.modules()):
        known = (
            kind for kind in type(module).__mro__ if kind.__module__.startswith("sentence_transformers.")
        )
        if any(_INTERACTING_LOSSES.search(kind.__name__) for kind in known):
            return type(module).__name__
    return ""


def choose_split_rule(
    models: Sequence[nn.Module], declared: str | None, known: LossReduction | str, interacting: str = ""
) -> SplitRule:
    """Return the rule for a run. No declaration splits a model whose rows are known to interact.

    Args:
        declared: the setting ``balance_loss``.
        known: the reduction that holds without that setting, or the reason why none is known.
        interacting: the name of the loss, if its samples are known to interact.
    """
    modules = [module for model in models for module in model.modules()]
    if any(isinstance(module, nn.SyncBatchNorm) for module in modules):
        return SplitRule(EQUAL_PASSES, "SyncBatchNorm communicates in every pass")
    if any(isinstance(module, _BatchNorm) for module in modules):
        return SplitRule(_WHOLE, "BatchNorm takes statistics over a micro-batch")
    if any(getattr(vars(module).get("config"), "output_router_logits", False) for module in modules):
        return ROUTER_RULE
    if interacting:
        return SplitRule(_WHOLE, f"{interacting} compares the samples of a micro-batch with each other")
    if declared == "other":
        return SplitRule(_WHOLE, "balance_loss is other")
    reduction = LossReduction[declared.upper()] if declared else known
    if isinstance(reduction, str):
        return SplitRule(_WHOLE, reduction, _DECLARE)
    return SplitRule(MicroBatchSplitLimits(reduction))


def count_labels(inputs: object, skip_first_label: bool) -> float | None:
    """Return the number of ``labels`` that are not the class -100, or None if there is no such tensor.

    Args:
        skip_first_label: whether the loss leaves out each row's first label, as that of a causal language
            model does.
    """
    if not isinstance(inputs, Mapping):
        return None
    labels = inputs.get("shift_labels", inputs.get("labels"))
    if not isinstance(labels, Tensor):
        return None
    if skip_first_label and "shift_labels" not in inputs:
        labels = labels[..., 1:]
    return float(labels.numel() if labels.is_floating_point() else labels.ne(IGNORED_LABEL).sum())


def make_label_counter(model: nn.Module) -> LabelCounter:
    """Return a function that counts the labels over which a model's loss is a mean."""
    layers: list[Any] = unwrap_to_head(model)
    is_deberta = type(head := layers[-1]).__name__.endswith("DebertaV2ForSequenceClassification")
    if is_deberta and head.config.problem_type is None and head.num_labels > 1:
        return _count_deberta_labels
    methods = {config.peft_type for layer in layers for config in getattr(layer, "peft_config", {}).values()}
    has_prompt = bool(methods & {"PROMPT_TUNING", "P_TUNING"})  # its last token predicts the first label
    return partial(count_labels, skip_first_label=has_causal_lm_loss(model) and not has_prompt)


def _count_deberta_labels(inputs: object) -> float | None:
    """Count as DeBERTa's classifier does, which ignores every negative class, but no soft label."""
    labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
    if isinstance(labels, Tensor) and labels.numel() == len(labels):
        return float(labels.ge(0).sum())
    return None


def has_causal_lm_loss(model: nn.Module) -> bool:
    """Return whether the outermost transformers model in ``model`` is a causal language model."""
    inner: Any = next((m for m in model.modules() if hasattr(type(m), "loss_function")), None)
    if inner is None or getattr(inner.config, "is_encoder_decoder", False):
        return False
    kind = getattr(inner, "loss_type", None)  # without one, transformers falls back on the causal loss
    return LOSS_MAPPING.get(kind) is ForCausalLMLoss if kind else bool(inner.can_generate())
