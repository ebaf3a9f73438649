"""Parse ``topology`` and ``averaging`` into what a run does: gossip, All-Reduce, or one after the other."""

from __future__ import annotations

import re
from dataclasses import dataclass

from hf_decentral.sync.codecs.gradients.formats import PLAIN, get_gossip_compatible_averaging, is_quantized

ALLREDUCE = "allreduce"
"""The value of ``topology`` with which workers average gradients instead of gossiping."""

AUTO = "auto"
"""The value of ``topology`` that stands for a graph that the run chooses once it knows its cluster."""

COMPRESSION = "compression"
GOSSIP = "gossip"
OFF = "off"
METHODS = (AUTO, COMPRESSION, GOSSIP, OFF)
"""The values of ``method``."""

NODES = "nodes"
GPUS = "gpus"
"""The values of ``gossip_between``."""


@dataclass(frozen=True)
class SyncStrategy:
    """How the workers of a run synchronize.

    Attributes:
        gossip_topology: the name of the graph on which workers gossip; None if the run never gossips.
        gossip_averaging: the method by which neighbours compress and average their parameters.
        gradient_format: the number format in which All-Reduce sends gradients; None if it is never used.
        switch_step: the step from which All-Reduce replaces gossip, if the run does both.
    """

    gossip_topology: str | None = None
    gossip_averaging: str | None = None
    gradient_format: str | None = None
    switch_step: int | None = None

    @classmethod
    def parse(cls, topology: str, averaging: str) -> SyncStrategy:
        """Return the strategy that ``topology`` and ``averaging`` describe, without validating them."""
        if topology == ALLREDUCE:
            return cls(gradient_format=averaging)
        gossip_topology, switch_step = split_topology_and_switch_step(topology)
        if switch_step is None:
            return cls(gossip_topology, gossip_averaging=averaging)
        return cls(
            gossip_topology,
            gossip_averaging=get_gossip_compatible_averaging(averaging),
            gradient_format=averaging,
            switch_step=switch_step,
        )

    @property
    def uses_gossip(self) -> bool:
        """Whether the run gossips, at least in its first steps."""
        return self.gossip_topology is not None

    @property
    def quantizes_gradients(self) -> bool:
        """Whether gradients are quantized between hosts."""
        return is_quantized(self.gradient_format)

    @property
    def uses_one_connection(self) -> bool:
        """Whether all steps use torch's collectives, with one connection per peer, except under --elastic."""
        return not self.uses_gossip and self.gradient_format in (PLAIN, "bf16")

    @property
    def has_auto_topology(self) -> bool:
        """Whether the topology contains ``"auto"``, so that the run chooses it from measurements."""
        return is_auto_topology(self.gossip_topology or "")


def split_topology_and_switch_step(topology: str) -> tuple[str, int | None]:
    """Return the first topology of a schedule, and the step at which it switches to All-Reduce, or None.

    For example, ``"then(ring, 500, allreduce)"`` gives ``("ring", 500)``.
    """
    parts = re.fullmatch(rf"then\((.+),\s*(\d+),\s*{ALLREDUCE}\)", topology.strip())
    return (topology, None) if parts is None else (parts[1], int(parts[2]))


def is_auto_topology(topology: str) -> bool:
    """Return whether a topology is yet to be chosen, as ``"auto"`` or ``"every(4, auto)"`` is."""
    return AUTO in re.findall(r"\w+", topology)


def replace_auto_topology(topology: str, choice: str) -> str:
    """Return the ``topology`` string with ``auto`` replaced by the topology name ``choice``."""
    return re.sub(rf"\b{AUTO}\b", choice, topology)
