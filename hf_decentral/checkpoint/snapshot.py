"""The whole state of one worker as plain tensors and numbers: taken out, and put back."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from copy import deepcopy
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from accelerate import Accelerator
from torch import nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map

from hf_decentral.averaging.rules import is_worker_local
from hf_decentral.engine.bucket import to_local
from hf_decentral.engine.sharing import is_dtensor

if TYPE_CHECKING:
    from hf_decentral.engine.step import Gossip

State = dict[str, Any]


def get_models(accelerator: Accelerator) -> list[nn.Module]:
    """The prepared models without what prepare() and torch.compile put around them."""
    return [accelerator.unwrap_model(m, keep_torch_compile=False) for m in accelerator._models]


def fingerprint(accelerator: Accelerator) -> dict[str, str]:
    """What must be equal for a checkpoint to fit, under names for the message where it does not."""
    facts = {"the number of models": str(len(accelerator._models))}
    for k, model in enumerate(get_models(accelerator)):
        for name, tensor in model.state_dict().items():
            if isinstance(tensor, torch.Tensor):
                facts[f"{name} of model {k}"] = f"{list(tensor.shape)} of {tensor.dtype}"
    for kind, things in (
        ("optimizer", [o.optimizer for o in accelerator._optimizers]),
        ("scheduler", [getattr(s, "scheduler", s) for s in accelerator._schedulers]),
        ("registered object", accelerator._custom_objects),
    ):
        facts[f"the {kind}s"] = ", ".join(type(thing).__name__ for thing in things) or "none"
    facts["the gradient scaler"] = "none" if accelerator.scaler is None else "one"
    return facts


def replica(accelerator: Accelerator) -> State:
    """What differs between gossiping workers, and is the same under All-Reduce."""
    return {
        "models": [m.state_dict() for m in get_models(accelerator)],
        "optimizers": [o.state_dict() for o in accelerator._optimizers],
    }


def frozen(model: nn.Module, apart: Iterable[torch.Tensor] = ()) -> set[str]:
    """Names in ``state_dict()`` of parameters that are not trained, and of what quantized ones add there;
    without those ``apart`` and a worker's own."""
    own = {id(tensor) for tensor in apart}
    parameters = model.named_parameters(remove_duplicate=False)
    names = [n for n, p in parameters if not (p.requires_grad or id(p) in own or is_worker_local(p))]
    exact, within = set(names), tuple(f"{name}." for name in names)
    return {name for name in model.state_dict() if name in exact or name.startswith(within)}


def full_state_dict(model: nn.Module, wanted: bool, names: Collection[str] | None = None) -> State:
    """The ``state_dict()`` of a model; of a sharded one with whole tensors on the CPU, or empty where they
    are not ``wanted``. Collective among the processes that share the model. ``names`` choose a part of it."""
    state: State = model.state_dict()
    if names is not None:
        state = {name: item for name, item in state.items() if name in names}
    if not any(map(is_dtensor, state.values())):
        return state
    whole: State = {}
    tied: dict[tuple[int, torch.Size], torch.Tensor] = {}  # by where the part of this process lies
    for name, item in state.items():  # one after the other: a device need not hold all of them at once
        tensor = item.full_tensor() if is_dtensor(item) else item
        if wanted and isinstance(tensor, torch.Tensor):
            part = to_local(item)
            place = part.data_ptr() or id(item), item.shape
            whole[name] = tied.setdefault(place, tensor.cpu())
        elif wanted:
            whole[name] = tensor
    return whole


def clone_state_dict(state: State) -> State:
    """A copy of the ``state_dict()`` of a model, in which tied tensors still share their memory."""
    return deepcopy(state)


def own(accelerator: Accelerator) -> State:
    """What every worker has of its own, whatever the topology."""
    scaler = accelerator.scaler
    return {
        "schedulers": [s.state_dict() for s in accelerator._schedulers],
        "scaler": None if scaler is None else scaler.state_dict(),
        "loaders": [_loader_state(loader) for loader in accelerator._dataloaders],
        # The position in the accumulation window, whose length a resumed run may change.
        "step": accelerator.step % accelerator.gradient_accumulation_steps,
        "random": _random_state(accelerator),
    }


def put_replica(accelerator: Accelerator, handles: list[Gossip], state: State) -> None:
    """Go on with the parameters and moments of a snapshot; weights that it leaves out stay."""
    for handle in handles:
        handle.discard()
    models = get_models(accelerator)
    state = _on_mesh_of(next(chain(*(model.parameters() for model in models)), None), state)
    for model, values in zip(models, state["models"], strict=True):
        _, unexpected = model.load_state_dict(values, strict=False)
        if unexpected:
            raise KeyError(f"unexpected weights {unexpected}")
    for optimizer, values in zip(accelerator._optimizers, state["optimizers"], strict=True):
        optimizer.load_state_dict(values)


def _on_mesh_of(like: Any, state: State) -> State:
    """Shards of a run in which FSDP2 averaged gradients between workers, in one in which it does not, or the
    other way round: each process has the same part, on another mesh."""
    if not hasattr(like, "device_mesh"):
        return state
    from torch.distributed.tensor import DTensor  # takes most of a second

    def move(item: Any) -> Any:
        if not isinstance(item, DTensor) or item.device_mesh == like.device_mesh:
            return item
        where = like.device_mesh, like.placements
        return DTensor.from_local(item.to_local(), *where, shape=item.shape, stride=item.stride())

    return {name: tree_map(move, state[name]) for name in ("models", "optimizers")}


def put_own(accelerator: Accelerator, state: State) -> None:
    """Schedulers, scaler, loaders and random numbers; these last, since the rest may draw some."""
    put_shared(accelerator, state)
    for loader, values in zip(accelerator._dataloaders, state["loaders"], strict=False):
        _put_loader(loader, values)
    _put_random(accelerator, state["random"])


def put_shared(accelerator: Accelerator, state: State) -> None:
    """What also fits a run with another number of workers."""
    for scheduler, values in zip(accelerator._schedulers, state["schedulers"], strict=True):
        scheduler.load_state_dict(values)
    if accelerator.scaler is not None and state["scaler"]:
        accelerator.scaler.load_state_dict(state["scaler"])
    accelerator.step = state["step"]


def restart(accelerator: Accelerator, handles: list[Gossip], weights: list[State], state: State) -> None:
    """Go on with given weights and the settings (not the moments) of a snapshot's optimizers."""
    from hf_decentral.engine.hooks import STATE_KEY  # All-Reduce does not otherwise load the gossip step

    for handle in handles:
        handle.discard()
    for model, values in zip(get_models(accelerator), weights, strict=True):
        load_untied(model, values)
    for prepared, values in zip(accelerator._optimizers, state["optimizers"], strict=True):
        optimizer: Optimizer = prepared.optimizer
        fresh = {"state": {}, "param_groups": values["param_groups"]}
        rounds = values.get(STATE_KEY)
        if rounds is not None:
            fresh[STATE_KEY] = {**rounds, "states": [{} for _ in rounds["states"] or ()], "combined": False}
        optimizer.load_state_dict(fresh)


def load_untied(model: nn.Module, values: State) -> None:
    """Weights from a file that holds tied ones once."""
    own_values = model.state_dict()
    values = {name: _sharded_as(own_values.get(name), value) for name, value in values.items()}
    missing, unexpected = model.load_state_dict(values, strict=False)
    loaded = {to_local(own_values[name]).data_ptr() for name in values if name in own_values}
    lost = [n for n in missing if to_local(own_values[n]).data_ptr() not in loaded]
    if lost or unexpected:
        raise KeyError(f"missing weights {lost}, unexpected weights {unexpected}")


def load_part(model: nn.Module, values: State) -> None:
    """Load whole tensors into a model that may be sharded; weights that they leave out stay."""
    own_values = model.state_dict()
    values = {name: _sharded_as(own_values.get(name), value) for name, value in values.items()}
    if unexpected := model.load_state_dict(values, strict=False).unexpected_keys:
        raise KeyError(f"unexpected weights {unexpected}")


def _sharded_as(like: Any, value: torch.Tensor) -> torch.Tensor:
    """A whole tensor, sharded as another one is."""
    if not is_dtensor(like) or is_dtensor(value):
        return value
    from torch.distributed.tensor import distribute_tensor  # takes most of a second

    value = value.to(to_local(like).device)
    return distribute_tensor(value, like.device_mesh, like.placements, src_data_rank=None)


def _loader_state(loader: Any) -> State:
    """Where a loader stands: its epoch, the state of its shuffling, and its own state if it keeps one."""
    generator = getattr(loader, "synchronized_generator", None)
    return {
        "iteration": getattr(loader, "iteration", None),
        "generator": None if generator is None else generator.get_state(),
        "stateful": loader.state_dict() if getattr(loader, "use_stateful_dataloader", False) else None,
    }


def _put_loader(loader: Any, state: State) -> None:
    if state["iteration"] is not None and hasattr(loader, "iteration"):
        loader.iteration = state["iteration"]
    generator = getattr(loader, "synchronized_generator", None)
    if generator is not None and state["generator"] is not None:
        generator.set_state(state["generator"])
    if state["stateful"] is not None and getattr(loader, "use_stateful_dataloader", False):
        loader.load_state_dict(state["stateful"])


def _random_state(accelerator: Accelerator) -> State:
    kind, keys, *rest = np.random.get_state()
    device = accelerator.device
    return {
        "python": random.getstate(),
        "numpy": [kind, torch.from_numpy(np.asarray(keys, dtype=np.uint32).astype(np.int64)), *rest],
        "torch": torch.get_rng_state(),
        "device": None
        if device.type in ("cpu", "mps")
        else torch.get_device_module(device).get_rng_state(device),
    }


def _put_random(accelerator: Accelerator, state: State) -> None:
    kind, keys, *rest = state["numpy"]
    random.setstate(state["python"])
    np.random.set_state((kind, keys.numpy().astype(np.uint32), *rest))
    torch.set_rng_state(state["torch"])
    device = accelerator.device
    if state["device"] is not None and device.type not in ("cpu", "mps"):
        torch.get_device_module(device).set_rng_state(state["device"], device)
