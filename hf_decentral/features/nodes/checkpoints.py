"""Store one state for a node whose processes hold the same DDP model.

The file of the node's first process has the weights and the whole optimizer state. The files of the others
have only what differs: buffers, random state, and the gossip state of the rows that they send.
"""

from __future__ import annotations

from copy import copy
from pathlib import Path

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral.features.nodes.moments import SLICED
from hf_decentral.job.checkpoint import mean_state
from hf_decentral.job.checkpoint.folder import FIRST_RANK, WORKER
from hf_decentral.job.checkpoint.shards import MOMENTS_ARE_LOST, clone_step_counts, read_state
from hf_decentral.job.checkpoint.snapshot import State, get_models
from hf_decentral.sync.replicas.parameters import get_params, is_worker_local
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.sync.transport.processes import get_comm_device


def drop_common_state(state: State, accelerator: Accelerator, node: Node) -> State:
    """Return a process's state without what the first process of its node saves."""
    if node.local_rank == 0:
        return state
    models = []
    optimizers = []
    for model, weights in zip(get_models(accelerator), state["models"], strict=True):
        common = _list_common_parameters(model)
        models.append({name: value for name, value in weights.items() if name not in common})
    for optimizer, saved in zip(accelerator._optimizers, state["optimizers"], strict=True):
        if "state" not in saved:  # a wrapper's layout of its own, which each process saves whole
            optimizers.append(saved)
            continue
        local = {k for k, p in enumerate(get_params(optimizer)) if is_worker_local(p)}
        moments = {k: values for k, values in saved["state"].items() if k in local}
        optimizers.append({name: item for name, item in saved.items() if name != SLICED} | {"state": moments})
    return state | {"models": models, "optimizers": optimizers, FIRST_RANK: node.ranks[0]}


def _list_common_parameters(model: nn.Module) -> set[str]:
    return {name for name, p in model.named_parameters(remove_duplicate=False) if not is_worker_local(p)}


def add_common_state(state: State, folder: Path, device: torch.device) -> State:
    """Return a process's loaded state with what it has left to the first process of its node."""
    # GPUs copy from one mapping of the file. What stays on the CPU must not depend on it, as a step does.
    first = read_state(folder / WORKER.format(state[FIRST_RANK]), mmap=device.type != "cpu")
    if MOMENTS_ARE_LOST in first:  # each process reads optimizer.pt, which may fail for this one alone
        state = state | {MOMENTS_ARE_LOST: True}
    models = list(map(copy, first["models"]))
    optimizers = []
    for weights, local in zip(models, state["models"], strict=True):
        weights.update(local)
    for common, local in zip(first["optimizers"], state["optimizers"], strict=True):
        if "state" in local:
            local = local | {"state": clone_step_counts(common.get("state", {})) | local["state"]}
        optimizers.append(local)
    return state | {"models": models, "optimizers": optimizers}


def join_replicas(state: State, accelerator: Accelerator, node: Node) -> str:
    """Give the processes of a node, which were saved as separate workers, their mean state. Collective.

    Returns:
        A phrase for what the node continues with.
    """

    def add_up(tensor: Tensor) -> Tensor:
        return node.add_up(tensor, get_comm_device(accelerator.device))

    for model, weights in zip(get_models(accelerator), state["models"], strict=True):
        for name in sorted(_list_common_parameters(model) & weights.keys()):
            if (saved := weights[name]).is_floating_point():
                weights[name] = (add_up(saved.double()) / len(node.ranks)).to(saved.dtype)
    can_average = all(node.gather(all(map(mean_state.can_average, state["optimizers"]))))
    replicas = [[state["optimizers"]]] if can_average else []
    state["optimizers"] = mean_state.average_states(state["optimizers"], replicas, node.gather, add_up)
    state["scaler"] = node.gather(state["scaler"])[0]
    return "mean weights and moments" if can_average else "mean weights, and new moments"
