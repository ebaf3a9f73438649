"""The adapters of ``signatures`` for the runtime model and the simulator, which training does not load."""

from __future__ import annotations

from typing import Any

from hf_decentral._former.signatures import (
    Function,
    _add_member,
    _has_argument_at,
    _register_adapter,
    _rename_fields,
)

_rename_fields("timing.cluster:Cluster", crowding="contention")
_rename_fields(
    "timing.measured:Work",
    drag_seconds="message_overhead_seconds",
    crowd_seconds="fanout_overhead_seconds",
    collective_seconds="collective_overhead_seconds",
    reduce_seconds="allreduce_overhead_seconds",
)
_add_member("simulator.pairs:Pairs.workers", property(lambda self: len(self.steps)))


@_register_adapter("timing.measured:Measured.stretched", "wire")
def _adapt_stretched(current: Function, self: Any, compute: float = 1.0, wire: float = 1.0) -> Any:
    return current(self, compute, link=wire, inside=wire)


@_register_adapter(
    "simulator.pairs:Replicas.__init__", "", lambda args, kwargs: len(args) == 1 and not kwargs
)
def _adapt_replicas(init: Function, self: Any) -> None:
    """Accept a call without arguments: the released class was a protocol, whose subclasses keep their own
    state."""


@_register_adapter("simulator.pairs:Pairs.__init__", "split", _has_argument_at(5, bool))
def _adapt_pairs(
    init: Function, self: Any, cluster: Any, neighbours: Any, seed: int = 0, message_bytes: float = 0.0,
    split: bool = False, deaths: Any = None, joins: Any = None,
) -> None:  # fmt: skip
    from hf_decentral.simulator.members import find_partners

    init(self, cluster, neighbours, seed, message_bytes, deaths, joins)
    self._partners = find_partners(neighbours, split=split)
