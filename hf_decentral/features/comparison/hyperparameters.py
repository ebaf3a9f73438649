"""Describe optimizers, schedulers and an Accelerator's settings, to compare them between machines."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from accelerate import Accelerator
from torch import nn
from torch.optim import Optimizer

from hf_decentral.sync.replicas.configs import Description, describe_fields, describe_models, number_each

# The kernel follows the device, and the rest is described otherwise.
_SKIPPED_IN_GROUPS = {"fused", "foreach", "capturable", "params", "param_names", "initial_lr"}
# The optimizer's rates, and what a scheduler has seen of its worker's losses.
_SKIPPED_IN_SCHEDULERS = {"optimizer", "base_lrs", "lr_lambdas", "best", "num_bad_epochs", "cooldown_counter"}
_WRAPPERS = ("module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")


def describe_loop(
    accelerator: Accelerator, models: Sequence[nn.Module], optimizers: Iterable[Optimizer]
) -> Description:
    """Describe what an Accelerate loop has prepared; ``optimizers`` adds those that it has not."""
    own = {name: getattr(accelerator, name) for name in ("gradient_accumulation_steps", "mixed_precision")}
    described = describe_fields("the Accelerator's ", own)
    for loader in accelerator._dataloaders:
        # By size and not by number, since a machine may prepare further loaders to evaluate alone.
        with suppress(TypeError, AttributeError):  # a stream, or a batch sampler without a size
            label = f"the batch size, over all workers, of the loader of {len(loader.dataset)} samples"
            described.setdefault(label, loader.total_batch_size)
    every = [*accelerator._optimizers, *optimizers]
    return described | describe_training(models, every, accelerator._schedulers)


def describe_training(
    models: Sequence[nn.Module], optimizers: Iterable[Optimizer | None], schedulers: Iterable[object]
) -> Description:
    """Describe models with their adapters, optimizers and schedulers, wrapped by Accelerate or not."""
    described = describe_models(models)
    names = {
        id(parameter): ".".join(part for part in name.split(".") if part not in _WRAPPERS)
        for model in models
        for name, parameter in model.named_parameters()
    }
    for owner, optimizer in number_each("optimizer", _unwrap_each(optimizers, "optimizer")):
        described[owner] = type(optimizer).__name__
        described |= describe_fields(f"{owner}'s ", _collect_group_settings(optimizer, names))
    for owner, scheduler in number_each("scheduler", _unwrap_each(schedulers, "scheduler")):
        described[owner] = type(scheduler).__name__
        described |= describe_fields(f"{owner}'s ", _collect_schedule(scheduler))
    return described


def _unwrap_each(wrappers: Iterable[Any], attribute: str) -> Iterable[Any]:
    inner = (getattr(wrapper, attribute, wrapper) for wrapper in wrappers)
    return {id(item): item for item in inner if item is not None}.values()


def _collect_group_settings(optimizer: Optimizer, names: Mapping[int, str]) -> dict[str, Any]:
    """Return each setting once if all groups share it, and else by group.

    A group is named after a parameter, since a script may build its groups from a set, in any order.
    """
    # Once they have stepped, adaptive optimizers keep their worker's statistics in the groups.
    arguments = inspect.signature(type(optimizer)).parameters if getattr(optimizer, "state", None) else None
    fields: dict[str, dict[str, Any]] = {}
    for number, group in enumerate(getattr(optimizer, "param_groups", ()), 1):
        known = [names[id(parameter)] for parameter in group["params"] if id(parameter) in names]
        label = f"group of {min(known)}" if known else f"group {number}"
        settings = group | ({"lr": group["initial_lr"]} if "initial_lr" in group else {})
        for name in settings.keys() - _SKIPPED_IN_GROUPS:
            if arguments is None or name in arguments:
                fields.setdefault(name, {})[label] = settings[name]
        fields.setdefault("number of tensors", {})[label] = len(group["params"])
    return {name: _merge_if_equal(fields[name]) for name in sorted(fields)}


def _merge_if_equal(by_group: dict[str, Any]) -> Any:
    return next(iter(by_group.values())) if len(set(map(repr, by_group.values()))) == 1 else by_group


def _collect_schedule(scheduler: object) -> dict[str, Any]:
    """Return a scheduler's attributes, with those of its functions and of the schedulers that it chains."""
    own = getattr(scheduler, "__dict__", {})
    fields = {name: value for name, value in own.items() if name not in _SKIPPED_IN_SCHEDULERS}
    functions = [_collect_constants(function) for function in own.get("lr_lambdas", ())]
    fields |= functions[0] if functions else {}
    for number, constants in enumerate(functions, 1):
        if repr(constants) != repr(functions[0]):
            fields[f"function {number}"] = constants
    for number, part in enumerate(own.get("_schedulers", ()), 1):
        fields[f"part {number}"] = {"class": type(part).__name__, **_collect_schedule(part)}
    return fields | ({"milestones": own["_milestones"]} if "_milestones" in own else {})


def _collect_constants(function: Any) -> dict[str, Any]:
    """Return the name of a schedule's function, and the numbers that are bound to it or that it refers to."""
    if isinstance(function, partial):
        bound = {f"argument {number}": value for number, value in enumerate(function.args, 1)}
        return _collect_constants(function.func) | bound | function.keywords
    if not inspect.isfunction(function):
        return {"function": type(function).__name__, **getattr(function, "__dict__", {})}
    variables = inspect.getclosurevars(function)
    defaults = {name: own.default for name, own in inspect.signature(function).parameters.items()}
    every = {**variables.globals, **variables.nonlocals, **defaults}
    numbers = {name: value for name, value in every.items() if isinstance(value, int | float)}
    return {"function": function.__name__, **numbers}
