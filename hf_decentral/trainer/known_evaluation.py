"""Tell from a Trainer's classes and arguments when and where its evaluation batches may be computed."""

from __future__ import annotations

from enum import IntEnum

import torch
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from torch import Tensor, nn

from hf_decentral.balance.heads import STOCK, is_defined_in, is_method_defined_in
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.workers.checksums import list_plain_tensors

_LABEL_METHODS = ("prediction_step", "_prepare_inputs", "_get_num_items_in_batch")
_LIBRARIES = (*STOCK, "torch.", "accelerate.", "peft.", "trl.", "bitsandbytes.")
_SAMPLED = 16


class Freedom(IntEnum):
    """How far an evaluation may depart from the stock order; each level includes those before."""

    NONE = 0
    AHEAD = 1  # workers compute their own batches early, in the same order, so that collectives still match
    ANYWHERE = 2  # a batch's result depends only on its inputs and the weights


def keeps_labels(trainer: PluginTrainer) -> bool:
    """Return whether ``prediction_step`` works on the labels as the loader yields them."""
    return all(is_method_defined_in(trainer, name, ("trl.",)) for name in _LABEL_METHODS)


def find_freedom(trainer: PluginTrainer, loader: object, is_local_trl: bool) -> Freedom:
    """Return what is safe on this worker; ``is_local_trl`` says that TRL's methods call no collective."""
    if not isinstance(loader, DataLoaderShard | DataLoaderDispatcher) or trainer.args.eval_use_gather_object:
        return Freedom.NONE
    known = ("trl.",) if is_local_trl else ()
    is_stock = all(is_method_defined_in(trainer, name, known) for name in (*_LABEL_METHODS, "compute_loss"))
    if is_stock and trainer.compute_loss_func is None and _has_known_layers(_join_models(trainer)):
        # The script's function may keep state or call a collective, so it gets only its worker's batches.
        is_pinned = trainer.preprocess_logits_for_metrics is not None or _has_special_generation(trainer)
        return Freedom.AHEAD if is_pinned else Freedom.ANYWHERE
    # Unknown code may leave something behind in each step, for the script to read right after it.
    callbacks = trainer.callback_handler.callbacks
    is_watched = not all(is_method_defined_in(callback, "on_prediction_step", ()) for callback in callbacks)
    return Freedom.NONE if is_watched or trainer.args.batch_eval_metrics else Freedom.AHEAD


def _join_models(trainer: PluginTrainer) -> nn.Module:
    models = trainer.model, getattr(trainer, "ref_model", None)
    return nn.ModuleList(model for model in models if isinstance(model, nn.Module))


def _has_known_layers(model: nn.Module) -> bool:
    return all(
        is_defined_in(function, _LIBRARIES)
        for layer in model.modules()
        for function in (layer.forward, *layer._forward_hooks.values(), *layer._forward_pre_hooks.values())
    )


def _has_special_generation(trainer: PluginTrainer) -> bool:
    """Return whether ``generate()`` samples, waits for other workers, or is given the script's objects."""
    if not getattr(trainer.args, "predict_with_generate", False):
        return False
    given = getattr(trainer, "_gen_kwargs", {})
    config = getattr(trainer.model, "generation_config", None)
    samples = given.get("do_sample", getattr(config, "do_sample", True))
    is_plain = all(isinstance(value, int | float | str | None) for value in given.values())
    return bool(samples or given.get("synced_gpus") or not is_plain)


def sample_weights(trainer: PluginTrainer) -> Tensor:
    """Return a few sums that tell replicas apart, such as those with an unseeded head before training."""
    model, total = _join_models(trainer), torch.zeros(_SAMPLED, dtype=torch.float64, device="cpu")
    for tensor in (*model.parameters(), *model.buffers()):
        for plain in list_plain_tensors(tensor):
            if plain.is_floating_point() and not plain.is_meta:
                first = plain.flatten()[:_SAMPLED].cpu().double()
                total[: len(first)] += first.clamp(-1e6, 1e6)  # masks hold infinities
    return total
