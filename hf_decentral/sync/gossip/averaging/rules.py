"""Per-parameter averaging rules, which select parameters by name.

With ``"int8; *.wte.*: every(8); *.experts.*: own"``, weights are sent in 8 bits, the embeddings only in every
eighth step, and the experts never. If several patterns match, the last one wins. Worker-local (``own``)
parameters keep each worker's initialization, and ``averaged()`` leaves them alone, so a saved consensus model
has those of the worker that saves it. The same holds for parameters and buffers that a model tells DDP to
ignore.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from fnmatch import fnmatchcase
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from hf_decentral.errors import SettingsError
from hf_decentral.sync.replicas.local_tensors import IGNORED_MARK, RULE_MARK
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from torch import Tensor, nn

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")  # torch's wrappers, in parameter names


class ParameterAveragingRule(NamedTuple):
    """A per-parameter override: which averaging method the parameters whose names match a glob pattern use,
    and how often.
    """

    names: str  # a shell-style pattern
    averaging: str  # the name of a method
    steps: int  # steps per round; 0 means never

    @property
    def name_pattern_and_averaged_flag(self) -> tuple[str, bool]:
        """A summary of the rule: its glob pattern, and whether the matching parameters are averaged (True) or
        stay local (False).
        """
        return self.names, self.steps > 0


def parse_per_parameter_rules(averaging: str) -> tuple[str, tuple[ParameterAveragingRule, ...]]:
    """Split an ``averaging`` string into the default method and the per-parameter rules.

    Raises:
        SettingsError: a rule cannot be read.
    """
    method, *rest = (part.strip() for part in str(averaging).split(";"))
    method = method.lower()
    if ":" in method:
        raise SettingsError(
            f"averaging={averaging!r} was given, which begins with a rule",
            "expected the default method first, and then the rules, each after a semicolon",
            "write it like 'plain; *.experts.*: own'",
        )
    return method, tuple(_parse_rule(rule, method) for rule in rest if rule)


def _parse_rule(text: str, method: str) -> ParameterAveragingRule:
    names, _, how = (part.strip() for part in text.partition(":"))
    how = how.lower()
    periodic = re.fullmatch(r"every\(\s*(\d+)\s*(?:,\s*(.+))?\)", how)
    if not names or not how or (periodic and int(periodic[1]) < 1):
        raise SettingsError(
            f"the rule {text!r} was given in averaging",
            "expected a pattern of names, a colon, and 'own', an averaging method or 'every(steps, method)'",
            "write it like 'plain; *.experts.*: own; *.wte.*: every(8, int8)'",
        )
    if periodic:
        return ParameterAveragingRule(names, periodic[2] or method, int(periodic[1]))
    return ParameterAveragingRule(names, method, 0) if how == "own" else ParameterAveragingRule(names, how, 1)


def assign_averaging_rules_to_tensors(
    model: nn.Module | None,
    trained_params: Sequence[Tensor],
    rules: Sequence[ParameterAveragingRule],
    other_param_ids: AbstractSet[int] = frozenset(),
) -> None:
    """Tag each parameter and buffer of a model with the number of the last averaging rule that matches its
    name.

    Args:
        model: the model whose tensor names are matched.
        trained_params: the parameters of an optimizer.
        rules: the per-parameter averaging rules, in written order; they replace those of earlier calls.
        other_param_ids: the ``id`` of each parameter of other active optimizers; those keep their rules.
    """
    if model is not None:
        mark_ddp_ignored_tensors(model)
    named = _list_named_tensors(model)
    free = [tensor for _, tensor in named if id(tensor) not in other_param_ids]
    alone = len(free) == len(named)  # else untrained tensors may carry another optimizer's rules
    for tensor in (*trained_params, *(free if alone else ())):
        vars(tensor).pop(RULE_MARK, None)
    tied: dict[object, list[Tensor]] = {}  # tensors that share memory get the same rule
    for tensor in (*trained_params, *free) if rules else ():
        tied.setdefault(_get_tied_tensor_key(tensor), []).append(tensor)
    for number, rule in enumerate(rules, 1):
        chosen = (
            tied.get(_get_tied_tensor_key(tensor), ())
            for name, tensor in named
            if fnmatchcase(name, rule.names)
        )
        for tensor in chain(*chosen):
            setattr(tensor, RULE_MARK, number if rule.steps else -number)


def mark_ddp_ignored_tensors(model: nn.Module) -> None:
    """Mark the tensors that a model lists in ``_ddp_params_and_buffers_to_ignore`` as worker-local."""
    from torch import nn  # imported late: parsing rules must not load torch

    model = unwrap_compiled(model)
    if isinstance(model, nn.parallel.DistributedDataParallel):
        model = model.module
    if names := getattr(model, "_ddp_params_and_buffers_to_ignore", None):
        ignored = {_WRAPPERS.sub("", name) for name in names}
        for name, tensor in _list_named_tensors(model):
            if name in ignored:
                setattr(tensor, IGNORED_MARK, True)
    elif isinstance(model, nn.ModuleList):  # several models; like DDP, ignore the lists of their submodules
        for each in model:
            mark_ddp_ignored_tensors(each)


def find_unused_rules(
    model: nn.Module | None, rules: Sequence[ParameterAveragingRule]
) -> list[ParameterAveragingRule]:
    """Return the rules that match no parameter or buffer of the model."""
    names = [name for name, _ in _list_named_tensors(model)]
    return [rule for rule in rules if not any(fnmatchcase(name, rule.names) for name in names)]


def drop_rules_meant_for_other_models(
    averaging_spec: str, model: nn.Module, other_models: Iterable[nn.Module]
) -> str:
    """Return the ``averaging_spec`` string without the per-parameter rules that match nothing in ``model``
    but do match another model that is trained beside it, as in a GAN.
    """
    method, rules = parse_per_parameter_rules(averaging_spec)
    texts = [text for text in map(str.strip, averaging_spec.split(";")[1:]) if text]
    elsewhere = {
        rule for other in other_models for rule in set(rules).difference(find_unused_rules(other, rules))
    }
    dropped = elsewhere.intersection(find_unused_rules(model, rules))
    return "; ".join(
        (method, *(text for text, rule in zip(texts, rules, strict=True) if rule not in dropped))
    )


def _list_named_tensors(model: nn.Module | None) -> list[tuple[str, Tensor]]:
    """Return the parameters and buffers under all their names, without torch's wrapper prefixes."""
    from torch import nn  # imported late: parsing rules must not load torch

    if model is None:
        return []
    parameters = model.named_parameters(remove_duplicate=False)
    named = [*parameters, *model.named_buffers(remove_duplicate=False)]
    if isinstance(model, nn.ModuleList):  # several models of one optimizer: each has its own names too
        named += [(name.partition(".")[2], tensor) for name, tensor in named]
    return [(_WRAPPERS.sub("", name), tensor) for name, tensor in named]


def _get_tied_tensor_key(tensor: Tensor) -> object:
    """Return a key that tied tensors share: address and shape if available, else the tensor's ``id``."""
    import torch  # imported late: parsing rules must not load torch

    plain = type(tensor.data) is torch.Tensor and tensor.layout == torch.strided
    pointer = tensor.data_ptr() if plain else 0
    return (pointer, tensor.shape) if pointer else id(tensor)


def get_tensor_averaging_rule_index(tensor: Tensor) -> int:
    """Return the 1-based number of the per-parameter averaging rule that a tensor is tagged with; 0 means the
    default averaging.
    """
    return abs(int(getattr(tensor, RULE_MARK, 0)))
