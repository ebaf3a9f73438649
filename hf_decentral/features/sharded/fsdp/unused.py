"""Let the processes of a sharded model use different parameters in a backward pass.

FSDP2 sends only the gradients that exist, without their names, so it would add those of different parameters.
Here it sends zeros for the others. Those that the stock job would not have are then dropped, since an
optimizer applies momentum and weight decay to a gradient of zero.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from hf_decentral.features.sharded.fsdp.conversion import was_fsdp1
from hf_decentral.features.sharded.fsdp.usage_check import (
    check_same_parameters,
    list_fsdp_groups,
    list_gathered_parameters,
)
from hf_decentral.plugin.backend import INSIDE
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.listeners import add_backward_listener, find_parameters_in_graph
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.interception import leave_collectives_to_torch
from hf_decentral.utils.patching import temporarily_set_attributes
from hf_decentral.utils.wrappers import unwrap_compiled


class UnusedParameters:
    """Takes part in each backward pass of an Accelerator's sharded models."""

    _handler = CurrentHandler()

    def __init__(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        self._accelerator = accelerator
        self._handler = handler
        self._was_fsdp1 = was_fsdp1(accelerator)
        self._node = accelerator.torch_device_mesh[INSIDE].get_group()
        # FSDP2's parameters that began this step without a gradient, and whether this process has used them.
        self._is_used: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
        add_backward_listener(self)

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Return the context of one pass. Collective if the pass reaches a model."""
        with ExitStack() as stack:
            for model in self._accelerator._models:
                groups = list_fsdp_groups(model)  # without those for which the script has asked for zeros
                ends_step = all(group.reduce_grads and group.all_reduce_grads for group in groups)
                if hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
                    stack.enter_context(self._send_zeros(model, groups, ends_step))
                elif all(group.reduce_grads for group in groups):
                    self._check_usage(model, losses, ends_step)
            yield

    def _check_usage(self, model: nn.Module, losses: Sequence[Tensor], ends_step: bool) -> None:
        reached = find_parameters_in_graph(losses)
        if names := [name for name, param in list_gathered_parameters([model]) if param in reached]:
            spans_nodes = ends_step and self._handler.reduces_gradients
            gather = self._handler.gather if spans_nodes else partial(messages.gather, group=self._node)
            check_same_parameters(names, gather, "install torch 2.13 or newer")

    @contextmanager
    def _send_zeros(self, model: nn.Module, groups: list[Any], ends_step: bool) -> Iterator[None]:
        params = [param for group in groups for param in group.fsdp_params]
        for param in params:
            if param.sharded_param.grad is None:
                self._is_used.setdefault(param, False)
        used: set[Any] = set()
        roots = [group for group in groups if group.modules[0] in (model, unwrap_compiled(model))]
        with ExitStack() as stack:
            for param in params:
                if param in self._is_used and param.sharded_param.requires_grad:
                    stack.enter_context(param.sharded_param.register_hook(partial(self._record_use, param)))
            for group in groups:
                # A layer that ran twice is reduced twice, first without gradients. Zeros would cost time.
                is_repeated = len(group._post_forward_indices) > 1 and group not in roots
                _watch_group(
                    stack, group, used, awaits_gradient=is_repeated and self._handler.reduces_gradients
                )
            yield
        # FSDP1 gives a gradient to all parameters of a unit. PEFT makes each trained layer a unit.
        if used and self._was_fsdp1 and not hasattr(model, "peft_config"):
            for group in groups:
                if group in roots or used.intersection(group.fsdp_params):
                    used.update(group.fsdp_params)
        self._is_used.update({param: True for param in used if param in self._is_used})
        if ends_step:
            self._drop_zeros([p for p in params if p in self._is_used and p.sharded_param.grad is not None])

    def _record_use(self, param: Any, gradient: Tensor) -> None:
        """Keep a gradient that reaches a shard without FSDP2, as that of a penalty on the weights does."""
        self._is_used[param] = True

    def _drop_zeros(self, params: list[Any]) -> None:
        """Remove the gradient of each of these parameters that no process has used. Collective."""
        if not params:
            return
        local = [self._is_used.pop(param) for param in params]
        users = torch.tensor(local, dtype=torch.int32).to(params[0].device, non_blocking=True)
        group = None if self._handler.reduces_gradients else self._node
        with self._handler.translate_errors(), leave_collectives_to_torch():
            work = dist.all_reduce(users, group=group, async_op=True)
            if all(local):  # so most jobs wait neither for the GPU nor for the link
                return
            work.wait()
        for param, count in zip(params, users.tolist(), strict=True):
            if not count:
                param.sharded_param.grad = None


def _watch_group(stack: ExitStack, group: Any, used: set[Any], awaits_gradient: bool) -> None:
    """Have a group send zeros until ``stack`` closes, and add each parameter with a gradient to ``used``."""
    # A script that postpones the reduction itself may hold sums in another dtype than FSDP2's zeros.
    can_send = all(param.unsharded_accumulated_grad is None for param in group.fsdp_params)
    sends = can_send and not awaits_gradient
    stack.enter_context(temporarily_set_attributes(group, reduce_scatter_unused_params=sends))

    def record(param: Any, _: Tensor) -> None:
        group.reduce_scatter_unused_params = can_send
        used.add(param)

    for param in group.fsdp_params:
        if (full := getattr(param, "_unsharded_param", None)) is not None and full.requires_grad:
            stack.enter_context(full.register_post_accumulate_grad_hook(partial(record, param)))
