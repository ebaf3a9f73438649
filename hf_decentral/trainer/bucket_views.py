"""Let a Trainer's gradients be views of DDP's buckets, which frees GPU memory for quantizing them."""

from __future__ import annotations

from typing import Any

from hf_decentral.balance.heads import is_method_defined_in
from hf_decentral.codecs.formats import is_quantized
from hf_decentral.handlers.all_reduce import AllReduceHandler

_KNOWN_PACKAGES = ("torch.", "accelerate.", "transformers.", "trl.", "hf_decentral.")
_METHODS = "training_step", "compute_loss", "create_optimizer"
_EVENTS = "on_pre_optimizer_step", "on_optimizer_step"  # those in which a callback sees averaged gradients


def use_bucket_views_if_safe(trainer: Any) -> None:
    """Turn on ``gradient_as_bucket_view``, unless a script's own code handles gradients.

    That code may keep a gradient beyond ``zero_grad()``, and the next backward pass would overwrite it.
    """
    plugin, ddp = trainer.plugin, trainer.accelerator.ddp_handler
    if ddp is None or type(plugin.handler) is not AllReduceHandler or not is_quantized(plugin.averaging):
        return
    # A second train() may have other callbacks, so it decides again from what the script has asked for.
    is_asked_for = vars(trainer).setdefault("_asks_for_bucket_views", ddp.gradient_as_bucket_view)
    ddp.gradient_as_bucket_view = is_asked_for or _has_only_known_code(trainer)


def _has_only_known_code(trainer: Any) -> bool:
    if not all(is_method_defined_in(trainer, name, _KNOWN_PACKAGES) for name in _METHODS):
        return False
    code = [getattr(own, event, None) for own in trainer.callback_handler.callbacks for event in _EVENTS]
    code += [getattr(trainer.optimizer, "optimizer", trainer.optimizer)]
    code += (trainer.optimizer_cls_and_kwargs or ())[:1]
    return all(str(getattr(x, "__module__", "")).startswith(_KNOWN_PACKAGES) for x in filter(None, code))
