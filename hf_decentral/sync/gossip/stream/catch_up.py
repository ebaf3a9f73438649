"""Bring a shared model close to the workers' mean, by rounds that send every parameter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import torch
from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.gossip.stream.fragments import FragmentQueue
from hf_decentral.sync.gossip.stream.machines import MachineGroups
from hf_decentral.sync.gossip.stream.rule import Chunk, plan_full_round
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.transport import Transport
from hf_decentral.topology.base import Topology
from hf_decentral.utils.patching import Overlay

_MAX_ROUNDS = 4
_ROUND_BYTES = 1 << 23  # of all machines' messages at once, which a GPU must hold


def run_rounds(model: SharedModel, queue: FragmentQueue, machines: MachineGroups, outer_lr: float) -> None:
    """Catch up a shared model, which moves its parameters too. Collective."""
    fragments = plan_full_round(model.list_chunks(), machines.owners, _ROUND_BYTES // len(machines))
    for _ in range(_MAX_ROUNDS):
        if model.is_close_on_all_machines(len(machines), outer_lr):
            break
        for fragment in fragments:
            queue.exchange_now(model, fragment, outer_lr)


@dataclass
class StreamCopy:
    """A stream's shared model and weights in the host's memory, which catch up while training continues.

    Attributes:
        model: the copy; None if this process sends no rows.
        names: those of the parameters that it stands in for.
        params: the name of each of the copy's parameters, and the model's parameter whose rows it has.
        applied: this worker's payloads that the last steps have applied, each with that step.
    """

    gossip: GossipStep
    machines: MachineGroups
    transport: Transport
    model: SharedModel | None
    names: list[str]
    params: Sequence[tuple[str, Tensor]]
    applied: list[tuple[int, Chunk, Tensor]]
    step: int
    outer_lr: float

    def catch_up(self, step: int) -> Mapping[str, Tensor]:
        """Return the trained weights, with zeros outside this process's rows. Collective.

        Args:
            step: that of the readers, to whose shared model this worker's progress is added.
        """
        model = self.model
        if model is None:
            return {}
        for applied_step, chunk, payloads in self.applied:
            if applied_step > step:  # the readers' shared model still lacks it
                model.add_payloads_to_weights(chunk, payloads, 1.0)
        workers = self.transport.workers
        self.transport.prepare(Topology.from_rounds("reads", [Round.identity(workers)]))
        detached = cast(GossipStep, Overlay(self.gossip, transport=self.transport, postponed=None, step=0))
        run_rounds(model, FragmentQueue(detached, self.machines, delay=1), self.machines, self.outer_lr)

        weights = {}
        for (name, param), values in zip(self.params, model.values, strict=True):
            if values.shape == param.shape:
                weights[name] = values
            elif values.numel():
                weights[name] = torch.zeros(param.shape, dtype=values.dtype, device="cpu")
                self.gossip.slices.view_slice(param, weights[name]).copy_(values)
        return weights
