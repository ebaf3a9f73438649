"""Find out whether all processes make a call, or only some (``if accelerator.is_main_process:``)."""

from __future__ import annotations

import json
import math
import os
import time
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch.distributed as dist
from accelerate import Accelerator
from torch._C._distributed_c10d import Store
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.skipped_steps import skipped_steps
from hf_decentral.sync.replicas.call_site import identify_call_site
from hf_decentral.sync.transport.interception import observers
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import AcceleratorLayer, Method, install_wrappers, wraps_method

_detectors: weakref.WeakSet[AllRanksCallDetector] = weakref.WeakSet()


class AllRanksCallDetector:
    """Detects whether all processes make a call, such as ``save_state()``, or only some, without a deadlock.

    A caller waits until all processes have arrived, the last rank has skipped the call, or a timeout passes.
    The first to decide writes the answer to the process group's store, so that late ones act the same way.

    Args:
        name: is equal on all processes, and differs from that of any earlier detector.
        seconds: how long a caller waits for the others.
    """

    def __init__(self, name: str, seconds: float) -> None:
        self._store = dist.distributed_c10d._get_default_store()
        self._name = f"hf_decentral/{name}"
        self._seconds = seconds
        self._calls: Counter[str] = Counter()
        self._previous: dict[str, str] = {}
        self._processes = dist.get_world_size()
        self._is_last = dist.get_rank() == self._processes - 1
        # The collectives so far; then twice the steps since the last, plus one if a training pass has begun.
        self._position = [0, 0]
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def track_collectives(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        """Wrap the Accelerator's collectives and backward to track how far this process has got in the
        script.

        A process that waits at a save can then tell that another has skipped it.
        """
        install_wrappers(accelerator, self._record_and_run_collective, self._wrap_join_uneven_inputs)
        install_wrappers(accelerator, partial(self._record_and_run_backward, accelerator))
        if isinstance(handler, AllReduceHandler):
            handler.on_forward = self._record_forward_or_backward
        _detectors.add(self)
        if _record_barrier not in observers:
            observers.append(_record_barrier)
        if self._is_last:
            weakref.finalize(self, _publish_end, self._store, f"{self._name}/position", os.getpid())

    @wraps_method(AcceleratorLayer.CALL_TRACKING, "gather", "reduce", "wait_for_everyone", "end_training")
    def _record_and_run_collective(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        # end_training() may follow an error, and then must wait for no other worker.
        self.record_collective(may_wait=getattr(method, "__name__", "") != "end_training")
        return method(*args, **kwargs)

    @wraps_method(AcceleratorLayer.CALL_TRACKING, "join_uneven_inputs")
    @contextmanager
    def _wrap_join_uneven_inputs(self, join: Method, *args: Any, **kwargs: Any) -> Iterator[None]:
        with join(*args, **kwargs):
            yield
        self.record_collective()  # the workers took different numbers of steps

    @wraps_method(AcceleratorLayer.CALL_TRACKING, "backward")
    @_disable_dynamo
    def _record_and_run_backward(
        self, accelerator: Accelerator, method: Method, *args: Any, **kwargs: Any
    ) -> Any:
        for prepared in accelerator._optimizers:
            if prepared.optimizer not in self._optimizers:
                self._optimizers.add(prepared.optimizer)
                prepared.optimizer.register_step_post_hook(self._record_optimizer_step)
        self._record_forward_or_backward()
        return method(*args, **kwargs)

    @_disable_dynamo
    def record_collective(self, may_wait: bool = True) -> None:
        """Record that this process has reached another collective call, which advances its position in the
        script.
        """
        if may_wait:  # empty turns belong before the collective
            skipped_steps.catch_up_before_collective(is_script_collective=True)
        self._publish_script_progress([self._position[0] + 1, 0])

    @_disable_dynamo
    def _record_optimizer_step(self, *_: Any) -> None:
        self._publish_script_progress([self._position[0], (self._position[1] | 1) + 1])

    def _record_forward_or_backward(self) -> None:
        # Workers may differ in their passes.
        self._publish_script_progress([self._position[0], self._position[1] | 1])

    def _publish_script_progress(self, position: list[int]) -> None:
        # One process that went past a call settles it, so only one writes; the store sends no reply.
        if self._is_last and position != self._position:
            with suppress(RuntimeError):  # training does not need the store
                self._store.set(f"{self._name}/position", json.dumps(position))
        self._position = position

    def do_all_ranks_reach_call(self, call_name: str, step: int) -> bool:
        """Return whether every process reaches this call site at this step within the grace period.

        Only line numbers tell one process's own save from a save of all that follows it. They differ if the
        hosts' code does, so the callers are also counted without them.
        """
        anywhere = f"{self._name}/{call_name}/anywhere/{step}/{self._position}"
        self._calls[anywhere] += 1
        anywhere += f"/{self._calls[anywhere]}"
        self._store.add(anywhere, 1)
        site = identify_call_site()
        together = self._wait_at_call_site(f"{call_name}/{site}", step)
        if not together and self._have_all_processes_arrived(anywhere):
            warn_once(
                "All workers save or load, but not from the same lines of code or not in time, so "
                f"each does it alone (here from the lines {site}). Make the call in one place, and use the "
                "same script and library versions on all hosts."
            )
        return together

    def _wait_at_call_site(self, call_site_id: str, step: int) -> bool:
        """Return whether every process arrives at this call site at this step in time."""
        call = f"{self._name}/{call_site_id}/{step}"
        self._calls[call] += 1
        key = f"{call}/{self._calls[call]}"
        previous = self._previous.get(call_site_id)
        self._previous[call_site_id] = key
        # Wait only once at a site that some processes never reach.
        deadline = time.monotonic() + (
            self._seconds if previous is None or self._have_all_processes_arrived(previous) else 0
        )
        self._store.add(key, 1)
        while (
            not self._have_all_processes_arrived(key)
            and not self._is_call_skipped()
            and time.monotonic() < deadline
        ):
            time.sleep(0.01)
        return (
            self._store.compare_set(f"{key}/verdict", "", str(self._have_all_processes_arrived(key)))
            == b"True"
        )

    def _have_all_processes_arrived(self, key: str) -> bool:
        return self._store.add(key, 0) == self._processes

    def _is_call_skipped(self) -> bool:
        """Return whether another process is known to have gone past the call."""
        key = f"{self._name}/position"
        return self._store.check([key]) and json.loads(self._store.get(key)) > self._position


def _record_barrier(name: str, group: dist.ProcessGroup) -> None:
    """Count torch's own barriers too. Under ``join()``, the workers differ in its other collectives."""
    if name == "barrier" and group is dist.group.WORLD:
        for detector in _detectors:
            detector.record_collective(may_wait=False)


def _publish_end(store: Store, key: str, pid: int) -> None:
    """Tell the others that this process has ended, or dropped its Accelerator, and so joins no call."""
    if os.getpid() == pid:  # a forked child shares the store's socket
        with suppress(RuntimeError):
            store.set(key, json.dumps([math.inf, 0]))
