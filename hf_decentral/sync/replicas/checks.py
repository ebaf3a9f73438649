"""Refuse parameters and sharded models that cannot be exchanged, before training starts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hf_decentral.errors import ParameterError
from hf_decentral.sync.replicas.parameters import is_dtensor, to_local
from hf_decentral.utils.log import warn_once

Describe = Callable[[Tensor], str]
"""Returns a parameter's name for error messages."""


def check_parameters(
    params: Sequence[Tensor], stacked_workers: int, get_name: Describe, shard_group: Sequence[int]
) -> None:
    """Check that every parameter is a dense, initialized tensor that can be sent to other workers.

    Args:
        stacked_workers: size of the parameters' leading worker axis; 0 if a process holds one worker.
        get_name: returns a parameter's name for error messages.
        shard_group: the ranks over which a parameter may be sharded.

    Raises:
        ParameterError: a parameter is uninitialized (a lazy module's), sparse, overlaps another, or is
            sharded across workers.
    """
    for p in params:
        if getattr(p, "_fsdp_flattened", False):
            advice = "use fully_shard(module, mesh=...), which is FSDP2, and mesh= of decentralize()"
            raise _make_unsupported_parameter_error(
                get_name(p), "flattened by FullyShardedDataParallel", advice
            )
        processes = sorted(p.device_mesh.mesh.flatten().tolist()) if is_dtensor(p) else []
        if not set(processes) <= set(shard_group):
            raise ParameterError(
                f"{get_name(p)} is spread over the processes {', '.join(map(str, processes))}",
                f"expected only those of its worker, which is {', '.join(map(str, shard_group))} here",
                "make mesh = init_device_mesh(device, (workers, devices), mesh_dim_names=('replicate', "
                "'shard')), shard with fully_shard(module, mesh=mesh['shard']), and pass "
                "mesh=mesh['replicate']",
            )
        if torch.nn.parameter.is_lazy(p) or p.device.type == "meta":
            advice = "run one forward pass, or load the weights, before decentralize()"
            raise _make_unsupported_parameter_error(get_name(p), "not initialized yet", advice)
        local_type = type(to_local(p).data)
        if p.layout != torch.strided or local_type is not Tensor:
            problem = str(p.layout) if p.layout != torch.strided else f"a {local_type.__name__}"
            advice = "decentralize plain parameters only"
            raise _make_unsupported_parameter_error(get_name(p), problem, advice)
        if stacked_workers and (p.dim() == 0 or p.shape[0] != stacked_workers):
            raise ParameterError(
                f"{get_name(p)} has shape {list(p.shape)}",
                f"with {stacked_workers} workers in one process the first axis of every parameter has "
                f"{stacked_workers} entries",
                "stack the workers' parameters with torch.stack",
            )
    _check_no_partial_overlap([(to_local(p), get_name(p)) for p in params])


def _check_no_partial_overlap(params: Sequence[tuple[Tensor, str]]) -> None:
    """Check that any two of these named parameters share either all of their memory or none."""
    param_by_address_range: dict[tuple[int, int], tuple[Tensor, str]] = {}
    for p, name in params:
        if not p.numel():
            continue
        last_offset = sum((size - 1) * stride for size, stride in zip(p.shape, p.stride(), strict=True))
        address_range = (p.data_ptr(), p.data_ptr() + (last_offset + 1) * p.element_size())
        first, first_name = param_by_address_range.setdefault(address_range, (p, name))
        # The same memory in another layout, such as a transposed view, is not a tied weight.
        if (first.shape, first.stride(), first.dtype) != (p.shape, p.stride(), p.dtype):
            raise _make_memory_overlap_error(first_name, name)

    for lower, upper in pairwise(sorted(param_by_address_range)):
        if upper[0] < lower[1]:
            _, lower_name = param_by_address_range[lower]
            _, upper_name = param_by_address_range[upper]
            raise _make_memory_overlap_error(lower_name, upper_name)


def _make_unsupported_parameter_error(name: str, problem: str, advice: str) -> ParameterError:
    """Return the error for a parameter that cannot be exchanged."""
    return ParameterError(f"{name} is {problem}", "expected a dense tensor of its own", advice)


def _make_memory_overlap_error(first_name: str, second_name: str) -> ParameterError:
    """Return the error for two parameters whose memory partly overlaps."""
    return ParameterError(
        f"{first_name} and {second_name} share a part of their memory",
        "parameters either share all of their memory (tied weights) or nothing",
        "give one of them memory of its own (parameter.data = parameter.data.clone())",
    )


def check_sharded_model(
    model: nn.Module | None, trained_params: Sequence[Tensor], shard_group: Sequence[int]
) -> None:
    """Check that a model whose replica spans several processes (FSDP2 or tensor parallelism) is set up
    correctly for gossip; do nothing for a replica of one process.

    Args:
        model: the model, if it was given.
        trained_params: the parameters of the optimizer.
        shard_group: the processes of this worker.

    Raises:
        ParameterError: the model is missing, the optimizer was created before sharding, or a sharded layer
            has sparse gradients.
    """
    if len(shard_group) < 2:
        return
    if model is None:
        raise ParameterError(
            "mesh= was given without model=",
            "expected the model too: after an evaluation FSDP2 would otherwise keep stale gathered weights",
            "call decentralize(optimizer, model=model, mesh=...)",
        )
    model_param_ids = {id(p) for p in model.parameters()}
    if not all(id(p) in model_param_ids for p in trained_params):
        raise ParameterError(
            "the optimizer trains parameters that are not the model's",
            "expected those that the model has now: fully_shard() and parallelize_module() give it new ones",
            "shard the model first, then make the optimizer of model.parameters(), then call decentralize()",
        )
    for name, module in model.named_modules():
        is_sparse = getattr(module, "sparse", False) is True
        if is_sparse and any(is_dtensor(p) for p in module.parameters(recurse=False)):
            raise ParameterError(
                f"the layer {name!r} is sharded and has sparse gradients",
                "expected dense ones, since FSDP2 cannot reduce others",
                "make it with sparse=False, or leave it out with fully_shard(..., ignored_params=...)",
            )
    if dist.get_rank() == 0 and not any(map(is_dtensor, trained_params)):
        warn_once(
            f"no parameter is sharded, so that each of the {len(shard_group)} processes of a worker sends "
            "the whole model, and DistributedDataParallel(model, process_group=mesh['shard'].get_group()) "
            "must average its gradients. fully_shard(model, mesh=mesh['shard'], reshard_after_forward=False) "
            "trains the same, and each process sends its part."
        )
