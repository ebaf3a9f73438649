"""Build the handler and the report of a run with a lighthouse. Only such a run imports this module."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from hf_decentral import topology
from hf_decentral.balance.fingerprint import compute_fingerprints, describe_differences
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.config.settings import Settings
from hf_decentral.elastic.all_reduce import ElasticAllReduce
from hf_decentral.elastic.config import ElasticConfig
from hf_decentral.elastic.gossip import ElasticGossip
from hf_decentral.elastic.handler import ElasticHandler
from hf_decentral.elastic.lighthouse import require_torchft
from hf_decentral.elastic.names import describe_host, get_elastic_flag
from hf_decentral.elastic.notices import announce
from hf_decentral.elastic.quorum import NextGroupPlan
from hf_decentral.errors import DecentralizedError, SettingsError, TopologyError
from hf_decentral.handlers.base import SyncConfig, describe_workers
from hf_decentral.plugin.code_check import CodeCheck
from hf_decentral.plugin.data_check import DataCheck
from hf_decentral.plugin.dealing import SeededBatchSampler
from hf_decentral.plugin.figures import RunSummary
from hf_decentral.plugin.hyperparameter_check import HyperparameterCheck
from hf_decentral.plugin.report import RunReport
from hf_decentral.plugin.start_line import describe_strategy, format_start_line
from hf_decentral.utils.combinations import ELASTIC, GOSSIP, make_refusal
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import JOIN_TIMEOUT
from hf_decentral.workers.hyperparameters import describe_training


def make_unsupported_error(given: str, reason: str) -> SettingsError:
    """Return the SettingsError for a script's option that fault-tolerant (lighthouse) runs do not support."""
    return SettingsError(f"{given} was given with {get_elastic_flag()}", reason, "leave one of them out")


def make_elastic_refusal(other: str, given: object = "") -> DecentralizedError:
    """Return the error for a row of ``REFUSED[ELASTIC]``, with the flag that the user has given."""
    return make_refusal(ELASTIC, other, f"{given or other} was given with {get_elastic_flag()}")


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


class ElasticDataCheck(DataCheck):
    """Compares the hosts' data when they join, since each host is a launch of its own.

    Attributes:
        found: all differences so far. They are ``differences``, which rule out balancing, only if the run
            began with one: all hosts must decide alike, and a run cannot change its reader half way.
        code: the comparison of their local modules.
        hyperparameters: the comparison of those that are not refused at the join.
    """

    def __init__(self, slots: int) -> None:
        super().__init__()
        self.found: list[str] = []
        self.code = CodeCheck(warn=announce)
        self.hyperparameters = HyperparameterCheck(warn=announce)
        self._is_alone = slots == 1
        self._loaders: Sequence[Any] = ()

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather) -> None:
        """Keep the Accelerator's list of loaders, which may grow until this host joins."""
        self._loaders = loaders if self.follows_loaders else ()

    def compare(self, datasets: Mapping[str, object], tokenizers: Iterable[object], gather: Gather) -> None:
        """Compute the fingerprints with which this host will join."""
        if not self._is_alone and not (dist.is_initialized() and dist.get_rank()):
            self._fingerprints = compute_fingerprints(datasets, tokenizers)

    def encode_fingerprints(self) -> str:
        """Return the fingerprints of this host's data, for its status."""
        # Any other loader may hold a host's own share, from plugin.shard(dataset).
        dealt = [own for own in self._loaders if _is_dealt_to_all_hosts(own)]
        if dealt:
            datasets = {f"the data of loader {k}": own.dataset for k, own in enumerate(dealt, 1)}
            self._fingerprints = compute_fingerprints(datasets, [own.collate_fn for own in dealt])
        return json.dumps(self._fingerprints)

    def encode_program(self, model: nn.Module, stateful: Sequence[object]) -> str:
        """Return the checksums of this host's local modules and its hyperparameters, for its status."""
        optimizers = [held for held in stateful if isinstance(held, Optimizer)]
        schedulers = [held for held in stateful if hasattr(held, "get_last_lr")]
        describe = partial(describe_training, [model], optimizers, schedulers)
        return json.dumps([self.code.encode(), self.hyperparameters.encode(describe)])

    def compare_joiners(self, plan: NextGroupPlan) -> bool:
        """Return whether a joiner has other data than the donor, and warn of all differences."""
        data, name, info = json.loads(plan.donor.data), describe_host(plan.donor.slot), read_launch_info()
        for host in plan.joiners:
            if plan.donor.code and host.code:
                (code, settings), (other_code, others) = json.loads(plan.donor.code), json.loads(host.code)
                self.code.compare(code, other_code, name, describe_host(host.slot))
                self.hyperparameters.compare(settings, others, name, describe_host(host.slot))
        texts = [
            text
            for host in plan.joiners
            for text in describe_differences(data, json.loads(host.data), name, describe_host(host.slot))
        ]
        new = [text for text in texts if text not in self.found]
        self.found += new
        if new and "data" not in info.allowed:
            announce(
                f"The machines have different data: {'; '.join(new)}. Each reads its share from its own "
                "copy. Copy the same files to all machines, and seed every shuffle and split. If it is "
                "intended, `hf-decentral launch --allow-different data` silences this warning."
            )
        return bool(texts)

    def set_equal_shares(self, began_with_other_data: bool) -> None:
        """Rule out balancing, or allow it, as the whole run does."""
        known = self.found or ["the hosts' data differed when the run began"]
        self.differences = list(known) if began_with_other_data else []


def _is_dealt_to_all_hosts(loader: Any) -> bool:
    shard = getattr(loader, "batch_sampler", None)
    return isinstance(getattr(shard, "batch_sampler", None), SeededBatchSampler)


class ElasticRunReport(RunReport):
    """The start message and final report of one host in a fault-tolerant (lighthouse) run."""

    data: ElasticDataCheck

    def __init__(self, handler: ElasticHandler, settings: Settings, *args: Any, **kwargs: Any) -> None:
        super().__init__(handler, settings, *args, **kwargs)
        self.data = handler.data = ElasticDataCheck(settings.slots or 1)
        self._code, self.hyperparameters = self.data.code, self.data.hyperparameters

    def _print_start_line(self, *args: Any, **kwargs: Any) -> None:
        if read_launch_info().attached:
            self._rank = 1  # only rank 0 prints, and the first machine's output is shown beside this one's
            self._start_traffic_accounting()
        else:
            super()._print_start_line(*args, **kwargs)

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        run, slots = self._settings, self._settings.slots or 1
        how = describe_strategy(run.strategy, several_hosts=slots > 1)
        who = describe_workers(workers, processes)
        sentence = f"up to {slots} machine{'s' * (slots != 1)} with {who} each {how}"
        if not read_launch_info().names:
            sentence += f". This is slot {run.slot} of the lighthouse at {run.lighthouse}"
        return format_start_line(sentence, run, slots > 1)

    def _describe_bits(self, model: nn.Module, workers: int, hosts: int, device: torch.device) -> str:
        slots = self._settings.slots or 1
        return super()._describe_bits(model, slots, slots, device)

    def _start_traffic_accounting(self, *_: Any, **__: Any) -> None:
        # The handler measures the link, once the hosts have met.
        self._units, self._tally.remote = [0], frozenset()

    @property
    def spans_machines(self) -> bool:
        """Whether the run has room for several machines."""
        return (self._settings.slots or 1) > 1

    def _count_workers(self, handler: Any) -> tuple[float, int]:
        return handler.config.workers, handler.config.workers * max(1, len(handler.slots))

    def _end_step(self) -> None:
        """End a step. The early comparison waits while this machine trains alone."""
        handler, clock = self._handler(), self._tally.clock
        if clock and isinstance(handler, ElasticHandler) and len(handler.slots) == 1:
            clock.recent.clear()
        super()._end_step()

    def _publish_totals(self, stage: str) -> None:
        """Do nothing, since the hosts' statuses carry their times."""

    def _collect_summary(self, stage: str) -> RunSummary:
        tally, slot = self._tally, self._settings.slot or 0
        own = tally.get_totals()
        seconds = tally.others | {slot: own.compute_seconds}
        names = {k: describe_host(k) for k in range(self._settings.slots or 1)}
        note = f", on {names[slot]}" + ("" if read_launch_info().names else f" ({socket.gethostname()})")
        later = [text for text in self.data.found if text not in self.data.differences]
        return RunSummary(
            "machine",
            [[own]],
            seconds,
            names,
            tally.link,
            tally.faults,
            note,
            data_differences=later,
            own=slot,
        )
