"""Put our Trainer in the stock one's place, so that code which inspects or edits it finds the stock one.

ms-swift reads the signatures of its methods. Axolotl and Unsloth edit their source and compile it again.
"""

from __future__ import annotations

import inspect
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from functools import partial, update_wrapper, wraps
from types import ModuleType
from typing import Any

from hf_decentral.hook.command import find_optim_flag
from hf_decentral.script_patches.deferred import call_after_import, call_when_imports_settle
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.utils.patch_list import check_trainer_version, is_trainer_supported


def patch_trainer_classes() -> None:
    """Replace transformers' Trainers and their arguments by the decentralized ones, once it imports them."""
    call_when_imports_settle("transformers", _watch_transformers)


def _watch_transformers() -> None:
    if not is_trainer_supported():
        call_after_import("transformers.trainer", _refuse_trainers_of_old_transformers)
        replace_method(ArgumentParser, "parse_known_args", _refuse_optim_flag_of_old_transformers)
        return
    package = sys.modules["transformers"]
    call_when_imports_settle("transformers.training_args", partial(_replace_arguments, package))
    call_when_imports_settle("transformers.trainer", partial(_replace_trainers, package))


def _replace_arguments(package: ModuleType) -> None:
    from hf_decentral.trainer import DecentralizedSeq2SeqTrainingArguments, DecentralizedTrainingArguments

    modules = ("training_args", "training_args_seq2seq")
    _replace_class(package, modules, "TrainingArguments", DecentralizedTrainingArguments)
    _replace_class(package, modules[1:], "Seq2SeqTrainingArguments", DecentralizedSeq2SeqTrainingArguments)


def _replace_trainers(package: ModuleType) -> None:
    from hf_decentral.trainer import (
        DecentralizedSeq2SeqTrainer,
        DecentralizedTrainer,
        DecentralizedTrainingArguments,
    )

    mixin, stock = DecentralizedTrainer.__bases__
    _copy_class_location(DecentralizedTrainer, stock)
    _copy_class_location(DecentralizedSeq2SeqTrainer, DecentralizedSeq2SeqTrainer.__bases__[0])
    _copy_stock_signatures_and_source(mixin, stock)

    modules = ("trainer", "trainer_seq2seq")
    _replace_class(package, modules, "Trainer", DecentralizedTrainer)
    _replace_class(package, modules[1:], "Seq2SeqTrainer", DecentralizedSeq2SeqTrainer)
    _replace_class(package, modules[:1], "TrainingArguments", DecentralizedTrainingArguments)


def _replace_class(package: ModuleType, modules: Sequence[str], name: str, replacement: type) -> None:
    """Replace a class in the modules of transformers from which scripts import it, and in the package."""
    for module in modules:
        setattr(sys.modules[f"transformers.{module}"], name, replacement)
    # transformers replaces its package in sys.modules while it loads, and a script may hold the first one.
    setattr(package, name, replacement)
    setattr(sys.modules["transformers"], name, replacement)


def _refuse_trainers_of_old_transformers() -> None:
    stock = sys.modules["transformers.trainer"].Trainer
    replace_method(stock, "create_accelerator_and_postprocess", lambda *_: check_trainer_version())


def _refuse_optim_flag_of_old_transformers(
    original: Method, parser: ArgumentParser, *args: Any, **kwargs: Any
) -> Any:
    """Name the version as the cause where the stock arguments would call AccumAdam an invalid choice."""
    choices = getattr(parser._option_string_actions.get("--optim"), "choices", None) or ()
    if "adamw_torch" in choices and find_optim_flag(sys.argv).lower().startswith("accumadam"):
        check_trainer_version()
    return original(parser, *args, **kwargs)


def _copy_class_location(replacement: type, stock: type) -> None:
    """Copy the attributes by which ``inspect`` finds a class's module and source, and pickle the class."""
    for name in ("__module__", "__qualname__", "__firstlineno__"):
        setattr(replacement, name, getattr(stock, name, None))


def _copy_stock_signatures_and_source(mixin: Any, stock: type) -> None:
    """Give our overrides the stock signatures and source, and keep them around edits of that source."""
    names = [name for name in vars(mixin) if inspect.isfunction(getattr(stock, name, None))]
    for name in names:
        update_wrapper(getattr(mixin, name), getattr(stock, name))

    # Edits are looked for when a Trainer is created. A metaclass would see them at once, but it would
    # conflict with the metaclass of a subclass's other bases.
    @wraps(mixin.__init__)
    def create_trainer(trainer_class: type, /, *args: Any, **kwargs: Any) -> Any:
        for owner in trainer_class.__mro__[: trainer_class.__mro__.index(mixin)]:
            for name in vars(owner).keys() & names:
                if _is_recompiled(getattr(owner, name), getattr(mixin, name)):
                    _restore_override(owner, name, mixin, stock)
        return super(mixin, trainer_class).__new__(trainer_class)

    mixin.__new__ = staticmethod(create_trainer)


def _is_recompiled(method: object, original: Method) -> bool:
    """Return whether a method was compiled from a string, with the original's header and docstring."""
    if not inspect.isfunction(method) or hasattr(method, "__wrapped__"):
        return False
    return inspect.getfile(method).startswith("<") and _list_signature_and_docstring_words(
        method
    ) == _list_signature_and_docstring_words(original)


def _list_signature_and_docstring_words(method: Method) -> list[str]:
    return [*inspect.signature(method).parameters, *method.__annotations__, *(method.__doc__ or "").split()]


def _restore_override(owner: type, name: str, mixin: type, stock: type) -> None:
    """Replace a recompiled method by our override, which then calls it in place of the stock method."""
    edited = vars(owner)[name]

    @wraps(edited)
    def call_override(*args: Any, **kwargs: Any) -> Any:
        unedited = inspect.getattr_static(stock, name)
        # The stock class has the edit only during this call, since the script may undo its patch later.
        setattr(stock, name, edited)
        try:
            return getattr(mixin, name)(*args, **kwargs)
        finally:
            setattr(stock, name, unedited)

    setattr(owner, name, staticmethod(call_override) if isinstance(edited, staticmethod) else call_override)
