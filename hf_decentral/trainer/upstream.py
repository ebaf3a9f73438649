"""Tell stock code from a script's, and notice where the stock Trainer trains otherwise than users expect."""

from __future__ import annotations

from typing import TYPE_CHECKING

import transformers
from packaging.version import Version
from transformers import Trainer

from hf_decentral.utils.log import warn_once

# The base of our mixin. Type checkers see a Trainer; at run time the concrete class chooses which one.
if TYPE_CHECKING:
    TrainerMixin = Trainer
else:
    TrainerMixin = object

# Modules that load after hf_decentral.run has replaced transformers.Trainer find the stock class here.
StockTrainer = Trainer
# Newer Trainers take a step on the last batches of an iterable dataset, even if these are too few. Older
# ones add their gradients to the next step.
TAKES_INCOMPLETE_STEP = Version(transformers.__version__).release >= (5, 27, 1)
# Code from modules with these prefixes is stock code, as opposed to the script's own.
STOCK = ("transformers.", "hf_decentral.")


def is_overridden(trainer: Trainer, name: str, known: tuple[str, ...] = ()) -> bool:
    """Return whether a Trainer's class replaces a stock method, other than in the ``known`` packages."""
    definitions = (vars(base)[name] for base in type(trainer).__mro__ if name in vars(base))
    return not all(is_defined_in(method, (*STOCK, *known)) for method in definitions)


def is_trl_trainer(trainer: object) -> bool:
    """Return whether a Trainer's class is one of TRL's, or derives from one."""
    return any(base.__module__.startswith("trl.") for base in type(trainer).__mro__)


def warn_if_loss_is_divided_twice(trainer: Trainer) -> None:
    """Warn if Accelerate divides the loss by the accumulation steps after the Trainer has, as in 5.3."""
    steps = trainer.accelerator.gradient_accumulation_steps
    if steps > 1 and not trainer.is_deepspeed_enabled:
        warn_once(
            f"The Trainer of transformers {transformers.__version__} makes accumulated gradients {steps} "
            "times too small, also without hf_decentral. That affects clipping and SGD; upgrade transformers."
        )


def is_method_defined_in(target: object, name: str, modules: tuple[str, ...]) -> bool:
    """Return whether all definitions of a method come from these modules, transformers or this package."""
    methods = (vars(owner)[name] for owner in (target, *type(target).__mro__) if name in vars(owner))
    return all(is_defined_in(method, (*STOCK, *modules)) for method in methods)


def is_defined_in(function: object, modules: tuple[str, ...]) -> bool:
    """Return whether a callable, and all that it wraps, come from modules with one of these prefixes."""
    inner = getattr(function, "__wrapped__", None)
    function = getattr(function, "func", function)
    # The globals tell the true module, since functools.wraps copies __module__ from the wrapped function.
    module = getattr(function, "__globals__", {}).get("__name__", type(function).__module__)
    return module.startswith(modules) and (inner is None or is_defined_in(inner, modules))
