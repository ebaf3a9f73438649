"""Read the lengths of collated micro-batches, and build a pass from some of their samples.

Only what the script's collator has produced is rearranged. It is never called on other groups of samples.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from hf_decentral.features.balance.lengths.plan import BatchLengths, SampleGroup
from hf_decentral.features.balance.losses import IGNORED_LABEL
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.utils.log import print_notice_once_per_terminal

_IDS = "input_ids"
_MASK = "attention_mask"
_LABELS = "labels"
_TOKEN_COLUMNS = {_IDS, _MASK, "token_type_ids", "completion_mask"}
_PAIR_COLUMNS = {"ref_chosen_logps", "ref_rejected_logps", "margin"}
_SHORTEST = 2  # a causal loss drops one position


class PaddingRule(NamedTuple):
    """What a run's model and loss allow beyond moving whole micro-batches.

    Attributes:
        can_trim: whether masked padding on the right leaves a sample's loss as it is.
        can_mix: whether samples of several micro-batches may share a pass.
        has_pairs: whether inputs hold all chosen sequences, and then all rejected ones.
        is_classifier: whether ``labels`` belong to samples, and not to tokens.
        pad_id: the token by which the model finds a sample's end, if it does not use the mask for that.
        multiple: the collator's ``pad_to_multiple_of``.
        obstacle: why padding stays, if the user can change that.
    """

    can_trim: bool = False
    can_mix: bool = False
    has_pairs: bool = False
    is_classifier: bool = False
    pad_id: int | None = None
    multiple: int = 1
    obstacle: str = ""

    def announce_obstacle(self) -> None:
        """Say once why samples are not regrouped."""
        print_notice_once_per_terminal(f"balance: samples keep their padding, because {self.obstacle}.")


def count_tokens(inputs: object) -> int:
    """Return the padded tokens of collated text; 0 for other data, and for text with images or audio."""
    if not isinstance(inputs, Mapping):
        return 0
    tensors = {name: x for name, x in inputs.items() if isinstance(x, Tensor) and not x.is_nested}
    if any(x.is_floating_point() and (x.ndim > 2 or "pixel" in str(name)) for name, x in tensors.items()):
        return 0
    # These include a decoder's ids, and the columns of sentence-transformers.
    texts = [x for name, x in tensors.items() if str(name).endswith(_IDS) and not x.is_floating_point()]
    return sum(text.numel() for text in texts)


def read_lengths(inputs: Any, size: int, rule: PaddingRule, reduction: LossReduction) -> BatchLengths | None:
    """Return the lengths of a micro-batch of ``size`` samples, or None if it has none."""
    tokens = count_tokens(inputs)
    if tokens < size:
        return None
    can_trim = rule.can_trim and reduction is not LossReduction.INDIVISIBLE
    if not (can_trim and _has_known_columns(inputs, size, rule) and _is_padded_on_right(inputs, rule)):
        return BatchLengths(tokens, (tokens // size,) * size, is_divisible=False)
    ends = inputs[_MASK].ne(0).sum(1).view(-1, size)
    rounded = (ends.amax(0).clamp(min=_SHORTEST) + rule.multiple - 1) // rule.multiple * rule.multiple
    lengths = len(ends) * rounded.clamp(max=inputs[_IDS].shape[1])
    return BatchLengths(tokens, tuple(lengths.tolist()), pool=_find_pool(inputs, size, rule, reduction))


def _is_token_column(name: str, rule: PaddingRule) -> bool:
    return name in _TOKEN_COLUMNS or (name == _LABELS and not rule.is_classifier)


def _has_known_columns(inputs: object, size: int, rule: PaddingRule) -> bool:
    """Return whether inputs hold one sequence or pair for each sample, and no column of unknown meaning."""
    if not isinstance(inputs, MutableMapping) or not all(isinstance(x, Tensor) for x in inputs.values()):
        return False
    sequences, others = (2 * size, _PAIR_COLUMNS) if rule.has_pairs else (size, {_LABELS})
    if _IDS not in inputs or _MASK not in inputs or inputs[_IDS].shape[:-1] != (sequences,):
        return False
    return all(
        x.shape == inputs[_IDS].shape
        if _is_token_column(name, rule)
        else name in others and x.shape[:1] == (size,)
        for name, x in inputs.items()
    )


def _is_padded_on_right(inputs: Mapping[str, Tensor], rule: PaddingRule) -> bool:
    """Return whether each mask is ones and then zeros, and nothing under the zeros enters the loss."""
    mask = inputs[_MASK]
    is_padding = torch.arange(mask.shape[1], device=mask.device) >= mask.ne(0).sum(1, keepdim=True)
    is_wrong = mask.ne(~is_padding) | is_padding[:, :1]
    if _LABELS in inputs and not rule.is_classifier:
        is_wrong |= is_padding & inputs[_LABELS].ne(IGNORED_LABEL)
    if rule.pad_id is not None:
        is_wrong |= is_padding & inputs[_IDS].ne(rule.pad_id)
    return not is_wrong.any()


def _find_pool(
    inputs: Mapping[str, Tensor], size: int, rule: PaddingRule, reduction: LossReduction
) -> Hashable:
    """Return a value that is equal for micro-batches with the same columns and the same divisor."""
    if not rule.can_mix:
        return None
    columns = frozenset((name, x.dtype, x.ndim) for name, x in inputs.items())
    if reduction is LossReduction.SUM:
        return columns
    labels = inputs.get(_LABELS) if rule.is_classifier else None
    is_all_labelled = labels is not None and (labels.is_floating_point() or bool(labels.ge(0).all()))
    return (columns, size) if is_all_labelled or reduction is LossReduction.MEAN_OVER_ROWS else None


def build_inputs(
    group: SampleGroup, collated: Sequence[Any], batches: Sequence[BatchLengths], rule: PaddingRule
) -> Any:
    """Return the inputs of a pass; the collator's own object if the pass is one of its micro-batches."""
    first = collated[group.batch]
    stock = batches[group.batch]
    length = group.samples[0].length
    is_resized = any(batches[batch].padded_length != length for batch in group.batch_indices)
    if not is_resized and group.batch_indices == [group.batch] * len(stock.lengths):
        return first
    inputs = copy.copy(first)
    fillers = {_IDS: rule.pad_id or 0, _LABELS: IGNORED_LABEL}
    for name in first:
        # Each part is a sample's entry, or the two of a pair.
        parts = [collated[k][name][place :: len(batches[k].lengths)] for _, k, place in group.samples]
        if is_resized and _is_token_column(name, rule):
            width = length // len(parts[0])
            parts = [functional.pad(x, (0, width - x.shape[1]), value=fillers.get(name, 0)) for x in parts]
        inputs[name] = torch.stack(parts, dim=1).flatten(0, 1)
    return inputs
