"""Compare gossip and quantized All-Reduce with a plain All-Reduce, over NCCL if every worker has a GPU.

``hf-decentral doctor`` runs this module on one machine; under torchrun it checks a cluster.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterable
from copy import deepcopy
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.codecs.gradients.formats import ADAPTER_CHOICES, FORMATS, QUANTIZED, parse_format
from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.replicas.managed_ddp import mark_ddp_as_managed
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport.background import run_on_side_stream
from hf_decentral.tools.bench.models import WorkerContext, init_worker_context
from hf_decentral.tools.bench.settings import WorkloadSettings
from hf_decentral.utils.kernel_check import are_kernels_enabled
from hf_decentral.utils.log import logger

_WIDTH = 256
_RANK = 16
_STEPS = 8
_IDLE = next(name for name in ADAPTER_CHOICES if parse_format(name).is_idle)
_DELAY_CYCLES = 2 * 10**8  # about 0.1 s, much longer than the model's backward pass
NO_COMPILER = "torch.compile failed, so the quantizer stays eager"


def _build_model(worker_context: WorkerContext, layers: int = 2) -> nn.Sequential:
    torch.manual_seed(worker_context.worker)
    return nn.Sequential(*(nn.Linear(_WIDTH, _WIDTH) for _ in range(layers))).to(worker_context.device)


def _build_bf16_adapter(worker_context: WorkerContext) -> nn.Sequential:
    torch.manual_seed(worker_context.worker)
    pair = nn.Linear(_WIDTH, _RANK, bias=False), nn.Linear(_RANK, _WIDTH, bias=False)
    return nn.Sequential(*pair).to(worker_context.device, torch.bfloat16)


def _flatten(tensors: Iterable[Tensor | None]) -> Tensor:
    return torch.cat([to_local(tensor.detach()).flatten() for tensor in tensors if tensor is not None])


def _all_reduce_mean_(tensor: Tensor) -> Tensor:
    dist.all_reduce(tensor.div_(dist.get_world_size()))
    return tensor


def _relative_error(result: Tensor, expected: Tensor) -> float:
    return float((result - expected).norm() / expected.norm())


def _can_split_into_two_hosts(worker_context: WorkerContext) -> bool:
    return worker_context.workers >= 4 and worker_context.workers % 2 == 0


def _group_workers_into_fake_hosts(worker_context: WorkerContext) -> tuple[int, ...]:
    """Assign the workers to pretend hosts, to test the code for hosts with several workers.

    They are split into two equal hosts if possible; otherwise all share one host.
    """
    workers = worker_context.workers
    if not _can_split_into_two_hosts(worker_context):
        return (0,) * workers
    return tuple(2 * worker // workers for worker in range(workers))


def _measure_gossip_error(
    averaging: str, worker_context: WorkerContext, multi_worker_hosts: bool = False
) -> float:
    """Return the relative error of one gossip round among all workers against the exact mean."""
    model = _build_model(worker_context)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    topology, hosts = (
        ("hierarchical", _group_workers_into_fake_hosts(worker_context))
        if multi_worker_hosts
        else ("complete", None)
    )
    handle = gossip(decentralize(optimizer, topology, averaging=averaging, hosts=hosts))
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    own = _flatten(model.parameters())
    handle.remove()
    error = _relative_error(_flatten(model.parameters()), _all_reduce_mean_(own))
    handle.transport.release()
    return error


def _measure_all_reduce_error(
    gradient_format: str,
    worker_context: WorkerContext,
    multi_worker_hosts: bool = False,
    compiled: bool = False,
    build: Callable[[WorkerContext], nn.Module] = _build_model,
) -> float | None:
    """Return the relative error of the quantized All-Reduce's gradients, summed over several steps.

    In that sum, error feedback cancels all but the last step's quantization error. Return None if
    ``torch.compile`` was requested and fails.
    """
    model = build(worker_context)
    with mark_ddp_as_managed():
        wrapped = DistributedDataParallel(model)
    handler = QuantizedAllReduce(
        gradient_format, _group_workers_into_fake_hosts(worker_context) if multi_worker_hosts else None
    )
    handler.attach(wrapped)
    if compiled and not all(worker_context.gather(handler.compile())):
        handler.close()
        return None
    reference = deepcopy(model)
    means = []
    dtype = next(model.parameters()).dtype
    for x in torch.randn(_STEPS, 32, _WIDTH, device=worker_context.device, dtype=dtype):
        handler.send_residuals()
        model.zero_grad()
        for module in (reference, wrapped):
            module(x).sin().sum().backward()
        means.append(_flatten(p.grad for p in model.parameters()))
    total = torch.stack(means).sum(0, dtype=torch.float32)
    expected = _all_reduce_mean_(_flatten(p.grad for p in reference.parameters()).float())
    error = _relative_error(total, expected)
    equal = len(set(worker_context.gather(int(total.view(torch.int32).sum())))) == 1
    handler.close()
    return error if equal else float("inf")  # replicas would drift apart


def _measure_fsdp_all_reduce_error(worker_context: WorkerContext) -> float:
    """Return the relative error of the quantized All-Reduce under FSDP2 in bf16.

    This catches a reduction that reads a layer's gradient buffer after FSDP2 has freed it.
    """
    shards = 2 if _can_split_into_two_hosts(worker_context) else 1
    mesh = init_device_mesh(
        worker_context.device.type, (worker_context.workers // shards, shards), mesh_dim_names=("dp", "shard")
    )
    model = _build_model(worker_context, layers=4)
    for parameter in model.parameters():
        dist.broadcast(parameter.detach(), src=0)
    reference = deepcopy(model).bfloat16()
    # From torch 2.15 on the default reduces in float32, whose buffer becomes the gradient and is not freed.
    policy = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
    for module in (*model, model):
        fully_shard(module, mesh=mesh["shard"], mp_policy=policy)
    handler = QuantizedAllReduce("int8", mesh=mesh["dp"])
    handler.attach(model)
    for x in torch.randn(_STEPS, 32, _WIDTH, device=worker_context.device, dtype=torch.bfloat16):
        reference(x).float().sin().sum().backward()
        loss = model(x).float().sin().sum()
        if x.is_cuda:  # as a slow network would
            run_on_side_stream(partial(torch.cuda._sleep, _DELAY_CYCLES), lane=0)
        loss.backward()
    means = (
        _all_reduce_mean_(_flatten([p.grad]).float()).chunk(shards)[worker_context.worker % shards]
        for p in reference.parameters()
    )
    error = _relative_error(_flatten(p.grad for p in model.parameters()), _flatten(means))
    handler.close()
    return error


Cases = dict[str, tuple[Callable[[WorkerContext], float | None], float]]
"""By name: a check that returns a relative error (None if it cannot compile), and its tolerance."""

CASES: Cases = {
    "gossip": (partial(_measure_gossip_error, "plain"), 1e-5),
    "gossip int8": (partial(_measure_gossip_error, "int8"), 0.1),
    "gossip on shared hosts": (partial(_measure_gossip_error, "plain", multi_worker_hosts=True), 1e-5),
    **{
        # With a fixed argument, so that the error does not depend on the link.
        f"All-Reduce {name}": (
            partial(_measure_all_reduce_error, f"{name}(2)" if FORMATS[name].arguments else name),
            FORMATS[name].tolerance,
        )
        for name in QUANTIZED
    },
    "int4 on shared hosts": (
        partial(_measure_all_reduce_error, "int4", multi_worker_hosts=True),
        FORMATS["int4"].tolerance,
    ),
    f"{_IDLE} for a bf16 adapter": (
        partial(_measure_all_reduce_error, _IDLE, build=_build_bf16_adapter),
        0.3,
    ),
    "int8 under FSDP2 in bf16": (_measure_fsdp_all_reduce_error, 0.05),
}
# Last, since a process keeps its compiled quantizers.
COMPILED: Cases = {
    "int4 compiled": (partial(_measure_all_reduce_error, "int4", compiled=True), FORMATS["int4"].tolerance)
}


def run_accuracy_checks(worker_context: WorkerContext, cases: Cases = CASES) -> tuple[bool, str]:
    """Run the accuracy checks ``cases`` on all workers; return whether all pass, and a one-line report.
    Collective.
    """
    passed = True
    parts = []
    for name, (case, limit) in cases.items():
        if None in (errors := worker_context.gather(case(worker_context))):
            parts.append(f"{name}: {NO_COMPILER}")
            continue
        error = float(torch.tensor(errors).max())  # unlike max(), it keeps a NaN
        passed &= error <= limit
        parts.append(f"{name} {error:.1g}" + ("" if error <= limit else f" (expected at most {limit:g})"))
    where = f"{worker_context.workers} processes, {dist.get_backend()}"
    return passed, f"{where}; relative error against a plain All-Reduce: {', '.join(parts)}"


def main() -> None:
    """Check gossip and quantized All-Reduce against a plain All-Reduce, as one worker started by torchrun."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--compile", action="store_true", help="check the compiled quantizer on CPUs too")
    asked = parser.parse_args().compile
    world = init_worker_context(WorkloadSettings())
    cautions = {row.caution for row in FORMATS.values()}  # they are about training, not about this check
    logger.addFilter(lambda record: record.msg not in cautions)
    compiles = (asked or world.device.type == "cuda") and are_kernels_enabled()
    passed, report = run_accuracy_checks(world, CASES | COMPILED if compiles else CASES)
    if not compiles and are_kernels_enabled():
        report += "; --compile also checks the compiled quantizer"
    dist.destroy_process_group()
    if not passed:
        sys.exit(report)
    if world.worker == 0:
        sys.stdout.write(f"{report}\n")


if __name__ == "__main__":
    main()
