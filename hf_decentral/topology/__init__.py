"""Topologies, which say who averages with whom. Each family has one file, and each topology a table row.

A topology is a pure function from a step number to a :class:`~hf_decentral.rounds.Round`. A family's file is
imported when one of its topologies is built. The paper's topology, AER, is in hierarchical.py.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from types import ModuleType
from typing import TYPE_CHECKING

from hf_decentral.errors import TopologyError
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.utils.lazy import make_lazy_getattr
from hf_decentral.utils.names import NameRegistry, RegistryEntry

if TYPE_CHECKING:
    from hf_decentral.topology.combinators import above, every, lazy, rounds, then, without
    from hf_decentral.topology.custom import custom, from_graph
    from hf_decentral.topology.spectrum import Spectrum, spectrum

_LAZY = {"custom": "custom", "from_graph": "custom", "spectrum": "spectrum", "Spectrum": "spectrum"}
_LAZY |= dict.fromkeys(("above", "every", "lazy", "rounds", "then", "without"), "combinators")


class _TopologyModule(ModuleType):
    """The module type of this package. It stops the import of the submodules ``custom`` and ``spectrum`` from
    shadowing the functions of the same names.
    """

    def __setattr__(self, name: str, value: object) -> None:
        # Python binds each imported submodule on its package, which would hide the function of that name.
        if not (name in _LAZY and isinstance(value, ModuleType)):
            super().__setattr__(name, value)


sys.modules[__name__].__class__ = _TopologyModule
__getattr__ = make_lazy_getattr(__name__, _LAZY)


@dataclass(frozen=True)
class TopologyRegistryEntry(RegistryEntry):
    """One entry of the topology registry; ``make(workers, hosts, *arguments)`` builds the topology."""

    drawn: bool = False  # whether it is random
    seed_at: int = 0  # if so, the position of the seed among its arguments


TABLE = NameRegistry(
    "topology",
    {
        "aer": TopologyRegistryEntry(
            ".topology.hierarchical.aer",
            "alternating exponential ring: inside hosts and between pairs of hosts in turns",
        ),
        "base_graph": TopologyRegistryEntry(
            ".topology.base_graph.base_graph",
            "Base-(k+1) graph, k peers per round, exact for any number of workers: base_graph(k)",
            (1,),
        ),
        "complete": TopologyRegistryEntry(
            ".topology.static.complete", "the exact mean of all workers in every round"
        ),
        "d_equistatic": TopologyRegistryEntry(
            ".topology.equitopo.d_equistatic",
            "about ln n directed neighbours at random distances: d_equistatic(seed, graphs)",
            (0, 0),
            drawn=True,
        ),
        "hierarchical": TopologyRegistryEntry(
            ".topology.hierarchical.hierarchical",
            "pairs of hosts take their mean; a worker sends only its shard over the network",
        ),
        "hypercube": TopologyRegistryEntry(
            ".topology.static.hypercube",
            "all log2 n neighbours of a hypercube at once; 2^r workers",
        ),
        "one_peer_exponential": TopologyRegistryEntry(
            ".topology.exponential.one_peer_exponential", "one peer per round, at distances 1, 2, 4, ..."
        ),
        "random_groups": TopologyRegistryEntry(
            ".topology.redrawn.random_groups",
            "means of groups, reshuffled in every round: random_groups(size, seed)",
            (4, 0),
            drawn=True,
            seed_at=1,
        ),
        "random_matching": TopologyRegistryEntry(
            ".topology.redrawn.random_matching",
            "pairs that are redrawn in every round: random_matching(seed)",
            (0,),
            drawn=True,
        ),
        "random_ring": TopologyRegistryEntry(
            ".topology.redrawn.random_ring",
            "a ring whose order is redrawn in every round: random_ring(seed)",
            (0,),
            drawn=True,
        ),
        "ring": TopologyRegistryEntry(
            ".topology.static.ring", "two neighbours, each with weight 1/3; mixes slowly"
        ),
        "star": TopologyRegistryEntry(
            ".topology.static.star", "worker 0 is the only neighbour of every other worker"
        ),
        "static_exponential": TopologyRegistryEntry(
            ".topology.exponential.static_exponential", "all peers at distances 1, 2, 4, ... in every round"
        ),
        "torus": TopologyRegistryEntry(
            ".topology.static.torus",
            "four neighbours on a grid, each with weight 1/5; a x b workers",
        ),
        "u_equistatic": TopologyRegistryEntry(
            ".topology.equitopo.u_equistatic",
            "about 2 ln n neighbours at random distances, symmetric: u_equistatic(seed, graphs)",
            (0, 0),
            drawn=True,
        ),
    },
)
"""The registry of all topologies, by name."""

__all__ = [
    "TABLE",
    "Hosts",
    "Round",
    "Spectrum",
    "Topology",
    "TopologyRegistryEntry",
    "above",
    "build",
    "custom",
    "every",
    "from_graph",
    "lazy",
    "names",
    "rounds",
    "spectrum",
    "then",
    "without",
]


names = TABLE.names
"""A function that returns the names of all topologies."""


def build(name: str, workers: int, hosts: Hosts = None, seed: int = 0) -> Topology:
    """Build a topology from its name or from an expression.

    Args:
        name: a name from the table, with arguments if it takes any: ``"base_graph(2)"``,
            ``"random_matching(7)"``. Combinators may wrap it: ``"every(8, ring)"`` averages in every
            eighth step, ``"then(complete, 500, aer)"`` over all workers in the first 500 steps,
            ``"above(0.5, ring)"`` only while the consensus distance is at least 0.5, and
            ``"lazy(ring)"`` keeps half of a worker's own parameters.
        workers: number of workers, 1 or more.
        hosts: the host index of each worker; None means one worker per host.
        seed: for random topologies whose name gives no seed.

    Raises:
        SettingsError: the name is unknown, or the topology does not take these arguments.
        TopologyError: the number of workers is invalid or unsupported, or ``hosts`` does not match it.
    """
    if "(" not in name:
        TABLE[name]  # an unknown name raises, and suggests the nearest one
    if not isinstance(workers, int) or workers < 1:
        raise TopologyError(
            f"{workers!r} workers were given",
            "a topology has 1 worker or more",
            "give the number of processes of the run",
        )
    if hosts is not None and (len(hosts) != workers or not all(isinstance(h, int) for h in hosts)):
        raise TopologyError(
            f"hosts has {len(hosts)} entries: {hosts!r}",
            f"expected one host number for each of the {workers} workers",
            "give the host of each worker, such as [0, 0, 1, 1] for two hosts of two, or leave it out",
        )

    def build_row(base_name: str, arguments: tuple[int, ...]) -> Topology:
        row = TABLE[base_name]
        if row.drawn and len(arguments) <= row.seed_at:
            arguments = (*arguments, *row.defaults[len(arguments) : row.seed_at], seed)
        arguments += row.defaults[len(arguments) :]
        topology: Topology = row.make(workers, hosts, *arguments)
        while arguments and arguments[-1] == row.defaults[len(arguments) - 1]:
            arguments = arguments[:-1]  # one name for one topology: base_graph(1) is base_graph
        listed = ", ".join(map(str, arguments))
        return replace(topology, name=f"{base_name}({listed})") if arguments else topology

    from hf_decentral.topology.expression import evaluate_expression  # All-Reduce runs build no topology

    return evaluate_expression(
        name, {base_name: len(row.defaults) for base_name, row in TABLE.items()}, build_row
    )
