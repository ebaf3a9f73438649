"""The type of a decentralized Trainer, for the modules that its class imports."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.consensus import WorkerMetrics
from hf_decentral.trainer.label_count import LossFactor
from hf_decentral.trainer.upstream import TrainerMixin

if TYPE_CHECKING:
    from hf_decentral.features.trl.metrics import DeferredMetrics


class PluginTrainer(TrainerMixin):
    """Declares what ``DecentralizedTrainer`` adds to a Trainer. Only for type checkers."""

    model: nn.Module
    optimizer: Optimizer
    lr_scheduler: LRScheduler  # type: ignore[assignment]  # transformers declares only LambdaLR
    gossips: bool
    plugin: DecentralizedPlugin
    _is_plain_ddp: bool
    _use_averaged_weights: Callable[[str], AbstractContextManager[None]]
    _save_stock_checkpoint: Callable[..., None]
    _deferred_metrics: DeferredMetrics | None
    _report_global_batch: Callable[[Any], None]
    _worker_metrics: WorkerMetrics
    _loss_factor: LossFactor
    _make_desync_detecting_gather: Callable[[str], Gather]
