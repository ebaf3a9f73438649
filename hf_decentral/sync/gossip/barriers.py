"""Give the model of a plain ``decentralize()`` the workers' mean at ``torch.distributed.barrier()``.

Without a plugin nothing watches the steps, so no worker can read alone. But all arrive at a barrier, and a
script saves after it. The mean stays until training continues, from each worker's own weights.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.reads import patches
from hf_decentral.sync.gossip.reads.weights import Replacement, Weights
from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.replicas.steps import is_inside_step
from hf_decentral.sync.transport import ProcessTransport, interception
from hf_decentral.sync.transport.processes import get_comm_device
from hf_decentral.utils.patching import temporarily_set_attributes
from hf_decentral.utils.shard_reads import wants_local_weights


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class _BarrierMean:
    """The mean that a barrier has brought. It stands in for ``OneModel`` until the next step. Collective."""

    _is_paused = False

    def __init__(self, handles: Sequence[Gossip], models: list[nn.Module]) -> None:
        self.trained_models = models
        self.is_equal = False
        self.needs_calls = True
        self._handles = handles
        self._has_stepped = False
        self._weights = Weights()
        self._weights.follow(models)
        tensors = tuple(self._weights.tensors.values())
        local = consensus.map_checksums(tensors)
        # A backward pass may be pending, which refuses weights with a new version.
        with (
            torch.autograd._unsafe_preserve_version_counter(tensors),  # type: ignore[attr-defined]
            consensus.averaged(nn.ModuleList(models)),
        ):
            changed = [x for x, checksum in consensus.map_checksums(tensors).items() if checksum != local[x]]
            mean = [Replacement(x, x.detach().to("cpu", copy=True), local[x]) for x in changed]
        self._weights.accept(are_equal=True)
        self._weights.keep_mean(self._weights.edition, mean, steps=[])

        self._hooks = []
        for handle in handles:
            handle.one_model = self
            hook = handle.optimizer.register_step_pre_hook(self._before_step)
            handle.optimizer._optimizer_step_pre_hooks.move_to_end(hook.id, last=False)  # type: ignore[attr-defined]
            self._hooks.append(hook)
        patches.watch(self)
        patches.watch_calls_if_needed()

    @property
    def is_swapped_in(self) -> bool:
        return self._weights.is_swapped_in

    def read(self) -> None:
        if not (self._has_stepped or self._is_paused):
            self._weights.swap_in()

    def restore_local_weights(self) -> None:
        self._weights.swap_out()

    def close(self) -> None:
        """Leave nothing behind that a step would pay for."""
        self.restore_local_weights()
        self._has_stepped = True
        self.needs_calls = False
        for hook in self._hooks:
            hook.remove()
        for handle in self._handles:
            if handle.one_model is self:
                handle.one_model = None
        patches.watch_calls_if_needed()

    @_disable_dynamo
    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        self.restore_local_weights()
        self._has_stepped = True  # a hook cannot be removed while torch runs the hooks

    def before_pass(self, module: nn.Module) -> bool:
        if not _is_main_thread():
            return False
        if self._has_stepped:
            if not is_inside_step():
                self.close()
            return False
        if set(self._weights.tensors.values()).isdisjoint(module.parameters()):
            return False
        if torch.is_grad_enabled() or any(model.training for model in self.trained_models):
            self.restore_local_weights()
        else:
            self.read()
        return True

    def before_copy(self, module: nn.Module) -> None:
        if _is_main_thread():
            self.read()

    def apply_exchange(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        self.restore_local_weights()
        return nullcontext()

    @contextmanager
    def pause(self) -> Iterator[None]:
        was_swapped_in = self.is_swapped_in
        self.restore_local_weights()
        with temporarily_set_attributes(self, _is_paused=True):
            yield
        if was_swapped_in:
            self.read()

    use_local_weights = pause

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[None]:
        with self.pause(), consensus.averaged(model):
            yield


class _Training(NamedTuple):
    """An optimizer's handle and its model, which the script may drop at any time."""

    handle: weakref.ref[Gossip]
    model: weakref.ref[nn.Module]


class _Barriers:
    """Watches the barriers of the default group's processes.

    Attributes:
        trainings: equally many on all processes, whenever each collects its garbage.
    """

    def __init__(self) -> None:
        self.trainings: list[_Training] = []
        self.device = torch.device("cpu")
        self._steps: list[int] = []

    def read(self) -> None:
        """Swap the mean in, unless the loop waits in each step: no slow link allows that. Collective."""
        alive = list_gossip_handles()
        found = [(training.handle(), training.model()) for training in self.trainings]
        own = []
        for handle, model in found:
            if handle is None or model is None or handle not in alive or handle.lost:
                own.append(-2)
            else:
                own.append(-1 if handle.is_suspended or wants_local_weights.get() else handle.step)
        bounds = torch.tensor([own, [-step for step in own]], device=self.device)
        with interception.leave_collectives_to_torch():
            dist.all_reduce(bounds, dist.ReduceOp.MAX)
        highest, negated_lowest = bounds.tolist()
        self.trainings = [item for item, step in zip(self.trainings, highest, strict=True) if step != -2]

        handles = []
        models = []
        for (handle, model), step, negated in zip(found, highest, negated_lowest, strict=True):
            if handle is not None and model is not None and step == -negated >= 0:
                handles.append(handle)
                models.append(model)
        previous = self._steps
        self._steps = [handle.step for handle in handles]
        is_soon = len(previous) == len(handles) and all(
            0 <= step - before <= 1 for step, before in zip(self._steps, previous, strict=True)
        )
        if any(self._steps) and not is_soon:
            for handle in handles:
                if isinstance(handle.one_model, _BarrierMean):
                    handle.one_model.close()
            with torch.inference_mode(False):
                _BarrierMean(handles, list(dict.fromkeys(models)))
        for handle in handles:
            if isinstance(handle.one_model, _BarrierMean):
                handle.one_model.read()


_by_world: weakref.WeakKeyDictionary[Any, _Barriers] = weakref.WeakKeyDictionary()


def read_at_barriers(handle: Gossip, model: nn.Module) -> None:
    """Have barriers give a model the mean, if each process is one worker. All processes must call it."""
    if isinstance(handle.transport, ProcessTransport) and handle.workers == dist.get_world_size() > 1:
        barriers = _by_world.setdefault(dist.group.WORLD, _Barriers())
        barriers.trainings.append(_Training(weakref.ref(handle), weakref.ref(model)))
        barriers.device = get_comm_device(handle.optimizer.param_groups[0]["params"][0].device)
        patches.patch_module_class()
        _observe_barriers()


@cache
def _observe_barriers() -> None:
    def observe(name: str, group: dist.ProcessGroup) -> None:
        if "barrier" not in name or group.size() != dist.get_world_size() or not _is_main_thread():
            return
        barriers = _by_world.get(dist.group.WORLD)
        is_in_backward = torch._C._current_graph_task_id() != -1
        if barriers is not None and barriers.trainings and not (is_in_backward or is_inside_step()):
            barriers.read()

    # Only barriers are intercepted, or each message of a step would pay for it.
    interception.wrap_process_group_methods(("barrier", "monitored_barrier"))
    interception.waiting_observers.append(observe)
