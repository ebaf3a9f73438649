"""The training state that a joining host receives, as safetensors and JSON. Nothing is unpickled."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.elastic.configs import describe_configs, digest
from hf_decentral.engine.gradients import params_of
from hf_decentral.errors import MismatchError, ParameterError
from hf_decentral.transport import messages

_BYTES_PER_WEIGHT, _OTHER_BYTES = 64, 1 << 28  # far above any common optimizer


class TrainingState:
    """Weights, buffers, optimizers, and named objects that have ``state_dict`` and ``load_state_dict``.

    Attributes:
        received: what :meth:`load` was given, for the other processes of the host; the caller clears it.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], objects: Mapping[str, Any]) -> None:
        self._model = model
        self._objects = {f"optimizer {k}": optimizer for k, optimizer in enumerate(optimizers)} | dict(
            objects
        )
        self.max_bytes = _BYTES_PER_WEIGHT * sum(t.numel() for t in self._weights().values()) + _OTHER_BYTES
        self.received: list[bytes] = []
        for name, held in objects.items():  # fails now rather than when a host returns
            try:
                messages.encode(held.state_dict())
            except TypeError as error:
                raise ParameterError(
                    f"the state of {name} cannot be sent to a joining host ({error})",
                    "expected tensors, arrays, numbers, text, and containers of them",
                    "convert it in state_dict() and load_state_dict()",
                ) from error

    def _weights(self) -> dict[str, Tensor]:
        persistent = self._model.state_dict().keys()
        buffers = {name: buffer for name, buffer in self._model.named_buffers() if name in persistent}
        return dict(self._model.named_parameters()) | buffers

    def describe(self) -> dict[str, str]:
        """Return what must be equal on hosts that share this state."""
        weights = self._weights()
        layout = [(name, list(t.shape), t.dtype, t.requires_grad) for name, t in weights.items()]
        numbers = sum(t.numel() for t in weights.values())
        kinds = {name: type(held).__name__ for name, held in self._objects.items()}
        model = f"{numbers} numbers in {len(weights)} tensors (layout {digest(repr(layout))})"
        return {"the model": model, **describe_configs(self._model), **kinds}

    def digests(self) -> Tensor:
        """Return a 56-bit hash of each weight."""
        raw = (t.detach().cpu().reshape(-1).view(torch.uint8).numpy().data for t in self._weights().values())
        return torch.tensor([int(hashlib.sha256(data).hexdigest()[:14], 16) for data in raw])

    def pack(self, needed: Sequence[bool]) -> bytes:
        """Serialize the objects and the needed weights."""
        states = {name: held.state_dict() for name, held in self._objects.items()}
        return messages.encode([dict(compress(self._weights().items(), needed)), states])

    @torch.no_grad()
    def load(self, packed: bytes) -> None:
        """Check what :meth:`pack` returned on another host, and put it in place."""
        own = self._weights()
        try:
            weights, states = messages.decode(packed, "another host")
            for name, weight in weights.items():
                if (weight.shape, weight.dtype) != (own[name].shape, own[name].dtype):
                    raise unusable(f"{name!r} is {list(weight.shape)} of {weight.dtype}")
            for name, held in self._objects.items():
                if isinstance(held, Optimizer):
                    _check_moments(held, states[name])
            for name, held in self._objects.items():
                held.load_state_dict(states[name])
                if isinstance(held, Optimizer):
                    _restore_dtypes(held, states[name])
        except (LookupError, ValueError, TypeError, AttributeError) as error:
            raise unusable(repr(error)) from error
        for name, weight in weights.items():
            own[name].copy_(weight)
        self.received.append(packed)


def _check_moments(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Torch checks only the number of parameters. Factored and quantized moments have shapes of their own."""
    params = params_of(optimizer)
    for index, moments in state["state"].items():
        for name in ("exp_avg", "exp_avg_sq", "momentum_buffer"):
            if moments.get(name) is not None and moments[name].shape != params[index].shape:
                raise unusable(f"{name} of parameter {index} is {list(moments[name].shape)}")


def _restore_dtypes(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Undo torch's cast of the state to its parameter's dtype: the other hosts keep float32 beside bf16."""
    params = params_of(optimizer)
    for index, moments in state["state"].items():
        loaded = optimizer.state[params[index]]
        for name, sent in moments.items():
            if (
                isinstance(sent, Tensor)
                and torch.is_tensor(loaded.get(name))
                and loaded[name].dtype != sent.dtype
            ):
                loaded[name] = sent.to(loaded[name].device)


def unusable(problem: str) -> MismatchError:
    """Return the error for a received state that does not fit."""
    return MismatchError(
        f"the training state from another host does not fit: {problem}",
        "expected that of the same model, optimizer and registered objects",
        "start every host with the same code and library versions",
    )
