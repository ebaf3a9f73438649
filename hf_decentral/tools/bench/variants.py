"""The synchronization methods that the benchmark compares, and the parser of their names.

A name may have an argument after a colon (``ddp:4mb``). A name that is not in the table is a gossip variant:
a topology, followed by an averaging method and other switches after plus signs (``aer+bf16``).

torch is imported only when a variant is built, so that a misspelt name is reported at once.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from hf_decentral import topology
from hf_decentral.errors import LaunchError, SettingsError, unknown_name_error
from hf_decentral.optimizers import SHORT
from hf_decentral.sync.codecs.gradients.formats import (
    QUANTIZED,
    check_gossip_averaging,
    is_quantized,
    normalize_format_name,
)
from hf_decentral.sync.gossip import averaging
from hf_decentral.sync.replicas.managed_ddp import mark_ddp_as_managed

if TYPE_CHECKING:
    import torch
    from torch import nn
    from torch.distributed.device_mesh import DeviceMesh
    from torch.nn.parallel import DistributedDataParallel

    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.gossip import Gossip

DECENT_TOPOLOGIES = {
    "complete": "complete",
    "ring": "ring",
    "one_peer_exponential": "one-peer-exp",
    "one-peer-exp": "one-peer-exp",
    "aer": "alternating-exp-ring",
    "alternating-exp-ring": "alternating-exp-ring",
}
"""Decent-DP's name of each topology, by our name and by its own."""

WHOLE = "whole"
SHARDED = "fsdp"
UNFUSED = "unfused"
"""Switches after a plus sign. ``whole``: use a single bucket. ``fsdp``: each host is one sharded worker.
``unfused``: do not compile AccumAdam.
``short``: give AccumAdam that horizon.
"""
LEARNING_RATE = 1e-4

DEFAULT_BUCKET = "default"
BUCKETS = (DEFAULT_BUCKET, "1mb", "4mb", "10mb")
"""Sizes among which ``ddp_tuned`` searches; the default is 25 MiB and a first one of 1 MiB."""

POWERSGD_CPU_BUCKET_MB = 1_000_000
"""One bucket on CPUs, where :func:`register_powersgd` waits for each and so overlaps none with backward."""


class UpdateClock:
    """Adds up the processor time that this thread spends in a variant's updates. Waiting takes none."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def run(self, update: Callable[..., object], *args: Any) -> None:
        """Call a function, and count its time."""
        began = time.thread_time()
        update(*args)
        self.seconds += time.thread_time() - began


@dataclass
class WrappedModelAndOptimizer:
    """A model and optimizer, wrapped for one benchmarked training method and ready to step."""

    module: nn.Module  # the model, or its wrapper, to call for the forward pass
    optimizer: Any  # steps after the backward pass; None: the variant steps in the backward pass
    finish_transfers: Callable[[], object] = lambda: None  # waits until nothing is in flight
    handle: Gossip | QuantizedAllReduce | None = None  # counts bytes and seconds, for this package's variants
    close: Callable[[], object] = lambda: None  # frees its threads and process groups
    clock: UpdateClock = field(default_factory=UpdateClock)


@dataclass(frozen=True)
class VariantBuilderInputs:
    """The model, optimizer factory and worker counts from which a benchmarked training method is built."""

    model: nn.Module
    optimizer: Callable[[Any], torch.optim.Optimizer]
    argument: str  # the text after the colon, or empty
    workers_per_host: int
    workers: int
    apart: bool = False  # let gossip treat every worker as a separate host
    accumadam: bool = False  # gossip and Decent-DP use their own AccumAdamW instead of `optimizer`

    def build_optimizer(self) -> torch.optim.Optimizer:
        """Return a new local optimizer for the whole model."""
        return self.optimizer(self.model.parameters())

    def wrap_in_ddp(self, bucket_mb: str = "") -> DistributedDataParallel:
        """Return the model wrapped in DDP, with a bucket size such as ``"4mb"``."""
        from torch.nn.parallel import DistributedDataParallel

        size = None if bucket_mb in ("", DEFAULT_BUCKET) else float(bucket_mb.removesuffix("mb"))
        with (
            mark_ddp_as_managed()
        ):  # the workers' models are equal, and a broadcast can take minutes on a slow link
            wrapped = DistributedDataParallel(
                self.model, bucket_cap_mb=size, init_sync=False, gradient_as_bucket_view=True
            )
        wrapped.broadcast_buffers = False  # as an argument it is deprecated
        return wrapped


def _build_ddp(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer

    wrapped = inputs.wrap_in_ddp(inputs.argument)
    restore_torch_reducer(wrapped)
    return WrappedModelAndOptimizer(wrapped, inputs.build_optimizer())


def register_torch_hook(wrapped: DistributedDataParallel, hook: Callable[[Any], Any]) -> None:
    """Register a function that passes a bucket to one of torch's hooks, so that it overlaps with compute."""
    from hf_decentral.sync.transport.background import start_without_stalling

    # The lambda also hides the hook's name: DDP refuses the bf16 hook without NCCL, though gloo supports it.
    wrapped.register_comm_hook(
        None, lambda _, bucket: start_without_stalling(partial(hook, bucket), bucket.buffer())
    )


def _build_half_precision_ddp(hook_name: str, inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Wrap the model in DDP with torch's fp16 or bf16 gradient compression hook, for benchmarking."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    hook = getattr(default_hooks, hook_name)
    wrapped = inputs.wrap_in_ddp(inputs.argument or "1mb")
    register_torch_hook(wrapped, partial(hook, None))
    return WrappedModelAndOptimizer(wrapped, inputs.build_optimizer())


def _build_quantized_ddp(gradient_format: str, inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Wrap the model in DDP with the quantized All-Reduce, or in plain DDP on a single host."""
    from hf_decentral.sync.allreduce.buckets import suggest_bucket_mb
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer

    wrapped = inputs.wrap_in_ddp(f"{suggest_bucket_mb(inputs.model)}mb")
    hosts = [worker // inputs.workers_per_host for worker in range(inputs.workers)]
    if len(set(hosts)) == 1:
        restore_torch_reducer(wrapped)
        return WrappedModelAndOptimizer(wrapped, inputs.build_optimizer())
    handler = QuantizedAllReduce(gradient_format, hosts)
    handler.attach(wrapped)
    return WrappedModelAndOptimizer(wrapped, inputs.build_optimizer(), handle=handler, close=handler.close)


def _build_powersgd(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Wrap the model in DDP with PowerSGD, whose rank comes from the variant's name and is 1 by default."""
    wrapped = inputs.wrap_in_ddp(
        f"{POWERSGD_CPU_BUCKET_MB}mb" if next(inputs.model.parameters()).is_cpu else ""
    )
    register_powersgd(wrapped, int(inputs.argument or 1))
    return WrappedModelAndOptimizer(wrapped, inputs.build_optimizer())


def register_powersgd(wrapped: DistributedDataParallel, rank: int) -> None:
    """Give DDP torch's hook for PowerSGD (Vogels et al. 2019, arXiv 1905.13727)."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

    # Its state cannot outlast DDP's change of buckets after the first step. torch would send whole gradients
    # until then, which can take minutes on a slow link, so that step compresses without state.
    make_state = partial(powerSGD_hook.PowerSGDState, None, rank)
    first = make_state(0, use_error_feedback=False, warm_start=False)
    later = make_state(2)
    later.iter = later.start_powerSGD_iter

    def compress(bucket: Any) -> Any:
        future = powerSGD_hook.powerSGD_hook(later if first.iter else first, bucket)
        # Under gloo it starts collectives on threads, which would race with DDP's for unused parameters.
        if bucket.buffer().is_cpu:
            future.wait()
        return future

    register_torch_hook(wrapped, compress)


@cache
def _get_host_process_group(workers_per_host: int) -> Any:
    """Return the process group of this worker's host. The first call is collective."""
    import torch.distributed as dist

    return dist.new_subgroups(workers_per_host)[0]


def _build_post_local_sgd(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Set up torch's post-local SGD (Lin et al. 2020, arXiv 1808.07217), active from the first step.

    Gradients are averaged inside a host in every step. Parameters are averaged over all workers in every 4th
    step, unless the variant's name gives another period.
    """
    from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as hook
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    wrapped = inputs.wrap_in_ddp()
    group = _get_host_process_group(inputs.workers_per_host)
    state = hook.PostLocalSGDState(None, group, 0)  # type: ignore[no-untyped-call]
    register_torch_hook(wrapped, partial(hook.post_localSGD_hook, state))
    averager = PeriodicModelAverager(int(inputs.argument or 4), warmup_steps=0)
    return WrappedModelAndOptimizer(wrapped, PostLocalSGDOptimizer(inputs.build_optimizer(), averager))


def _build_decent_dp(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Wrap the model in Decent-DP, a gossip library that the benchmark compares against.

    It runs the optimizer during backward (From Promise to Practice, arXiv 2410.11998).
    """
    try:
        from decent_dp.ddp import DecentralizedDataParallel
        from decent_dp.optim import AccumAdamW
        from loguru import logger
    except ImportError as error:
        raise LaunchError(
            "decent_dp is not installed",
            "the variants decent_dp:TOPOLOGY measure the paper's own package",
            "run `pip install --ignore-requires-python decent-dp loguru`, or leave them out",
        ) from error
    logger.disable("decent_dp")
    make = partial(AccumAdamW, lr=LEARNING_RATE, weight_decay=0.1) if inputs.accumadam else inputs.optimizer
    wrapped = DecentralizedDataParallel(
        inputs.model,
        lambda named: make([p for _, p in named]),
        topology=DECENT_TOPOLOGIES[inputs.argument],
        _local_world_size=inputs.workers_per_host,
    )
    clock = UpdateClock()
    wrapped._ddp_fn = partial(clock.run, wrapped._ddp_fn)  # averages, updates and sends one bucket
    return WrappedModelAndOptimizer(
        wrapped, None, lambda: [work.wait() for work in wrapped._comm_ops if work is not None], clock=clock
    )


@cache
def _get_device_mesh(device: str, hosts: int, workers_per_host: int) -> DeviceMesh:
    """Return the device mesh of hosts by workers. The first call is collective."""
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(device, (hosts, workers_per_host), mesh_dim_names=("replicate", "shard"))


def _apply_fsdp(inputs: VariantBuilderInputs, replicate_across_hosts: bool) -> DeviceMesh:
    """Shard each layer inside its host with FSDP2; if ``replicate_across_hosts``, also average gradients
    across hosts.
    """
    from torch import nn
    from torch.distributed.fsdp import fully_shard

    device = next(inputs.model.parameters()).device.type
    mesh = _get_device_mesh(device, inputs.workers // inputs.workers_per_host, inputs.workers_per_host)
    lists = [module for module in inputs.model.modules() if isinstance(module, nn.ModuleList)]
    for module in [*(layer for layers in lists for layer in layers), inputs.model]:
        fully_shard(module, mesh=mesh if replicate_across_hosts else mesh["shard"])
    return mesh


def _build_hsdp(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Build hybrid-sharded FSDP2: shards inside a host, and an All-Reduce of gradients between hosts."""
    _apply_fsdp(inputs, replicate_across_hosts=True)
    return WrappedModelAndOptimizer(inputs.model, inputs.build_optimizer())


def _build_gossip_training(inputs: VariantBuilderInputs) -> WrappedModelAndOptimizer:
    """Set up a model and optimizer for benchmarking gossip training.

    The variant's name, such as ``"aer+int4"``, gives the topology, the averaging method and any options.
    """
    from hf_decentral.optimizers.accum_adam import AccumAdamW
    from hf_decentral.sync.gossip import decentralize, gossip

    name, method, switches = _split_gossip_variant_name(inputs.argument)
    options: dict[str, Any] = {"bucket_mb": 1e6} if WHOLE in switches else {}
    if SHARDED in switches:
        options["mesh"] = _apply_fsdp(inputs, replicate_across_hosts=False)["replicate"]
    elif inputs.apart:
        options["hosts"] = list(range(inputs.workers))
    horizon = SHORT if SHORT in switches else "windows"
    make = (
        partial(AccumAdamW, lr=LEARNING_RATE, horizon=horizon, fused=UNFUSED not in switches)
        if inputs.accumadam
        else inputs.optimizer
    )
    optimizer = make(inputs.model.parameters())  # after sharding, which replaces the parameters
    decentralize(optimizer, name, model=inputs.model, averaging=method, mean_at_barriers=False, **options)
    handle = gossip(optimizer)

    def close() -> None:
        handle.remove()
        handle.transport.release()

    return WrappedModelAndOptimizer(inputs.model, optimizer, handle.wait_for_exchange, handle, close)


@dataclass(frozen=True)
class VariantRegistryEntry:
    """An entry in the benchmark's table of training methods: its builder function and the option it accepts,
    such as a bucket size.
    """

    make: Callable[[VariantBuilderInputs], WrappedModelAndOptimizer]
    argument: str = ""  # regular expression for the text after the colon
    expected: str = "no argument"  # its description, for error messages


_SIZE = r"\d+(\.\d+)?mb"

TABLE: dict[str, VariantRegistryEntry] = {
    "none": VariantRegistryEntry(
        lambda setup: WrappedModelAndOptimizer(setup.model, setup.build_optimizer())
    ),
    "ddp": VariantRegistryEntry(_build_ddp, _SIZE, "the size of a bucket in MiB, such as ddp:4mb"),
    "ddp_tuned": VariantRegistryEntry(_build_ddp),
    **{
        f"ddp_{half}": VariantRegistryEntry(
            partial(_build_half_precision_ddp, f"{half}_compress_hook"),
            _SIZE,
            f"the size of a bucket in MiB, such as ddp_{half}:4mb",
        )
        for half in ("fp16", "bf16")
    },
    **{f"allreduce+{fmt}": VariantRegistryEntry(partial(_build_quantized_ddp, fmt)) for fmt in QUANTIZED},
    "hsdp": VariantRegistryEntry(_build_hsdp),
    "ddp_powersgd": VariantRegistryEntry(_build_powersgd, r"[1-9]\d*", "a rank, such as ddp_powersgd:4"),
    "post_local_sgd": VariantRegistryEntry(
        _build_post_local_sgd, r"[1-9]\d*", "the steps between two averages, such as post_local_sgd:4"
    ),
    "decent_dp": VariantRegistryEntry(
        _build_decent_dp,
        "|".join(DECENT_TOPOLOGIES),
        f"a topology that it knows: {', '.join(DECENT_TOPOLOGIES)}",
    ),
}


@dataclass(frozen=True)
class BenchmarkVariant:
    """A training method to benchmark, parsed from a name such as ``"ddp:4mb"``."""

    name: str
    entry: VariantRegistryEntry
    argument: str = ""  # the text after the colon; for gossip, the whole name

    @property
    def is_skipped_on_error(self) -> bool:
        """Whether the benchmark skips this method if it fails; a failure of gossip stops the benchmark
        instead.
        """
        return self.entry.make is not _build_gossip_training


def parse_variant(name: str) -> BenchmarkVariant:
    """Parse the name of a training method to benchmark, such as ``"ddp:4mb"`` or ``"aer+int4"``."""
    family, colon, argument = name.partition(":")
    if family in TABLE:
        entry = TABLE[family]
        needed = colon or family == "decent_dp"
        if needed and not (entry.argument and re.fullmatch(entry.argument, argument)):
            raise _make_variant_argument_error(name, entry.expected)
        return BenchmarkVariant(name, entry, argument)
    if name.startswith("allreduce+") and is_quantized(fmt := name.partition("+")[2]):
        make = partial(_build_quantized_ddp, normalize_format_name(fmt))
        return BenchmarkVariant(name, VariantRegistryEntry(make))
    known = _split_gossip_variant_name(name)[0]
    if known not in topology.names() and "(" not in known:
        raise unknown_name_error("variant", known, [*TABLE, *topology.names()])
    return BenchmarkVariant(name, VariantRegistryEntry(_build_gossip_training), name)


def parse_variants(names: Sequence[str], hosts: int, workers_per_host: int = 1) -> list[BenchmarkVariant]:
    """Parse the names of the methods to benchmark, and check that each topology supports these hosts and
    workers.
    """
    variants = [parse_variant(name) for name in names]
    for variant in variants:
        if not variant.is_skipped_on_error:
            name, _, switches = _split_gossip_variant_name(variant.name)
            topology.build(name, hosts if SHARDED in switches else hosts * workers_per_host)
    return variants


def _split_gossip_variant_name(name: str) -> tuple[str, str, list[str]]:
    """Split a name such as ``"aer+int4+fsdp"`` into topology, averaging method and further options."""
    topology_name, *words = [part.strip() for part in name.split("+")]
    switches = [word for word in words if word in (WHOLE, SHARDED, UNFUSED, SHORT)]
    methods = [word for word in words if word not in switches]
    for method in methods:
        check_gossip_averaging(method, f"in the variant {name!r}")
        averaging.build(method)
    if len(methods) > 1:
        raise _make_variant_argument_error(name, "one averaging method at most")
    return topology_name, methods[0] if methods else "plain", switches


def _make_variant_argument_error(variant: str, expected: str) -> SettingsError:
    return SettingsError(
        f"variant {variant!r} was given", f"expected {expected}", "correct it or leave the colon out"
    )
