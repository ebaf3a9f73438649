"""Build the handler and the report of a run with a lighthouse. Only such a run imports this module."""

from __future__ import annotations

import socket
from typing import Any

from accelerate import Accelerator

from hf_decentral import topology
from hf_decentral.config.settings import Settings
from hf_decentral.elastic.all_reduce import ElasticAllReduce
from hf_decentral.elastic.config import ElasticConfig
from hf_decentral.elastic.gossip import ElasticGossip
from hf_decentral.elastic.handler import ElasticHandler
from hf_decentral.elastic.lighthouse import require_torchft
from hf_decentral.elastic.names import describe_host, get_elastic_flag
from hf_decentral.engine.handler import SyncConfig, describe_workers
from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.launched import read_launch_info
from hf_decentral.network import JOIN_TIMEOUT
from hf_decentral.plugin import launch
from hf_decentral.plugin.figures import RunSummary
from hf_decentral.plugin.report import RunReport
from hf_decentral.plugin.start_line import describe_strategy, format_start_line


def make_unsupported_error(given: str, reason: str) -> SettingsError:
    """Return the SettingsError for an option that fault-tolerant (lighthouse) runs do not support."""
    return SettingsError(f"{given} was given with {get_elastic_flag()}", reason, "leave one of them out")


def reject_sharding_and_custom_topology(accelerator: Accelerator, topology_object: object) -> None:
    """Raise for a sharded model or a ``Topology`` object, which fault-tolerant training does not support."""
    if given := launch.get_sharding_backend_name(accelerator) or topology_object:
        raise make_unsupported_error(str(given), "expected unsharded models, and a topology by its name")


def make_elastic_handler(settings: Settings, config: SyncConfig) -> ElasticHandler:
    """Return the synchronization handler of a fault-tolerant run; raise if a setting rules it out."""
    timeouts = settings.comm_timeout, settings.join_timeout or JOIN_TIMEOUT
    elastic = ElasticConfig(str(settings.lighthouse), settings.slot or 0, settings.slots or 1, *timeouts)
    if settings.strategy.uses_gossip:
        _check_elastic_gossip_settings(settings)
        _check_topology_survives_host_loss(settings.topology, elastic)
    require_torchft()
    return (ElasticGossip if settings.strategy.uses_gossip else ElasticAllReduce)(
        config, elastic, settings.topology
    )


def _check_elastic_gossip_settings(settings: Settings) -> None:
    if settings.has_auto_topology or settings.strategy.switch_step is not None:
        raise make_unsupported_error(
            f"topology={settings.topology!r}", "expected 'allreduce' or a gossip topology by name"
        )
    if settings.look_ahead:
        raise make_unsupported_error(
            f"gossip with look_ahead={settings.look_ahead}", "only All-Reduce looks ahead"
        )
    for name, allowed in (("averaging", ("plain", "bf16")), ("order", ("awc",)), ("delay", (None, 1))):
        if getattr(settings, name) not in allowed:
            raise make_unsupported_error(
                f"gossip with {name}={getattr(settings, name)!r} ({dict(settings.sources)[name]})",
                "gossip survives with averaging 'plain' or 'bf16', order 'awc' and no further delay; "
                "topology='allreduce' with all its formats",
            )


def _check_topology_survives_host_loss(name: str, elastic: ElasticConfig) -> None:
    for hosts in range(1, elastic.slots + 1):
        try:
            built = topology.build(name, hosts)
        except TopologyError as error:
            reason = f"it cannot be formed by {hosts} live hosts; 'ring' and 'base_graph' serve any number"
            raise make_unsupported_error(f"topology={name!r}", reason) from error
        if built.push or built.least:
            raise make_unsupported_error(
                f"topology={name!r}", "push-sum and consensus control need all hosts"
            )


class ElasticRunReport(RunReport):
    """The start message and final report of one host in a fault-tolerant (lighthouse) run."""

    def _print_start_line(self, *args: Any, **kwargs: Any) -> None:
        if read_launch_info().attached:
            self._rank = 1  # only rank 0 prints, and the first machine's output is shown beside this one's
            self._start_traffic_accounting()
        else:
            super()._print_start_line(*args, **kwargs)

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        run, slots = self._settings, self._settings.slots or 1
        how = describe_strategy(run.strategy, several_hosts=slots > 1)
        sentence = (
            f"up to {slots} host{'s' * (slots != 1)} with {describe_workers(workers, processes)} each {how}"
        )
        if not read_launch_info().names:
            sentence += f". This is slot {run.slot} of the lighthouse at {run.lighthouse}"
        return format_start_line(sentence, run)

    def _start_traffic_accounting(self, *_: Any, **__: Any) -> None:
        # The handler measures the link, once the hosts have met.
        self._units, self._tally.remote = [0], frozenset()

    def _collect_summary(self) -> RunSummary | None:
        if self._rank:
            return None
        tally, slot = self._tally, self._settings.slot or 0
        own = tally.get_totals()
        seconds = tally.others | {slot: own.compute_seconds}
        names = {k: describe_host(k) for k in range(self._settings.slots or 1)}
        note = f", on {names[slot]}" + ("" if read_launch_info().names else f" ({socket.gethostname()})")
        return RunSummary("host", [[own]], seconds, names, tally.link, tally.faults, note)
