"""Tell from a TRL trainer's classes and callbacks when a script's code may read its metrics.

Any of the script's functions may hold the trainer, so what counts is when they run, not what they do.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Any, NamedTuple

from transformers import Trainer

from hf_decentral.trainer.own_code import LIBRARIES, find_custom_callback
from hf_decentral.trainer.upstream import is_defined_in, is_method_defined_in

# The last two are those of context managers and static methods; what these wrap is checked too.
_LIBRARIES = (*LIBRARIES, "contextlib", "builtins")
_IN_ANY_PASS = (
    "compute_loss", "_prepare_inputs", "_prepare_input", "compute_loss_context_manager",
    "autocast_smart_context_manager", "_generate_and_score_completions", "_get_per_token_logps_and_entropies",
)  # fmt: skip
_IN_TRAINING_PASS = (
    "training_step", *_IN_ANY_PASS, "floating_point_ops", "_track_num_input_tokens", "_clip_grad_norm",
    "_get_grad_norm",
)  # fmt: skip
_IN_EVALUATION_PASS = ("evaluation_loop", "prediction_step", *_IN_ANY_PASS, "_get_num_items_in_batch")
# These run before the first step, after an exchange, or only in an evaluation.
_NOT_BETWEEN_STEPS = {
    "train", "log", "prediction_step", "create_accelerator_and_postprocess", "create_optimizer",
    "create_scheduler", "create_optimizer_and_scheduler", "get_decay_parameter_names", "get_train_dataloader",
    "_get_train_sampler", "_prepare_dataset", "_set_signature_columns_if_needed",
}  # fmt: skip
# Not on_log, on_evaluate, on_predict and on_train_end, which follow an exchange.
_EVENTS_BETWEEN_STEPS = (
    "on_step_end", "on_step_begin", "on_pre_optimizer_step", "on_optimizer_step", "on_epoch_begin",
    "on_epoch_end", "on_save", "on_push_begin",
)  # fmt: skip


class Interval(IntEnum):
    """How often the workers exchange their metrics; each level includes those before."""

    LOG = 0  # before a line is logged, and around an evaluation
    STEP = 1  # after a step's last pass; in an evaluation, before compute_metrics
    PASS = 2


class Reader(NamedTuple):
    """The script's code that needs the most exchanges, and its name for messages."""

    interval: Interval = Interval.LOG
    name: str = ""


def find_reader(trainer: Trainer, trl_class: type, is_training: bool) -> Reader:
    """Return this worker's reader in training or in an evaluation, unless the script declares it has none."""
    if not getattr(trainer, "reads_trl_metrics", True):
        return Reader()
    if name := next(_list_code_between_passes(trainer, is_training), None):
        return Reader(Interval.PASS, name)
    if is_training:
        later = _list_code_between_steps(trainer, trl_class)
    else:
        later = _list_functions(trainer, ["compute_metrics"])
    return Reader(Interval.STEP, name) if (name := next(later, None)) else Reader()


def list_overrides(trainer: Trainer, names: Iterable[str]) -> Iterator[str]:
    """Yield those of a trainer's methods that the script has replaced, named as in messages."""
    own = (name for name in names if not is_method_defined_in(trainer, name, _LIBRARIES))
    return (f"{type(trainer).__name__}.{name}()" for name in own)


def _list_code_between_passes(trainer: Trainer, is_training: bool) -> Iterator[str]:
    yield from list_overrides(trainer, _IN_TRAINING_PASS if is_training else _IN_EVALUATION_PASS)
    if callback := find_custom_callback(trainer, "on_substep_end" if is_training else "on_prediction_step"):
        yield callback
    yield from _list_functions(trainer, ["compute_loss_func"])
    if not is_training:
        yield from _list_functions(trainer, ["preprocess_logits_for_metrics"])
        yield from _list_functions(trainer, ["compute_metrics"] if trainer.args.batch_eval_metrics else [])


def _list_code_between_steps(trainer: Trainer, trl_class: type) -> Iterator[str]:
    if callback := find_custom_callback(trainer, *_EVENTS_BETWEEN_STEPS):
        yield callback
    names = (name for name in dir(trl_class) if not name.startswith("__") and name not in _NOT_BETWEEN_STEPS)
    yield from list_overrides(trainer, (name for name in names if callable(getattr(trl_class, name))))
    yield from _list_functions(trainer, ["data_collator", "lr_scheduler"])
    if not all(map(_is_library, getattr(trainer.lr_scheduler, "lr_lambdas", ()))):
        yield "the script's lr_scheduler"


def _list_functions(trainer: Trainer, names: Iterable[str]) -> Iterator[str]:
    return (f"the script's {name}" for name in names if not _is_library(getattr(trainer, name, None)))


def _is_library(code: object) -> bool:
    return code is None or is_defined_in(code, _LIBRARIES)


class WatchedAttribute:
    """Tells a trainer's deferred metrics when any code uses this attribute, and otherwise changes nothing.

    It notices the readers that :func:`find_reader` cannot foresee, such as a model's hook or a thread.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, trainer: object, owner: type | None = None) -> Any:
        if trainer is None:
            return self
        if self._name not in vars(trainer):
            raise AttributeError(self._name)
        self._report(trainer)
        return vars(trainer)[self._name]

    def __set__(self, trainer: object, value: object) -> None:
        self._report(trainer)
        vars(trainer)[self._name] = value

    def __delete__(self, trainer: object) -> None:
        del vars(trainer)[self._name]

    def _report(self, trainer: object) -> None:
        if (metrics := vars(trainer).get("_deferred_metrics")) is not None:
            metrics.notice_use(self._name)
