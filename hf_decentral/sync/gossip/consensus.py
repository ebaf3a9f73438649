"""Average models and optimizer state over all workers, and measure the workers' distance from the mean."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.replicas import partitioned
from hf_decentral.sync.replicas.moment_floor import raise_second_moment
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    is_sharded,
    is_worker_local,
    mark_as_sharded,
    reshard_fsdp_modules,
    to_local,
    view_with_worker_axis,
)
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.combine import HALF_DTYPES

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.bucket import Bucket

_INT_BY_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def compute_consensus_distance(buckets: Iterable[Bucket], transport: Transport) -> float:
    """Return the consensus distance: the root mean square of the Euclidean distances between each worker's
    parameters and the mean of all workers. Collective.
    """
    total = 0.0
    device = None
    for bucket in buckets:
        local = bucket.flatten_params()
        device = local.device
        if local.dtype in HALF_DTYPES:
            local = local.float()
        mean = transport.average_(local.clone())
        squares = mean.sub_(local).abs().square().sum(1, dtype=torch.float64)
        total += float(squares.mean()) / bucket.replica_count
    if device is None:
        return 0.0

    total = sum(transport.gather_in_shard_group(total))
    squared = torch.full((len(transport.local), 1), total, dtype=torch.float64, device=device)
    # All of a worker's processes take the first one's result, since only that one is sure to send slices.
    return transport.gather_in_shard_group(float(transport.average_(squared)[0].sqrt()))[0]


def average_within_sharded_worker(values: Tensor, transport: Transport) -> Tensor:
    """Average a small tensor over the processes that share this worker's sharded model; the result is bitwise
    equal on all of them. Collective.
    """
    if len(transport.shard_group) < 2:
        return values
    return torch.stack(transport.gather_in_shard_group(values.detach().cpu())).mean(0).to(values)


def average_over_workers_(tensor: Tensor, transport: Transport) -> None:
    """Replace a single tensor, in place, by its mean over all workers. Collective.

    A tensor that is not sharded, such as BatchNorm's statistics, is also averaged over a worker's processes.
    """
    if partitioned.is_partitioned(tensor):
        with partitioned.edit_stored_part(tensor) as part:
            average_over_workers_(mark_as_sharded(part), transport)
        return
    rows = view_with_worker_axis(tensor, transport)
    mean = transport.average_(rows.clone(memory_format=torch.contiguous_format))
    rows.copy_(mean if is_sharded(tensor) else average_within_sharded_worker(mean, transport))


def average_diverged_tensors(model: nn.Module, transport: Transport) -> None:
    """Average those tensors of a model that gossip does not cover and that differ between workers, such as
    BatchNorm's statistics. Collective.
    """
    for tensor in find_diverged_tensors(model, transport):
        average_over_workers_(tensor, transport)


_SECOND_MOMENTS = ("exp_avg_sq", "max_exp_avg_sq")


def average_optimizer_state(optimizer: Optimizer, transport: Transport, divides: bool = True) -> None:
    """Average an optimizer's state over all workers, for a switch from gossip to All-Reduce. Collective.

    Moments are averaged. If ``divides``, Adam's second moment is also divided by the number of workers,
    because it mostly measures gradient noise, and averaging gradients reduces the noise variance by that
    factor. Where the workers' gradients agree it measures none, so it stays above Adam's floor.

    A worker that skipped updates has a lower step count, or no state yet. All other state of a parameter is
    therefore copied from the worker that updated it most often. Hyperparameters come from worker 0.
    """
    params = [p for group in optimizer.param_groups for p in group["params"]]
    specs = transport.gather(
        [tree_map_only(Tensor, _make_tensor_spec, optimizer.state.get(p, {})) for p in params]
    )
    for p, *states in zip(params, *specs, strict=True):
        most_updated = max(states, key=lambda state: (len(state), _get_step_count(state)))
        for name, spec in most_updated.items():
            local_value = optimizer.state[p].get(name)
            optimizer.state[p][name] = _average_optimizer_state_entry(spec, local_value, p.device, transport)
    for group in optimizer.param_groups:
        group.update(transport.gather({k: v for k, v in group.items() if isinstance(v, int | float)})[0])
        if not divides:
            continue
        for p in group["params"]:
            _divide_second_moments(optimizer.state.get(p, {}), group, transport.workers)


def _divide_second_moments(state: Mapping[str, Any], group: Mapping[str, Any], workers: int) -> None:
    """Divide a parameter's second moments in place, but not below Adam's floor."""
    moments = [x for x in map(state.get, _SECOND_MOMENTS) if torch.is_tensor(x) and x.is_floating_point()]
    undivided = [moment.clone() for moment in moments]
    for moment in moments:
        moment.div_(workers)
    raise_second_moment(state, group)
    # Adam's floor is far too high where the first moment has other units, as in LaProp and ADOPT.
    for moment, limit in zip(moments, undivided, strict=True):
        moment.clamp_(max=limit)


@dataclass(frozen=True)
class _TensorSpec:
    """The shape, dtype and device of a tensor in an optimizer's state; ``value`` is set for a scalar."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    on_cpu: bool
    value: Any


def _make_tensor_spec(tensor: Tensor) -> _TensorSpec:
    return _TensorSpec(
        tuple(tensor.shape), tensor.dtype, tensor.is_cpu, None if tensor.dim() else tensor.item()
    )


def _get_step_count(state: dict[str, Any]) -> Any:
    step = state.get("step")
    return getattr(step, "value", step) or 0


def _average_optimizer_state_entry(
    spec: Any, local_value: Any, device: torch.device, transport: Transport
) -> Any:
    """Return one entry of an optimizer's state, made equal on all workers. Collective.

    Floating-point tensors are averaged, other tensors are broadcast, and scalars are taken from ``spec``,
    which describes the entry. ``local_value`` is this worker's entry, or None if it has none yet.
    """
    if isinstance(spec, list | tuple):  # Optimizers such as Shampoo keep lists of preconditioners.
        return type(spec)(
            _average_optimizer_state_entry(item_spec, local_item, device, transport)
            for item_spec, local_item in zip_longest(spec, local_value or ())
        )
    if isinstance(spec, dict):
        return {
            key: _average_optimizer_state_entry(item, (local_value or {}).get(key), device, transport)
            for key, item in spec.items()
        }
    if not isinstance(spec, _TensorSpec):
        return spec
    if local_value is None:
        local_value = torch.zeros(spec.shape, dtype=spec.dtype, device="cpu" if spec.on_cpu else device)
    if spec.value is not None:
        local_value.fill_(spec.value)
    elif local_value.is_floating_point() or local_value.is_complex():
        average_over_workers_(local_value, transport)
    else:  # Quantized moments cannot be averaged.
        transport.broadcast_(view_with_worker_axis(local_value, transport))
    return local_value


def find_diverged_tensors(model: nn.Module, transport: Transport, whole: bool = False) -> list[Tensor]:
    """Return a model's tensors that differ between workers and that gossip does not average. Collective.

    Examples are BatchNorm's statistics, an EMA teacher, and a layer that was merged with an adapter.

    Args:
        model: the same model on all workers.
        whole: also check the parameters that optimizers exchange.
    """
    if len(transport.local) > 1:
        return []
    for handle in list_gossip_handles():
        handle.match_params_to_averaging_rules()
    skipped_ids = set()
    if not whole:
        skipped_ids = {id(p) for handle in list_gossip_handles() for p in handle.exchanged_params}

    # The tensors are listed in each call, since a module may have replaced its buffers.
    candidates = [t for t in (*model.parameters(), *model.buffers()) if not is_worker_local(t)]
    tensors = [
        t for t in candidates if id(t) not in skipped_ids and (t.is_floating_point() or t.is_complex())
    ]
    # The checksums are indexed by worker, process and tensor.
    checksums = transport.gather(transport.gather_in_shard_group(compute_checksums(tensors)))

    diverged = []
    for index, tensor in enumerate(tensors):
        by_worker = [tuple(process[index] for process in worker) for worker in checksums]
        # The shards of one worker differ anyway, but an unsharded tensor must be equal on all processes.
        if is_sharded(tensor) or partitioned.is_partitioned(tensor):
            is_diverged = len(set(by_worker)) > 1
        else:
            is_diverged = len(set(chain.from_iterable(by_worker))) > 1
        if is_diverged:
            diverged.append(tensor)
    return diverged


def compute_checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return a checksum of each tensor, which is computed on the tensor's device."""
    local = map(_view_stored_values, tensors)
    real = [torch.view_as_real(t) if t.is_complex() else t for t in local]
    sums = list(map(_sum_bit_patterns, real))
    if not sums:
        return []
    # Reading the sums together makes the host wait for the GPU only once.
    return torch.stack([total.to(sums[0].device) for total in sums]).tolist()


def map_checksums(tensors: Iterable[Tensor]) -> dict[Tensor, int]:
    """Return the checksum of each distinct tensor."""
    distinct = list(dict.fromkeys(tensors))
    return dict(zip(distinct, compute_checksums(distinct), strict=True))


def _sum_bit_patterns(tensor: Tensor) -> Tensor:
    """Weight each row and column by its place, so that reordering them changes the sum."""
    bits = tensor.view(_INT_BY_SIZE[tensor.itemsize])
    bits = bits.flatten(1) if bits.dim() > 1 else bits.reshape(1, bits.numel())
    sums = torch.cat((bits.sum(0), bits.sum(1)))
    return (sums * torch.arange(1, len(sums) + 1, device=sums.device)).sum()


@torch.no_grad()
def _copy_without_grad(tensor: Tensor, values: Tensor) -> None:
    tensor.copy_(values)


@contextmanager
def averaged(model: nn.Module) -> Iterator[nn.Module]:
    """Return a context in which a model holds the mean of all workers. Collective.

    All floating-point parameters and buffers that differ between workers are averaged, including untrained
    ones such as an EMA copy. On exit each worker gets its own values back, bit for bit, except in the tensors
    that were written inside the context.
    """
    fsdp_modules = find_fsdp_modules(model)
    reshard_fsdp_modules(fsdp_modules)
    param_ids = {id(p) for p in model.parameters()}
    all_handles = list_gossip_handles()
    model_handles = [handle for handle in all_handles if handle.averages_any_of(param_ids)]

    swapped = [p for handle in model_handles for p in handle.exchanged_params]
    written: dict[Tensor, Tensor] = {}
    with ExitStack() as stack:
        stack.callback(_write_values, written)
        stack.callback(reshard_fsdp_modules, fsdp_modules)
        for handle in model_handles:
            stack.enter_context(handle.swap_in_averaged_weights())

        if all_handles:
            # A model that no optimizer trains uses the newest handle's transport. An older handle may be
            # from an earlier run, and garbage collected on only some workers.
            transport = (
                model_handles[0] if model_handles else all_handles[-1]
            ).transport_for_unsliced_tensors
            for tensor in find_diverged_tensors(model, transport):
                if partitioned.is_partitioned(tensor):
                    stack.enter_context(partitioned.restore_on_exit(tensor))
                else:
                    stack.callback(_copy_without_grad, tensor, tensor.detach().clone())
                average_over_workers_(tensor, transport)
                swapped.append(tensor)

        checksums = compute_checksums(swapped)
        yield model
        reshard_fsdp_modules(fsdp_modules)
        for tensor, before, now in zip(swapped, checksums, compute_checksums(swapped), strict=True):
            if now != before:
                written[tensor] = _view_stored_values(tensor).to("cpu", copy=True)


def _view_stored_values(tensor: Tensor) -> Tensor:
    """Return the elements of a tensor that this process stores."""
    return to_local(
        partitioned.view_stored_part(tensor) if partitioned.is_partitioned(tensor) else tensor
    ).detach()


def _write_values(values: Mapping[Tensor, Tensor]) -> None:
    for tensor, stored in values.items():
        _view_stored_values(tensor).copy_(stored)
        partitioned.drop_gathered_values(tensor)
