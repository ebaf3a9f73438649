"""Give a gossiping loop the workers' mean where all of them arrive anyway: at a barrier, and after an epoch.

No loader knows which epoch is the last, and a script may use the model after it in ways that nothing can
watch, such as ``named_parameters()`` or a compiled function. So the end of each epoch is a read, which lasts
until the next epoch or step. So is the end of a schedule, for loops without a prepared loader. A read needs
no other worker to be there, and leaves the training as it was.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary

import torch
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.scheduler import AcceleratedScheduler
from torch import nn
from torch._compile import _disable_dynamo

from hf_decentral.errors import PeerLost
from hf_decentral.sync.gossip.reads.patches import watch_calls_if_needed
from hf_decentral.sync.handlers.base import SyncHandler

# A dict, since all processes must visit them in the same order.
_watchers: WeakKeyDictionary[Arrivals, None] = WeakKeyDictionary()


class Arrivals:
    """Reads a handler's models at barriers, and after a prepared loader during which a loop has stepped."""

    def __init__(self, handler: SyncHandler) -> None:
        self._handler = handler
        self._step_at_barrier: int | None = None
        self._step_at_epoch_end = -1
        self._modes_at_epoch_end: list[bool] = []
        # The id of a dataset stands for its loaders, since a resumed epoch has a loader of its own.
        self._training_data: set[int] = set()

    def watch_loaders(self) -> None:
        """Follow a loop's epochs from now on. A Trainer needs none of that, since it ends with the mean."""
        if not self._handler.state.has_trainer:
            _patch_loaders()
            _patch_schedulers()
            _watchers[self] = None

    @property
    def _step(self) -> int:
        return max((handle.step for handle in self._handler.handles), default=0)

    @property
    def is_learning_rate_zero(self) -> bool:
        """Whether the handler's schedule has run out, or has not begun."""
        return self._handler.is_learning_rate_zero

    def read_alone(self) -> None:
        """Give the models the mean, since the script may use their parameters next."""
        one_model = self._handler.one_model
        if one_model is not None and one_model.can_read_alone:
            with suppress(PeerLost):  # the script's own read raises it
                one_model.read()

    def read_at_barrier(self) -> None:
        """Read on all processes, unless the loop waits in each step: no slow link allows that. Collective."""
        one_model = self._handler.one_model
        if one_model is None:
            return
        previous = self._step_at_barrier
        self._step_at_barrier = None if one_model.is_equal else self._step
        if previous is not None and 0 <= self._step - previous <= 1 and not one_model.is_equal:
            return
        if one_model.can_read_alone and not one_model.is_equal:
            one_model.expects_reads = True
            with one_model.averaged(nn.ModuleList(self._handler.models)):  # which ZeRO's shards can stream
                pass
        one_model.read()

    def begin_loader(self, loader: Any) -> int:
        """Give the next epoch the local weights, unless the script evaluates its data; return the step."""
        one_model = self._handler.one_model
        if one_model is not None and id(loader.dataset) in self._training_data and torch.is_grad_enabled():
            one_model.training_modes = self._modes_at_epoch_end
            # A compiled step would not say that it begins.
            is_training = all(one_model.modes) or one_model.modes == self._modes_at_epoch_end
            if one_model.is_between_epochs and is_training:
                one_model.is_between_epochs = False
                one_model.restore_local_weights()
                watch_calls_if_needed()
        return self._step

    def end_loader(self, loader: Any, first_step: int) -> None:
        """Give the models the mean after an epoch, or after another pass over its data."""
        handler = self._handler
        one_model = handler.one_model
        if one_model is None or not one_model.can_read_alone:
            return
        steps = self._step - first_step
        if steps > 0:
            self._training_data.add(id(loader.dataset))
            self._step_at_epoch_end = self._step
            self._modes_at_epoch_end = one_model.modes
        elif self._step != self._step_at_epoch_end or id(loader.dataset) not in self._training_data:
            return
        one_model.is_between_epochs = True
        # A loop that has left its loader early may continue with other batches.
        one_model.training_modes = [] if loader.end_of_dataloader else self._modes_at_epoch_end
        watch_calls_if_needed()

        # In other cases the first pass asks: an error may have ended the loop, and must wait for nobody, or
        # epochs are so short that their means would cost more than gossip.
        is_long = steps > max(1, handler.streams.lag_steps)
        is_last = steps > 0 and self.is_learning_rate_zero
        if one_model.weights.has_mean or (loader.end_of_dataloader and (is_long or is_last)):
            self.read_alone()


@cache
def _patch_loaders() -> None:
    @_disable_dynamo
    def begin(loader: Any) -> WeakKeyDictionary[Arrivals, int]:
        return WeakKeyDictionary({watcher: watcher.begin_loader(loader) for watcher in list(_watchers)})

    @_disable_dynamo
    def end(loader: Any, first_steps: WeakKeyDictionary[Arrivals, int]) -> None:
        for watcher, first_step in list(first_steps.items()):
            watcher.end_loader(loader, first_step)

    def wrap(original: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
        @wraps(original)
        def iterate(loader: Any) -> Iterator[Any]:
            if threading.current_thread() is not threading.main_thread():
                yield from original(loader)
                return
            first_steps = begin(loader)
            with suppress(GeneratorExit):  # the loop was left early
                yield from original(loader)
            # An iterator may also be collected by another thread, or after the script has ended.
            if threading.current_thread() is threading.main_thread() and threading.main_thread().is_alive():
                end(loader, first_steps)

        return iterate

    for loader_class in (DataLoaderShard, DataLoaderDispatcher):
        loader_class.__iter__ = wrap(loader_class.__iter__)


@cache
def _patch_schedulers() -> None:
    original = AcceleratedScheduler.step

    @_disable_dynamo
    @wraps(original)
    def step(scheduler: AcceleratedScheduler, *args: Any, **kwargs: Any) -> None:
        learning = [watcher for watcher in list(_watchers) if not watcher.is_learning_rate_zero]
        original(scheduler, *args, **kwargs)
        for watcher in learning:
            if watcher.is_learning_rate_zero:
                watcher.read_alone()

    AcceleratedScheduler.step = step
