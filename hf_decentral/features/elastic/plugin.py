"""Build the handler, checks and report of a run with a lighthouse. Only such a run imports it."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn
from torch.optim import Optimizer

from hf_decentral import topology
from hf_decentral.errors import DecentralizedError, SettingsError, TopologyError
from hf_decentral.features.comparison.differences import Effect, Topics, list_allowed_differences
from hf_decentral.features.comparison.hyperparameters import describe_training
from hf_decentral.features.comparison.machines import Describe, MachineComparison
from hf_decentral.features.elastic.all_reduce import ElasticAllReduce
from hf_decentral.features.elastic.config import ElasticConfig
from hf_decentral.features.elastic.gossip import ElasticGossip
from hf_decentral.features.elastic.handler import ElasticHandler
from hf_decentral.features.elastic.lighthouse import require_torchft
from hf_decentral.features.elastic.names import describe_host
from hf_decentral.features.elastic.notices import announce
from hf_decentral.features.elastic.quorum import NextGroupPlan
from hf_decentral.features.report import RunReport
from hf_decentral.features.report.run_record import RunRecord
from hf_decentral.features.report.start_line import describe_strategy, format_start_line
from hf_decentral.features.report.summary import RunSummary
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import NODES
from hf_decentral.plugin.dealing import SeededBatchSampler
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.report import Report
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.configs import is_local_field
from hf_decentral.utils.combinations import BETWEEN_NODES, ELASTIC, GOSSIP, make_refusal
from hf_decentral.utils.launched import get_elastic_flag, read_launch_info
from hf_decentral.utils.log import describe_workers, join_lines
from hf_decentral.utils.network import JOIN_TIMEOUT


def make_unsupported_error(given: str, reason: str) -> SettingsError:
    """Return the SettingsError for a script's option that fault-tolerant (lighthouse) runs do not support."""
    return SettingsError(f"{given} was given with {get_elastic_flag()}", reason, "leave one of them out")


def make_elastic_refusal(other: str, given: object = "") -> DecentralizedError:
    """Return the error for a row of ``REFUSED[ELASTIC]``, with the flag that the user has given."""
    return make_refusal(ELASTIC, other, f"{given or other} was given with {get_elastic_flag()}")


def make_elastic_lifecycle(
    accelerator: Accelerator, settings: Settings, config: SyncConfig, has_topology_object: bool
) -> ElasticRunLifecycle:
    """Return the lifecycle of a fault-tolerant run, with its handler; raise if a setting rules it out."""
    if settings.gossip_between == NODES:
        raise make_refusal(BETWEEN_NODES, ELASTIC)
    if has_topology_object:
        raise make_elastic_refusal("a Topology object")
    return ElasticRunLifecycle(make_elastic_handler(settings, config), settings, accelerator)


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
        raise make_elastic_refusal("a changing topology", f"topology={settings.topology!r}")
    if settings.look_ahead:
        raise make_refusal(GOSSIP, "look_ahead", f"look_ahead={settings.look_ahead} was given with gossip")
    for name, allowed in (("averaging", ("plain", "bf16")), ("order", ("awc",)), ("delay", (None, 1))):
        if getattr(settings, name) not in allowed:
            given = f"gossip with {name}={getattr(settings, name)!r} ({dict(settings.sources)[name]})"
            raise make_elastic_refusal("other kinds of gossip", given)


def _check_topology_survives_host_loss(name: str, elastic: ElasticConfig) -> None:
    for hosts in range(1, elastic.slots + 1):
        try:
            built = topology.build(name, hosts)
        except TopologyError as error:
            given = f"topology={name!r}, which cannot be formed by {hosts} live hosts,"
            raise make_elastic_refusal("a topology of fixed size", given) from error
        if built.push or built.least:
            raise make_elastic_refusal("push-sum or above(...)", f"topology={name!r}")


class ElasticComparison(MachineComparison):
    """Compares the hosts when they join, since each is a launch of its own."""

    def __init__(self, state: RunState, slot: int) -> None:
        super().__init__(state, announce)
        self._slot = slot
        self._loaders: Sequence[Any] = ()
        self._training_data: list[str] = []

    def compare_data(
        self,
        datasets: Mapping[str, object],
        dealt: Mapping[str, object],
        tokenizers: Iterable[object],
        gather: Gather,
        describe: Describe,
    ) -> None:
        """Compute the fingerprints with which this host will join."""
        self._training_data = list(dealt)
        if self._state.has_other_launches and self._state.machines.rank == 0:
            self._fingerprint_data(datasets, tokenizers)

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather, describe: Describe = dict) -> None:
        """Keep the Accelerator's list of loaders, which may grow until this host joins."""
        self._loaders = () if self._state.has_trainer else loaders

    def encode_fingerprints(self) -> str:
        """Return the fingerprints of this host's data, for its status."""
        # Any other loader may hold a host's own share, from plugin.shard(dataset).
        self._fingerprint_loaders([loader for loader in self._loaders if _is_dealt_to_all_hosts(loader)])
        return self._data

    def encode_program(self, model: nn.Module, stateful: Sequence[object]) -> str:
        """Return the checksums of this host's local modules and its hyperparameters, for its status."""
        optimizers = [held for held in stateful if isinstance(held, Optimizer)]
        schedulers = [held for held in stateful if hasattr(held, "get_last_lr")]
        describe = partial(describe_training, [model], optimizers, schedulers)
        return json.dumps([self._encode_code(), self.encode_arguments(describe)])

    def compare_joiners(self, plan: NextGroupPlan) -> bool:
        """Return whether a joiner has other data than the donor.

        Raises:
            MismatchError: a difference spoils the result. A run that has begun continues without the joiner.
        """
        dealt = self._training_data if self._state.has_trainer else list(json.loads(plan.donor.data))
        by_host: dict[str, Topics] = {}
        for host in (plan.donor, *plan.joiners):
            program = zip(("script", "arguments"), json.loads(host.code or "[]"), strict=False)
            by_host[describe_host(host.slot)] = dict(
                program, data=_drop_local_columns(host.data), dealt=json.dumps(dealt)
            )
        # The hosts exchange no samples, so any difference in data that they deal counts.
        differences = [
            found._replace(effect=Effect.SPOILS) if found.subject in dealt else found
            for found in self._find_differences(by_host)
        ]
        allowed = list_allowed_differences()
        if plan.committed:
            self._refuse(
                [found for found in differences if found.machine == describe_host(self._slot)], allowed
            )
        else:
            self._refuse(differences, allowed)
        self._report(differences, allowed)
        return any(found.topic == "data" for found in differences)


def _drop_local_columns(fingerprints: str) -> str:
    """Return a host's fingerprints without columns such as ``path``, which may differ between hosts."""
    kept = {}
    for name, (rows, checksums) in json.loads(fingerprints).items():
        kept[name] = (
            rows,
            {part: value for part, value in checksums.items() if not is_local_field(part, None)},
        )
    return json.dumps(kept)


def _is_dealt_to_all_hosts(loader: Any) -> bool:
    shard = getattr(loader, "batch_sampler", None)
    return isinstance(getattr(shard, "batch_sampler", None), SeededBatchSampler)


class ElasticRunRecord(RunRecord):
    """The measurements of one host in a fault-tolerant (lighthouse) run."""

    def start_traffic_accounting(self, *_: Any, **__: Any) -> None:
        """Count this host as the only unit."""
        self.unit_of_rank = [0]
        self._tally.remote_workers = frozenset()

    def end_step(self) -> None:
        """End a step. The line on the first steps waits while this machine trains alone."""
        handler = self.handler
        clock = self._tally.clock
        if clock and isinstance(handler, ElasticHandler) and len(handler.slots) == 1:
            clock.recent.clear()
        super().end_step()

    def _write_totals_to_store(self, stage: str) -> None:
        """Do nothing, since the hosts' statuses carry their times."""

    def _summarize_totals_of_all_ranks(self, stage: str) -> RunSummary:
        tally = self._tally
        slot = self.settings.slot or 0
        local_totals = tally.get_totals()
        seconds = tally.other_hosts_seconds | {slot: local_totals.compute_seconds}
        names = {k: describe_host(k) for k in range(self.settings.slots or 1)}
        note = f", on {names[slot]}" + ("" if read_launch_info().names else f" ({socket.gethostname()})")
        return RunSummary("machine", [[local_totals]], seconds, names, self._state.link, tally.faults, note)


class ElasticRunReport(RunReport):
    """The start message and final report of one host in a fault-tolerant (lighthouse) run."""

    record_class = ElasticRunRecord

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        run = self.record.settings
        slots = self.record.settings.slots or 1
        how = describe_strategy(run.strategy, several_hosts=slots > 1)
        who = describe_workers(workers, processes)
        noun = "machine" if slots == 1 else "machines"
        sentence = f"up to {slots} {noun} with {who} each {how}"
        if not read_launch_info().names:
            sentence = join_lines(
                f"{sentence}.", f"This is slot {run.slot} of the lighthouse at {run.lighthouse}"
            )
        return format_start_line(sentence, run)

    def _describe_bits_per_parameter(
        self, model: nn.Module, workers: int, hosts: int, device: torch.device
    ) -> str:
        slots = self.record.settings.slots or 1
        return super()._describe_bits_per_parameter(model, slots, slots, device)


class ElasticRunLifecycle(RunLifecycle):
    """Starts one host's launch of a fault-tolerant run."""

    def __init__(self, handler: ElasticHandler, *args: Any) -> None:
        super().__init__(handler, *args)
        self.comparison = handler.comparison = ElasticComparison(handler.state, handler.elastic.slot)
        self._is_secondary_launch = read_launch_info().attached

    def _choose_report_class(self) -> type[Report]:
        return ElasticRunReport

    def _measure_link(self, model_bytes: int, device: torch.device) -> None:
        """Do nothing, since the handler measures the link once the hosts have met."""
