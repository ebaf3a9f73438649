"""The adapters of ``signatures`` for the runtime model and the simulator, which training does not load."""

from __future__ import annotations

from typing import Any

from hf_decentral._former.signatures import (
    Function,
    _accept_old_field_names,
    _add_class_attribute,
    _make_positional_arg_predicate,
    _register_old_signature_shim,
)

_accept_old_field_names("job.planner.cluster:Cluster", crowding="contention")
_accept_old_field_names(
    "job.planner.measured:ModelWorkload",
    drag_seconds="message_overhead_seconds",
    crowd_seconds="fanout_overhead_seconds",
    collective_seconds="collective_overhead_seconds",
    reduce_seconds="allreduce_overhead_seconds",
)
_add_class_attribute(
    "tools.simulator.pairs:PairwiseGossipSimulator.workers", property(lambda self: len(self.steps))
)


@_register_old_signature_shim("job.planner.measured:ClusterProfile.stretched", "wire")
def _adapt_cluster_profile_scaling(
    current: Function, self: Any, compute: float = 1.0, wire: float = 1.0
) -> Any:
    return current(self, compute, link=wire, inside=wire)


@_register_old_signature_shim(
    "tools.simulator.pairs:Replicas.__init__", "", lambda args, kwargs: len(args) == 1 and not kwargs
)
def _allow_replicas_init_without_arguments(init: Function, self: Any) -> None:
    """Let ``Replicas.__init__`` be called without arguments, as subclasses written for earlier releases do;
    they keep their own state.
    """


@_register_old_signature_shim(
    "tools.simulator.pairs:PairwiseGossipSimulator.__init__", "split", _make_positional_arg_predicate(5, bool)
)
def _adapt_pairwise_simulator_init(
    init: Function, self: Any, cluster: Any, neighbours: Any, seed: int = 0, message_bytes: float = 0.0,
    split: bool = False, deaths: Any = None, joins: Any = None,
) -> None:  # fmt: skip
    from hf_decentral.tools.simulator.members import find_partners

    init(self, cluster, neighbours, seed, message_bytes, deaths, joins)
    self._partners = find_partners(neighbours, split=split)
