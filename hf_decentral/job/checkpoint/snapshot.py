"""Collect and restore the training state of one worker, as plain tensors and Python values."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable
from copy import copy, deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

import numpy as np
import torch
from accelerate import Accelerator
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.job.checkpoint.shards import place_shards
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.replicas.parameters import (
    get_full_shape,
    get_script_optimizer,
    is_dtensor,
    is_worker_local,
    to_local,
)
from hf_decentral.utils.shard_reads import keep_state_dict_sharded, read_local_state

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

State = dict[str, Any]
# Under ZeRO, each trained parameter has this attribute: the slice of its elements that this process updates.
LOCAL_RANGE = "_hf_decentral_range"
# The registry is kept outside the model, since a script may copy or pickle the model.
_weights_by_model: WeakKeyDictionary[nn.Module, ref[ModelWeights]] = WeakKeyDictionary()


class ModelWeights:
    """Reads and writes a model's weights. A library that keeps them outside the model has a subclass."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model

    @classmethod
    def find(cls, model: nn.Module) -> ModelWeights:
        """Return what was registered for a model, or else the default."""
        reference = _weights_by_model.get(model)
        registered = reference() if reference else None
        return registered or cls(model)

    def register(self, owner: object) -> None:
        """Make checkpoints reach the model's weights through this object, for as long as ``owner`` exists."""
        vars(owner)["_hf_decentral_weights"] = self
        _weights_by_model[self._model] = ref(self)

    def get_local_state(self) -> State:
        """Return what this process holds of the model's state."""
        return read_local_state(self._model)

    def gather_state(self, is_receiver: bool, names: Collection[str] | None) -> State:
        """Return the full weights, as :func:`get_full_state_dict` does."""
        state = self._read_state(names)
        if any(map(is_dtensor, state.values())):
            return gather_tensors(self._read_state(names, keep_vars=True), is_receiver, gather_tensor)
        return state

    def _read_state(self, names: Collection[str] | None, **options: bool) -> State:
        state = read_local_state(self._model, **options)
        return state if names is None else {name: item for name, item in state.items() if name in names}

    def select_local_state(self, items: Iterable[tuple[str, Any]]) -> State:
        """Return a state with only what this process needs of some full weights, to load it later."""
        params = read_local_state(self._model, keep_vars=True)
        return {name: select_local_shard(params.get(name), value) for name, value in items}

    def load_weights_kept_outside_model(self, state: State) -> set[str]:
        """Load the weights that ``load_state_dict()`` cannot reach, and return all their names."""
        return set()


def get_models(accelerator: Accelerator) -> list[nn.Module]:
    """Return the prepared models, without the wrappers of ``prepare()`` and ``torch.compile``."""
    return [accelerator.unwrap_model(m, keep_torch_compile=False) for m in accelerator._models]


def build_compatibility_fingerprint(accelerator: Accelerator) -> dict[str, str]:
    """Return the tensor shapes, dtypes and object classes that a checkpoint must match to be loaded.

    The keys are labels for error messages, such as ``"the optimizers"``.
    """
    fingerprint = {"the number of models": str(len(accelerator._models))}
    for k, model in enumerate(get_models(accelerator)):
        for name, tensor in read_local_state(model, keep_vars=True).items():
            if isinstance(tensor, torch.Tensor):
                fingerprint[f"{name} of model {k}"] = f"{list(get_full_shape(tensor))} of {tensor.dtype}"
    for kind, objects in (
        ("optimizer", [get_script_optimizer(o.optimizer) for o in accelerator._optimizers]),
        ("scheduler", [getattr(s, "scheduler", s) for s in accelerator._schedulers]),
        ("registered object", accelerator._custom_objects),
    ):
        fingerprint[f"the {kind}s"] = ", ".join(type(item).__name__ for item in objects) or "none"
    fingerprint["the gradient scaler"] = "none" if accelerator.scaler is None else "one"
    return fingerprint


def get_model_and_optimizer_states(accelerator: Accelerator) -> State:
    """Return the state dicts of models and optimizers, which differ between workers only under gossip."""
    return {
        "models": [ModelWeights.find(m).get_local_state() for m in get_models(accelerator)],
        "optimizers": [o.state_dict() for o in accelerator._optimizers],
    }


def list_frozen_parameter_keys(model: nn.Module, local_tensors: Iterable[torch.Tensor] = ()) -> set[str]:
    """Return the ``state_dict()`` keys of frozen parameters, including their quantization state.

    Only those that are equal on all workers are listed. That excludes parameters marked as worker-local, and
    the tensors passed in ``local_tensors``.
    """
    local_ids = {id(tensor) for tensor in local_tensors}
    # The state dict's keys are needed too, since they omit the names of activation checkpointing wrappers.
    state = read_local_state(model, keep_vars=True)
    parameters = [*model.named_parameters(remove_duplicate=False)]
    parameters += [(name, p) for name, p in state.items() if isinstance(p, nn.Parameter)]
    names = [
        key for key, p in parameters if not (p.requires_grad or id(p) in local_ids or is_worker_local(p))
    ]
    frozen_names = set(names)
    frozen_prefixes = tuple(f"{name}." for name in names)
    return {name for name in state if name in frozen_names or name.startswith(frozen_prefixes)}


def read_weights_for(model: Any, folder: Path) -> State:
    """Return a saved model under the names of ``model``, which transformers may have saved under others."""
    files = sorted(folder.glob("model*.safetensors"))  # an adapter has none
    saved = {name: tensor for file in files for name, tensor in load_file(file).items()}
    if saved.keys() <= read_local_state(model, keep_vars=True).keys():
        return saved
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.integrations.deepspeed import _apply_weight_conversions_to_state_dict as convert

    mapping = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
    with keep_state_dict_sharded():
        converted = convert(model, saved, mapping)
        # Depending on its version, transformers returns one dict or several.
        parts = [converted] if isinstance(converted, dict) else converted
        return ModelWeights.find(model).select_local_state(item for part in parts for item in part.items())


def read_renamed_weights(model: Any, folder: Path) -> State:
    """Return the weights that transformers has saved under other names than those of ``model``."""
    saved: set[str] = set()
    for file in folder.glob("model*.safetensors"):
        with safe_open(file, "pt") as tensors:
            saved.update(tensors.keys())
    if saved <= read_local_state(model, keep_vars=True).keys():
        return {}
    return {name: tensor for name, tensor in read_weights_for(model, folder).items() if name not in saved}


def get_full_state_dict(model: nn.Module, is_receiver: bool, names: Collection[str] | None = None) -> State:
    """Return a model's ``state_dict()``, with shards gathered into full tensors on the CPU.

    For a sharded model, all processes that hold its shards must call this, and those that pass
    ``is_receiver=False`` get an empty dict. ``names`` selects a subset of the keys.
    """
    return ModelWeights.find(model).gather_state(is_receiver, names)


def gather_tensor(tensor: Tensor) -> Tensor:
    """Return the full value of a tensor that may be sharded, and offloaded. Collective inside a node."""
    if not is_dtensor(tensor):
        return tensor.detach()
    on_device: Any = tensor.to(tensor.device_mesh.device_type)
    full: Tensor = on_device.full_tensor()
    return full.detach()


@torch.no_grad()
def gather_tensors(state: State, is_receiver: bool, gather: Callable[[Tensor], Tensor]) -> State:
    """Replace a state's tensors by full copies on the CPU, one at a time. Tied ones stay tied."""
    copies = {}
    for tensor in dict.fromkeys(filter(torch.is_tensor, state.values())):
        full = gather(tensor)
        if is_receiver:
            copies[id(tensor)] = full.to("cpu", copy=True)
    state.update({name: copies.get(id(item), item) for name, item in state.items()})
    return state if is_receiver else {}


def clone_state_dict(state: State) -> State:
    """Return a deep copy of a model's ``state_dict()``, in which tied tensors stay tied."""
    return deepcopy(state)


def get_training_loop_state(accelerator: Accelerator) -> State:
    """Return the state of schedulers, gradient scaler, loaders, accumulation and random number generators."""
    scaler = accelerator.scaler
    return {
        "schedulers": [s.state_dict() for s in accelerator._schedulers],
        "scaler": None if scaler is None else scaler.state_dict(),
        "loaders": [_get_loader_state(loader) for loader in accelerator._dataloaders],
        # Only the position within the gradient accumulation is saved, since a resumed run may change its
        # length.
        "step": accelerator.step % accelerator.gradient_accumulation_steps,
        "random": _get_random_state(accelerator),
    }


def load_model_and_optimizer_states(
    accelerator: Accelerator, gossip_handles: list[Gossip], state: State
) -> None:
    """Load the saved weights and optimizer states; weights that ``state`` lacks stay unchanged."""
    load_model_states(accelerator, gossip_handles, state)
    for optimizer, values in zip(accelerator._optimizers, state["optimizers"], strict=True):
        optimizer.load_state_dict(place_shards(get_models(accelerator), values))


def load_model_states(accelerator: Accelerator, gossip_handles: list[Gossip], state: State) -> None:
    """Load only the weights of a worker's saved state."""
    for handle in gossip_handles:
        handle.discard_exchange()
    models = get_models(accelerator)
    for model, values in zip(models, state["models"], strict=True):
        load_weights_non_strict(model, place_shards(models, values))


def load_training_loop_state(accelerator: Accelerator, state: State) -> None:
    """Restore the schedulers, gradient scaler, accumulation step, loaders and random number generators.

    The generators come last, since loading the rest may draw from them.
    """
    load_scheduler_and_scaler_state(accelerator, state)
    for loader, values in zip(accelerator._dataloaders, state["loaders"], strict=False):
        _load_loader_state(loader, values)
    _load_random_state(accelerator, state["random"])


def load_scheduler_and_scaler_state(accelerator: Accelerator, state: State) -> None:
    """Restore the schedulers, gradient scaler and accumulation step; this works with any worker count."""
    for scheduler, values in zip(accelerator._schedulers, state["schedulers"], strict=True):
        scheduler.load_state_dict(values)
    if accelerator.scaler is not None and state["scaler"]:
        accelerator.scaler.load_state_dict(state["scaler"])
    accelerator.step = state["step"]


def load_shared_weights_and_optimizers(
    accelerator: Accelerator, gossip_handles: list[Gossip], weights: list[State], state: State
) -> None:
    """Load ``weights`` and optimizer states that all workers share, and reset the averaging's state."""
    for handle in gossip_handles:
        handle.discard_exchange()
    for model, values in zip(get_models(accelerator), weights, strict=True):
        load_weights_strict(model, values)
    for prepared, values in zip(accelerator._optimizers, state["optimizers"], strict=True):
        optimizer: Optimizer = prepared.optimizer
        names = ["state", "param_groups"] if "state" in values else values.keys() - {STATE_KEY}
        fresh = {name: values[name] for name in names}
        rounds = values.get(STATE_KEY)
        if rounds is not None:
            fresh[STATE_KEY] = {**rounds, "states": [{} for _ in rounds["states"] or ()], "combined": False}
        optimizer.load_state_dict(fresh)


def load_weights_strict(model: nn.Module, state_dict: State) -> None:
    """Load unsharded weights into a model; raise KeyError if one is missing.

    Of tied weights, only one needs to be present.
    """
    missing = load_weights_non_strict(model, state_dict)
    present = read_local_state(model, keep_vars=True)

    def identify(name: str) -> int:
        # An empty shard has no address, so its id stands in.
        return to_local(present[name]).data_ptr() or id(present[name])

    loaded = set(map(identify, state_dict.keys() & present.keys()))
    absent = [name for name in missing if identify(name) not in loaded]
    if absent:
        raise KeyError(f"missing weights {absent}")


def load_weights_non_strict(model: nn.Module, state_dict: State) -> list[str]:
    """Load weights into a model that may be sharded, and return the keys that ``state_dict`` lacks."""
    current = read_local_state(model)
    # Unlike dict(), copy() keeps the state dict's metadata with the modules' versions.
    values = copy(state_dict)
    loaded = ModelWeights.find(model).load_weights_kept_outside_model(values)
    for name in loaded:
        values.pop(name, None)
    values.update({name: shard_like_dtensor(current.get(name), value) for name, value in values.items()})
    missing, unread = model.load_state_dict(values, strict=False)
    # A 4-bit layer saves its scales but cannot load them, so it must have them already.
    unexpected = [
        key for key in unread if key not in current or not current[key].cpu().equal(values[key].cpu())
    ]
    if unexpected:
        raise KeyError(f"unexpected weights {unexpected}")
    return [name for name in missing if name not in loaded]


def select_local_shard(param: Any, full: Any) -> Any:
    """Return this process's shard of a parameter's weights or moment, so that the rest can be freed."""
    if not (torch.is_tensor(param) and torch.is_tensor(full)) or full.shape != get_full_shape(param):
        # A tensor that does not fit is left for load_state_dict() to report.
        return full
    elements = getattr(param, LOCAL_RANGE, None)
    if elements is not None:
        return full.reshape(-1)[elements].clone()
    return shard_like_dtensor(param, full).to(param.device) if param.numel() else full


def shard_like_dtensor(reference: Any, value: torch.Tensor) -> torch.Tensor:
    """Return the tensor ``value``, sharded as the DTensor ``reference`` is; unchanged for a plain tensor."""
    if not is_dtensor(reference) or is_dtensor(value):
        return value
    # The import is local, since it takes most of a second.
    from torch.distributed.tensor import distribute_tensor

    value = value.to(to_local(reference).device)
    return distribute_tensor(value, reference.device_mesh, reference.placements, src_data_rank=None)


def _get_loader_state(loader: Any) -> State:
    """Return a loader's epoch, its shuffling generator's state, and its own state if it is stateful."""
    generator = getattr(loader, "synchronized_generator", None)
    return {
        "iteration": getattr(loader, "iteration", None),
        "generator": None if generator is None else generator.get_state(),
        "stateful": loader.state_dict() if getattr(loader, "use_stateful_dataloader", False) else None,
    }


def _load_loader_state(loader: Any, state: State) -> None:
    if state["iteration"] is not None and hasattr(loader, "iteration"):
        loader.iteration = state["iteration"]
    generator = getattr(loader, "synchronized_generator", None)
    if generator is not None and state["generator"] is not None:
        generator.set_state(state["generator"])
    if state["stateful"] is not None and getattr(loader, "use_stateful_dataloader", False):
        loader.load_state_dict(state["stateful"])


def _get_random_state(accelerator: Accelerator) -> State:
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


def _load_random_state(accelerator: Accelerator, state: State) -> None:
    kind, keys, *rest = state["numpy"]
    random.setstate(state["python"])
    np.random.set_state((kind, keys.numpy().astype(np.uint32), *rest))
    torch.set_rng_state(state["torch"])
    device = accelerator.device
    if state["device"] is not None and device.type not in ("cpu", "mps"):
        torch.get_device_module(device).set_rng_state(state["device"], device)
