"""Ways to keep workers together: one row a variant.

A name may have an argument behind a colon (``ddp:4mb``). What is in no row is one of ours: a topology, by
name or as an expression, with the averaging method and other switches behind plus signs (``aer+bf16``).

torch is imported where a variant is made, so that a misspelt name is answered at once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from hf_decentral import averaging, topology
from hf_decentral.codecs.formats import QUANTIZED, check_for_gossip
from hf_decentral.errors import LaunchError, SettingsError, unknown_name

if TYPE_CHECKING:
    import torch
    from torch import nn
    from torch.distributed.device_mesh import DeviceMesh
    from torch.nn.parallel import DistributedDataParallel

    from hf_decentral.engine import Gossip
    from hf_decentral.engine.all_reduce import QuantizedAllReduce

DECENT_TOPOLOGIES = {
    "complete": "complete",
    "ring": "ring",
    "one_peer_exponential": "one-peer-exp",
    "one-peer-exp": "one-peer-exp",
    "aer": "alternating-exp-ring",
    "alternating-exp-ring": "alternating-exp-ring",
}
"""Decent-DP's name of each topology, by our name and by its own."""

WHOLE, SHARDED, EARLY = "whole", "fsdp", "early"
"""Behind a plus sign: all parameters travel in one bucket; a host is one worker, whose model FSDP2 shards."""

DEFAULT_BUCKET = "default"
BUCKETS = (DEFAULT_BUCKET, "1mb", "4mb", "10mb")
"""Sizes among which ``ddp_tuned`` searches; the default is 25 MiB and a first one of 1 MiB."""


@dataclass
class Loop:
    """A model that trains, prepared for a variant."""

    called: nn.Module  # in the forward pass
    optimizer: Any  # steps after the backward pass; None: the variant steps in the backward pass
    settle: Callable[[], object] = lambda: None  # waits until nothing of it is on the wire
    handle: Gossip | QuantizedAllReduce | None = None  # counts bytes and seconds, if the variant is ours
    close: Callable[[], object] = lambda: None  # frees its threads and process groups


@dataclass(frozen=True)
class Setup:
    """What a variant is made of."""

    model: nn.Module
    optimizer: Callable[[Any], torch.optim.Optimizer]
    argument: str  # what stood behind the colon, else an empty text
    workers_per_host: int
    workers: int
    apart: bool = False  # for ours, as if every worker had a host of its own

    def local(self) -> torch.optim.Optimizer:
        """The local optimizer of the whole model."""
        return self.optimizer(self.model.parameters())

    def wrapped(self, bucket: str = "") -> DistributedDataParallel:
        """The model under DDP, with a bucket size such as ``"4mb"``."""
        from torch.nn.parallel import DistributedDataParallel

        size = None if bucket in ("", DEFAULT_BUCKET) else float(bucket.removesuffix("mb"))
        return DistributedDataParallel(self.model, bucket_cap_mb=size)


def _ddp(setup: Setup) -> Loop:
    return Loop(setup.wrapped(setup.argument), setup.local())


def _halved(name: str, setup: Setup) -> Loop:
    """DDP whose gradients travel in half precision, by a hook of torch."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    hook, wrapped = getattr(default_hooks, name), setup.wrapped(setup.argument or "1mb")
    # By its name DDP refuses the one for bf16 without NCCL, though gloo can do it.
    wrapped.register_comm_hook(None, lambda state, bucket: hook(state, bucket))
    return Loop(wrapped, setup.local())


def _coded(code: str, setup: Setup) -> Loop:
    """DDP whose gradients travel in our codes; those of a single host as they are."""
    from torch.nn.parallel import DistributedDataParallel

    from hf_decentral.engine.all_reduce import QuantizedAllReduce, suggest_bucket_mb

    wrapped = DistributedDataParallel(setup.model, bucket_cap_mb=suggest_bucket_mb(setup.model))
    hosts = [worker // setup.workers_per_host for worker in range(setup.workers)]
    if len(set(hosts)) == 1:
        return Loop(wrapped, setup.local())
    handler = QuantizedAllReduce(code, hosts)
    handler.attach(wrapped)
    return Loop(wrapped, setup.local(), handle=handler, close=handler.close)


def _powersgd(setup: Setup) -> Loop:
    """PowerSGD (Vogels et al. 2019, arXiv 1905.13727); the argument is the rank, 1 if left out."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

    # On gloo the hook starts collectives from callbacks, so several buckets race and abort the process.
    wrapped = setup.wrapped("1000000mb" if next(setup.model.parameters()).is_cpu else "")
    # Its first steps are an ordinary All-Reduce; 2 is the fewest that it takes.
    state = powerSGD_hook.PowerSGDState(None, int(setup.argument or 1), start_powerSGD_iter=2)
    wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return Loop(wrapped, setup.local())


@cache
def _host_group(workers_per_host: int) -> Any:
    """The process group of this worker's host, made once. Collective."""
    import torch.distributed as dist

    return dist.new_subgroups(workers_per_host)[0]  # type: ignore[no-untyped-call]


def _post_local_sgd(setup: Setup) -> Loop:
    """Post-local SGD (Lin et al. 2020, arXiv 1808.07217) as torch has it, from the first step on.

    Gradients are averaged inside a host in every step; parameters over all workers in every 4th step, or as
    often as the argument says.
    """
    from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as hook
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    wrapped, group = setup.wrapped(), _host_group(setup.workers_per_host)
    state = hook.PostLocalSGDState(None, group, 0)  # type: ignore[no-untyped-call]
    wrapped.register_comm_hook(state, hook.post_localSGD_hook)
    averager = PeriodicModelAverager(int(setup.argument or 4), warmup_steps=0)
    return Loop(wrapped, PostLocalSGDOptimizer(setup.local(), averager))


def _decent_dp(setup: Setup) -> Loop:
    """Decent-DP (From Promise to Practice, arXiv 2410.11998), which steps inside backward."""
    try:
        from decent_dp.ddp import DecentralizedDataParallel
        from loguru import logger
    except ImportError as error:
        raise LaunchError(
            "decent_dp is not installed",
            "the variants decent_dp:TOPOLOGY measure the package of the paper's authors",
            "install it with pip install 'hf-decentral[rivals]', or leave them out; the others are measured",
        ) from error
    logger.disable("decent_dp")
    wrapped = DecentralizedDataParallel(
        setup.model,
        lambda named: setup.optimizer([p for _, p in named]),
        topology=DECENT_TOPOLOGIES[setup.argument],
        _local_world_size=setup.workers_per_host,
    )
    return Loop(wrapped, None, lambda: [work.wait() for work in wrapped._comm_ops if work is not None])


@cache
def _mesh(device: str, hosts: int, workers_per_host: int) -> DeviceMesh:
    """All processes, by their hosts; made once. Collective."""
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(device, (hosts, workers_per_host), mesh_dim_names=("replicate", "shard"))


def _shard(setup: Setup, replicated: bool) -> DeviceMesh:
    """Let FSDP2 shard each layer inside a host, and average gradients over the hosts if ``replicated``."""
    from torch import nn
    from torch.distributed.fsdp import fully_shard

    device = next(setup.model.parameters()).device.type
    mesh = _mesh(device, setup.workers // setup.workers_per_host, setup.workers_per_host)
    lists = [module for module in setup.model.modules() if isinstance(module, nn.ModuleList)]
    for module in [*(layer for layers in lists for layer in layers), setup.model]:
        fully_shard(module, mesh=mesh if replicated else mesh["shard"])
    return mesh


def _hsdp(setup: Setup) -> Loop:
    """FSDP2 alone: shards inside a host, an All-Reduce of their gradients between hosts."""
    _shard(setup, replicated=True)
    return Loop(setup.model, setup.local())


def _ours(setup: Setup) -> Loop:
    """Every option of ours goes through here."""
    from hf_decentral.engine import decentralize, gossip

    name, method, switches = _parts(setup.argument)
    options: dict[str, Any] = {"bucket_mb": 1e6} if WHOLE in switches else {}
    if EARLY in switches:  # a released switch; decentralize warns that it has no effect
        options["early"] = True
    if SHARDED in switches:
        options["mesh"] = _shard(setup, replicated=False)["replicate"]
    elif setup.apart:
        options["hosts"] = list(range(setup.workers))
    optimizer = setup.local()  # of the shards, where there are any
    decentralize(optimizer, name, model=setup.model, averaging=method, **options)
    handle = gossip(optimizer)

    def close() -> None:
        handle.remove()
        handle.transport.release()

    return Loop(setup.model, optimizer, handle.finish, handle, close)


@dataclass(frozen=True)
class Entry:
    """One row of the table."""

    make: Callable[[Setup], Loop]
    argument: str = ""  # what may stand behind the colon, as a regular expression
    expected: str = "no argument"  # the same in words


_SIZE = r"\d+(\.\d+)?mb"

TABLE: dict[str, Entry] = {
    "none": Entry(lambda setup: Loop(setup.model, setup.local())),
    "ddp": Entry(_ddp, _SIZE, "the size of a bucket in MiB, such as ddp:4mb"),
    "ddp_tuned": Entry(_ddp),
    **{
        f"ddp_{half}": Entry(
            partial(_halved, f"{half}_compress_hook"),
            _SIZE,
            f"the size of a bucket in MiB, such as ddp_{half}:4mb",
        )
        for half in ("fp16", "bf16")
    },
    **{f"allreduce+{code}": Entry(partial(_coded, code)) for code in QUANTIZED},
    "hsdp": Entry(_hsdp),
    "ddp_powersgd": Entry(_powersgd, r"[1-9]\d*", "a rank, such as ddp_powersgd:4"),
    "post_local_sgd": Entry(
        _post_local_sgd, r"[1-9]\d*", "the steps between two averages, such as post_local_sgd:4"
    ),
    "decent_dp": Entry(
        _decent_dp,
        "|".join(DECENT_TOPOLOGIES),
        f"a topology that it knows: {', '.join(DECENT_TOPOLOGIES)}",
    ),
}


@dataclass(frozen=True)
class Variant:
    """A name that was read."""

    name: str
    entry: Entry
    argument: str = ""  # what stands behind the colon; of ours, the whole name

    @property
    def foreign(self) -> bool:
        """Whether it is code of others, which may fail where ours must not."""
        return self.entry.make is not _ours


def read(name: str) -> Variant:
    """The variant of that name."""
    family, colon, argument = name.partition(":")
    if family in TABLE:
        entry = TABLE[family]
        needed = colon or family == "decent_dp"
        if needed and not (entry.argument and re.fullmatch(entry.argument, argument)):
            raise _bad_argument(name, entry.expected)
        return Variant(name, entry, argument)
    known = _parts(name)[0]
    if known not in topology.names() and "(" not in known:
        raise unknown_name("variant", known, [*TABLE, *topology.names()])
    return Variant(name, Entry(_ours), name)


def check(names: Sequence[str], hosts: int, workers_per_host: int = 1) -> list[Variant]:
    """Read all names, and see that the workers of these hosts can form the topologies among them."""
    variants = [read(name) for name in names]
    for variant in variants:
        if not variant.foreign:
            name, _, switches = _parts(variant.name)
            topology.build(name, hosts if SHARDED in switches else hosts * workers_per_host)
    return variants


def _parts(name: str) -> tuple[str, str, list[str]]:
    """Topology, averaging method and further switches of one of ours."""
    who, *words = [part.strip() for part in name.split("+")]
    switches = [word for word in words if word in (WHOLE, SHARDED, EARLY)]
    methods = [word for word in words if word not in switches]
    for method in methods:
        check_for_gossip(method, f"in the variant {name!r}")
        averaging.build(method)
    if len(methods) > 1:
        raise _bad_argument(name, "one averaging method at most")
    return who, methods[0] if methods else "plain", switches


def _bad_argument(variant: str, expected: str) -> SettingsError:
    return SettingsError(
        f"variant {variant!r} was given", f"expected {expected}", "mend it or leave the colon out"
    )
