"""Let a Trainer's gradients be views of DDP's buckets, which frees GPU memory for quantizing or gossip."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from transformers import Trainer

from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import LIBRARIES, find_custom_callback, find_custom_layer
from hf_decentral.trainer.upstream import is_defined_in, is_method_defined_in

# A script can override these methods. They run while gradients exist, or create code that does.
_METHODS = (
    "_inner_training_loop", "_run_epoch", "training_step", "compute_loss", "floating_point_ops",
    "_track_num_input_tokens", "_clip_grad_norm", "_get_grad_norm", "_get_learning_rate", "create_optimizer",
    "create_scheduler", "create_optimizer_and_scheduler",
)  # fmt: skip
_EVENTS = "on_pre_optimizer_step", "on_optimizer_step"
_METHODS_IF_ACCUMULATING = "_prepare_inputs", "_prepare_input", "compute_loss_context_manager"


def use_bucket_views_if_safe(trainer: Trainer) -> None:
    """Turn on ``gradient_as_bucket_view``, unless a script's own code handles gradients.

    That code may keep a gradient beyond ``zero_grad()``, and the next backward pass would overwrite it.
    """
    plugin = cast(PluginTrainer, trainer).plugin
    ddp = trainer.accelerator.ddp_handler
    quantizes = type(plugin.handler) is AllReduceHandler and is_quantized(plugin.averaging)
    only_gossips = not plugin.handler.reduces_gradients  # DDP then works only inside a node.
    if ddp is None or not (quantizes or only_gossips):
        return
    # A second train() may have other callbacks, so it decides again from what the script has asked for.
    is_asked_for = vars(trainer).setdefault("_asks_for_bucket_views", ddp.gradient_as_bucket_view)
    ddp.gradient_as_bucket_view = is_asked_for or _has_only_known_code(cast(PluginTrainer, trainer))
    if type(plugin.handler) is AllReduceHandler:
        plugin.handler.adds_bucket_views = ddp.gradient_as_bucket_view and not is_asked_for


def _has_only_known_code(trainer: PluginTrainer) -> bool:
    """Return whether none of the script's code runs between a step's first gradient and ``zero_grad()``."""
    if find_custom_callback(trainer, *_EVENTS) or not _has_library_methods(trainer, _METHODS):
        return False
    if not _has_library_methods(trainer.model, ("zero_grad",)):
        return False
    if trainer.args.gradient_accumulation_steps > 1 and _has_custom_code_between_passes(trainer):
        return False
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    code = [optimizer, getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)]
    code += (trainer.optimizer_cls_and_kwargs or ())[:1]
    code += _list_hooks([optimizer], "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
    code += _list_hooks(trainer.model.modules(), "_backward_hooks", "_backward_pre_hooks")
    code += _list_hooks(trainer.model.parameters(), "_backward_hooks", "_post_accumulate_grad_hooks")
    return all(map(_is_from_library, filter(None, code)))


def _has_custom_code_between_passes(trainer: PluginTrainer) -> bool:
    """Return whether the script's code can see the gradients of a step's earlier micro-batches."""
    if find_custom_callback(trainer, "on_substep_end") or find_custom_layer(trainer.model):
        return True
    return bool(trainer.compute_loss_func) or not _has_library_methods(trainer, _METHODS_IF_ACCUMULATING)


def _has_library_methods(target: object, names: Iterable[str]) -> bool:
    return all(is_method_defined_in(target, name, LIBRARIES) for name in names)


def _list_hooks(owners: Iterable[object], *kinds: str) -> list[object]:
    return [
        hook for owner in owners for kind in kinds for hook in (getattr(owner, kind, None) or {}).values()
    ]


def _is_from_library(code: object) -> bool:
    return code.__module__.startswith(LIBRARIES) if isinstance(code, type) else is_defined_in(code, LIBRARIES)
