"""Run the gossip step from torch's optimizer and module hooks."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import ParameterError
from hf_decentral.rounds import Order
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.deferral import AverageDeferral, plan_allows_deferral
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.replicas.deferred import is_averaging_optimizer
from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.sync.replicas.parameters import all_finite, drop_gradients, get_gradients, unscale_gradients
from hf_decentral.sync.replicas.steps import find_optimizer_step_frame, is_called_from, is_dummy_step
from hf_decentral.topology.base import group_by_host

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

logger = logging.getLogger(__name__)


_SCALING = "_step_supports_amp_scaling"  # GradScaler reads this attribute of an optimizer


class GossipHooks:
    """The optimizer and module hooks that run gossip around each ``optimizer.step()`` and, with
    ``order="cta"`` (combine, then adapt), before each forward pass.

    torch.compile must not trace the hooks: they wait for other processes, and change with every step.

    Args:
        gossip: the handle that the hooks call.
        model: the model, if it was given.
        guard: whether to skip the optimizer's update if a gradient is not finite. None checks on the CPU
            only, since on an accelerator the check makes the host wait for the gradients.
    """

    def __init__(self, gossip: Gossip, model: nn.Module | None, guard: bool | None) -> None:
        self._gossip = gossip
        self._guard = guard
        self._outermost: FrameType | None = None
        optimizer = self._optimizer = gossip.optimizer
        # Move it to the front, so that hooks registered earlier see unscaled gradients too.
        first = optimizer.register_step_pre_hook(self._unscale_gradients)
        optimizer._optimizer_step_pre_hooks.move_to_end(first.id, last=False)  # type: ignore[attr-defined]
        self._handles: list[Any] = [
            first,
            optimizer.register_step_pre_hook(self._run_gossip_before_step),
            optimizer.register_step_post_hook(self._run_gossip_after_step),
            optimizer.register_state_dict_post_hook(
                lambda _, optimizer_state: {**optimizer_state, STATE_KEY: gossip.state_dict()}
            ),
            optimizer.register_load_state_dict_pre_hook(self._load_gossip_state),
        ]
        if model is not None:
            reload = model.register_load_state_dict_post_hook(
                CopySafeModuleHook(lambda *_: gossip.after_weights_load())
            )  # type: ignore[no-untyped-call]
            loading = model.register_load_state_dict_pre_hook(
                CopySafeModuleHook(lambda *_: gossip.before_weights_load())
            )  # type: ignore[no-untyped-call]
            self._handles += [reload, loading]
            if gossip.plan.order is Order.CTA:
                # Before the hook with which FSDP2 gathers the parameters.
                average = model.register_forward_pre_hook(
                    CopySafeModuleHook(lambda *_: gossip.average_with_neighbours()), prepend=True
                )
                self._handles.append(average)
        self._scaled: bool | None = getattr(optimizer, _SCALING, None)
        # GradScaler then calls step() even where it found an overflow, so that the round is not missed.
        setattr(optimizer, _SCALING, True)

    def remove(self) -> None:
        """Remove all hooks from the optimizer and the model."""
        for handle in self._handles:
            handle.remove()
        if self._scaled is None:
            delattr(self._optimizer, _SCALING)
        else:
            setattr(self._optimizer, _SCALING, self._scaled)

    @_disable_dynamo
    def _unscale_gradients(self, optimizer: Optimizer, *_: Any) -> None:
        if (overflowed := unscale_gradients(optimizer)) is not None:
            self._gossip.overflowed = overflowed

    def _load_gossip_state(self, _: Optimizer, state: dict[str, Any]) -> None:
        if STATE_KEY not in state:
            logger.warning(
                "the optimizer's state has no %r, which get_state_dict() of torch.distributed.checkpoint "
                "leaves out: the rounds restart. To resume exactly, save gossip(optimizer).state_dict() of "
                "each process with torch.save, and then pass it to gossip(optimizer).load_state_dict().",
                STATE_KEY,
            )
        saved = state.get(STATE_KEY, {})
        plan = self._gossip.plan
        is_one_machine = len(group_by_host(self._gossip.workers, plan.hosts)) == 1
        leaves_stream = plan.method.stream is None and is_stream(saved.get("averaging", ""))
        leaves_bf16 = (saved.get("averaging"), plan.averaging) == ("bf16", "plain")
        if is_one_machine and (leaves_stream or leaves_bf16):  # auto takes both only between machines
            saved = {**saved, "averaging": plan.averaging, "states": None}
        self._gossip.load_state_dict(saved)

    @_disable_dynamo
    def _run_gossip_before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        caller = find_optimizer_step_frame()
        if self._outermost is not None and is_called_from(caller, self._outermost):
            return  # step() of a class that calls super().step(): one step, one round
        if not optimizer.state and is_dummy_step():
            return
        if self._gossip.workers > 1 and (kwargs.get("closure") or any(a is not None for a in args[1:2])):
            raise ParameterError(
                "step() was called with a closure",
                "a decentralized optimizer averages inside step(), and the closure would see other "
                "parameters than those that are being sent",
                "call backward() yourself and then step() without a closure; L-BFGS cannot be decentralized",
            )
        self._outermost = caller
        if self._skips_nonfinite_gradients() and not all(
            self._gossip.transport.gather_in_shard_group(all_finite(get_gradients(optimizer)))
        ):
            self._skip_local_update()

        if self._gossip.deferral is not None:
            self._gossip.deferral.cancel()  # The last step raised, so its averages are outdated.
        deferral = self._create_deferral()
        self._gossip.deferral = deferral
        collecting = nullcontext() if deferral is None else deferral.collect()
        with torch.no_grad(), collecting:
            self._gossip.before_step()

    @_disable_dynamo
    def _run_gossip_after_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if find_optimizer_step_frame() is self._outermost:
            self._outermost = None
            try:
                with torch.no_grad():
                    self._gossip.after_step()
            finally:
                self._gossip.deferral = None  # from now on a script may write to the parameters

    def _create_deferral(self) -> AverageDeferral | None:
        """Return a collector of the averages that this step's update applies, or None if it cannot."""
        gossip = self._gossip
        optimizer = self._optimizer
        if not is_averaging_optimizer(optimizer):
            return None
        if gossip.is_turn_empty or not gossip.slices.updates_slices:
            return None
        if not plan_allows_deferral(gossip.plan) or self._has_custom_hooks_around_update():
            return None
        return AverageDeferral(optimizer)

    def _has_custom_hooks_around_update(self) -> bool:
        """Return whether a script's hook runs between gossip's two. It must see averaged weights, and what it
        writes must be sent. This package's hooks there only count and time.
        """
        before = list(self._optimizer._optimizer_step_pre_hooks.values())
        after = list(self._optimizer._optimizer_step_post_hooks.values())
        between = before[before.index(self._run_gossip_before_step) :]
        between += after[: after.index(self._run_gossip_after_step)]
        return not all(str(getattr(hook, "__module__", "")).startswith("hf_decentral.") for hook in between)

    def _skips_nonfinite_gradients(self) -> bool:
        first = self._optimizer.param_groups[0]["params"][:1]
        return all(p.device.type == "cpu" for p in first) if self._guard is None else self._guard

    def _skip_local_update(self) -> None:
        """Skip this step's local update after a non-finite gradient, by dropping all gradients; averaging
        with the neighbours continues.
        """
        drop_gradients(self._optimizer)
        if not self._gossip.skipped:
            logger.warning(
                "worker %d: a gradient was not finite in step %d; the local update was dropped, the exchange "
                "continues. gossip(optimizer).skipped counts further ones.",
                self._gossip.worker,
                self._gossip.step,
            )
        self._gossip.skipped += 1


def install_hooks(gossip: Gossip, model: nn.Module | None, skip_nonfinite_grads: bool | None) -> None:
    """Register the optimizer and model hooks that run gossip in every optimizer step."""
    gossip.bind_model(model, GossipHooks(gossip, model, skip_nonfinite_grads).remove)
