"""Attach a plugin to a Trainer's Accelerator. A hyperparameter search does so again for each trial."""

from __future__ import annotations

from functools import partial
from typing import Any

from hf_decentral import features
from hf_decentral.plugin.backend_choice import find_deepspeed_plugin
from hf_decentral.plugin.plugin import _PLUGIN
from hf_decentral.trainer import arguments
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.combinations import GOSSIP, make_refusal
from hf_decentral.utils.patching import Method, TrainerLayer, install_wrappers, wraps_method


def attach_plugin(trainer: PluginTrainer) -> None:
    """Create ``trainer.plugin`` from the training arguments, and refuse those that gossip cannot follow."""
    args = trainer.args
    arguments.set_optim_from_settings(args)  # A script may have passed stock TrainingArguments.
    models = [] if trainer.model is None else [trainer.model]  # model_init is called later
    plugin = arguments.make_plugin(args).attach(trainer.accelerator, *models, output_dir=args.output_dir)
    trainer.plugin = plugin
    if plugin.handler.replicas_differ and args.n_gpu > 1:
        raise make_refusal(GOSSIP, "DataParallel", f"DataParallel would use {args.n_gpu} GPUs")

    plugin.handler.state.has_trainer = True
    if args.auto_find_batch_size or args.n_gpu > 1:
        plugin.handler.state.gossip_obstacle = "DataParallel" if args.n_gpu > 1 else "auto_find_batch_size"
    if arguments.is_our_optimizer(args.optim) and find_deepspeed_plugin():
        features.keep_optimizer_under_deepspeed(args.optim)
    arguments.warn_of_all_reduce_or_fsdp_fallback(plugin, args)

    if plugin.handler.replicas_differ and plugin.workers > 1 and args.auto_find_batch_size:
        given = "auto_find_batch_size=True was given to several workers that gossip"
        raise make_refusal(GOSSIP, "--auto_find_batch_size", given)


def install_plugin_fallback(trainer: PluginTrainer) -> None:
    """Attach the plugin even if a subclass or a patch creates the Accelerator without calling our method."""
    install_wrappers(trainer, partial(_attach_plugin_if_skipped, trainer))


@wraps_method(TrainerLayer.PLUGIN, "create_accelerator_and_postprocess")
def _attach_plugin_if_skipped(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    if not hasattr(trainer.accelerator, _PLUGIN):
        attach_plugin(trainer)
    return result
