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
from typing import TYPE_CHECKING, NamedTuple

from hf_decentral.errors import SettingsError
from hf_decentral.sync.replicas import IGNORED_MARK, RULE_MARK
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from torch import Tensor, nn

# torch.compile and activation checkpointing insert these prefixes into parameter names.
_WRAPPER_PREFIXES = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")


class ParameterAveragingRule(NamedTuple):
    """A per-parameter override: which averaging method the parameters whose names match a glob pattern use,
    and how often.

    Attributes:
        names: the glob pattern.
        averaging: the name of the averaging method.
        steps: the number of steps between two rounds. With 0 the parameters are never averaged.
    """

    names: str
    averaging: str
    steps: int


def parse_per_parameter_rules(averaging: str) -> tuple[str, tuple[ParameterAveragingRule, ...]]:
    """Split an ``averaging`` string into the default method and the per-parameter rules.

    Raises:
        SettingsError: a rule cannot be read.
    """
    method, *rule_texts = (part.strip() for part in str(averaging).split(";"))
    method = method.lower()
    if ":" in method:
        raise SettingsError(
            f"averaging={averaging!r} was given, which begins with a rule",
            "expected the default method first, and then the rules, each after a semicolon",
            "write it like 'plain; *.experts.*: own'",
        )
    return method, tuple(_parse_rule(rule, method) for rule in rule_texts if rule)


def _parse_rule(text: str, default_method: str) -> ParameterAveragingRule:
    pattern, _, action = (part.strip() for part in text.partition(":"))
    action = action.lower()
    periodic = re.fullmatch(r"every\(\s*(\d+)\s*(?:,\s*(.+))?\)", action)
    if not pattern or not action or (periodic and int(periodic[1]) < 1):
        raise SettingsError(
            f"the rule {text!r} was given in averaging",
            "expected a pattern of names, a colon, and 'own', an averaging method or 'every(steps, method)'",
            "write it like 'plain; *.experts.*: own; *.wte.*: every(8, int8)'",
        )
    if periodic:
        return ParameterAveragingRule(pattern, periodic[2] or default_method, int(periodic[1]))
    if action == "own":
        return ParameterAveragingRule(pattern, default_method, 0)
    return ParameterAveragingRule(pattern, action, 1)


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
    unclaimed = [tensor for _, tensor in named if id(tensor) not in other_param_ids]

    # If another optimizer trains a part of the model, untrained tensors may carry its rules, and keep them.
    to_reset = list(trained_params)
    if len(unclaimed) == len(named):
        to_reset += unclaimed
    for tensor in to_reset:
        vars(tensor).pop(RULE_MARK, None)
    if not rules:
        return

    # Tensors that share memory get the same rule.
    tied: dict[object, list[Tensor]] = {}
    for tensor in (*trained_params, *unclaimed):
        tied.setdefault(_get_tied_tensor_key(tensor), []).append(tensor)

    for number, rule in enumerate(rules, 1):
        mark = number if rule.steps else -number  # A negative mark keeps the tensor local to its worker.
        for name, tensor in named:
            if fnmatchcase(name, rule.names):
                for tied_tensor in tied.get(_get_tied_tensor_key(tensor), ()):
                    setattr(tied_tensor, RULE_MARK, mark)


def mark_ddp_ignored_tensors(model: nn.Module) -> None:
    """Mark the tensors that a model lists in ``_ddp_params_and_buffers_to_ignore`` as worker-local."""
    from torch import nn  # Parsing rules must not load torch.

    model = unwrap_compiled(model)
    if isinstance(model, nn.parallel.DistributedDataParallel):
        model = model.module

    names = getattr(model, "_ddp_params_and_buffers_to_ignore", None)
    if names:
        ignored = {_WRAPPER_PREFIXES.sub("", name) for name in names}
        for name, tensor in _list_named_tensors(model):
            if name in ignored:
                setattr(tensor, IGNORED_MARK, True)
    elif isinstance(model, nn.ModuleList):
        # The list holds several models. As under DDP, only a model's own list counts, not a submodule's.
        for listed_model in model:
            mark_ddp_ignored_tensors(listed_model)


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

    used_by_others: set[ParameterAveragingRule] = set()
    for other in other_models:
        used_by_others |= set(rules).difference(find_unused_rules(other, rules))
    dropped = used_by_others.intersection(find_unused_rules(model, rules))

    kept_texts = [text for text, rule in zip(texts, rules, strict=True) if rule not in dropped]
    return "; ".join([method, *kept_texts])


def _list_named_tensors(model: nn.Module | None) -> list[tuple[str, Tensor]]:
    """Return the parameters and buffers under all their names, without torch's wrapper prefixes."""
    from torch import nn  # Parsing rules must not load torch.

    if model is None:
        return []
    parameters = model.named_parameters(remove_duplicate=False)
    named = [*parameters, *model.named_buffers(remove_duplicate=False)]
    if isinstance(model, nn.ModuleList):
        # The list holds one optimizer's models. A rule may name their tensors without the list's index.
        named += [(name.partition(".")[2], tensor) for name, tensor in named]
    return [(_WRAPPER_PREFIXES.sub("", name), tensor) for name, tensor in named]


def _get_tied_tensor_key(tensor: Tensor) -> object:
    """Return a key that tied tensors share: address and shape if available, else the tensor's ``id``."""
    import torch  # Parsing rules must not load torch.

    has_plain_memory = type(tensor.data) is torch.Tensor and tensor.layout == torch.strided
    pointer = tensor.data_ptr() if has_plain_memory else 0
    return (pointer, tensor.shape) if pointer else id(tensor)


def get_tensor_averaging_rule_index(tensor: Tensor) -> int:
    """Return the 1-based number of the per-parameter averaging rule that a tensor is tagged with; 0 means the
    default averaging.
    """
    return abs(int(getattr(tensor, RULE_MARK, 0)))
