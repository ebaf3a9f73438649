"""Shorten AccumAdam's local steps and scale up their mean, in streamed gossip on three or more machines.

Each of many machines has a small batch, so full steps take it far from the others, where its gradients say
little about the shared model. Dividing the steps by an *outer learning rate* (DiLoCo's term) keeps the
machines closer, and multiplying their differences by it lets the shared model move as far as before.
Other optimizers keep full steps: on small batches theirs are shorter than AccumAdam's already. So do 16-bit
weights, in which shorter steps would round away.

A run begins with full steps. Its first gradients point the same way on all machines, so shorter steps would
only delay that progress until the messages have arrived. Whenever the outer learning rate changes, a machine
rescales the steps that it has not sent, so that they still move the shared model as far.

Messages carry their outer learning rate, so machines need not agree. One resets it to 1 for good if:

- Its script writes weights. The outer learning rate must only multiply what the optimizer has added.
- A period changes the weights by much of their size, as early in pre-training. Extrapolating is poor then.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.replicas.deferred import AveragingOptimizer, is_averaging_optimizer
from hf_decentral.sync.replicas.parameters import get_params, get_script_optimizer
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.combine import HALF_DTYPES
from hf_decentral.utils.log import print_notice_once

# Exact in bfloat16. Where machines converge within a period, the shared model overshoots by OUTER_LR - 1.
# A larger factor raised the loss, and so did an outer momentum, or this factor on two machines.
OUTER_LR = 1.5
# This lies between our fine-tuning and our pre-training; no run near it was measured.
_MAX_CHANGE = 0.1  # of the matrices' norm in a period
_CHECK_EVERY = 16  # steps; a check makes the host wait for the GPU
_WARM_UP_PERIODS = 2  # of unscaled steps, at the start of a run
_PAUSE_PERIODS = 6  # of unscaled steps, in which the shared model catches up with loaded weights


class OuterStep:
    """Decides the outer learning rate, the factor on a machine's differences from the shared model.

    It divides the optimizer's learning rate by the same factor.
    """

    def __init__(self, optimizer: Optimizer, transport: Transport, has_owners: bool) -> None:
        self._optimizer = get_script_optimizer(optimizer)
        self._transport = transport
        has_half = any(p.requires_grad and p.dtype in HALF_DTYPES for p in get_params(self._optimizer))
        self._scaled_optimizer: AveragingOptimizer | None = None  # None means that all steps stay unscaled.
        # A subclass of AccumAdam with a custom step does not count, since it may move the weights further.
        if has_owners and not has_half and is_averaging_optimizer(self._optimizer):
            self._scaled_optimizer = self._optimizer
        self._paused_until = 0  # the outer learning rate is 1 up to this step
        self._periods = 0.0  # since the shared model was created

    def restart(self) -> None:
        """Reset the pause in scaling and the count of periods, since gossip has a new shared model."""
        self._paused_until = 0
        self._periods = 0.0

    def get_outer_lr(self, step: int) -> float:
        """Return the factor on this machine's differences from the shared model after step ``step``."""
        is_warmed_up = round(self._periods, 6) > _WARM_UP_PERIODS  # a sum of fractions has rounding errors
        if self._scaled_optimizer is not None and is_warmed_up and step > self._paused_until:
            return OUTER_LR
        return 1.0

    def before_update(self, model: SharedModel | None, step: int, period: int) -> float:
        """Divide the learning rate of the optimizer's next update by the outer learning rate.

        Every few steps it checks whether to stop scaling the steps, which is collective inside the node.

        Returns:
            The previous outer learning rate divided by the new one.
        """
        fit_warmup = getattr(self._optimizer, "_end_warmup_if_stream_period_is_long", None)
        if fit_warmup is not None:
            fit_warmup(period, step)
        if self._scaled_optimizer is None:
            return 1.0
        previous = self.get_outer_lr(step)
        self._periods += 1 / period
        is_check_due = (step + 1) % _CHECK_EVERY == 0
        reason = self._find_reason_to_stop_scaling(model) if is_check_due else ""
        if reason:
            self._paused_until = sys.maxsize
            if dist.is_initialized() and dist.get_rank() == 0:
                print_notice_once(f"streamed gossip sets its outer learning rate to 1, since {reason}")
        outer_lr = self.get_outer_lr(step + 1)
        self._scaled_optimizer.set_gossip_lr_factor(1 / outer_lr)
        return previous / outer_lr

    def after_update(self) -> None:
        """Remove the learning rate's factor, since streamed gossip may end before the next step."""
        if self._scaled_optimizer is not None:
            self._scaled_optimizer.set_gossip_lr_factor(1.0)

    def _find_reason_to_stop_scaling(self, model: SharedModel | None) -> str:
        local = 0, 0.0, 0.0
        # Once scaling has ended there is nothing to measure, but the node's other processes may gather.
        if model is not None and self._paused_until != sys.maxsize:
            squared_change = float(model.progress) / self._periods
            local = len(model.edits.list_edited()), squared_change, model.measure_squared_size()
        edited, change, size = map(sum, zip(*self._transport.gather_in_shard_group(local), strict=True))
        if edited:
            return "the script writes weights"
        return "the weights change quickly" if change > _MAX_CHANGE**2 * size else ""

    def state_dict(self, model: SharedModel) -> dict[str, Any]:
        """Return the pause in scaling, the count of periods, and norms that identify the local weights."""
        if self._scaled_optimizer is None:
            return {}
        norms = model.edits.copy_norms()
        return {"paused_until": self._paused_until, "periods": self._periods, "norms": norms}

    def load_state_dict(self, state: Mapping[str, Any], model: SharedModel, step: int, period: int) -> None:
        """Restore the state, and pause the scaling of steps if the weights are not those saved with it.

        Collective inside the node.
        """
        if self._scaled_optimizer is None:
            return
        model.edits.record_weights()
        until = state.get("paused_until", 0)
        if not model.edits.has_norms(state.get("norms")):
            until = max(until, step + _PAUSE_PERIODS * period)
        self._paused_until = max(self._transport.gather_in_shard_group(until))
        self._periods = state.get("periods", step / period)
