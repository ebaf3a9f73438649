"""Give drifted replicas the first worker's optimizer states, without which their weights would part again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.sync.replicas.handshake import broadcast_from_first_worker
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.replicas.replicas import compute_param_fingerprints
from hf_decentral.sync.transport import Transport

# Other optimizers may keep different states on purpose, such as a shard on each worker.
_REPLICATED = ("torch.optim", "transformers.", "bitsandbytes.", "hf_decentral.")


class _Summary(NamedTuple):
    """One parameter's state: the entries' types and shapes, and their values or a tensor's fingerprint."""

    layout: dict[str, object]
    values: dict[str, Any]


@torch.no_grad()
def repair_optimizer_states(
    transport: Transport, optimizers: Sequence[Optimizer], params: Sequence[Tensor]
) -> bool:
    """Copy the entries of these parameters' states that differ from worker 0's, and return whether all are
    equal now. A state whose layout differs between workers is left as it is. Collective.
    """
    inner = [getattr(own, "optimizer", own) for own in optimizers]  # without Accelerate's wrapper
    known = [own for own in inner if type(own).__module__.startswith(_REPLICATED)]
    states: list[dict[str, Any]] = [
        next((own.state[p] for own in reversed(known) if p in own.state), {}) for p in params
    ]
    is_complete = len(known) == len(optimizers)
    summaries = transport.gather([_summarize(state) for state in states])
    for p, state, first, *others in zip(params, states, *summaries, strict=True):
        if first is None or any(own is None or own.layout != first.layout for own in others):
            is_complete = False
            continue
        for key, value in first.values.items():
            if all(own.values[key] == value for own in others):
                continue
            if isinstance(state[key], Tensor):
                local = to_local(state[key]).data
                # A step count or a paged state is on the CPU, from which NCCL cannot send.
                broadcast_from_first_worker(transport, [sent := local.to(p.device)])
                local.copy_(sent)
            else:
                state[key] = value
    return is_complete


def _summarize(state: dict[str, Any]) -> _Summary | None:
    """Summarize a state; return None if it holds anything but dense tensors and numbers."""
    summary = _Summary({}, {})
    for key, value in state.items():
        if isinstance(value, int | float | None):
            summary.layout[key] = type(value).__name__
            summary.values[key] = value
        elif isinstance(value, Tensor) and type(local := to_local(value)) is Tensor and not local.is_sparse:
            floats = local.to(torch.promote_types(local.dtype, torch.float32))
            summary.layout[key] = str(local.dtype), tuple(local.shape)
            summary.values[key] = compute_param_fingerprints([floats]).tolist()
        else:
            return None
    return summary
