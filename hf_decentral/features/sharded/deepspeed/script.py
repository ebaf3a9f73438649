"""Keep an unmodified script's ZeRO inside each node, and give it the optimizer that ``--optim`` names."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch.distributed as dist
from accelerate.utils import parse_flag_from_env
from accelerate.utils.deepspeed import DummyOptim
from torch.optim import Adam, AdamW, Optimizer

from hf_decentral.features.sharded.backends import (
    choose_zero_groups,
    find_zero_groups,
    keep_optimizer_under_deepspeed,
)
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend_choice import find_deepspeed_plugin
from hf_decentral.utils.patching import Method, temporarily_set_attributes


class EarlyZeroGroups:
    """Chooses ZeRO's groups before the model loads, unless training arguments have done so.

    Under ``method=auto`` it loads as in the stock job, since that choice needs its size.
    """

    def __init__(
        self, resolve_settings: Callable[[], Settings], has_training_args: Callable[[], bool]
    ) -> None:
        self._resolve_settings = resolve_settings
        self._has_training_args = has_training_args
        self._has_partitioned = False

    def choose_for_accelerator(self) -> None:
        """Choose ZeRO's groups at once, since a loop loads its model before the plugin is attached."""
        if not (self._has_training_args() or self._resolve_settings().chooses_method):
            choose_zero_groups(find_deepspeed_plugin(), self._resolve_settings())

    def run_zero_init(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Choose ZeRO's groups if a model loads before any arguments or Accelerator exist, as in Axolotl."""
        is_early = not (self._has_partitioned or self._has_training_args() or find_deepspeed_plugin())
        self._has_partitioned = True
        config = kwargs.get("config_dict_or_path")
        # A script that uses DeepSpeed without Accelerate gets no plugin, so its nodes would never average.
        is_ours = is_early and parse_flag_from_env("ACCELERATE_USE_DEEPSPEED")
        if is_ours and isinstance(config, dict) and not self._resolve_settings().chooses_method:
            import deepspeed

            from hf_decentral.features.sharded.deepspeed.nodes import choose_groups

            if not dist.is_initialized():
                deepspeed.init_distributed()  # zero.Init would do this too, but the groups need it first.
            choose_groups(config, self._resolve_settings())
            original = deepspeed.zero.Init.__init__  # choose_groups() has wrapped this method.
        original(*args, **kwargs)


def keep_accumadam(
    items: tuple[Any, ...], convert: Callable[[Optimizer], None]
) -> AbstractContextManager[None]:
    """Return a context for preparing these objects, in which DeepSpeed does not replace AccumAdam."""
    for item in items:
        is_built_by_zero = isinstance(item, DummyOptim) and find_zero_groups()
        if is_built_by_zero and _has_adam_section(find_deepspeed_plugin().deepspeed_config):
            import deepspeed

            build = partial(_initialize_with_accumadam, deepspeed.initialize, convert)
            return temporarily_set_attributes(deepspeed, initialize=build)
        if isinstance(item, Optimizer | DummyOptim):
            keep_optimizer_under_deepspeed("accumadam", isinstance(item, Optimizer))
    return nullcontext()


def follow_config_optimizer(args: Any, accumadam: str, script_optim: Any) -> None:
    """If a Trainer's DeepSpeed config names an optimizer, ask for AccumAdam only if that is Adam or AdamW."""
    config = args.deepspeed_plugin.deepspeed_config
    if "optimizer" in config:
        args.optim = accumadam if _has_adam_section(config) else script_optim


def _has_adam_section(config: dict[str, Any]) -> bool:
    """Return whether a DeepSpeed config has Adam or AdamW as its optimizer."""
    return str(config.get("optimizer", {}).get("type")).lower() in ("adam", "adamw")


def _initialize_with_accumadam(
    initialize: Callable[..., Any], convert: Callable[[Optimizer], None], **kwargs: Any
) -> Any:
    """Call ``deepspeed.initialize`` with AccumAdam in place of the Adam that it would build from its config.

    Only at this call has Accelerate filled in the config's "auto" values from a ``DummyOptim``.
    """
    config = kwargs["config_params"] | {"zero_allow_untested_optimizer": True}
    config["zero_force_ds_cpu_optimizer"] = False
    section = config.pop("optimizer")
    given = section.get("params", {})
    values = {} if given.get("torch_adam") else {"weight_decay": 0.0}  # the default of DeepSpeed's kernels
    values |= {name: given[name] for name in given.keys() & {"lr", "betas", "eps", "weight_decay", "amsgrad"}}
    kind: Any = AdamW if section["type"].lower() == "adamw" or given.get("adam_w_mode", True) else Adam
    optimizer = kind(kwargs.pop("model_parameters") or kwargs["model"].parameters(), **values)
    convert(optimizer)
    return initialize(**kwargs | {"config_params": config, "optimizer": optimizer})
