"""Find out whether a model's loss ignores ``num_items_in_batch``, the Trainer's count of labels."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from hf_decentral.trainer.heads import Divisor, find_loss_divisor

# The names of autograd's nodes for torch's loss functions and means, and for what does not rescale a loss.
_PLAIN_LOSS = re.compile(r"(\w*Loss\w*|BinaryCrossEntropy\w*|Mean)Backward\d")
_SAME_SCALE = re.compile(r"(Add|Sum|Neg|ToCopy|Clone|View|Squeeze)Backward\d")


@dataclass
class LossFactor:
    """What scales a gossiping worker's loss.

    Attributes:
        ignores_count: whether the model was found to ignore the count.
        uses_count: whether it was found to divide by the count. Neither holds for a loss that is not known.
        counts_all_processes: whether this step's count stands for all processes, or else for one.
        label_share: this step's labels over their mean count, if the loss is known to grow with that.
    """

    ignores_count: bool = False
    uses_count: bool = False
    counts_all_processes: bool = False
    label_share: Tensor | None = None

    def note_ignored_count(self) -> None:
        """Record that the model ignores the count."""
        self.ignores_count = True

    def note_used_count(self) -> None:
        """Record that the model divides by the count."""
        self.uses_count = True


def call_if_count_is_ignored(
    model: nn.Module,
    wrapped: nn.Module,
    callback: Callable[[], None],
    if_used: Callable[[], None] | None = None,
) -> None:
    """Call ``callback`` if a model ignores the count: now for a known one, else in its first training pass.

    Args:
        wrapped: the model inside the wrappers with which it trains.
        if_used: is called instead if the model is seen to divide by the count.
    """
    divisor = find_loss_divisor(model)
    if divisor is Divisor.LABELS:
        callback()
    elif divisor is Divisor.NUM_ITEMS and if_used:
        if_used()
    elif divisor is None and not any(map(_is_compiled, wrapped.modules())):
        _FirstLossCheck(callback, if_used).install(model)


def _is_compiled(module: nn.Module) -> bool:
    """Return whether a module is compiled. A hook would break its graph, which hides the loss anyway."""
    return hasattr(module, "_orig_mod") or getattr(module, "_compiled_call_impl", None) is not None


class _FirstLossCheck:
    """A forward hook that looks at one training loss, and removes itself. A model can be pickled with it."""

    def __init__(self, callback: Callable[[], None], if_used: Callable[[], None] | None) -> None:
        self._callback = callback
        self._if_used = if_used

    def install(self, model: nn.Module) -> None:
        self._handle = model.register_forward_hook(self, with_kwargs=True)

    def __call__(self, model: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        if not model.training:
            return
        self._handle.remove()
        loss = None
        if isinstance(output, Mapping):
            loss = output.get("loss")
        elif isinstance(output, tuple):
            loss = output[0]
        count = kwargs.get("num_items_in_batch")
        if count is None or not isinstance(loss, Tensor):
            return
        if _is_plain_loss(loss.grad_fn):
            self._callback()
        elif self._if_used and _is_divided_by(loss.grad_fn, count):
            self._if_used()


def _is_divided_by(node: Any, count: Tensor | int) -> bool:
    """Return whether an autograd node divides by this count."""
    if node is None or node.name() != "DivBackward0":
        return False
    if node._raw_saved_other.unpack_hook is not None:  # offloading may give a tensor back only once
        return False
    return bool((node._saved_other == count).all())


def _is_plain_loss(node: Any) -> bool:
    """Return whether an autograd node gives a loss of torch, or a sum of them, that nothing has rescaled."""
    if node is None:
        return False
    if _PLAIN_LOSS.fullmatch(node.name()):
        return True
    terms = [term for term, _ in node.next_functions if term is not None]
    return _SAME_SCALE.fullmatch(node.name()) is not None and all(map(_is_plain_loss, terms))
