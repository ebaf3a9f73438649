"""Gather Python values as JSON and safetensors, since unpickling would run a peer's code.

A message is the length of its JSON, the JSON, and then its tensors. What JSON lacks is written as
``{tag: content}``. Decoding imports nothing and calls no function that the message names.
"""

from __future__ import annotations

import dataclasses
import json
import struct
import sys
from argparse import Namespace
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import numpy as np
import safetensors.torch
import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import MismatchError, join_worker_messages
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.link.channel import Channel

MAX_BYTES = 2**31  # of one process's message in a gather; checked before memory is allocated for it
_LENGTH = struct.Struct("<Q")
# A gather's header holds the message's length, and whether an error's text replaces the message.
_HEADER = struct.Struct("<Q?")
# A message's first bytes are sent with its header, so that most gathers take one packet.
_INLINE_BYTES = 1015
# Messages up to this size go directly to every rank, which has less latency than a ring but needs a copy for
# each receiver.
_SMALL_BYTES = 2**16
_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}
_SUPPORTED_TYPES_TEXT = (
    "numbers, text, bytes, dense tensors, arrays, enums, and containers or dataclasses of them"
)


def _list_key_value_pairs(mapping: Mapping[Any, Any]) -> list[list[Any]]:
    return [list(pair) for pair in mapping.items()]


def _serialize_array(array: Any) -> list[Any]:
    content = list(array.flat) if array.dtype.hasobject else array.tobytes()
    return [np.lib.format.dtype_to_descr(array.dtype), list(array.shape), content]


def _deserialize_array(parts: list[Any]) -> Any:
    description, shape, content = parts
    dtype = np.lib.format.descr_to_dtype(description)
    flat = np.fromiter(content, dtype) if dtype.hasobject else np.frombuffer(content, dtype).copy()
    return flat.reshape(shape)


# Under its name in the JSON message, each entry has a type, a function that converts it to simpler values,
# and one that converts them back. The first match wins, so subclasses precede their bases.
_TAGGED_TYPES: dict[str, tuple[type, Callable[[Any], Any], Callable[[Any], Any]]] = {
    "size": (torch.Size, list, torch.Size),
    "tuple": (tuple, list, tuple),
    "set": (set, list, set),
    "frozenset": (frozenset, list, frozenset),
    "deque": (deque, lambda items: [list(items), items.maxlen], lambda parts: deque(parts[0], parts[1])),
    "counter": (Counter, _list_key_value_pairs, lambda pairs: Counter(dict(pairs))),
    "ordered": (OrderedDict, _list_key_value_pairs, OrderedDict),
    "dict": (Mapping, _list_key_value_pairs, dict),
    "bytes": (bytes, lambda data: b64encode(data).decode(), b64decode),
    "bytearray": (bytearray, lambda data: b64encode(data).decode(), lambda text: bytearray(b64decode(text))),
    "array": (np.ndarray, _serialize_array, _deserialize_array),
    "scalar": (np.generic, np.asarray, lambda array: array[()]),
    "complex": (complex, str, complex),
    "fraction": (Fraction, Fraction.as_integer_ratio, lambda ratio: Fraction(ratio[0], ratio[1])),
    "decimal": (Decimal, str, Decimal),
    "dtype": (torch.dtype, str, _DTYPES.__getitem__),
    "device": (torch.device, str, torch.device),
    "path": (Path, str, Path),
    "uuid": (UUID, str, UUID),
    "range": (range, lambda r: [r.start, r.stop, r.step], lambda parts: range(*parts)),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "timedelta": (timedelta, lambda t: [t.days, t.seconds, t.microseconds], lambda parts: timedelta(*parts)),
    "arguments": (Namespace, vars, lambda fields: Namespace(**fields)),
    "namespace": (SimpleNamespace, vars, lambda fields: SimpleNamespace(**fields)),
}


def _list_field_names(data_class: Any) -> list[str] | None:
    """Return the fields of an enum, named tuple or dataclass; None for any other class."""
    if issubclass(data_class, Enum):
        return ["name"]
    if issubclass(data_class, tuple) and hasattr(data_class, "_fields"):
        return list(data_class._fields)
    if issubclass(data_class, Mapping) or hasattr(data_class, "__del__") or not is_dataclass(data_class):
        return None
    return [field.name for field in dataclasses.fields(data_class)]


def _rebuild_dataclass_or_enum(module: str, name: str, values: list[Any]) -> Any:
    """Rebuild an enum, named tuple or dataclass of an imported class, without calling its constructor."""
    record_class: Any = sys.modules[module]
    for part in name.split("."):
        # Unlike getattr(), vars() does not make a lazy module import anything.
        record_class = vars(record_class)[part]
    names = _list_field_names(record_class)
    if names is None or len(names) != len(values):
        raise TypeError(f"{module}.{name} is not a record of {len(values)} fields")
    if issubclass(record_class, Enum):
        return record_class[values[0]]
    if issubclass(record_class, tuple):
        return tuple.__new__(record_class, values)
    record = object.__new__(record_class)
    for field, value in zip(names, values, strict=True):
        object.__setattr__(record, field, value)
    return record


def _to_jsonable_extracting_tensors(value: Any, tensors: dict[str, Tensor]) -> Any:
    value_type = type(value)
    if value is None or value_type in (bool, int, float, str):
        return value
    if isinstance(value, list):
        return [_to_jsonable_extracting_tensors(item, tensors) for item in value]
    if isinstance(value, Tensor):
        # Tensors are copied and sent as bytes, since safetensors lacks some dtypes, and refuses views and
        # shared memory.
        copy = torch.empty(value.shape, dtype=value.dtype, device="cpu").copy_(value.detach())
        key = str(len(tensors))
        tensors[key] = copy.view(-1).view(torch.uint8)
        return {"tensor": [key, str(value.dtype), list(value.shape)]}

    names = _list_field_names(value_type)
    if names is not None:
        fields = [_to_jsonable_extracting_tensors(getattr(value, name), tensors) for name in names]
        return {"record": [value_type.__module__, value_type.__qualname__, fields]}
    for tag, (base, simplify, _) in _TAGGED_TYPES.items():
        if isinstance(value, base):
            return {tag: _to_jsonable_extracting_tensors(simplify(value), tensors)}
    if isinstance(value, int | float | str):
        return value
    raise TypeError(f"a {value_type.__qualname__} cannot be sent")


def encode(value: Any) -> bytes:
    """Serialize a value; raise TypeError for one that only pickle could send."""
    tensors: dict[str, Tensor] = {}
    text = json.dumps(_to_jsonable_extracting_tensors(value, tensors), separators=(",", ":")).encode()
    nonempty_tensors = {key: tensor for key, tensor in tensors.items() if tensor.numel()}
    return b"".join(
        (_LENGTH.pack(len(text)), text, safetensors.torch.save(nonempty_tensors) if nonempty_tensors else b"")
    )


def decode(message: bytes, sender: str = "another worker") -> Any:
    """Return the value that :func:`encode` serialized, with its tensors on the CPU.

    Raises:
        MismatchError: the message is malformed, or names a class that is not imported here.
    """

    def restore(tagged: dict[str, Any]) -> Any:
        ((tag, content),) = tagged.items()
        if tag == "tensor":
            key, dtype, shape = content
            if 0 in shape:
                return torch.empty(shape, dtype=_DTYPES[dtype], device="cpu")
            return tensors.pop(key).view(_DTYPES[dtype]).view(shape)
        if isinstance(content, range | Tensor) or (isinstance(content, np.ndarray) and tag != "scalar"):
            raise TypeError(f"a {tag} is not made of a {type(content).__name__}")
        if tag == "record":
            return _rebuild_dataclass_or_enum(*content)
        _, _, rebuild = _TAGGED_TYPES[tag]
        return rebuild(content)

    try:
        json_end = _LENGTH.size + _LENGTH.unpack_from(message)[0]
        if json_end > len(message):
            raise ValueError(f"it has {len(message)} of at least {json_end} bytes")
        tensors = safetensors.torch.load(message[json_end:]) if json_end < len(message) else {}
        return json.loads(message[_LENGTH.size : json_end], object_hook=restore)
    # JSON, safetensors and numpy each raise their own kinds of errors.
    except Exception as error:
        raise MismatchError(
            f"the message of {sender} cannot be read ({type(error).__name__}: {error!s:.200})",
            f"expected {_SUPPORTED_TYPES_TEXT}",
            "run the same version on all hosts, and define classes at the top level of a module that every "
            "worker imports",
        ) from error


def gather_if_distributed(value: Any) -> list[Any]:
    """Gather a value from all ranks; a process without a process group gets only its own. Collective."""
    return gather(value) if dist.is_initialized() else [value]


def gather(value: Any, group: Any = None, *, mailbox: Channel | None = None) -> list[Any]:
    """Gather a Python value from all ranks of a group without pickle, and return the values in the order of
    ranks. Collective.

    Args:
        group: None is the default group.
        mailbox: a channel on the group, with which a small value takes half a round trip.

    Raises:
        MismatchError: on every process, if a value cannot be sent or is too large.
    """
    device = get_group_device(group)
    try:
        encoded = encode(value)
        failed = False
    # The error is sent in place of the value, so that the other ranks do not wait for this one.
    except Exception as error:
        encoded = str(error).encode(errors="replace")[:_INLINE_BYTES]
        failed = True

    first_frame = _HEADER.pack(len(encoded), failed) + encoded[:_INLINE_BYTES]
    messages = []
    sizes = []
    problems = {}
    for rank, frame in enumerate(
        _gather_bytes(first_frame, _HEADER.size + _INLINE_BYTES, group, device, mailbox)
    ):
        size, failed = _HEADER.unpack_from(frame)
        sizes.append(size)
        messages.append(frame[_HEADER.size :][:size])
        if failed or size > MAX_BYTES:
            problems[rank] = messages[-1].decode(errors="replace") if failed else f"{size} bytes"
    if problems:
        raise MismatchError(
            f"a value cannot be gathered ({join_worker_messages(problems)})",
            f"expected at most {MAX_BYTES} bytes of {_SUPPORTED_TYPES_TEXT}; nothing is pickled",
            "convert other objects to a dict, and gather large tensors with torch.distributed.all_gather",
        )

    if max(sizes) > _INLINE_BYTES:
        remainders = _gather_bytes(encoded[_INLINE_BYTES:], max(sizes) - _INLINE_BYTES, group, device)
        messages = [
            (start + rest)[:size] for start, rest, size in zip(messages, remainders, sizes, strict=True)
        ]
    return [decode(message, f"worker {rank}") for rank, message in enumerate(messages)]


def get_group_device(group: Any) -> torch.device:
    """Return the device of torch's own object collectives; without an index it is the current GPU."""
    return torch.device(dist.distributed_c10d._get_object_coll_device(group))


def _all_gather_small_tensor(tensor: Tensor, group: Any = None) -> Tensor:
    """Gather a small tensor with low latency, and return the tensors of all processes stacked.
    Collective.

    torch's ``all_gather`` runs on a ring, and would pay the network's latency once for each process.
    """
    received = tensor.new_zeros((dist.get_world_size(group), *tensor.shape))
    if tensor.is_cpu:
        dist.all_to_all_single(received, tensor.expand_as(received).contiguous(), group=group)
    # On a GPU, an All-Reduce of rows that are otherwise 0 does the gather. Unlike an all-to-all, it needs no
    # NCCL buffers for every peer.
    else:
        received[dist.get_rank(group)] = tensor
        dist.all_reduce(received, group=group)
    return received


def _gather_bytes(
    data: bytes, size: int, group: Any, device: torch.device, mailbox: Channel | None = None
) -> list[bytes]:
    # Inference mode is turned off, since gloo's threads cannot write to inference tensors.
    with torch.inference_mode(False):
        local_bytes = torch.frombuffer(bytearray(data.ljust(size, b"\0")), dtype=torch.uint8).to(device)
        if mailbox is not None:
            received = local_bytes.repeat(dist.get_world_size(group), 1)
            # Messages are sent without their padding, which would slow down a step of streamed gossip.
            sends = [(peer, local_bytes[: len(data)]) for peer in mailbox.link.peers]
            receives = [(peer, received[peer]) for peer in mailbox.link.peers]
            mailbox.start(receives, sends, recurs=True, capacity=size).wait()
        elif size <= _SMALL_BYTES:
            received = _all_gather_small_tensor(local_bytes, group)
        else:
            received = local_bytes.new_empty((dist.get_world_size(group), size))
            rings.all_gather(received, local_bytes, group)
    return [row.tobytes() for row in received.cpu().numpy()]
