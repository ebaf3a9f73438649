"""Swap the shared model of streamed gossip into the parameters, for an evaluation or a save.

A Trainer says when it is done, so its swap lasts for a context. A script's loop does not, so there the swap
lasts until the next step, and the script may write the weights in the meantime.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.gossip.stream.local_weights import LocalWeights, SavedWeights
from hf_decentral.sync.gossip.stream.shared_model import SharedModel, find_differing
from hf_decentral.sync.replicas.parameters import view_with_worker_axis
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.utils.log import print_notice_once


class ModelSwap:
    """Writes the shared model into a worker's parameters, and restores its local weights afterwards.

    Attributes:
        context: closing it ends a swap that lasts for a context.
    """

    def __init__(self, gossip: GossipStep) -> None:
        self.context = ExitStack()
        self._gossip = gossip
        self._transport = gossip.transport
        self._slices = gossip.slices
        self._local: LocalWeights | None = None

    @property
    def awaits_step(self) -> bool:
        """Whether :meth:`swap_in_until_step` has run since the last step. Equal on all workers."""
        return self._local is not None

    @property
    def is_swapped_in(self) -> bool:
        """Whether this worker's parameters still hold what :meth:`swap_in_until_step` gave them."""
        return self._local is not None and self._local.is_backed_up

    def reset(self) -> None:
        """Forget the last :meth:`swap_in_until_step`, with any local weights that it has backed up."""
        self._local = None

    # ---- swapping in (all collective) ----

    def write_shared_model(
        self, model: SharedModel | None, params: Sequence[Tensor], back_up: bool = False
    ) -> None:
        """Give ``params`` the shared values. With ``back_up``, closing :attr:`context` undoes that."""
        for weights, shared in self._iterate_shared_values(model, params):
            if back_up:
                self.context.callback(weights.copy_, weights.to("cpu", copy=True))
            weights.copy_(shared)

    def swap_in_until_step(self, model: SharedModel | None, params: Sequence[Tensor]) -> None:
        """Swap the shared model in until :meth:`restore`, and back up the local weights.

        Parameters that the script edits get the workers' exact mean instead, and keep it.
        """
        self.reset()
        edited = set(range(len(params)))
        if model is not None:
            model.edits.detect()
            edited = model.gather_edited_indices()
        if edited:
            self.write_shared_model(model, [params[k] for k in sorted(edited)])
        if model is not None:
            if any(self._transport.gather_in_shard_group(bool(edited))):
                self._slices.copy_to_model()
            self._slices.back_up_other_ranks_slices()
            self._local = LocalWeights(model, skipped=edited)
            self._local.swap_out()

    def _iterate_shared_values(
        self, model: SharedModel | None, params: Sequence[Tensor]
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the weights that differ between the workers, each with the values that all are to have."""
        shared: dict[int, Tensor] = {}
        edited: set[int] = set()
        if model is not None:
            model.edits.detect()
            edited = {id(model.params[k]) for k in model.gather_edited_indices()}
            shared = {id(p): z for p, z in zip(model.params, model.eval_values, strict=True)}
        for p in find_differing(params, self._transport):
            weights = view_with_worker_axis(p, self._transport)
            if id(p) in shared and id(p) not in edited:
                yield weights, shared[id(p)]
                continue
            if id(p) in edited and not self._transport.local[0]:
                print_notice_once(
                    "The script prunes or changes weights, which the shared model of streamed gossip follows "
                    "only slowly. So each evaluation and checkpoint sends those weights in full."
                )
            yield weights, self._transport.average_(weights.clone(memory_format=torch.contiguous_format))

    # ---- swapping out ----

    def restore(self) -> None:
        """End an active :meth:`swap_in_until_step`. Weights that the script has written stay."""
        if self._local is None:
            return
        self._gossip.reshard_and_refresh_slices()
        self._local.restore()
        self._local.keep_script_writes()
        self._slices.restore_local_weights()

    @contextmanager
    def use_local_weights(self, get_model: Callable[[], SharedModel | None]) -> Iterator[None]:
        """Return a context that interrupts :meth:`swap_in_until_step`, for good if the model is rebuilt."""
        model = get_model()
        local = self._local if self.is_swapped_in else None
        if local is not None:
            self._gossip.reshard_and_refresh_slices()
            local.restore()
        yield
        if local is not None and get_model() is model:
            self._gossip.reshard_and_refresh_slices()
            local.swap_out()

    def state_dict(self, params: Sequence[Tensor]) -> SavedWeights:
        """Return the local weights that are backed up, for a checkpoint whose model is the shared one."""
        return {} if self._local is None else self._local.state_dict(params)

    # ---- the script's writes during a swap ----

    def after_weights_load(self) -> None:
        """Record that the script has loaded weights, so that the backup does not overwrite them."""
        if self._local is not None and self.is_swapped_in:
            self._local.has_loaded = True

    @property
    def has_loaded(self) -> bool:
        """Whether the script has loaded weights since :meth:`swap_in_until_step`."""
        return self._local is not None and self._local.has_loaded

    def is_changed(self) -> bool:
        """Return whether the script has written or converted the weights that are swapped in."""
        return self._local is not None and self.is_swapped_in and bool(self._local.find_written())

    def is_changed_on_any_worker(self) -> bool:
        """Return whether any worker's script has, so that the weights must stay as they are. Collective."""
        return self.awaits_step and any(gather_from_all_processes(self._transport, self.is_changed()))

    def gather_writes(self) -> tuple[bool, bool]:
        """Return whether :meth:`restore` found writes on any worker, and if of a full model. Collective."""
        if self._local is None:
            return False, False
        found = self._local.was_written, self._local.is_replaced
        written, replaced = zip(*gather_from_all_processes(self._transport, found), strict=True)
        return any(written), any(replaced)
