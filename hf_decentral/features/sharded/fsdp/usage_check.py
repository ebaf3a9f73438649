"""Raise a clear error where processes use different parameters, which FSDP2 cannot reduce."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn

from hf_decentral.errors import ParameterError
from hf_decentral.sync.replicas.listeners import find_parameters_in_graph
from hf_decentral.sync.replicas.parameters import find_fsdp_modules


class ShardedUsageCheck:
    """Checks that all processes use the same parameters in a step.

    FSDP2 sends only the gradients that exist, without their names. Processes that differ would hang, or add
    up the gradients of different parameters.
    """

    def __init__(self) -> None:
        self._used: set[Tensor] = set()

    def check_pass(
        self, models: Sequence[nn.Module], loss: Tensor, ends_step: bool, gather: Callable[[Any], list[Any]]
    ) -> None:
        """Check, before a backward pass, that all processes' losses use the same parameters. Collective.

        The parameters are collected over a step's passes, and compared in the pass that ends the step.
        """
        reached = find_parameters_in_graph([loss])
        names = []
        self._used |= reached
        if ends_step:
            names = [name for name, param in list_gathered_parameters(models) if param in self._used]
            self._used = set()
        # A pass that reaches no parameter at all skips FSDP2's collectives.
        check_same_parameters(names, gather, "train without FSDP2", bool(reached))


def check_same_parameters(
    names: list[str], gather: Callable[[Any], list[Any]], alternative: str, reaches_model: bool = True
) -> None:
    """Raise a ParameterError unless all processes give the same names of used parameters. Collective."""
    if len(set(gather((zlib.crc32(repr(names).encode()), reaches_model)))) == 1:
        return
    every = list(map(set, gather(names)))
    differing = set.union(*every) - set.intersection(*every)
    subject = repr(min(differing)) if differing else "the model"
    raise ParameterError(
        f"only some workers' losses depend on {subject} in this step",
        "under FSDP2 all workers must use the same parameters",
        f"use them for every batch, if need be with a weight of zero; or {alternative}",
    )


def list_fsdp_groups(model: nn.Module) -> list[Any]:
    """Return the groups of parameters that FSDP2 reduces together, unless it sends zeros for them."""
    states: dict[Any, None] = dict.fromkeys(module._get_fsdp_state() for module in find_fsdp_modules(model))
    groups = (
        g for state in states for g in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
    )
    return [group for group in groups if group and not getattr(group, "reduce_scatter_unused_params", False)]


def list_gathered_parameters(models: Sequence[nn.Module]) -> Iterator[tuple[str, Tensor | None]]:
    """Yield the unsharded parameters that autograd sees, which FSDP2 keeps apart from the model's shards."""
    for group in (group for model in models for group in list_fsdp_groups(model)):
        for param in group.fsdp_params:
            yield param._param_fqn, getattr(param, "_unsharded_param", None)
