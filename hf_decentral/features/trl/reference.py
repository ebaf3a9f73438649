"""Shard TRL's reference model like the trained one: layer by layer, inside each node.

TRL shards it as one unit, so that each GPU gathers all of it. It also leaves the weights of most ranks
unloaded under ``cpu_ram_efficient_loading``.
"""

from __future__ import annotations

import sys
from copy import copy
from functools import partial
from typing import Any, cast

import accelerate.accelerator
from accelerate import Accelerator
from torch import nn

from hf_decentral.plugin.plugin import _PLUGIN
from hf_decentral.utils.patching import Method, temporarily_set_attributes


def shard_reference_by_layer(trainer_class: type) -> None:
    """Wrap the function with which the constructors of a TRL trainer shard their reference model."""
    for kind in trainer_class.__mro__:
        module: Any = sys.modules[kind.__module__] if kind.__module__.startswith("trl.") else None
        original = getattr(module, "prepare_fsdp", None)
        if original is not None and getattr(original, "func", None) is not _prepare_reference:
            module.prepare_fsdp = partial(_prepare_reference, original)


def _prepare_reference(original: Method, model: nn.Module, accelerator: Accelerator) -> Any:
    plugin = getattr(accelerator, _PLUGIN, None)
    if plugin is not None and not plugin.handler.uses_stock_all_reduce:
        from hf_decentral.features.sharded.fsdp import conversion  # FSDP is slow to import

        # A copy of the settings, since a teacher may have other layers than the trained model.
        fsdp = copy(accelerator.state.fsdp_plugin)
        present = {type(layer).__name__ for layer in model.modules()}
        fsdp.transformer_cls_names_to_wrap = sorted(
            present.intersection(fsdp.transformer_cls_names_to_wrap or ())
            or present.intersection(getattr(model, "_no_split_modules", None) or ())
        )
        if conversion.was_fsdp1(accelerator):
            conversion.convert_wrap_policy(fsdp, model)
        with (
            temporarily_set_attributes(accelerator.state, fsdp_plugin=fsdp),
            plugin.backend.send_only_differing_weights(),
            plugin.backend.shard_inside_replica(),  # sync_ref_model needs the mesh of the trained model
        ):
            # Frozen, or Accelerate would keep it in fp32.
            model = accelerate.accelerator.fsdp2_prepare_model(accelerator, model.requires_grad_(False))
        # No backward pass reshards it, and sync_ref_model adds the trained model's shards to it.
        cast(Any, model).set_reshard_after_forward(True)
    return original(model, accelerator)  # which leaves a sharded model as it is
