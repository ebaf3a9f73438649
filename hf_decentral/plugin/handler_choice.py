"""Choose the ``SyncHandler`` for a run's settings. A gossip handler is imported on demand."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import SyncStrategy
from hf_decentral.plugin.sync_config import gossips_between_nodes
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig


def make_handler(
    settings: Settings,
    strategy: SyncStrategy,
    config: SyncConfig,
    get_gossip_options: Callable[[], dict[str, Any]],
    has_topology_object: bool,
) -> SyncHandler:
    """Return the handler of a run that is not fault-tolerant.

    Args:
        get_gossip_options: returns the arguments of ``decentralize``, which ``topology="auto"`` changes.
        has_topology_object: whether the script gave a ``Topology`` object instead of a name.
    """
    if not strategy.uses_gossip:
        return AllReduceHandler(config)

    if gossips_between_nodes(settings, has_topology_object, config):
        from hf_decentral.sync.handlers.node import NodeGossipHandler

        return NodeGossipHandler(config, get_gossip_options, bool(settings.gossip_between))

    if strategy.switch_step is not None:
        from hf_decentral.sync.handlers.switch import GossipThenAllReduceHandler

        return GossipThenAllReduceHandler(config, get_gossip_options, strategy.switch_step)

    from hf_decentral.sync.handlers.gossip import GossipHandler

    return GossipHandler(config, get_gossip_options)
