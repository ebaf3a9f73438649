"""Parameters that are averaged in another way than the rest, chosen by their names.

In ``"int8; *.wte.*: every(8); *.experts.*: own"`` weights travel in 8 bits, those of the embeddings only in
every eighth step, and each worker keeps its experts to itself. Where several patterns fit, the last counts.
Parameters of one's own begin as each worker made them, and ``averaged()`` leaves them alone: a consensus has
those of the worker that saves it. So do parameters and buffers that a model tells DDP to ignore.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from fnmatch import fnmatchcase
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from hf_decentral.errors import SettingsError

if TYPE_CHECKING:
    from torch import Tensor, nn

_RULE = "_hf_decentral_rule"  # an attribute, so that whoever meets the parameter knows
_IGNORED = "_hf_decentral_ignored"
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")  # of torch, in the names of parameters


class Rule(NamedTuple):
    """How the parameters of some names are averaged."""

    names: str  # a shell-style pattern
    averaging: str  # the name of a method
    steps: int  # one round in so many steps; 0: never

    @property
    def mark(self) -> tuple[str, bool]:
        """Whom it chooses, and whether they are averaged: what the parameters know of it."""
        return self.names, self.steps > 0


def parse_rules(averaging: str) -> tuple[str, tuple[Rule, ...]]:
    """The method of most parameters, and the rules for the others.

    Raises:
        SettingsError: a rule cannot be read.
    """
    method, *rest = (part.strip() for part in str(averaging).split(";"))
    method = method.lower()
    if ":" in method:
        raise SettingsError(
            f"averaging={averaging!r} was given, which begins with a rule",
            "expected the method of most parameters first, and rules behind it, each after a semicolon",
            "write it like 'plain; *.experts.*: own'",
        )
    return method, tuple(_read(rule, method) for rule in rest if rule)


def _read(text: str, method: str) -> Rule:
    names, _, how = (part.strip() for part in text.partition(":"))
    how = how.lower()
    seldom = re.fullmatch(r"every\(\s*(\d+)\s*(?:,\s*(.+))?\)", how)
    if not names or not how or (seldom and int(seldom[1]) < 1):
        raise SettingsError(
            f"the rule {text!r} was given in averaging",
            "expected a pattern of names, a colon, and 'own', an averaging method or 'every(steps, method)'",
            "write it like 'plain; *.experts.*: own; *.wte.*: every(8, int8)'",
        )
    if seldom:
        return Rule(names, seldom[2] or method, int(seldom[1]))
    return Rule(names, method, 0) if how == "own" else Rule(names, how, 1)


def apply_rules(
    model: nn.Module | None,
    trained: Sequence[Tensor],
    rules: Sequence[Rule],
    others: AbstractSet[int] = frozenset(),
) -> None:
    """Let the parameters and buffers of a model know which rule is theirs.

    Args:
        model: has their names.
        trained: the parameters of an optimizer.
        rules: in the order in which they were written, in the place of those of before.
        others: the parameters of optimizers that go on beside this one, by ``id``: they keep their rules.
    """
    if model is not None:
        mark_ignored(model)
    named = _named(model)
    free = [tensor for _, tensor in named if id(tensor) not in others]
    alone = len(free) == len(named)  # else what nobody trains may have the rules of another optimizer
    for tensor in (*trained, *(free if alone else ())):
        vars(tensor).pop(_RULE, None)
    tied: dict[object, list[Tensor]] = {}  # what shares its memory has one rule
    for tensor in (*trained, *free) if rules else ():
        tied.setdefault(_place(tensor), []).append(tensor)
    for number, rule in enumerate(rules, 1):
        chosen = (tied.get(_place(tensor), ()) for name, tensor in named if fnmatchcase(name, rule.names))
        for tensor in chain(*chosen):
            setattr(tensor, _RULE, number if rule.steps else -number)


def mark_ignored(model: nn.Module) -> None:
    """Leave to each worker the tensors that a model names in ``_ddp_params_and_buffers_to_ignore``."""
    from torch import nn  # here: to read a rule needs none

    model = getattr(model, "_orig_mod", model)  # of torch.compile
    if isinstance(model, nn.parallel.DistributedDataParallel):
        model = model.module
    if names := getattr(model, "_ddp_params_and_buffers_to_ignore", None):
        ignored = {_WRAPPERS.sub("", name) for name in names}
        for name, tensor in _named(model):
            if name in ignored:
                setattr(tensor, _IGNORED, True)
    elif isinstance(model, nn.ModuleList):  # several models; DDP does not ask the layers of one either
        for each in model:
            mark_ignored(each)


def find_unused_rules(model: nn.Module | None, rules: Sequence[Rule]) -> list[Rule]:
    """The rules for names that no parameter or buffer of a model has."""
    names = [name for name, _ in _named(model)]
    return [rule for rule in rules if not any(fnmatchcase(name, rule.names) for name in names)]


def select_rules(averaging: str, model: nn.Module, others: Iterable[nn.Module]) -> str:
    """The same without the rules for names that only others have of several models, as of a GAN."""
    method, rules = parse_rules(averaging)
    texts = [text for text in map(str.strip, averaging.split(";")[1:]) if text]
    elsewhere = {rule for other in others for rule in set(rules).difference(find_unused_rules(other, rules))}
    away = elsewhere.intersection(find_unused_rules(model, rules))
    return "; ".join((method, *(text for text, rule in zip(texts, rules, strict=True) if rule not in away)))


def _named(model: nn.Module | None) -> list[tuple[str, Tensor]]:
    """Parameters and buffers under all their names, as the user's model has them."""
    from torch import nn  # here: to read a rule needs none

    if model is None:
        return []
    parameters = model.named_parameters(remove_duplicate=False)
    named = [*parameters, *model.named_buffers(remove_duplicate=False)]
    if isinstance(model, nn.ModuleList):  # several models of one optimizer: each has its own names too
        named += [(name.partition(".")[2], tensor) for name, tensor in named]
    return [(_WRAPPERS.sub("", name), tensor) for name, tensor in named]


def _place(tensor: Tensor) -> object:
    """Where a tensor lies, if that can be said; what is tied may be several objects."""
    import torch  # here: to read a rule needs none

    plain = type(tensor.data) is torch.Tensor and tensor.layout == torch.strided
    pointer = tensor.data_ptr() if plain else 0
    return (pointer, tensor.shape) if pointer else id(tensor)


def get_rule(tensor: Tensor) -> int:
    """The number of the rule of a parameter, from 1 on; 0: it is averaged as most are."""
    return abs(int(getattr(tensor, _RULE, 0)))


def is_worker_local(tensor: Tensor) -> bool:
    """Whether a worker keeps this parameter to itself."""
    return bool(getattr(tensor, _RULE, 0) < 0 or getattr(tensor, _IGNORED, False))
