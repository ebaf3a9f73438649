"""The mean over all workers: how far they are from it, and a model that holds it for a while."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count, zip_longest
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from hf_decentral.averaging.rules import is_worker_local
from hf_decentral.engine.bucket import Bucket, to_local
from hf_decentral.engine.sharing import is_dtensor, reshard, sharing
from hf_decentral.transport import Transport
from hf_decentral.transport.combine import HALF

_BITS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_serial = count()
# The handles of this process, by the order in which they were made, which is the same on every worker.
_alive: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


def register(handle: Any) -> None:
    """Remember a :class:`~hf_decentral.engine.Gossip` for as long as somebody holds it."""
    _alive[handle] = next(_serial)


def forget(handle: Any) -> None:
    """Another handle takes its place."""
    _alive.pop(handle, None)


def list_handles() -> list[Any]:
    """All handles, oldest first."""
    return sorted(_alive, key=_alive.__getitem__)


def number_handles() -> dict[int, Any]:
    """Return all handles, oldest first, by a number that is the same on every worker."""
    return {_alive[handle]: handle for handle in list_handles()}


def distance(buckets: Iterable[Bucket], transport: Transport) -> float:
    """``sqrt(mean_i ||x_i - mean||^2)`` over the workers. Collective."""
    total, device = 0.0, None
    for bucket in buckets:
        own = bucket.values()
        own, device = own.float() if own.dtype in HALF else own, own.device
        mean = transport.average_(own.clone())
        squares = mean.sub_(own).abs().square().sum(1, dtype=torch.float64)
        total += float(squares.mean()) / bucket.copies
    if device is None:
        return 0.0
    total = sum(transport.gather_shards(total))
    squared = torch.full((len(transport.local), 1), total, dtype=torch.float64, device=device)
    return float(transport.average_(squared)[0].sqrt())


def rows_of(tensor: Tensor, transport: Transport) -> Tensor:
    """A tensor that is in no bucket, with the axis of the workers of this process: ``[W, *shape]``."""
    tensor = to_local(tensor)
    return tensor.detach() if len(transport.local) > 1 else tensor.detach().unsqueeze(0)


def average_over_shards(numbers: Tensor, transport: Transport) -> Tensor:
    """The mean of a few numbers over the processes of this worker, the same bits on each. Collective."""
    if len(transport.shard_group) < 2:
        return numbers
    return torch.stack(transport.gather_shards(numbers.detach().cpu())).mean(0).to(numbers)


def average_(tensor: Tensor, transport: Transport) -> None:
    """Put the mean over the workers in the place of a tensor that is in no bucket. Collective.

    What is not cut among the processes of a worker, such as BatchNorm's statistics of their batches, is
    averaged over them too.
    """
    rows = rows_of(tensor, transport)
    mean = transport.average_(rows.clone(memory_format=torch.contiguous_format))
    rows.copy_(mean if is_dtensor(tensor) else average_over_shards(mean, transport))


def average_diverged(model: nn.Module, transport: Transport) -> None:
    """Put the mean over the workers into all of a model that no optimizer exchanges. Collective."""
    for tensor in find_diverged(model, transport):
        average_(tensor, transport)


_SQUARES = ("exp_avg_sq", "max_exp_avg_sq")


def average_moments(optimizer: Optimizer, transport: Transport) -> None:
    """Give every worker the moments that fit the mean gradient of all. Collective.

    They are the mean over the workers. Adam's second moment is divided by the number of workers too: in small
    batches it is noise for the most part, of which a mean gradient has so much less.

    Workers that skipped updates count other steps, or have no state yet. So whatever is not a moment is taken
    from the worker that updated the parameter most often, and the groups' numbers from worker 0.
    """
    params = [p for group in optimizer.param_groups for p in group["params"]]
    outlines = transport.gather([tree_map_only(Tensor, _outline, optimizer.state.get(p, {})) for p in params])
    for p, *states in zip(params, *outlines, strict=True):
        latest = max(states, key=lambda state: (len(state), _steps(state)))
        for name, outline in latest.items():
            own = optimizer.state[p].get(name)
            optimizer.state[p][name] = moment = _united(outline, own, p.device, transport)
            if name in _SQUARES and torch.is_tensor(moment) and moment.is_floating_point():
                moment.div_(transport.workers)
    for group in optimizer.param_groups:
        group.update(transport.gather({k: v for k, v in group.items() if isinstance(v, int | float)})[0])


@dataclass(frozen=True)
class _Outline:
    """A tensor of an optimizer's state; only a scalar has its ``value``."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    on_cpu: bool
    value: Any


def _outline(tensor: Tensor) -> _Outline:
    return _Outline(tuple(tensor.shape), tensor.dtype, tensor.is_cpu, None if tensor.dim() else tensor.item())


def _steps(state: dict[str, Any]) -> Any:
    step = state.get("step")
    return getattr(step, "value", step) or 0


def _united(outline: Any, own: Any, device: torch.device, transport: Transport) -> Any:
    """Return an entry of the state that is equal on all workers; ``own`` is None if this one lacks it."""
    if isinstance(outline, list | tuple):  # preconditioners
        return type(outline)(_united(a, b, device, transport) for a, b in zip_longest(outline, own or ()))
    if isinstance(outline, dict):
        return {key: _united(item, (own or {}).get(key), device, transport) for key, item in outline.items()}
    if not isinstance(outline, _Outline):
        return outline
    if own is None:
        own = torch.zeros(outline.shape, dtype=outline.dtype, device="cpu" if outline.on_cpu else device)
    if outline.value is not None:
        own.fill_(outline.value)
    elif own.is_floating_point() or own.is_complex():
        average_(own, transport)
    else:  # quantized moments have no mean
        transport.broadcast_(rows_of(own, transport))
    return own


def find_diverged(model: nn.Module, transport: Transport, whole: bool = False) -> list[Tensor]:
    """What differs between the workers of a model that no optimizer exchanges: BatchNorm's statistics, a
    teacher that follows its student, a layer that was merged with an adapter. Collective.

    Args:
        model: the same one on all workers.
        transport: how to reach the others.
        whole: look at what optimizers exchange, too.
    """
    if len(transport.local) > 1:
        return []
    for handle in list_handles():
        handle.apply_rules()
    exchanged = set() if whole else {id(p) for handle in list_handles() for p in handle.exchanged}
    # A module may have put new ones there.
    present = [t for t in (*model.parameters(), *model.buffers()) if not is_worker_local(t)]
    tensors = [t for t in present if id(t) not in exchanged and (t.is_floating_point() or t.is_complex())]
    everybodys = transport.gather(
        transport.gather_shards(compute_checksums(tensors))
    )  # of each worker, process and tensor

    def differs(tensor: Tensor, k: int) -> bool:
        sums = [tuple(process[k] for process in worker) for worker in everybodys]
        return len(set(sums if is_dtensor(tensor) else sum(sums, ()))) > 1

    return [tensor for k, tensor in enumerate(tensors) if differs(tensor, k)]


def compute_checksums(tensors: Sequence[Tensor]) -> list[int]:
    """The sum of the bits of each tensor: equal where the tensors are."""
    own = [to_local(t).detach() for t in tensors]
    real = [torch.view_as_real(t) if t.is_complex() else t for t in own]
    sums = [t.view(_BITS[t.itemsize]).sum() for t in real]
    return torch.stack([s.to(sums[0].device) for s in sums]).tolist() if sums else []  # one wait for all


@torch.no_grad()
def _put(tensor: Tensor, values: Tensor) -> None:
    tensor.copy_(values)


@contextmanager
def averaged(model: nn.Module) -> Iterator[nn.Module]:
    """A context in which a model holds the consensus: the mean of all workers. Collective.

    All floating-point parameters and buffers that differ between workers are averaged, also those that nobody
    trains, such as a copy that follows the model. At the end every worker has its own back, bit for bit; what
    is written inside is lost.
    """
    shared = sharing(model)
    reshard(shared)
    params = {id(p) for p in model.parameters()}
    handles = list_handles()
    owners = [handle for handle in handles if handle.owns(params)]
    with ExitStack() as stack:
        stack.callback(reshard, shared)
        for owner in owners:
            stack.enter_context(owner.suspend())
            for bucket in owner.buckets():
                own = bucket.values()
                stack.callback(bucket.put, own)
                bucket.put(owner.transport.average_(own.clone()))
        for tensor in find_diverged(model, handles[0].transport) if handles else ():
            stack.callback(_put, tensor, tensor.detach().clone())
            average_(tensor, handles[0].transport)
        yield model
