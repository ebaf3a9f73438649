"""Gossip between the live hosts: adapt while combine, on a topology that is rebuilt for every group."""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, partial

import torch
from torch import Tensor, nn

from hf_decentral import topology
from hf_decentral.errors import LeftBehind, ParameterError
from hf_decentral.features.elastic.group import GroupBrokenError, HostGroup, Job, MessageTag
from hf_decentral.features.elastic.handler import ElasticHandler
from hf_decentral.features.elastic.names import describe_host
from hf_decentral.features.elastic.state import PersistentBuffers
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.gradients.tiles import choose_chunk_size
from hf_decentral.sync.gossip.clipping import RecentSteps, start_sharing_norms
from hf_decentral.sync.transport.link.staging import allocate_on_host

logger = logging.getLogger(__name__)
_build = cache(topology.build)
_MAX_RECOVERIES = 3  # from weights that are not finite, without a good step between them


class ElasticGossip(ElasticHandler):
    """Fault-tolerant gossip: each live host keeps its own weights and averages them with its neighbours'
    only.
    """

    measures_distance = False  # hosts come and go
    _round: tuple[HostGroup, Job] | None = None
    _due = _averaged = False
    _recoveries = _steps_since_recovery = 0
    step = 0

    @cached_property
    def recent_steps(self) -> RecentSteps:
        """This host's recent gradient norms. A restart forgets them."""
        return RecentSteps()

    @property
    def workers(self) -> int:
        """The hosts that may take part."""
        return self.elastic.slots

    def list_trained_params(self) -> list[Tensor]:
        """Return the parameters that gossip; none outside the run."""
        return list(self._params.values())

    def begin_step(self, step: int) -> None:
        """Admit hosts that wait to join, and start sending this host's weights to its neighbours."""
        self._prepare_optimizer_step()  # the loss scaler may have skipped the last update
        super().begin_step(step)
        self._due = True
        self.step = step
        start_sharing_norms(self)

    def _begin_step_on_first_process(self, step: int) -> None:
        self._check_params_finite(step)  # before this host can become a donor
        super()._begin_step_on_first_process(step)
        # Survivors may be a few steps apart. Those behind catch up alone.
        if step > self._membership.formed_at:
            group = self._membership.group
            round = _build(self.topology, group.size)(step)
            if round.get_in_neighbours(group.rank) or round.get_out_neighbours(group.rank):
                wire = torch.bfloat16 if self.config.averaging == "bf16" else torch.float32
                own = _flatten(list(self._params.values())).to(wire)
                self._round = (
                    group,
                    group.run_in_background(partial(_exchange_weights, group, round, own), own),
                )

    def _check_params_finite(self, step: int) -> None:
        """Leave the run and raise if this host's weights are not finite, so that NaN does not spread.

        If the host joins again, it receives another host's weights and optimizer state.
        """
        if _are_params_finite(list(self._params.values())):
            self._steps_since_recovery += 1
            return
        self._membership.leave_and_mark_state_outdated()
        self._recoveries = 1 if self._steps_since_recovery > 1 else self._recoveries + 1
        problem = f"the weights of {describe_host(self.elastic.slot)} are not finite after {step} steps"
        if not self._steps_since_recovery or self._recoveries > _MAX_RECOVERIES:
            raise ParameterError(
                problem,
                "the state of another host replaces such weights, but that did not help",
                "check this host and its data; if all hosts fail, lower the learning rate and resume from "
                "an earlier checkpoint",
            )
        self._steps_since_recovery = 0
        raise LeftBehind(
            problem,
            "only finite weights are sent to other hosts",
            "start this host again, or catch LeftBehind and call plugin.steps() again: it then rejoins",
            (self.elastic.slot,),
            step,
        )

    def _prepare_optimizer_step(self) -> None:
        due = self._due
        self._due = False
        if due and self._run_on_first_process(self._average_params_with_neighbours):
            self._local_group.broadcast_(list(self._params.values()))

    @torch.no_grad()
    def _average_params_with_neighbours(self) -> bool:
        """Wait for the neighbours' weights and mix them into this host's; return whether the weights changed.

        If the exchange fails, nothing of it is applied.
        """
        round = self._round
        self._round = None
        if round is None or round[0] is not self._membership.group:
            return False
        try:
            (change,) = self._membership.wait_for_jobs([round[1]])
        except GroupBrokenError as error:
            self._membership.form_new_group(str(error))
            return False
        for p, part in _split_into_param_shapes(change, list(self._params.values())):
            p.add_(part)
        return True

    def average_parameters(self, model: nn.Module) -> None:
        """Give every host the mean of the trained weights and buffers. Collective over the live hosts."""
        if self.joined:
            self._prepare_optimizer_step()
            self._run_on_first_process(self._average_params_over_hosts)
            self._local_group.broadcast_(self._list_tensors_to_average())

    def _list_tensors_to_average(self) -> list[Tensor]:
        buffers = [
            buffer for buffer in PersistentBuffers(self.models).list_tensors() if buffer.is_floating_point()
        ]
        return [*self._params.values(), *buffers]

    def finish_training(self, total: int | None = None) -> None:
        """End training together, with the mean of the weights on every host."""
        self._prepare_optimizer_step()
        tensors = self._list_tensors_to_average()
        super().finish_training(total)
        self._local_group.broadcast_(tensors)

    def _wait_for_others_to_finish(self) -> None:
        self._membership.wait_for_all_to_finish()  # or an early end could meet the mean of a later evaluation
        self._average_params_over_hosts()
        super()._wait_for_others_to_finish()

    @torch.no_grad()
    def _average_params_over_hosts(self) -> None:
        """Replace the weights by their mean over the hosts whose weights are finite.

        One extra element in the reduced vector counts those hosts.
        """
        membership = self._membership
        params = self._list_tensors_to_average()
        if not (finite := _are_params_finite(list(self._params.values()))):
            logger.warning("The weights of this host are not finite; the mean omits them.")

        first_group = membership.group

        def attempt() -> Tensor:
            if membership.group is not first_group:  # the failed attempt's error refers to its copy
                gc.collect()
            hosts = membership.group.size
            flat = _flatten([*params, params[0].new_ones(1)])
            size = choose_chunk_size(len(flat), flat.is_cpu) // hosts * hosts  # a multiple needs no padding
            membership.average_(*torch.split(flat if finite else flat.zero_(), size))
            return flat[:-1].div_(float(flat[-1]))

        for p, mean in _split_into_param_shapes(membership.run_collective_with_retry(attempt), params):
            p.copy_(mean)

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[nn.Module]:
        """Replace the weights by their mean over the live hosts inside a ``with`` block, then restore them.
        Collective.
        """
        if self._averaged or not self.joined:
            yield model
            return
        self._prepare_optimizer_step()
        own = [(p, p.detach().to("cpu", copy=True)) for p in self._list_tensors_to_average()]
        self.average_parameters(model)
        self._averaged = True
        try:
            yield model
        finally:
            self._averaged = False
            for p, saved in own:
                p.detach().copy_(saved)


def _exchange_weights(group: HostGroup, round: Round, flat_params: Tensor) -> Tensor:
    """Exchange model parameters with this gossip round's neighbours, and return the update to add to this
    host's.

    The update is the sum of ``mixing weight * (neighbour's parameters - own parameters)``. Adding differences
    preserves the mean of all hosts, also in bf16.
    """
    size = choose_chunk_size(len(flat_params))
    allocate = partial(allocate_on_host, flat_params.shape, flat_params.dtype, flat_params.is_cuda)
    sent = flat_params if flat_params.is_cpu else allocate().copy_(flat_params)
    received = {peer: allocate() for peer in round.get_in_neighbours(group.rank)}
    inbox = [(peer, chunk) for peer, theirs in received.items() for chunk in torch.split(theirs, size)]
    outbox = [
        (peer, chunk) for peer in round.get_out_neighbours(group.rank) for chunk in torch.split(sent, size)
    ]
    group.wait_for_works(group.post_sends_and_receives(MessageTag.ROUND, inbox, outbox))
    change = torch.zeros_like(flat_params, dtype=torch.float32)
    for peer, weight in round.rows[group.rank]:
        if peer in received:  # in chunks, so that the device holds no copy of a neighbour's weights
            chunks = (torch.split(whole, size) for whole in (change, received[peer], flat_params))
            for total, theirs, ours in zip(*chunks, strict=True):
                total.add_(theirs.to(ours.device, non_blocking=True).float().sub_(ours), alpha=weight)
    return change


def _are_params_finite(params: Sequence[Tensor]) -> bool:
    """Return whether the model's parameters and their squares are finite. Squaring makes huge values such as
    1e30 fail the check too.
    """
    norms = [torch.linalg.vector_norm(p.detach(), dtype=torch.float32) for p in params]
    return bool(torch.stack(norms).square().isfinite().all())


def _flatten(params: Sequence[Tensor]) -> Tensor:
    return torch.cat([p.detach().reshape(-1) for p in params]).float()


def _split_into_param_shapes(flat: Tensor, params: Sequence[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    parts = torch.split(flat, [p.numel() for p in params])
    return ((p, part.view_as(p)) for p, part in zip(params, parts, strict=True))
