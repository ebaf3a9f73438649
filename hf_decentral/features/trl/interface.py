"""The type of one of TRL's trainers once it is decentralized."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.upstream import TrainerMixin


class TrlTrainer(TrainerMixin):
    """Declares what TRL and ``DecentralizedTrainer`` add to a Trainer. Only for type checkers.

    It is no ``PluginTrainer``, because that type imports the metrics of this package.
    """

    model: nn.Module
    compute_metrics: Any  # a function or None
    plugin: DecentralizedPlugin
    _is_plain_ddp: bool
    _make_desync_detecting_gather: Callable[[str], Gather]

    # Replaced on the instance.
    evaluation_loop: Callable[..., Any]
    _run_epoch: Callable[..., None]
    _finalize_training: Callable[..., Any]

    _metrics: dict[str, dict[str, list[float]]]
    _total_train_tokens: int

    # Only GRPO has these.
    rollout_func: Callable[..., Any] | None
    _calculate_rewards: Callable[..., Tensor]
    _pending_extra_logs: dict[str, list[object]]
    _pending_metrics: dict[str, list[float]]
