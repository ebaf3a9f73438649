"""Run the gossip step from torch's optimizer and module hooks."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import DivergenceError, ParameterError
from hf_decentral.rounds import Order
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.decisions import DecisionCheck
from hf_decentral.sync.gossip.deferral import AverageDeferral, plan_allows_deferral
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.replicas.deferred import is_averaging_optimizer
from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.sync.replicas.parameters import all_finite, drop_gradients, get_gradients, unscale_gradients
from hf_decentral.sync.replicas.steps import find_optimizer_step_frame, is_called_from, is_dummy_step
from hf_decentral.sync.transport.lost import post_divergence
from hf_decentral.topology.base import group_by_host

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

logger = logging.getLogger(__name__)


_SUPPORTS_AMP_SCALING = "_step_supports_amp_scaling"  # GradScaler reads this attribute of an optimizer.
# A worker ends the run after so many steps in a row without a finite gradient.
_MAX_NONFINITE_STEPS = 10
# GradScaler halves its scale after each overflow, so an ordinary series of them ends long before this.
_MAX_OVERFLOWS = 50
_GPU_CHECK_INTERVAL = 10  # in steps


class _GpuCheck(NamedTuple):
    """Whether a step's gradient was finite. The flag is on the CPU, and valid once the event has passed."""

    step: int
    is_finite: Tensor
    copied: torch.cuda.Event


class GossipHooks:
    """The optimizer and module hooks that run gossip around each ``optimizer.step()`` and, with
    ``order="cta"`` (combine, then adapt), before each forward pass.

    torch.compile must not trace the hooks: they wait for other processes, and change with every step.

    Args:
        gossip: the handle that the hooks call.
        model: the model, if it was given.
        skip_nonfinite_grads: whether to skip the optimizer's update if a gradient is not finite. None checks
            on the CPU only, since on an accelerator the check makes the host wait for the gradients. A CUDA
            GPU then reports such a gradient some steps later, which ends the run.
    """

    def __init__(self, gossip: Gossip, model: nn.Module | None, skip_nonfinite_grads: bool | None) -> None:
        self._gossip = gossip
        self._optimizer = gossip.optimizer
        self._accepts_averages = hasattr(self._optimizer, "set_deferred_averages")
        self._skip_nonfinite_grads = skip_nonfinite_grads
        self._outermost_step_frame: FrameType | None = None
        self._nonfinite_steps_in_a_row = 0
        self._gpu_check: _GpuCheck | None = None
        self._decisions = DecisionCheck(gossip, model) if DecisionCheck.is_needed(gossip) else None
        self._due_decisions = self._decisions  # None in the many steps in which that check has nothing to do

        optimizer = self._optimizer
        # This hook moves to the front, so that hooks registered earlier see unscaled gradients too.
        unscale = optimizer.register_step_pre_hook(self._unscale_gradients)
        optimizer._optimizer_step_pre_hooks.move_to_end(unscale.id, last=False)  # type: ignore[attr-defined]
        self._hook_handles = [
            unscale,
            optimizer.register_step_pre_hook(self._run_gossip_before_step),
            optimizer.register_step_post_hook(self._run_gossip_after_step),
            optimizer.register_state_dict_post_hook(self._add_gossip_state),
            optimizer.register_load_state_dict_pre_hook(self._load_gossip_state),
        ]
        if model is not None:
            after_load = CopySafeModuleHook(
                lambda *_: gossip.exchange.protect_loaded_weights_from_overwrite()
            )
            before_load = CopySafeModuleHook(lambda *_: gossip.exchange.record_checksums_before_load())
            self._hook_handles += [
                model.register_load_state_dict_post_hook(after_load),  # type: ignore[no-untyped-call]
                model.register_load_state_dict_pre_hook(before_load),  # type: ignore[no-untyped-call]
            ]
            if gossip.plan.order is Order.CTA:
                # This hook must run before the one with which FSDP2 gathers the parameters.
                before_forward = CopySafeModuleHook(lambda *_: gossip.average_with_neighbours())
                self._hook_handles.append(model.register_forward_pre_hook(before_forward, prepend=True))

        # With this flag GradScaler calls step() even after an overflow. Otherwise this worker would skip the
        # step's exchange, and its neighbours would wait for it.
        self._supported_amp_scaling: bool | None = getattr(self._optimizer, _SUPPORTS_AMP_SCALING, None)
        setattr(self._optimizer, _SUPPORTS_AMP_SCALING, True)

    def remove(self) -> None:
        """Remove all hooks from the optimizer and the model."""
        for handle in self._hook_handles:
            handle.remove()
        if self._decisions is not None:
            self._decisions.remove()
        if self._supported_amp_scaling is None:
            delattr(self._optimizer, _SUPPORTS_AMP_SCALING)
        else:
            setattr(self._optimizer, _SUPPORTS_AMP_SCALING, self._supported_amp_scaling)

    @_disable_dynamo
    def _unscale_gradients(self, optimizer: Optimizer, *_: Any) -> None:
        overflowed = unscale_gradients(optimizer)
        if overflowed is not None:
            self._gossip.overflowed = overflowed

    def _add_gossip_state(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return {**state, STATE_KEY: self._gossip.state_dict()}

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
        # topology="auto" chooses streamed or bf16 gossip only between machines. So its checkpoint must also
        # load on one machine, which uses plain gossip.
        if is_one_machine and (leaves_stream or leaves_bf16):
            saved = {**saved, "averaging": plan.averaging, "states": None}
        self._gossip.load_state_dict(saved)

    @_disable_dynamo
    def _run_gossip_before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        caller = find_optimizer_step_frame()
        if self._outermost_step_frame is not None and is_called_from(caller, self._outermost_step_frame):
            return  # A subclass has called super().step(), which must not start a second round.
        if not optimizer.state and is_dummy_step():
            return

        # The first positional argument is the optimizer itself.
        has_closure = kwargs.get("closure") or (len(args) > 1 and args[1] is not None)
        if self._gossip.workers > 1 and has_closure:
            raise ParameterError(
                "step() was called with a closure",
                "a decentralized optimizer averages inside step(), and the closure would see other "
                "parameters than those that are being sent",
                "call backward() yourself and then step() without a closure; L-BFGS cannot be decentralized",
            )
        if self._due_decisions:
            self._due_decisions.before_averaging()
        if not self._gossip.is_step_without_update:
            self._check_gradients()
        self._outermost_step_frame = caller

        if self._gossip.deferral is not None:
            self._gossip.deferral.cancel()  # The last step raised, so its averages are outdated.
        deferral = self._create_average_deferral_if_supported()
        self._gossip.deferral = deferral
        collecting = nullcontext() if deferral is None else deferral.collect()
        with torch.no_grad(), collecting:
            self._gossip.before_step()
        if self._due_decisions:
            self._due_decisions.before_update()

    @_disable_dynamo
    def _run_gossip_after_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if find_optimizer_step_frame() is not self._outermost_step_frame:
            return
        self._outermost_step_frame = None
        try:
            if self._due_decisions:
                self._due_decisions.after_update()
            with torch.no_grad():
                self._gossip.after_step()
            if self._decisions:
                self._count_step(self._decisions)
        finally:
            # AccumAdam's update has copied the weights into the send buffers. The script may change the
            # weights from now on, so later rounds must not reuse those copies.
            self._gossip.deferral = None

    def _count_step(self, decisions: DecisionCheck) -> None:
        decisions.steps += 1
        if decisions.steps >= decisions.due_step:
            decisions.after_step()  # which may put the next look off
        self._due_decisions = decisions if decisions.steps >= decisions.due_step else None

    def _create_average_deferral_if_supported(self) -> AverageDeferral | None:
        """Return a collector of the averages that this step's update applies, or None if it cannot."""
        gossip = self._gossip
        optimizer = self._optimizer
        # The second test is repeated in each step, since a script may patch AccumAdam's step at any time.
        if not self._accepts_averages or not is_averaging_optimizer(optimizer):
            return None
        if gossip.is_step_without_update or not gossip.slices.updates_slices:
            return None
        if not plan_allows_deferral(gossip.plan) or self._has_custom_hooks_around_update():
            return None
        return AverageDeferral(optimizer)

    def _has_custom_hooks_around_update(self) -> bool:
        """Return whether a script's hook runs between gossip's two. It must see averaged weights, and what it
        writes must be sent. This package's hooks there only count and time.
        """
        pre_hooks = list(self._optimizer._optimizer_step_pre_hooks.values())
        post_hooks = list(self._optimizer._optimizer_step_post_hooks.values())
        between = pre_hooks[pre_hooks.index(self._run_gossip_before_step) :]
        between += post_hooks[: post_hooks.index(self._run_gossip_after_step)]
        return not all(str(getattr(hook, "__module__", "")).startswith("hf_decentral.") for hook in between)

    def _skips_nonfinite_gradients(self) -> bool:
        if self._skip_nonfinite_grads is not None:
            return self._skip_nonfinite_grads
        params = self._optimizer.param_groups[0]["params"]
        return not params or params[0].device.type == "cpu"

    def _check_gradients(self) -> None:
        """Drop this step's local update if a gradient is not finite; averaging with the neighbours continues.

        Raises:
            DivergenceError: the worker has had no finite gradient for many steps, and so trains no more.
        """
        gossip = self._gossip
        is_finite = True
        if self._skips_nonfinite_gradients():
            is_shard_finite = all_finite(get_gradients(self._optimizer))
            is_finite = all(gossip.transport.gather_in_shard_group(is_shard_finite))
        elif self._skip_nonfinite_grads is None:
            self._check_gpu_without_waiting()
        if is_finite and not gossip.overflowed:
            self._nonfinite_steps_in_a_row = 0
            return

        self._nonfinite_steps_in_a_row += 1
        steps = self._nonfinite_steps_in_a_row
        if steps >= (_MAX_OVERFLOWS if gossip.overflowed else _MAX_NONFINITE_STEPS):
            first = gossip.step + 2 - steps
            self._end_run(f"in each of the {steps} steps since step {first}", first)
        if not is_finite:
            drop_gradients(self._optimizer)
            gossip.skipped += 1
            if gossip.skipped.bit_count() == 1:  # 1, 2, 4, ..., so that the log stays readable
                logger.warning(
                    "Worker %d has dropped its update in step %d, since a gradient was not finite "
                    "(%d dropped so far).",
                    gossip.worker, gossip.step + 1, gossip.skipped,
                )  # fmt: skip

    def _check_gpu_without_waiting(self) -> None:
        """Raise if an earlier step has applied a gradient that was not finite, and start the next check."""
        check = self._gpu_check
        if check is not None and check.copied.query():  # type: ignore[no-untyped-call]
            self._gpu_check = None
            if not check.is_finite:
                first = max(1, check.step + 1 - _GPU_CHECK_INTERVAL)
                self._end_run(f"in step {check.step}, and spoiled its weights", first)
        step = self._gossip.step + 1
        if self._gpu_check is not None or step % _GPU_CHECK_INTERVAL:
            return

        # One gradient is enough, since a NaN in the weights reaches the first layer in each later step.
        gradients = (g for g in get_gradients(self._optimizer) if g.is_cuda and g.numel() and not g.is_sparse)
        gradient = next(gradients, None)
        if gradient is not None:
            is_finite = gradient.abs().max().isfinite().to("cpu", non_blocking=True)
            copied = torch.cuda.current_stream(gradient.device).record_event()
            self._gpu_check = _GpuCheck(step, is_finite, copied)

    def _end_run(self, when: str, first_step: int) -> NoReturn:
        problem = f"the gradient of worker {self._gossip.worker} was NaN or infinite {when}"
        post_divergence(problem)
        raise DivergenceError(
            problem,
            "expected finite gradients, since without them the worker's samples are not trained on",
            "check that worker's data and device; if all workers fail, lower the learning rate. Then resume "
            f"from a checkpoint before step {first_step}",
        )
