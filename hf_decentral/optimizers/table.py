"""The table of local optimizers: names become torch optimizers here, and nowhere else.

A new optimizer is one entry. All of them are purely local; ``decentralize`` makes any of them gossip.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import (
    DecentralizedError,
    ParameterError,
    SettingsError,
    out_of_range_error,
    unknown_name_error,
)
from hf_decentral.utils.names import NameRegistry, RegistryEntry, import_object

if TYPE_CHECKING:
    from torch import nn
    from torch.optim.optimizer import Optimizer, ParamsT

WINDOW = ("accum", "horizon")
"""The settings of AccumAdam's window, which the other optimizers do not take."""


@dataclass(frozen=True)
class OptimizerEntry(RegistryEntry):
    """One entry of the optimizer registry: the optimizer's class, its aliases, and optionally a function that
    builds it from a whole model.
    """

    # The aliases with a leading `d` are the literature's names for the decentralized forms.
    aliases: tuple[str, ...] = ()
    # The dotted path of a function, as Muon needs; empty if the usual weight-decay groups are enough.
    factory_taking_whole_model: str = ""


OPTIMIZERS = NameRegistry(
    "optimizer",
    {
        "accumadam": OptimizerEntry(".optimizers.accum_adam.AccumAdam"),
        "accumadamw": OptimizerEntry(".optimizers.accum_adam.AccumAdamW"),
        "adam": OptimizerEntry("torch.optim.Adam", aliases=("dadam",)),
        "adamw": OptimizerEntry("torch.optim.AdamW", aliases=("dadamw",)),
        "sgd": OptimizerEntry("torch.optim.SGD", aliases=("dsgd",)),
        "muon": OptimizerEntry(
            ".optimizers.muon_adamw.build_muon",
            aliases=("dmuon",),
            factory_taking_whole_model=".optimizers.muon_adamw.build_muon_adamw",
        ),
    },
)


def names() -> list[str]:
    """Return every name that ``build`` accepts, aliases included."""
    return [name for key, entry in OPTIMIZERS.items() for name in (key, *entry.aliases)]


def get_optimizer_argument_names(name: str) -> frozenset[str]:
    """Return the settings that an optimizer takes, for example ``{"lr", "betas", …}``."""
    return frozenset(inspect.signature(get_optimizer_entry(name).make).parameters) - {"params"}


def get_optimizer_entry(name: str) -> OptimizerEntry:
    """Return the registry entry of an optimizer, given its name or an alias."""
    return OPTIMIZERS[resolve_optimizer_name(name)]


def check_settings(name: str, settings: dict[str, Any]) -> None:
    """Raise a SettingsError unless the optimizer takes all the given settings."""
    key = resolve_optimizer_name(name)
    known = get_optimizer_argument_names(key)
    for setting, value in settings.items():
        if setting in WINDOW and setting not in known:
            with_window = [other for other in OPTIMIZERS if setting in get_optimizer_argument_names(other)]
            raise SettingsError(
                f"{setting} is {value!r} for {key}",
                f"{key} commits its moments at every step and has no window",
                f"leave {setting} out, or choose {' or '.join(sorted(with_window))}",
            )
        if setting not in known:
            raise SettingsError(
                f"{key} has no setting {setting!r}",
                f"it takes {', '.join(sorted(known))}",
                "leave it out or correct its name",
            )


def build(
    name: str, params_or_model: nn.Module | ParamsT, *, embedding_scale: float | None = None, **settings: Any
) -> Optimizer:
    """Make a torch optimizer by name.

    Args:
        name: one of ``names()``; case does not matter.
        params_or_model: a model (its trainable parameters are put into decay groups), or whatever a torch
            optimizer takes.
        embedding_scale: learning rate of the embeddings (and of a head tied to them) as a multiple of ``lr``;
            needs a model. Under gossip, if only one of ``n`` workers sees a token, averaging shrinks Adam's
            update of its embedding to ``1/n``. All-Reduce applies the whole update; a scale of ``n``
            compensates.
        settings: settings of that optimizer; those that are None are left at their defaults.

    Raises:
        SettingsError: an unknown name, a setting that this optimizer does not have, a value out of its range.
        ParameterError: nothing to train, or parameters that this optimizer cannot step.
    """
    from torch import nn

    key = resolve_optimizer_name(name)
    entry = OPTIMIZERS[key]
    given = {setting: value for setting, value in settings.items() if value is not None}
    model = params_or_model if isinstance(params_or_model, nn.Module) else None
    has_adamw_groups = model is not None and entry.factory_taking_whole_model
    check_settings(key, {s: value for s, value in given.items() if s != "betas" or not has_adamw_groups})
    scale = 1.0 if embedding_scale is None else embedding_scale
    if not scale > 0:
        raise out_of_range_error(
            "embedding_scale", scale, "a number above 0", "1 gives the embeddings the model's learning rate"
        )
    if scale != 1 and (model is None or entry.factory_taking_whole_model):
        raise SettingsError(
            f"embedding_scale was given for {key!r}",
            "it needs a whole model, and an optimizer that does not group its parameters itself, unlike muon",
            "leave it out, or give parameter groups with an lr of their own",
        )

    try:
        if model is None:
            optimizer: Optimizer = entry.make(params_or_model, **given)
        elif entry.factory_taking_whole_model:
            optimizer = import_object(entry.factory_taking_whole_model)(model, **given)
        else:
            decay = given.get(
                "weight_decay", inspect.signature(entry.make).parameters["weight_decay"].default
            )
            optimizer = entry.make(make_weight_decay_groups(model, decay), **given)
    except DecentralizedError:
        raise
    except ValueError as error:  # torch raises ValueError for a setting that is out of range.
        shown = ", ".join(f"{setting}={value!r}" for setting, value in given.items())
        raise SettingsError(
            f"{key} was given {shown}", f"torch refuses it: {error}", "correct that setting"
        ) from error

    if model is not None and scale != 1:
        scale_embedding_lr(optimizer, model, scale)
    return optimizer


def make_weight_decay_groups(model: nn.Module, weight_decay: float) -> list[dict[str, Any]]:
    """Put the trainable parameters into a group with weight decay and one without.

    Matrices and larger (embeddings among them) decay; vectors and scalars (norms, biases) do not.
    Tied parameters appear once.

    Raises:
        ParameterError: every parameter is frozen.
    """
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not trainable:
        raise ParameterError(
            f"{type(model).__name__} has no parameter that requires a gradient",
            "expected at least one",
            "unfreeze a part of the model before the optimizer is made",
        )
    groups = [
        {"params": [p for p in trainable if _is_matrix(p)], "weight_decay": weight_decay},
        {"params": [p for p in trainable if not _is_matrix(p)], "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]]


def scale_embedding_lr(optimizer: Optimizer, model: nn.Module, scale: float) -> None:
    """Put the embeddings (and a head tied to them) in groups of their own, with ``scale`` times the rate.

    To be called before the first step and before a scheduler is made.
    """
    embedding_ids = find_embeddings_and_head(model)
    groups = list(optimizer.param_groups)
    optimizer.param_groups.clear()
    for group in groups:
        embeddings = [p for p in group["params"] if id(p) in embedding_ids]
        others = [p for p in group["params"] if id(p) not in embedding_ids]
        if others:
            optimizer.add_param_group({**group, "params": others})
        if embeddings:
            optimizer.add_param_group({**group, "params": embeddings, "lr": group["lr"] * scale})


def resolve_optimizer_name(name: str) -> str:
    """Return the key of ``OPTIMIZERS`` for a name or an alias, in any case."""
    lowercase_name = str(name).lower()
    for key, entry in OPTIMIZERS.items():
        if lowercase_name in (key, *entry.aliases):
            return key
    raise unknown_name_error("optimizer", name, names())


def find_embeddings_and_head(model: nn.Module) -> set[int]:
    """Return the ``id`` of each parameter of the model's embeddings and output head."""
    from torch import nn

    get_head = getattr(model, "get_output_embeddings", None)
    head = None if get_head is None else get_head()
    modules = [module for module in model.modules() if isinstance(module, nn.Embedding) or module is head]
    return {id(parameter) for module in modules for parameter in module.parameters()}


def _is_matrix(param: Any) -> bool:
    from hf_decentral.sync.replicas.parameters import get_full_shape  # This module must load without torch.

    return len(get_full_shape(param)) >= 2
