"""Define a training problem (model, loss and data), and the hashes that tie a checkpoint to it."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral.errors import DataError

Data = tuple[Tensor, Tensor]
"""Inputs and targets; entry ``i`` of both along the first axis is one sample."""


@dataclass(frozen=True)
class Problem:
    """A problem to train in the simulator: any torch module, a loss function and data.

    Attributes:
        name: the name shown in tables.
        model: the model that every worker starts from. Its buffers must not change in a forward pass.
        loss: the loss function; ``loss(model(inputs), targets)`` returns the batch mean as a scalar tensor.
        train: the inputs and targets of the ``N`` training samples, which are split among the workers.
        valid: the validation inputs and targets, on which the average of the workers' models is evaluated.
        batch: the batch size of each worker.
        optimum: the smallest validation loss, if it is known.
        groups: an integer group id for each training sample, ``[N]``. In a non-IID split, each worker gets
            mostly a few groups. The default is the class for classification, else the sample's decile by
            target or position.

    Raises:
        DataError: there are no data, or not one target for each input.
    """

    name: str
    model: nn.Module
    loss: Callable[[Any, Tensor], Tensor]
    train: Data
    valid: Data
    batch: int = 16
    optimum: float | None = None
    groups: Tensor | None = None

    def __post_init__(self) -> None:
        parts = {"train": self.train, "valid": self.valid}
        if self.groups is not None:
            parts["groups"] = self.train[0], self.groups
        for part, (inputs, targets) in parts.items():
            if len(inputs) != len(targets) or not len(inputs):
                raise DataError(
                    f"the {part} data of the problem have {len(inputs)} inputs and {len(targets)} targets",
                    "expected one target for each input, and at least one of both",
                    "give tensors whose first axes are equally long",
                )

    @property
    def num_train_samples(self) -> int:
        """The number of training samples."""
        return len(self.train[0])

    @cached_property
    def data_fingerprint(self) -> str:
        """A hash of the training and validation data, to detect a checkpoint of other data."""
        groups = () if self.groups is None else (self.groups,)
        return hash_tensors((*self.train, *self.valid, *groups))

    @property
    def is_classification(self) -> bool:
        """Whether the targets are integers, so that an accuracy can be computed."""
        targets = self.train[1]
        return not (targets.is_floating_point() or targets.is_complex())


_HASH_CHUNK_BYTES = 1 << 26  # copied at once


def hash_tensors(tensors: Iterable[Tensor], extra: object = "") -> str:
    """Return a short hash of the tensors' dtypes, shapes and values, together with the string form of
    ``extra``.
    """
    digest = hashlib.sha256(repr_without_addresses(extra).encode())
    for tensor in tensors:
        digest.update(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
        # Hash in chunks: the data may be overlapping views, which become large when copied.
        rows = max(1, _HASH_CHUNK_BYTES * max(1, len(tensor)) // max(1, tensor.nbytes)) if tensor.ndim else 1
        parts = torch.split(tensor.detach(), rows) if tensor.ndim else (tensor.detach(),)
        for part in parts:
            digest.update(part.cpu().contiguous().flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()[:12]


def repr_without_addresses(obj: object) -> str:
    """Return a string that identifies an object and is the same in every process: its ``str`` without memory
    addresses, plus the bytecode if it is a function.

    A checkpoint stores this string for the loss and the model, and loads only if it still matches. So
    renaming a built-in loss, a model's class or its submodules, or editing a loss's docstring, invalidates
    existing checkpoints.
    """
    code = getattr(obj, "__code__", None)
    body = "" if code is None else f" {code.co_code.hex()} {code.co_names} {code.co_consts}"
    return re.sub(r" at 0x[0-9a-fA-F]+", "", f"{obj}{body}")


def get_error_summary(error: Exception) -> str:
    """Return the first line of an error's message, or its type if the message is empty."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


@contextmanager
def seed_torch(seed: int) -> Iterator[None]:
    """Seed torch inside the context, and restore the CPU generator's state afterwards."""
    with torch.random.fork_rng(devices=[]):
        if torch.accelerator.is_available():
            torch.manual_seed(seed)
        else:  # much faster: torch.manual_seed records a stack trace for each uninitialized backend
            torch.default_generator.manual_seed(seed)
        yield
