"""Estimate the memory of a simulated run before it is allocated."""

from __future__ import annotations

import copy
from typing import Any

import psutil
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from hf_decentral.errors import SettingsError
from hf_decentral.sync.gossip.averaging import State
from hf_decentral.sync.gossip.plan import GossipPlan
from hf_decentral.tools.simulator.gradients import CHUNK_BYTES
from hf_decentral.tools.simulator.per_worker import OptimizerFactory

# In multiples of the parameters of all workers.
_BASE_MULTIPLE = 8  # parameters, gradients, sent, received, and 4 temporaries of the consensus distance
_BACKGROUND_MULTIPLE = 1  # the sum of the decoded messages
_SCRATCH_MULTIPLE = 2  # temporaries of a stateful method in a round
_MODEL_COPIES = 4  # of one model: for training, for evaluation, and two for trial runs
_PROBE_ELEMENTS = 4096  # size of the tensor on which a method's state is measured


def estimate_and_check_memory(model: nn.Module, make_optimizer: OptimizerFactory, plan: GossipPlan) -> int:
    """Estimate the bytes of memory that a simulation needs and return them; raise SettingsError if that much
    is not free.
    """
    params = [p for p in model.parameters() if p.requires_grad]
    elements = sum(p.numel() for p in params)
    size = sum(p.nbytes for p in params)
    multiple = _BASE_MULTIPLE + _estimate_averaging_memory_factor(plan)
    per_worker = int(multiple * size) + _measure_optimizer_state_bytes(model, make_optimizer)
    whole = sum(t.nbytes for t in (*model.parameters(), *model.buffers()))
    shared = CHUNK_BYTES + _MODEL_COPIES * whole
    workers = plan.topology.workers
    if all(p.device.type == "cpu" for p in params):
        _check_fits_in_memory(workers, elements, per_worker, shared)
    return workers * per_worker + shared


def check_parameters_fit_in_memory(workers: int, num_elements: int) -> None:
    """Reject a run whose parameters and buffers alone cannot fit, before its model is built."""
    _check_fits_in_memory(workers, num_elements, _BASE_MULTIPLE * num_elements * torch.float32.itemsize, 0)


def _check_fits_in_memory(
    workers: int, num_parameters: int, bytes_per_worker: int, shared_bytes: int
) -> None:
    """Raise SettingsError if ``workers * bytes_per_worker + shared_bytes`` exceeds the free memory."""
    needed = workers * bytes_per_worker + shared_bytes
    free = psutil.virtual_memory().available
    if hasattr(psutil, "RLIMIT_AS"):  # `ulimit -v`, on Linux
        process = psutil.Process()
        limit, _ = process.rlimit(psutil.RLIMIT_AS)
        if limit != psutil.RLIM_INFINITY:
            free = min(free, limit - process.memory_info().vms)
    if needed > free:
        room = max(0, free - shared_bytes)
        fitting = room // bytes_per_worker  # workers
        fits = room * num_parameters // (bytes_per_worker * workers)  # parameters
        raise SettingsError(
            f"{workers} workers x {num_parameters:,} parameters take about {needed / 1e9:.3g} GB with "
            "gradients, optimizer state and buffers",
            f"expected no more than the {free / 1e9:.3g} GB of memory that are free",
            f"{fitting} workers of that size would fit, or {workers} workers of {fits:,} parameters"
            if fitting
            else f"not one worker of that size fits; {workers} workers of {fits:,} parameters would",
        )


def _measure_optimizer_state_bytes(model: nn.Module, make_optimizer: OptimizerFactory) -> int:
    """Return the bytes of one worker's optimizer state, measured after a trial step."""
    trial = copy.deepcopy(model)
    optimizer = make_optimizer(trial)
    for p in trial.parameters():
        p.grad = torch.zeros_like(p) if p.requires_grad else None
    optimizer.step()
    return _count_tensor_bytes(list(optimizer.state.values()))


def _estimate_averaging_memory_factor(plan: GossipPlan) -> float:
    """Return the extra memory that the averaging method needs, as a multiple of the parameters' size."""
    multiple = 0.0
    if plan.method.background:
        multiple += _BACKGROUND_MULTIPLE
    if plan.method.stream is not None:
        multiple += _SCRATCH_MULTIPLE
    if plan.method.prepare is not None:
        state = State()
        x = torch.zeros(1, _PROBE_ELEMENTS)
        plan.method.prepare(x, plan.topology.list_repeating_rounds() or (), [(0, (_PROBE_ELEMENTS,))], state)
        multiple += _SCRATCH_MULTIPLE + _count_tensor_bytes(dict(state)) / x.nbytes
    return multiple


def _count_tensor_bytes(items: Any) -> int:
    """Return the bytes of all tensors in nested dicts and lists."""
    return sum(item.nbytes for item in tree_leaves(items) if isinstance(item, Tensor))
