"""Apply ``--optim accumadam`` to the optimizer that an Accelerate loop has built."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from types import MethodType
from typing import Any

from torch.optim import Adam, AdamW, Optimizer

from hf_decentral.job.checkpoint.switch import Method, Switch
from hf_decentral.job.config.settings import Settings
from hf_decentral.optimizers import choose_horizon, conversion, describe_rule, describe_window
from hf_decentral.optimizers.accum_adam import AccumAdam, AccumAdamW, warn_if_checkpoint_overrides_settings
from hf_decentral.utils.log import warn_once

_UNSUPPORTED = ("amsgrad", "maximize", "capturable", "differentiable")


def convert_to_accumadam(
    optimizer: Optimizer,
    settings: Settings,
    workers: int | Callable[[], int] = 1,
    count_gossiping: Callable[[], int] = lambda: 1,
) -> None:
    """Convert Adam to AccumAdam, or AdamW to AccumAdamW, and log it; warn about any other optimizer.

    The conversion is in place, because the script and its scheduler hold references to the optimizer.
    Learning rates, betas and weight decay are kept, and by default the betas still count steps.
    ``workers`` is the number of workers, or a function that returns it when a state is loaded.
    ``count_gossiping`` returns the number of workers that the default window follows.
    """
    name = type(optimizer).__name__
    groups = optimizer.param_groups
    if isinstance(optimizer, AccumAdam):
        return
    options = [option for option in _UNSUPPORTED if any(group.get(option) for group in groups)]
    if "step" in vars(optimizer) and not hasattr(optimizer.step, "_wrapped_by_lr_sched"):
        options.append("a replaced step()")
    if type(optimizer) not in (Adam, AdamW) or options:
        given = " with ".join([name, *options[:1]])
        warn_once(f"--optim has no effect on the script's {given}: only Adam and AdamW are converted.")
        return
    decoupled = isinstance(optimizer, AdamW) or optimizer.defaults.get("decoupled_weight_decay")
    loaded = optimizer.state_dict()
    optimizer.__class__ = AccumAdamW if decoupled else AccumAdam
    optimizer._patch_step_function()  # torch adds the step hooks to a class when it is first constructed
    vars(optimizer).pop("_step_supports_amp_scaling", None)  # of fused=True
    horizon = choose_horizon(0, settings.is_accum_set_by_user)  # a loop declares no length
    window = settings.choose_accum_and_horizon(horizon, count_gossiping())
    optimizer.defaults.update(window, fused=None)
    for group in groups:
        group.update(window, fused=None)
    optimizer.register_load_state_dict_pre_hook(
        partial(_convert_adam_state, settings.topology, workers if callable(workers) else lambda: workers)
    )
    optimizer.register_load_state_dict_post_hook(_warn_of_loaded_window)
    if loaded["state"]:  # the script has resumed before prepare()
        optimizer.load_state_dict(loaded)
    if "step" in vars(optimizer):
        _rebind_scheduler_step_wrapper(optimizer)
    first = optimizer.param_groups[0]
    warn_once(
        f"The script's {name} trains as {type(optimizer).__name__} ({describe_window(first)}), with its own "
        f"hyperparameters; {describe_rule(first)}."
    )


def _convert_adam_state(
    topology: str, count_workers: Callable[[], int], optimizer: Optimizer, state: dict[str, Any]
) -> dict[str, Any]:
    """Convert Adam's state if the script loads it by itself, and not with ``load_state``."""
    if not conversion.changes_kind(state, optimizer.param_groups):
        return state
    return Switch(Method(), Method(topology, count_workers())).convert(optimizer, state)


def _warn_of_loaded_window(optimizer: Optimizer) -> None:
    for group in optimizer.param_groups:
        warn_if_checkpoint_overrides_settings(optimizer.defaults, group)


def _rebind_scheduler_step_wrapper(optimizer: Optimizer) -> None:
    """Make the LR scheduler's wrapper of ``optimizer.step`` call the converted class's ``step`` instead of
    Adam's.
    """
    step: Callable[..., Any] = type(optimizer).step

    @wraps(step)
    def noted(self: Any, *args: Any, **kwargs: Any) -> Any:
        self._opt_called = True
        return step(self, *args, **kwargs)

    vars(noted)["_wrapped_by_lr_sched"] = True
    vars(optimizer)["step"] = MethodType(noted, optimizer)
