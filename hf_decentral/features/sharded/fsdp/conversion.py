"""Turn Accelerate's settings for FSDP1 into those for FSDP2, whose shards are whole rows of each weight."""

from __future__ import annotations

from typing import Any

from accelerate import Accelerator
from accelerate.utils import get_fsdp2_grad_scaler
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, ShardingStrategy, StateDictType
from torch.distributed.fsdp.wrap import transformer_auto_wrap_policy

from hf_decentral.utils.log import print_notice_once, warn_once

_CONVERTED = "_hf_decentral_was_fsdp1"
_RESHARDING = (None, ShardingStrategy.FULL_SHARD, ShardingStrategy.HYBRID_SHARD)


def convert_to_fsdp2(accelerator: Accelerator) -> None:
    """Change an Accelerator's FSDP1 settings, and its gradient scaler, to those of FSDP2."""
    fsdp = accelerator.state.fsdp_plugin
    setattr(fsdp, _CONVERTED, fsdp.use_orig_params)  # a script's later Accelerators share this object
    fsdp.fsdp_version = 2
    # Either may hold the strategy, and the other then has its default.
    strategies = fsdp.sharding_strategy, fsdp.reshard_after_forward
    fsdp.reshard_after_forward = all(strategy in _RESHARDING for strategy in strategies)
    # FSDP2 sends the first process's weights to the others only with this setting.
    fsdp.cpu_ram_efficient_loading = bool(fsdp.cpu_ram_efficient_loading or fsdp.sync_module_states)
    fsdp.sharding_strategy = fsdp.sync_module_states = fsdp.use_orig_params = None
    fsdp.forward_prefetch = fsdp.backward_prefetch = None
    fsdp.cpu_offload = bool(fsdp.cpu_offload.offload_params)
    fsdp.set_cpu_offload()
    if (policy := fsdp.mixed_precision_policy) is not None:
        fsdp.mixed_precision_policy = MixedPrecisionPolicy(policy.param_dtype, policy.reduce_dtype)
    if fsdp.state_dict_type == StateDictType.LOCAL_STATE_DICT:
        fsdp.state_dict_config = fsdp.optim_state_dict_config = None
        fsdp.set_state_dict_type(StateDictType.SHARDED_STATE_DICT)
    if accelerator.scaler is not None:  # FSDP1's asks all nodes for overflows
        options = accelerator.scaler_handler.to_kwargs() if accelerator.scaler_handler else {}
        accelerator.scaler = get_fsdp2_grad_scaler(device=accelerator.device.type, **options)
    if accelerator.is_main_process:
        print_notice_once(
            "This job's FSDP1 settings are run by FSDP2, which shards the model inside each node."
        )


def was_fsdp1(accelerator: Accelerator) -> bool:
    """Return whether an Accelerator's job was written for FSDP1."""
    return hasattr(accelerator.state.fsdp_plugin, _CONVERTED)


def merges_groups(accelerator: Accelerator) -> bool:
    """Return whether stock FSDP1 would flatten all parameters into the optimizer's first group."""
    return not getattr(accelerator.state.fsdp_plugin, _CONVERTED, True)


def convert_wrap_policy(fsdp: Any, model: nn.Module) -> None:
    """Turn FSDP1's wrap policy into the names of a model's layers.

    For FSDP2, Accelerate ignores a policy's arguments and any custom policy, such as PEFT's, so a GPU would
    gather the whole model. Its policy by size takes lists of layers, which FSDP2 refuses. It cannot
    checkpoint activations without a policy.
    """
    policy = fsdp.auto_wrap_policy
    if (policy is None and not fsdp.activation_checkpointing) or policy is transformer_auto_wrap_policy:
        return
    present = {type(module).__name__ for module in model.modules()}
    names = present & {
        kind.__name__ for kind in getattr(policy, "keywords", {}).get("transformer_layer_cls", ())
    }
    if not names:
        declared = (
            *(fsdp.transformer_cls_names_to_wrap or ()),
            *(getattr(model, "_no_split_modules", None) or ()),
        )
        names = present.intersection(declared) or _list_repeated_layers(model)
        units = f"one {' or '.join(sorted(names))} at a time" if names else "the whole model at once"
        warn_once(
            f"FSDP2 cannot follow this job's wrap policy, so a GPU gathers {units}. To choose layers, set "
            "fsdp_auto_wrap_policy to TRANSFORMER_BASED_WRAP, with fsdp_transformer_layer_cls_to_wrap."
        )
    fsdp.auto_wrap_policy = transformer_auto_wrap_policy
    fsdp.transformer_cls_names_to_wrap = sorted(names)


def _list_repeated_layers(model: nn.Module) -> set[str]:
    stacks = (module for module in model.modules() if isinstance(module, nn.ModuleList | nn.Sequential))
    layers = (layer for stack in stacks for layer in stack if list(layer.parameters()))
    return {type(layer).__name__ for layer in layers if not isinstance(layer, nn.ModuleList | nn.ModuleDict)}
