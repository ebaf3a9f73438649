"""Counts the operations that would each launch a kernel on a GPU; meta tensors make any model size cheap."""

from collections import Counter
from functools import cache

import torch
from torch.utils._python_dispatch import TorchDispatchMode

_NO_KERNEL = {"_unsafe_view", "record_stream", "set_", "resize_"}


@cache
def launches(operation):
    """Whether an operation touches data, unlike a view, an allocation or a profiler's mark."""
    name = operation.overloadpacket.__name__
    return not (
        operation.is_view or operation.namespace == "profiler" or "empty" in name or name in _NO_KERNEL
    )


@cache
def list_written(operation):
    """Return the positions and names of the arguments that an operation writes to."""
    arguments = enumerate(operation._schema.arguments)
    return [(k, a.name) for k, a in arguments if a.alias_info and a.alias_info.is_write]


def _describe(value):
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.dtype, value.is_meta
    return tuple(map(_describe, value)) if isinstance(value, list | tuple) else (type(value), value)


def _is_meta(value):
    """Whether a tensor, or the first one of nested lists, is on the meta device."""
    if isinstance(value, list | tuple):
        return bool(value) and _is_meta(value[0])
    return isinstance(value, torch.Tensor) and value.is_meta


_meta_results = {}


def _run_on_meta(operation, args, kwargs):
    """Run torch's shape inference, which is slow Python, only once for equal arguments."""
    key = operation, _describe(args), _describe(list(kwargs.items()))
    written = [args[k] if k < len(args) else kwargs[name] for k, name in list_written(operation)]
    if key in _meta_results:
        return _meta_results[key](written)
    before, result = _describe(written), operation(*args, **kwargs)
    if _describe(written) != before:
        return result  # it resized an argument
    if result is None:
        _meta_results[key] = lambda _: None
    elif written and result is written[0]:
        _meta_results[key] = lambda written: written[0]
    elif not written and isinstance(result, torch.Tensor) and result.is_meta:
        shape, stride, dtype, _ = _describe(result)
        _meta_results[key] = lambda _: torch.empty_strided(shape, stride, dtype=dtype, device="meta")
    return result


class Operations(TorchDispatchMode):
    """Counts this thread's operations, collectives included, in ``counts`` by name and in ``total``.

    A ``_foreach`` operation counts once, although a GPU splits a long list over several launches.
    """

    def __init__(self):
        super().__init__()
        self.counts = Counter()

    @property
    def total(self):
        return self.counts.total()

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if launches(operation):
            self.counts[operation.overloadpacket.__name__] += 1
            if _is_meta(args):
                return _run_on_meta(operation, args, kwargs or {})
        return operation(*args, **(kwargs or {}))
