"""Keep offloaded residuals on their GPU while the steps need no more memory than earlier ones did.

Whether they fit is decided as for streamed gossip's shared model, from the peak memory of whole steps. They
return to the host's memory before anything that those steps say nothing about.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.allreduce.residuals import wait_for_write_backs
from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.sync.replicas.step_listeners import add_step_listener
from hf_decentral.sync.transport.gpu_cache import PLACEMENT_STEPS, GpuCache


class ResidualCache:
    """Moves one model's residuals between the host and the GPU. Each process decides alone.

    They stay on the host unless :meth:`watch` has been called, and the script calls that model.
    """

    def __init__(self) -> None:
        self._cache = GpuCache()
        self._device = torch.device("cpu")
        self._largest_input = 0  # elements of the tensors that a training pass was given
        # Since the residuals last had to leave.
        self._steps = 0
        self._is_new_step = True

    def watch(self, model: nn.Module, device: torch.device) -> None:
        """Observe the forward passes of a model that trains on a GPU, and the optimizer's steps."""
        if device.type == "cuda":
            self._device = device
            self.reset()
            hook = CopySafeModuleHook(self._before_forward)
            model.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)
            add_step_listener(self)

    def _before_forward(self, model: nn.Module, *inputs: Any) -> None:
        size = sum(x.numel() for x in tree_leaves(inputs) if isinstance(x, Tensor))
        if not torch.is_grad_enabled():
            self.write_back()
        elif size > self._largest_input:
            self._largest_input = size
            self.reset()

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Note a step. Passes alone do not count, since an optimizer allocates its state in its first."""
        self._is_new_step = True

    def place(self, reducers: Iterable[QuantizedReducer]) -> None:
        """Decide every few steps where the residuals stay. Call it after a mean, with no chunk in flight."""
        if not (self._is_new_step and self._largest_input):
            return
        self._steps = self._steps + 1
        self._is_new_step = False
        if self._steps % PLACEMENT_STEPS == 0:
            slots = [slot for reducer in reducers for slot in reducer.list_offloaded_slots()]
            if slots:
                self._cache.fill_if_fits(slots, self._device)

    def write_back(self) -> None:
        """Free the GPU's memory for an evaluation or a save, and for the next few steps."""
        self._cache.write_back()
        self._steps = 0

    def reset(self) -> None:
        """Free it for steps that may need more, so that the room which earlier ones left is no evidence."""
        self.write_back()
        self._cache = GpuCache(partial(wait_for_write_backs, self._device))
