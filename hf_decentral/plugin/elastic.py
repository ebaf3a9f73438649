"""Fault-tolerant training under Accelerate: what goes with a lighthouse, and the loop over steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import get_sampler
from torch.utils.data import DataLoader

from hf_decentral import topology
from hf_decentral.elastic.all_reduce import ElasticAllReduce
from hf_decentral.elastic.config import JOIN_TIMEOUT, ElasticConfig
from hf_decentral.elastic.data import check_indexed
from hf_decentral.elastic.dealing import deal_batches
from hf_decentral.elastic.gossip import ElasticGossip
from hf_decentral.elastic.handler import ElasticHandler
from hf_decentral.elastic.lighthouse import require_torchft
from hf_decentral.engine.handler import SyncConfig
from hf_decentral.errors import DataError, SettingsError, TopologyError
from hf_decentral.plugin import launch
from hf_decentral.plugin.settings import ALLREDUCE, Settings, then_allreduce


def unsupported(given: str, reason: str) -> SettingsError:
    """Return the error for something that does not work with a lighthouse."""
    return SettingsError(f"{given} was given with a lighthouse", reason, "leave one of them out")


def make_handler(run: Settings, config: SyncConfig) -> ElasticHandler:
    """Return the handler for settings that name a lighthouse, or refuse what would not survive a fault."""
    timeouts = run.comm_timeout, run.join_timeout or JOIN_TIMEOUT
    elastic = ElasticConfig(str(run.lighthouse), run.slot or 0, run.slots or 1, *timeouts)
    if run.topology != ALLREDUCE:
        _check_gossip(run)
        _check_topology(run.topology, elastic)
    require_torchft()
    if elastic.majority == elastic.slots:
        launch.warn_once("With fewer than 3 hosts, training pauses until a lost host is back.")
    return (ElasticAllReduce if run.topology == ALLREDUCE else ElasticGossip)(config, elastic, run.topology)


def _check_gossip(run: Settings) -> None:
    if run.auto or then_allreduce(run.topology)[1] is not None:
        raise unsupported(f"topology={run.topology!r}", "expected 'allreduce' or a gossip topology by name")
    for name, allowed in (("averaging", ("plain", "bf16")), ("order", ("awc",)), ("delay", (None, 1))):
        if getattr(run, name) not in allowed:
            raise unsupported(
                f"gossip with {name}={getattr(run, name)!r} ({dict(run.sources)[name]})",
                "gossip survives with averaging 'plain' or 'bf16', order 'awc' and no further delay; "
                "topology='allreduce' also with int8 to int1",
            )


def _check_topology(name: str, elastic: ElasticConfig) -> None:
    for hosts in range(1, elastic.slots + 1):
        try:
            built = topology.build(name, hosts)
        except TopologyError as error:
            reason = f"it cannot be formed by {hosts} live hosts; 'ring' and 'base_graph' serve any number"
            raise unsupported(f"topology={name!r}", reason) from error
        if built.push or built.least:
            raise unsupported(f"topology={name!r}", "push-sum and consensus control need all hosts")


def deal_loader(
    loader: DataLoader[Any], accelerator: Accelerator, config: ElasticConfig, seeds: dict[int, int]
) -> Any:
    """Prepare a loader so that it yields this process's share of the batches that DDP would read.

    Args:
        seeds: of each prepared loader's order, by its number. Checkpoints and joining replace them.
    """
    check_indexed(loader.dataset)
    number, generator = len(accelerator._dataloaders), getattr(get_sampler(loader), "generator", None)
    given = accelerator.dataloader_config.data_seed
    seeds.setdefault(number, (generator or torch).initial_seed() if given is None else given)
    dealt: Any = deal_batches(
        lambda: accelerator.prepare(loader),
        accelerator,
        config,
        lambda: seeds[number],
        lambda: dealt.iteration,
    )
    if dealt is None:
        raise DataError(
            "plugin.shard() was given a loader that is prepared already, or dispatches or has no batches",
            "expected a DataLoader with a batch size or a batch sampler, and dispatch_batches off",
            "call it before accelerator.prepare(), or pass it the data set instead",
        )
    return dealt


class _Seeds:
    """The seeds of the data's order, as state that a joining host receives."""

    def __init__(self, seeds: dict[int, int]) -> None:
        self.state_dict, self.load_state_dict = seeds.copy, seeds.update


def steps(
    handler: ElasticHandler,
    accelerator: Accelerator,
    total: int,
    start: int,
    same: Mapping[str, object],
    seeds: dict[int, int],
) -> Iterator[int]:
    """Join the run, and yield the steps that remain of it."""
    objects: dict[str, Any] = {f"scheduler {k}": held for k, held in enumerate(accelerator._schedulers)}
    objects |= {f"registered object {k}": held for k, held in enumerate(accelerator._custom_objects)}
    objects["the order of the data"] = _Seeds(seeds)
    if accelerator.scaler is not None:
        objects["the loss scaler"] = accelerator.scaler
    accelerator.step = 0  # counts micro-batches, and a host may have been left behind among them
    for step in range(handler.join(start, objects, {"the number of steps": total, **same}), total):
        handler.begin_step(step)
        yield step
    handler.finish()
