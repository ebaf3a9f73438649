"""The training state that a joining host receives: an outline in JSON, and tensors. Nothing is unpickled."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import compress
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.hooks import RemovableHandle

from hf_decentral.errors import CheckpointError, DecentralizedError, MismatchError, ParameterError
from hf_decentral.features.elastic.configs import compute_json_hash, describe_model_configs
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import get_params, is_worker_local
from hf_decentral.sync.replicas.scales import include_quantization_scales
from hf_decentral.sync.transport import messages

_BYTES_PER_WEIGHT = 64  # this limit is far above the state of any common optimizer
_OTHER_BYTES = 1 << 28
Fill = Callable[[Sequence[Tensor], int], None]
"""Overwrites tensors with the donor's next section; also takes the bytes of all sections."""


@dataclass(frozen=True)
class _TensorPlaceholder:
    """The shape, dtype and location of a tensor, which replace it in the serialized structure of a state
    dict.
    """

    shape: torch.Size
    dtype: torch.dtype
    on_cpu: bool


class TrainingState:
    """The state that a joining host receives: weights, buffers, optimizers, and other objects with a
    ``state_dict``.

    A state is received in place, since a second copy may not fit in memory.

    Attributes:
        received: whether another host's state was fully loaded during the current or last join.
        mixed: whether an interrupted transfer has left a mix of old and received values. Only a complete
            transfer clears it.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], objects: Mapping[str, Any]) -> None:
        self._model = model
        # Buffers outside state_dict() may be random. Keep today's tensors: a cache that grows is replaced.
        saved = model.state_dict().keys()
        self._unsaved = {name: buffer for name, buffer in model.named_buffers() if name not in saved}
        named = {f"optimizer {k}": optimizer for k, optimizer in enumerate(optimizers)} | dict(objects)
        # Optimizers last: other objects are held twice while they load, in the space of the moments.
        self._objects = dict(sorted(named.items(), key=lambda item: isinstance(item[1], Optimizer)))
        self._optimizers = {name: held for name, held in named.items() if isinstance(held, Optimizer)}
        self.max_bytes = (
            _BYTES_PER_WEIGHT * sum(t.numel() for t in self.get_weights().values()) + _OTHER_BYTES
        )
        self.received = self.mixed = False
        self._guards: list[RemovableHandle] = []
        for name, held in objects.items():  # fails now rather than when a host returns
            try:
                messages.encode(_replace_tensors_with_placeholders(held.state_dict(), []))
            except TypeError as error:
                raise ParameterError(
                    f"the state of {name} cannot be sent to a joining host ({error})",
                    "expected tensors, arrays, numbers, text, and containers of them",
                    "convert it in state_dict() and load_state_dict()",
                ) from error

    def get_weights(self) -> dict[str, Tensor]:
        """Return the parameters, buffers and scales, except those that DDP is told to ignore."""
        persistent = self._model.state_dict().keys()
        buffers = {name: buffer for name, buffer in self._model.named_buffers() if name in persistent}
        weights = dict(self._model.named_parameters()) | buffers | self._unsaved
        return include_quantization_scales(
            {name: t for name, t in weights.items() if not is_worker_local(t)}, self._model
        )

    def describe_for_comparison(self) -> dict[str, str]:
        """Return the model's layout and config and the optimizer and object types as ``{label: text}``, to
        compare between hosts.
        """
        weights = self.get_weights()
        layout = [(name, list(t.shape), t.dtype, t.requires_grad) for name, t in weights.items()]
        numbers = sum(t.numel() for t in weights.values())
        kinds = {name: type(held).__name__ for name, held in self._objects.items()}
        model = f"{numbers} numbers in {len(weights)} tensors (layout {compute_json_hash(repr(layout))})"
        return {"the model": model, **describe_model_configs(self._model), **kinds}

    def iter_weight_hashes(self) -> Iterator[int]:
        """Yield a checksum of each weight, and then of each parameter's state in each optimizer."""
        yield from map(compute_tensor_checksum, self.get_weights().values())
        for optimizer in self._optimizers.values():
            moments = optimizer.state_dict()["state"]
            for index in range(len(get_params(optimizer))):
                tensors: list[Tensor] = []
                outline = _replace_tensors_with_placeholders(moments.get(index), tensors)
                checksums = list(map(compute_tensor_checksum, tensors))
                yield xxhash.xxh3_64_intdigest(messages.encode([outline, checksums])) >> 1

    def split_structure_and_tensors(self, differs: Sequence[bool]) -> tuple[bytes, list[list[Tensor]]]:
        """Prepare the state for sending: return its serialized structure without tensor data, and the
        tensors.

        The tensors are grouped in lists: one for each optimizer or other object, and a last one with the
        model weights. ``differs`` follows :meth:`iter_weight_hashes`, and selects weights and moments.
        """
        if self.mixed:
            _raise_partial_state_error()
        own = self.get_weights()
        by_name = {name: held.state_dict() for name, held in self._objects.items()}
        remaining = iter(differs[len(own) :])
        for name, optimizer in self._optimizers.items():
            equal = {k for k in range(len(get_params(optimizer))) if not next(remaining, True)}
            moments = {k: None if k in equal else held for k, held in by_name[name]["state"].items()}
            by_name[name] = by_name[name] | {"state": moments}
        parts = [*by_name.values(), dict(compress(own.items(), differs))]
        sections: list[list[Tensor]] = [[] for _ in parts]
        *states, weights = map(_replace_tensors_with_placeholders, parts, sections)
        return messages.encode([weights, dict(zip(self._objects, states, strict=True))]), sections

    @torch.no_grad()
    def load_from_donor(self, structure: bytes, receive_into: Fill) -> None:
        """Replace this state by another host's, after checking that its serialized structure ``structure``
        fits.

        ``receive_into`` receives the tensor data in place, one object at a time.
        """
        own = self.get_weights()
        with _reraise_as_mismatch_error():
            weights, states = messages.decode(structure, "another host")
            total = self._check_received_shapes(weights, states, own)
            kept = {name: _find_kept_moments(held, states[name]) for name, held in self._optimizers.items()}
        self.mixed = True
        self.received = False
        for held in filter(_uses_stock_load_state_dict, self._objects.values()):
            held.state.clear()
        for name, held in self._objects.items():
            tensors: list[Tensor] = []
            with _reraise_as_mismatch_error():
                state = _allocate_tensors_for_placeholders(states[name], tensors, held)
            receive_into(tensors, total)
            with _reraise_as_mismatch_error():
                if isinstance(held, Optimizer):
                    _load_optimizer_state(held, state | {"state": state["state"] | kept[name]})
                else:
                    held.load_state_dict(state)
        receive_into([own[name] for name in weights], total)
        self.mixed = False
        self.received = True

    def _check_received_shapes(
        self, received_weights: Any, received_states: Any, local_weights: Mapping[str, Tensor]
    ) -> int:
        """Check that received weight and optimizer shapes match this host's; return the total bytes of their
        tensors.
        """
        for name, weight in received_weights.items():
            if (weight.shape, weight.dtype) != (local_weights[name].shape, local_weights[name].dtype):
                raise make_state_mismatch_error(f"{name!r} is {list(weight.shape)} of {weight.dtype}")
        if list(received_states) != list(self._objects):
            raise make_state_mismatch_error(f"it consists of {list(received_states)}")
        for name, held in self._objects.items():
            if isinstance(held, Optimizer):
                _check_optimizer_state_shapes(held, received_states[name])
        leaves = tree_leaves([received_weights, received_states])
        found = [leaf for leaf in leaves if isinstance(leaf, _TensorPlaceholder)]
        total = sum(placeholder.shape.numel() * placeholder.dtype.itemsize for placeholder in found)
        if total > self.max_bytes or any(length < 0 for each in found for length in each.shape):
            raise make_state_mismatch_error(f"it has {total} bytes, and this model allows {self.max_bytes}")
        return total

    @contextmanager
    def forbid_saving_if_load_fails(self) -> Iterator[None]:
        """Return a context for joining a run that keeps a half-received state from being saved.

        If the block fails after changing the training state, ``state_dict()`` of the models and optimizers
        raises from then on.
        """
        while self._guards:
            self._guards.pop().remove()
        self.received = False
        try:
            yield
        except BaseException:
            self.mixed |= self.received  # complete, but the caller has not learnt its step
            if self.mixed:
                guarded: list[Any] = [*self._model.modules(), *self._optimizers.values()]
                self._guards = [
                    held.register_state_dict_pre_hook(_raise_partial_state_error) for held in guarded
                ]
            raise


class PersistentBuffers:
    """The persistent buffers of some models, such as BatchNorm's statistics or a codebook.

    Hosts keep them in agreement, as DDP does among its workers.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        # By module and name, since a forward pass may assign a new tensor.
        self._places = [
            (module, name)
            for model in models
            if getattr(model, "broadcast_buffers", True) is not False
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set and not is_worker_local(buffer)
        ]

    def list_tensors(self) -> list[Tensor]:
        """Return the models' current persistent buffer tensors."""
        return [getattr(module, name) for module, name in self._places]


def _raise_partial_state_error(*_: object) -> None:
    raise CheckpointError(
        "this host's model and optimizer are partly its own and partly another host's, after a failed join",
        "only a complete training state is saved or trained",
        "start this host again; its checkpoints are unchanged",
    )


def _replace_tensors_with_placeholders(state: Any, tensors: list[Tensor]) -> Any:
    """Return a copy of a state dict with each tensor replaced by a placeholder; append the tensors to
    ``tensors``.
    """

    def take(tensor: Tensor) -> _TensorPlaceholder:
        if tensor.layout != torch.strided:
            raise TypeError(f"a tensor of layout {tensor.layout} cannot be sent")
        tensors.append(tensor)
        return _TensorPlaceholder(tensor.shape, tensor.dtype, tensor.is_cpu)

    return tree_map_only(Tensor, take, state)


def _allocate_tensors_for_placeholders(state: Any, tensors: list[Tensor], stateful: Any) -> Any:
    """Return a copy of a received state dict with each placeholder replaced by an empty tensor; append those
    to ``tensors``.
    """

    def allocate(part: Any, param: Tensor | None) -> Any:
        def make(sent: _TensorPlaceholder) -> Tensor:
            device = "cpu" if param is None or sent.on_cpu else param.device
            if param is not None and param.shape == sent.shape:  # fused optimizers need its strides
                tensors.append(torch.empty_like(param.detach(), dtype=sent.dtype, device=device))
            else:
                tensors.append(torch.empty(sent.shape, dtype=sent.dtype, device=device))
            return tensors[-1]

        return tree_map_only(_TensorPlaceholder, make, part)

    if not isinstance(stateful, Optimizer):
        return allocate(state, None)
    params = get_params(stateful)
    return {
        key: {k: allocate(moments, params[k]) for k, moments in part.items()}
        if key == "state"
        else allocate(part, None)
        for key, part in state.items()
    }


def _find_kept_moments(optimizer: Optimizer, received: dict[str, Any]) -> dict[int, Any]:
    """Return this host's optimizer state of the parameters for which the donor has the same."""
    own = optimizer.state_dict()["state"]
    return {index: own[index] for index, moments in received["state"].items() if moments is None}


def _check_optimizer_state_shapes(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Check that the received Adam and momentum buffers have their parameters' shapes, which torch does not
    check.

    Other entries are skipped: factored and quantized moments have shapes of their own.
    """
    params = get_params(optimizer)
    for index, moments in state["state"].items():
        for name in ("exp_avg", "exp_avg_sq", "momentum_buffer"):
            if moments and moments.get(name) is not None and moments[name].shape != params[index].shape:
                raise make_state_mismatch_error(f"{name} of parameter {index} is {list(moments[name].shape)}")


def _uses_stock_load_state_dict(stateful: Any) -> bool:
    """Return whether an object is an optimizer with torch's own ``load_state_dict``, which ignores its old
    state.
    """
    return isinstance(stateful, Optimizer) and type(stateful).load_state_dict is Optimizer.load_state_dict


def _load_optimizer_state(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Load an optimizer's state dict and keep its dtypes, such as float32 moments of bf16 parameters, which
    torch would cast.
    """
    params = get_params(optimizer)
    given = {index: dict(moments) for index, moments in state["state"].items()}
    tensors = [(k, name, t) for k in given for name, t in given[k].items() if isinstance(t, Tensor)]
    if _uses_stock_load_state_dict(optimizer):
        for index, name, sent in tensors:
            if name != "step" and sent.dtype != params[index].dtype:  # the cast would copy all at once
                given[index][name] = params[index].new_zeros(()).expand(sent.shape)
    optimizer.load_state_dict(state | {"state": given})
    for index, name, sent in tensors:
        loaded = optimizer.state[params[index]]
        if torch.is_tensor(loaded.get(name)) and loaded[name].dtype != sent.dtype:
            loaded[name] = sent.to(loaded[name].device)


@contextmanager
def _reraise_as_mismatch_error() -> Iterator[None]:
    try:
        yield
    except DecentralizedError:
        raise
    except (LookupError, ValueError, TypeError, AttributeError) as error:
        raise make_state_mismatch_error(repr(error)) from error


def make_state_mismatch_error(problem: str) -> MismatchError:
    """Return the MismatchError for a training state from another host that does not fit this host's model."""
    return MismatchError(
        f"the training state from another host does not fit: {problem}",
        "expected that of the same model, optimizer and registered objects",
        "start every host with the same code and library versions",
    )
