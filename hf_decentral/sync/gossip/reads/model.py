"""Swap the workers' mean into a script's models when it reads them, and out again when it trains."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import PeerLost
from hf_decentral.sync.gossip.bucket import defer_signal_handlers
from hf_decentral.sync.gossip.consensus import map_checksums
from hf_decentral.sync.gossip.reads import patches
from hf_decentral.sync.gossip.reads.activity import activity
from hf_decentral.sync.gossip.reads.means import Note, compute_means, is_trained_model_for
from hf_decentral.sync.gossip.reads.offers import NO_OFFER, try_to_offer
from hf_decentral.sync.gossip.reads.rounds import POLL_SECONDS, ReadRounds, Request
from hf_decentral.sync.gossip.reads.weights import Replacement, Weights
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.replicas.listeners import (
    add_backward_listener,
    add_step_end_listener,
    add_step_listener,
)
from hf_decentral.sync.replicas.parameters import is_dtensor
from hf_decentral.sync.replicas.steps import is_inside_step, is_nested_step
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.wrappers import unwrap_compiled_and_ddp

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip


class _Handler(Protocol):
    models: list[nn.Module]
    sharded_models: list[nn.Module]

    @property
    def handles(self) -> list[Gossip]: ...

    @property
    def has_differing_weights(self) -> bool: ...

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool: ...

    def count_dropped_steps(self) -> int: ...

    def gather(self, value: Any) -> list[Any]: ...

    def swap_in_mean(self, model: nn.Module) -> AbstractContextManager[object]: ...

    def time_read(self) -> AbstractContextManager[None]: ...


class OneModel:
    """Makes the prepared models of a gossiping training act as one model that all workers share.

    Args:
        rounds: through which one process can read alone. With None, every read is collective, as it is
            anyway for a model that FSDP or ZeRO-3 has sharded.
        expects_reads: whether to keep a collective call's mean in the host's memory for the script's reads.
            The first read turns that on too.

    Attributes:
        trained_models: the prepared models that gossip averages, without torch's wrappers.
        is_equal: whether the workers have taken no step since they last had equal weights.
        is_inside_averaged: whether :meth:`averaged` holds the mean.
        is_between_epochs: whether every pass gets the mean, as after an epoch (``plugin/arrivals.py``).
        training_modes: the models' modes in which a pass with gradients continues training all the same.
    """

    def __init__(self, handler: _Handler, rounds: ReadRounds | None, expects_reads: bool) -> None:
        self.weights = Weights()
        self.trained_models: list[nn.Module] = []
        self.is_equal = True
        self.is_between_epochs = False
        self.training_modes: list[bool] = []
        self._handler = handler
        self._rounds = rounds
        self.can_read_alone = rounds is not None
        self._number = 0 if rounds is None else rounds.register(self)
        self.expects_reads = expects_reads
        self._thread = os.getpid(), threading.get_ident()
        self._buckets: list[object] = []
        self._exchanged: set[Tensor] = set()
        self._owners = WeakKeyDictionary[nn.Module, list[nn.Module]]()
        self._is_paused = False
        self.is_inside_averaged = False
        self._collective_swap: ExitStack | None = None
        self._step_at_begin: int | None = None
        patches.watch(self)
        add_step_listener(self)
        add_step_end_listener(self)
        add_backward_listener(self)

    @property
    def transports(self) -> set[ProcessTransport]:
        """The connections over which reads send the weights."""
        if self._rounds is None:
            return set()
        return {self._rounds.connections.everybody, self._rounds.connections.between_workers}

    def follow_models(self) -> None:
        """Follow the models and parameters that the handler has now."""
        handles = self._handler.handles
        models = list(map(unwrap_compiled_and_ddp, self._handler.models))
        # A parameter that the script has frozen since may still differ between the workers.
        self._exchanged &= {p for model in models for p in model.parameters()}
        self._exchanged |= {p for handle in handles for p in handle.exchanged_params}
        found = [model for model in models if not self._exchanged.isdisjoint(model.parameters())]
        found += map(unwrap_compiled_and_ddp, self._handler.sharded_models)
        self.trained_models = list(dict.fromkeys(found))
        self._buckets = [handle.buckets for handle in handles]
        self._owners.clear()
        self.weights.follow([] if self._rounds is None else models)
        for handle in handles:
            handle.one_model = self
        patches.watch_calls_if_needed()

    def mark_equal(self) -> None:
        """Note that all workers hold the same weights."""
        self.follow_models()
        self.weights.accept(are_equal=True)
        self.is_equal = True
        if self._rounds is not None and self._rounds.kept is self:
            self._rounds.kept = None

    # ---- what is a read ----

    @property
    def _is_active(self) -> bool:
        is_training_thread = self._thread == (os.getpid(), threading.get_ident())
        return is_training_thread and not self._is_paused and self._handler.has_differing_weights

    @property
    def is_swapped_in(self) -> bool:
        """Whether a read has swapped the mean in."""
        return self.weights.is_swapped_in or self._collective_swap is not None

    @property
    def needs_calls(self) -> bool:
        """Whether a forward pass may be a read, or may end a swap."""
        return not self._is_paused and (not all(self.modes) or self.is_swapped_in or self.is_between_epochs)

    @property
    def modes(self) -> list[bool]:
        """Whether each trained model is in training mode."""
        return [model.training for model in self.trained_models]

    def _find_owners(self, module: nn.Module) -> list[nn.Module]:
        """Return the models whose trained layers a module has, as their wrapper or their encoder does."""
        if module not in self._owners:
            trained = {p for p in module.parameters() if p.requires_grad or p in self._exchanged}
            owners = [model for model in self.trained_models if not trained.isdisjoint(model.parameters())]
            self._owners[module] = owners
        return self._owners[module]

    def before_pass(self, module: nn.Module) -> bool:
        """Give a forward pass the mean if it is a read, else the local weights; return whether it is ours."""
        if not (self._is_active and torch._C._get_tracing_state() is None and self._find_owners(module)):
            return False
        if self.is_between_epochs and self.training_modes == self.modes and torch.is_grad_enabled():
            self.is_between_epochs = False
        may_train = torch.is_grad_enabled() or any(model.training for model in self._owners[module])
        if may_train and not self.is_between_epochs:
            self.restore_local_weights()
        elif not (may_train and self.is_swapped_in):  # or BatchNorm's writes would ask again in each pass
            self.read()
        return True

    def before_copy(self, module: nn.Module) -> None:
        """Give the mean to a ``state_dict()``, copy or pickle of a module."""
        if not self._is_active:
            return
        if self._rounds is None:
            # Libraries read single layers, and what ZeRO-3 has gathered, on one process alone.
            is_whole = unwrap_compiled_and_ddp(module) in self.trained_models
            is_read = is_whole and any(map(is_dtensor, module.parameters()))
        elif self._find_owners(module):
            is_read = True
        else:  # a prepared moving average, once the script has updated it
            self.weights.notice_writes()
            is_read = not self.weights.written.isdisjoint(module.parameters())
        if is_read:
            self.read()

    # ---- reading ----

    @_disable_dynamo
    @defer_signal_handlers()
    def read(self) -> None:
        """Swap the mean in until training continues. One process may call it alone, unless it is sharded."""
        if not self._is_active or (activity.is_stepping and is_inside_step()):
            return
        activity.is_stepping = False  # a step may have raised
        weights = self.weights
        if self._collective_swap is not None or weights.holds_mean or (self.is_equal and not weights.written):
            return
        if self._rounds is None:
            with ExitStack() as stack, torch.inference_mode(False):
                stack.enter_context(self._handler.swap_in_mean(nn.ModuleList(self.trained_models)))
                self._collective_swap = stack.pop_all()
        else:
            weights.swap_out(may_be_undone=True)
            if not weights.has_mean:
                self._ask(self._rounds)
            weights.swap_in()
        patches.watch_calls_if_needed()

    def _ask(self, rounds: ReadRounds) -> None:
        # After training, the others end without waiting unless they have written weights too.
        if self.is_equal and rounds.is_closed:
            return
        self.expects_reads = True
        self.follow_models()
        for device in {tensor.device for tensor in self.weights.tensors.values() if tensor.is_cuda}:
            torch.cuda.current_stream(device).synchronize()
        is_handling_error = sys.exc_info()[0] is not None
        try:
            for handle in self._handler.handles:
                if handle.lost is not None:
                    raise handle.lost
            with self._handler.time_read():
                has_written = bool(self.weights.written)
                request = Request(self._number, activity.position, has_written, activity.barriers)
                rounds.ask(request, has_answer=lambda: self.weights.has_mean)
        except PeerLost:
            if self.is_equal:
                return
            if not is_handling_error:
                raise
            warn_once("Another worker has stopped, so the script reads this worker's own weights.")

    def restore_local_weights(self) -> None:
        """Let training continue from this worker's weights, and from what the script has written."""
        if not self.is_swapped_in or self.is_inside_averaged:
            return
        with defer_signal_handlers():
            self.weights.swap_out()
            if self._collective_swap is not None:
                self._collective_swap.close()
                self._collective_swap = None
        patches.watch_calls_if_needed()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Return a context with the local weights, in which nothing is a read."""
        self.restore_local_weights()
        was_paused = self._is_paused
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = was_paused
            patches.watch_calls_if_needed()

    @contextmanager
    def use_local_weights(self) -> Iterator[None]:
        """Do what :meth:`pause` does. The mean then returns, since a ``state_dict()`` may refer to it."""
        was_swapped_in = self.weights.is_swapped_in
        with self.pause(), ExitStack() as stack:
            if was_swapped_in:
                stack.callback(self.weights.swap_in)
            yield

    # ---- calls that all processes make ----

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[None]:
        """Return a context in which a model holds the mean, which this step's reads share. Collective."""
        weights = self.weights
        tensors = list(weights.tensors.values())
        is_whole = bool(tensors) and {*model.parameters(), *model.buffers()}.issuperset(tensors)
        if self.is_inside_averaged:
            with self._handler.swap_in_mean(model):
                yield
            return
        with self.use_local_weights(), ExitStack() as stack:
            stack.callback(setattr, self, "is_inside_averaged", False)
            # The kept mean is only the model's, and a checkpoint also needs that of ZeRO's master weights.
            has_masters = not all(handle.slices.are_views for handle in self._handler.handles)
            if self.can_read_alone and not has_masters and self._do_all_have_one_mean(is_whole):
                weights.swap_in()
                stack.callback(weights.swap_out)
                for handle in self._handler.handles:
                    stack.enter_context(handle.suspend())
            else:
                stack.enter_context(self._swap_in_new_mean(model, keeps_it=is_whole and self.expects_reads))
            self.is_inside_averaged = True
            yield

    def _do_all_have_one_mean(self, is_whole: bool) -> bool:
        # One may have read before a worker took its turn for a skipped step, and one afterwards.
        steps = self._handler.gather(self.weights.mean_steps if is_whole and self.weights.has_mean else None)
        return steps[0] is not None and steps.count(steps[0]) == len(steps)

    @contextmanager
    def _swap_in_new_mean(self, model: nn.Module, keeps_it: bool) -> Iterator[None]:
        """Return the context of a mean that is sent over training's own connections, such as NCCL's."""
        weights = self.weights
        weights.notice_writes()
        edition = weights.edition
        local = map_checksums(weights.tensors.values() if keeps_it else ())
        try:
            with self._handler.swap_in_mean(model):
                changed = [tensor for tensor, total in map_checksums(local).items() if total != local[tensor]]
                mean = [Replacement(x, x.detach().to("cpu", copy=True), local[x]) for x in changed]
                weights.detector.record()
                try:
                    yield
                finally:
                    weights.notice_writes()
        finally:
            weights.detector.record()
        if keeps_it and map_checksums(local) == local:
            weights.keep_mean(edition, mean, steps=[])

    # ---- training ----

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        """Give a backward pass the weights of its forward pass, if a read has come between them."""
        if not self.is_between_epochs:
            self.restore_local_weights()
        return nullcontext()

    def _find_handle(self, optimizer: Optimizer) -> Gossip | None:
        handle: Gossip | None = find_gossip_handle(optimizer)
        return handle if handle and handle.optimizer is optimizer and handle.one_model is self else None

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Give a step the local weights."""
        handle = self._find_handle(optimizer)
        if handle is not None:
            self.is_between_epochs = False
            self.restore_local_weights()
            self._step_at_begin = handle.step
            activity.begin_step()

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Take the weights that a step and all its hooks have left as unwritten."""
        handle = self._find_handle(optimizer)
        if handle is None:
            return
        if handle.step == self._step_at_begin:
            activity.is_stepping = is_nested_step()
            return
        with activity.lock:
            if not any(handle.buckets is buckets for buckets in self._buckets):
                self.follow_models()
            self.weights.accept()
            self.is_equal = False
            if self._rounds is not None:
                self._rounds.kept = None if self._handler.keeps_replicas_equal(optimizer) else self
            activity.end_step(optimizer)

    @contextmanager
    def apply_exchange(self, optimizer: Optimizer) -> Iterator[None]:
        """Return the context in which gossip writes the weights between steps. That is no script's write."""
        self.restore_local_weights()
        with activity.apply_average(optimizer):
            yield
            if not activity.is_stepping:
                self.weights.accept()

    # ---- answering, in any thread ----

    @property
    def may_be_read_alone(self) -> bool:
        """Whether another process may still need this one's weights."""
        if not self._handler.has_differing_weights or any(handle.lost for handle in self._handler.handles):
            return False
        self.weights.notice_writes()
        return bool(self.weights.written) or not self.is_equal

    def answer(self, rounds: ReadRounds, is_reader: bool) -> bool:
        """Offer this process's weights to a round; return whether it got the trained model. Collective."""
        note = Note(is_reader, self._handler.count_dropped_steps() if is_reader else 0)
        offer = None
        while offer is None:
            if rounds.is_closed:
                offer = NO_OFFER
            elif not self.is_inside_averaged:
                offer = try_to_offer(self.weights, self._handler.handles, rounds, note)
            if offer is None:
                time.sleep(POLL_SECONDS)

        notes = rounds.connections.everybody.gather(offer.note)
        means = compute_means(rounds.connections, notes, offer.values, offer.streams)
        if offer.edition is None or not is_trained_model_for(offer.note, notes):
            return False
        mean = [
            Replacement(tensor, means[name].to(tensor.dtype), offer.note.tensors[name].checksum)
            for name, tensor in offer.tensors.items()
            if name in means
        ]
        self.weights.keep_mean(offer.edition, mean, [[note.steps, *note.stream_steps] for note in notes])
        return True
