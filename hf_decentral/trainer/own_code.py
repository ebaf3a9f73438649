"""Find the script's own callbacks and layers, which may keep state or read what a fast path changes."""

from __future__ import annotations

import inspect
from collections.abc import Mapping

import torch
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from transformers import Trainer, TrainerCallback

from hf_decentral import features
from hf_decentral.trainer.upstream import STOCK, is_defined_in, is_method_defined_in, is_trl_trainer

LIBRARIES = (*STOCK, "torch.", "accelerate.", "peft.", "trl.", "bitsandbytes.", "kernels.")

# method=auto takes gossip only in a Trainer whose code is all allowed by the next lists, or declared.
_LOOP_LIBRARIES = (*STOCK, "torch.", "accelerate.", "contextlib")  # the last three decorate methods
_OPTIMIZER_LIBRARIES = (*LIBRARIES, "deepspeed.")
_TESTED_TRL = "trl.trainer.", "trl.extras."
_TRL_LOGGERS = "RichProgressCallback", "LogCompletionsCallback", "WeaveCallback"  # the rest average weights
# A script may replace these methods. They build the run, load its data, or see only the workers' mean.
_METHODS_OUTSIDE_STEPS = {
    "__init__", "create_optimizer", "create_scheduler", "create_optimizer_and_scheduler",
    "get_optimizer_cls_and_kwargs", "get_decay_parameter_names", "create_model_card",
    "get_train_dataloader", "get_eval_dataloader", "get_test_dataloader", "_get_dataloader",
    "_get_train_sampler", "_get_eval_sampler", "_set_signature_columns_if_needed", "_remove_unused_columns",
    "_prepare_dataset", "evaluate", "evaluation_loop", "predict", "prediction_step", "save_model", "_save",
}  # fmt: skip
_EVENTS_OUTSIDE_TRAINING = "on_init_end", "on_train_end"
_LAYER_HOOKS = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"


def find_unknown_code(trainer: Trainer) -> str:
    """Return a phrase for the first code that runs in training and may rely on equal workers; or nothing.

    A script declares its code harmless with ``tolerates_gossip = True``: on a callback for that one, and on
    the Trainer for all.
    """
    if _is_declared(trainer):
        return ""
    libraries: tuple[str, ...] = _LOOP_LIBRARIES
    bases = type(trainer).__mro__
    if is_trl_trainer(trainer):
        if not features.is_trl_version_tested():
            return "this version of TRL"
        libraries += _TESTED_TRL

    # A method that only a subclass has can run only if a replaced one calls it.
    names = {name for base in bases if base.__module__.startswith(libraries) for name in vars(base)}
    for owner in (trainer, *bases):
        for name in sorted(vars(owner).keys() & names - _METHODS_OUTSIDE_STEPS):
            method = vars(owner)[name]
            is_method = not name.startswith("__") and inspect.isfunction(getattr(type(trainer), name))
            if is_method and not is_defined_in(getattr(method, "__func__", method), libraries):
                return f"the method {type(trainer).__name__}.{name}()"
    if trainer.compute_loss_func:
        return "the function compute_loss_func"

    events = [name for name in vars(TrainerCallback) if name.startswith("on_")]
    events = [name for name in events if name not in _EVENTS_OUTSIDE_TRAINING]
    for callback in trainer.callback_handler.callbacks:
        kind = type(callback)
        is_logger = kind.__module__.startswith(_TESTED_TRL) and kind.__name__ in _TRL_LOGGERS
        is_stock = all(is_method_defined_in(callback, event, _LOOP_LIBRARIES) for event in events)
        if not (is_stock or is_logger or _is_declared(callback)):
            return f"the callback {kind.__name__}"

    if not all(is_defined_in(hook, _OPTIMIZER_LIBRARIES) for hook in _list_global_hooks()):
        return "a global hook of torch"
    for layer in join_models(trainer).modules():
        hooks = [hook for name in _LAYER_HOOKS for hook in getattr(layer, name, {}).values()]
        if not all(is_defined_in(hook, _OPTIMIZER_LIBRARIES) for hook in hooks):
            return f"a hook of {type(layer).__name__}"

    # The optimizer's class is checked with the choice, since DeepSpeed may replace it.
    optimizer: object = trainer.optimizer
    while optimizer is not None:
        attributes = vars(optimizer)
        code = [attributes[name] for name in ("step", "zero_grad") if name in attributes]
        code += attributes.get("_optimizer_step_pre_hooks", {}).values()
        code += attributes.get("_optimizer_step_post_hooks", {}).values()
        if not all(is_defined_in(function, _OPTIMIZER_LIBRARIES) for function in code):
            return "a hook on the optimizer"
        optimizer = attributes.get("optimizer")  # inside a wrapper
    return ""


def _list_global_hooks() -> list[object]:
    tables: list[Mapping[int, object]] = [_global_optimizer_pre_hooks, _global_optimizer_post_hooks]
    tables += [getattr(nn.modules.module, f"_global{name}") for name in _LAYER_HOOKS]
    return [hook for table in tables for hook in table.values()]


def _is_declared(target: object) -> bool:
    return getattr(target, "tolerates_gossip", False) is True


def find_custom_callback(trainer: Trainer, *events: str) -> str:
    """Return the first callback method for these events that no library defines, or an empty string."""
    for callback in trainer.callback_handler.callbacks:
        for event in events:
            if not is_method_defined_in(callback, event, LIBRARIES):
                return f"{type(callback).__name__}.{event}()"
    return ""


def join_models(trainer: Trainer) -> nn.Module:
    """Return one module that holds the trained model and any reference model."""
    models = trainer.model, getattr(trainer, "ref_model", None)
    return nn.ModuleList(model for model in models if isinstance(model, nn.Module))


def find_custom_layer(model: nn.Module) -> str:
    """Return the first ``forward`` or forward hook that no library defines, or an empty string."""
    for layer in model.modules():
        if isinstance(layer, torch.jit.ScriptModule):
            return "a TorchScript layer"
        # The package kernels marks a layer whose forward it has taken from the Hub. Those have no state.
        if "_kernel_repo" not in vars(layer) and not is_defined_in(layer.forward, LIBRARIES):
            return f"{type(layer).__name__}.forward()"
        hooks = *layer._forward_hooks.values(), *layer._forward_pre_hooks.values()
        if not all(is_defined_in(hook, LIBRARIES) for hook in hooks):
            return f"a hook of {type(layer).__name__}"
    return ""
