"""Shorten AccumAdam's local steps and lengthen the machines' mean, when three or more of them stream.

Each of many machines has a small batch, so whole steps take it far from the others, where its gradients say
little about the shared model. Dividing the steps by a *gain* keeps the machines closer, and multiplying their
differences by it lets the shared model move as far as before. DiLoCo calls it the outer learning rate.
Other optimizers keep whole steps: on small batches theirs are shorter than AccumAdam's already. So do 16-bit
weights, in which shorter steps would round away.

A machine returns to whole steps for good in two cases. Messages carry their gain, so machines need not agree.

- Its script writes weights. The gain must only multiply what the optimizer has added.
- A period changes the weights by much of their size, as early in pre-training. Extrapolating is poor then.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from hf_decentral.sync.gossip.shared_model import SharedModel
from hf_decentral.sync.replicas.deferred import APPLIES_AVERAGES, RATE_FACTOR
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.combine import HALF_DTYPES
from hf_decentral.utils.log import print_notice_once

# Exact in bfloat16. Where the machines converge within a period, the shared model overshoots by GAIN - 1.
GAIN = 1.5
_MAX_CHANGE = 0.1  # of the matrices' norm in a period; benchmarks/RESULTS.md has runs on both sides
_CHECK_EVERY = 16  # steps; a check makes the host wait for the GPU
_PAUSE_PERIODS = 6  # after which the shared model has followed other weights


class OuterStep:
    """Decides the gain on one optimizer's differences, and divides its learning rate by it."""

    def __init__(self, optimizer: Optimizer, transport: Transport, has_owners: bool) -> None:
        self._optimizer: Optimizer = getattr(optimizer, "flat_optimizer", optimizer)
        self._transport = transport
        # A subclass with a custom step may move the weights in further ways.
        is_accumadam = getattr(type(self._optimizer).step, APPLIES_AVERAGES, False)
        has_half = any(p.requires_grad and p.dtype in HALF_DTYPES for p in get_params(self._optimizer))
        self._applies = has_owners and is_accumadam and not has_half
        self._paused_until = 0  # the step from which there is a gain
        self._periods = 0.0  # in which the shared model has made its progress

    def restart(self) -> None:
        """Forget the past, since the stream starts from a new shared model."""
        self._paused_until, self._periods = 0, 0.0

    def get_gain(self, step: int) -> float:
        """Return the factor on this machine's differences once so many steps are taken."""
        return GAIN if self._applies and step >= self._paused_until else 1.0

    def before_update(self, model: SharedModel | None, step: int, period: int) -> None:
        """Give the optimizer the factor for its next update. Collective inside the node at some steps."""
        if not self._applies:
            return
        self._periods += 1 / period
        if (step + 1) % _CHECK_EVERY == 0 and (reason := self._find_reason_for_whole_steps(model)):
            self._paused_until = sys.maxsize
            if dist.is_initialized() and dist.get_rank() == 0:
                print_notice_once(f"streamed gossip takes whole local steps without a gain, since {reason}")
        vars(self._optimizer)[RATE_FACTOR] = 1 / self.get_gain(step)

    def after_update(self) -> None:
        """Remove the factor, since the optimizer may leave the stream before its next step."""
        vars(self._optimizer).pop(RATE_FACTOR, None)

    def _find_reason_for_whole_steps(self, model: SharedModel | None) -> str:
        local = 0, 0.0, 0.0
        if model is not None:
            squared_change = float(model.progress) / self._periods
            local = len(model.edits.list_edited()), squared_change, model.measure_squared_size()
        edited, change, size = map(sum, zip(*self._transport.gather_in_shard_group(local), strict=True))
        if edited:
            return "the script writes weights"
        return "the weights change quickly" if change > _MAX_CHANGE**2 * size else ""

    def state_dict(self, model: SharedModel) -> dict[str, Any]:
        """Return what decides the gain, and the norms of the local weights that this state belongs to."""
        if not self._applies:
            return {}
        norms = model.edits.copy_norms()
        return {"paused_until": self._paused_until, "periods": self._periods, "norms": norms}

    def load_state_dict(self, state: Mapping[str, Any], model: SharedModel, step: int, period: int) -> None:
        """Restore a state. Pause the gain if the weights are not those saved. Collective inside the node."""
        if not self._applies:
            return
        model.edits.record_weights()
        until = state.get("paused_until", 0)
        if not model.edits.has_norms(state.get("norms")):
            until = max(until, step + _PAUSE_PERIODS * period)
        self._paused_until = max(self._transport.gather_in_shard_group(until))
        self._periods = state.get("periods", step / period)
