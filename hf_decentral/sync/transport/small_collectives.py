"""Run the default group's small blocking collectives in half a round trip, where gloo takes one or more.

Every rank sends its values to all others, and computes the result. A rank whose call is large, asynchronous
or unusual says so instead, and all leave that call to torch. Sums follow the order of the ranks.
"""

from __future__ import annotations

import inspect
import pickle
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial, reduce, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._compile import _disable_dynamo

from hf_decentral.sync.transport.frames import FrameExchange
from hf_decentral.sync.transport.interception import (
    intercept,
    is_blocking,
    runners,
    wrap_process_group_methods,
)
from hf_decentral.sync.transport.link.core import find_gloo_backend
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.staged import StagedGroup, make_completed_work

_MAX_RANKS = 32  # each sends to all others
_KINDS = {
    **{name: name for name in ("allreduce", "broadcast", "barrier")},
    **dict.fromkeys(("allgather", "all_gather_single", "_allgather_base"), "allgather"),
    **dict.fromkeys(("all_to_all_single", "alltoall_base"), "alltoall"),
}
_OBJECT_KINDS = {"all_gather_object": "gather object", "broadcast_object_list": "send objects"}
_OBJECT_ARGUMENTS = {"object_list", "obj", "src", "group_src", "group", "device"}
_FLOATS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
_DTYPES = (*_FLOATS, torch.int64, torch.int32, torch.int8, torch.uint8, torch.bool)
_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add, "AVG": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum,
}  # fmt: skip


def shorten_small_collectives() -> None:
    """Take over the default group's small collectives, if gloo sends all its tensors. Collective."""
    group = dist.distributed_c10d._get_default_group()
    uses_gloo = all(entry.endswith("gloo") for entry in dist.get_backend_config().split(","))
    if group not in runners and uses_gloo and group.size() <= _MAX_RANKS and find_gloo_backend(group):
        _patch_torch()
        runners[group] = _SmallCollectives(FrameExchange(find_gloo_backend(group)))


class _SmallCollectives:
    def __init__(self, frames: FrameExchange) -> None:
        self._frames = frames
        self._lock = threading.Lock()
        self._has_async_calls = False  # since the last barrier, which must wait for them

    def __call__(self, name: str, call: partial[Any]) -> Any:
        began = time.perf_counter()
        blocks = name in _OBJECT_KINDS or is_blocking(call)
        if name in _KINDS:
            with self._lock:  # so that frames and torch's calls have one order
                work = make_completed_work() if self._run(_KINDS[name], call) else call()
        elif name in _OBJECT_KINDS:
            with self._lock:
                work = None if self._run_on_objects(name, call.keywords) else call()
        else:
            work = call()  # another thread may send what a peer needs before it joins a collective
        self._has_async_calls = not blocks or (self._has_async_calls and name != "barrier")
        if blocks:
            if work is not None:
                work.wait()
            script_collectives.count += 1
            script_collectives.seconds += (seconds := time.perf_counter() - began)
            if name.startswith("broadcast") and _is_dispatching_batches():
                script_collectives.dispatch_seconds += seconds
        return work

    def close(self) -> None:
        with self._lock:
            self._frames.close()

    def _run(self, kind: str, call: partial[Any]) -> bool:
        """Run a call to a method of the group, and return whether all ranks could."""
        frames = self._frames
        if (found := self._find_tensors(kind, call)) is None:
            return bool(frames.exchange(kind, 0, None))
        own, targets, options = found
        if kind == "allreduce" and options.reduceOp == dist.ReduceOp.AVG:
            own = own.cpu() / frames.ranks  # first, as a staged group does
        if kind == "alltoall":
            payloads = [_to_bytes(part) for part in own.chunk(frames.ranks)]
        else:
            is_silent = kind == "broadcast" and frames.rank != options.rootRank
            payloads = [b"" if is_silent else _to_bytes(own)] * frames.ranks
        if (received := frames.exchange(kind, own.nbytes, payloads)) is None:
            return False
        result = torch.frombuffer(bytearray().join(received), dtype=own.dtype)
        if kind == "allreduce":
            result = reduce(_REDUCTIONS[options.reduceOp.op.name], result.chunk(frames.ranks))
        with torch.inference_mode():
            for target, part in zip(targets, result.chunk(len(targets)), strict=True):
                target.data.copy_(part.view(target.shape))  # NCCL hides from autograd too
        return True

    def _find_tensors(self, kind: str, call: partial[Any]) -> tuple[Tensor, list[Tensor], Any] | None:
        """Return a call's input, outputs and options; None if it is one for torch to run or to refuse."""
        if not is_blocking(call) or call.keywords.keys() - {"opts"}:
            return None
        arguments = [*call.args, *call.keywords.values()]
        group, *args, options = arguments
        is_staged = isinstance(group, StagedGroup)
        ranks = self._frames.ranks
        if options.timeout.total_seconds() >= 0 or (is_staged and group.stager.list_running_works()):
            return None
        if kind == "barrier":
            token = torch.zeros(1, device="cpu")
            return None if self._has_async_calls else (token, [token] * ranks, options)
        targets = _list_tensors(args[0])
        (own, *more) = _list_tensors(args[:2][-1])
        if more or not all(_is_plain(tensor, own) for tensor in (own, *targets)):
            return None
        shapes = [target.shape for target in targets]
        if kind == "allreduce":
            is_usual = own.nbytes <= self._frames.max_bytes and _can_reduce(own, options.reduceOp, is_staged)
        elif kind == "broadcast":
            is_usual = 0 <= options.rootRank < ranks
        elif kind == "alltoall":
            is_usual = shapes == [own.shape] and own.shape[:1] == (ranks,) and not any(args[2:])
        elif not isinstance(args[0], Tensor):
            is_usual = shapes == [own.shape] * ranks
        elif is_staged:
            is_usual = targets[0].numel() == ranks * own.numel()
        else:
            is_usual = own.ndim > 0 and shapes == [(ranks * len(own), *own.shape[1:])]
        return (own, targets, options) if is_usual and 0 < own.nbytes <= self._frames.max_bytes else None

    def _run_on_objects(self, name: str, given: dict[str, Any]) -> bool:
        """Send pickled objects in one message, where torch first sends their sizes."""
        frames = self._frames
        objects = given["object_list"]
        gathers = "obj" in given
        root = given.get("src") or given.get("group_src") or 0
        if given.keys() - _OBJECT_ARGUMENTS or root not in range(frames.ranks):
            return bool(frames.exchange(_OBJECT_KINDS[name], 0, None))
        own = [given["obj"]] if gathers else objects if frames.rank == root else []
        payload = pickle.dumps([pickle.dumps(item) for item in own])  # one by one, so they share nothing
        received = frames.exchange(_OBJECT_KINDS[name], len(objects), [payload] * frames.ranks)
        if received and (gathers or frames.rank != root):
            for index, item in enumerate(item for message in received for item in pickle.loads(message)):
                objects[index] = pickle.loads(item)
        return bool(received)


def _is_dispatching_batches() -> bool:
    """Return whether the script iterates over a loader of Accelerate that broadcasts rank 0's batches."""
    if (loaders := sys.modules.get("accelerate.data_loader")) is None:
        return False
    return isinstance(loaders.GradientState().active_dataloader, loaders.DataLoaderDispatcher)


def _list_tensors(nested: Any) -> list[Tensor]:
    return [nested] if isinstance(nested, Tensor) else [x for item in nested for x in _list_tensors(item)]


def _is_plain(tensor: Tensor, like: Tensor) -> bool:
    is_dense = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.is_contiguous()
    is_alike = (tensor.dtype, tensor.device) == (like.dtype, like.device)
    return is_dense and is_alike and tensor.dtype in _DTYPES and (tensor.is_cpu or tensor.is_cuda)


def _can_reduce(tensor: Tensor, op: Any, is_staged: bool) -> bool:
    if (name := op.op.name) == "AVG":
        return is_staged and tensor.dtype in _FLOATS
    # Gloo's minimum and maximum may drop a NaN.
    return name in _REDUCTIONS and not (name in ("MIN", "MAX") and tensor.isnan().any())


def _to_bytes(tensor: Tensor) -> bytes:
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu").copy_(tensor.detach().flatten())
    return flat.view(torch.uint8).numpy().tobytes()


@cache
def _patch_torch() -> None:
    from torch._dynamo.variables.functions import CollectiveFunctionRewriteVariable
    from torch.distributed.algorithms.join import Join

    wrap_process_group_methods()
    for name in _OBJECT_KINDS:
        setattr(dist, name, _intercept_function(getattr(dist, name), name))
    # With these, one rank may call from C++, which sends no frame, what another calls from Python.
    for owner, name in ((Join, "__enter__"), (CollectiveFunctionRewriteVariable, "__init__")):
        setattr(owner, name, _close_before(getattr(owner, name)))


def _intercept_function(function: Callable[..., None], name: str) -> Callable[..., Any]:
    signature = inspect.signature(getattr(dist.distributed_c10d, name))

    @wraps(function)
    @_disable_dynamo
    def call(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        if (group := given.get("group") or dist.group.WORLD) not in runners:
            return function(*args, **kwargs)
        return intercept(name, group, partial(function, **given))

    return call


def _close_before(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        for runner in runners.values():
            if isinstance(runner, _SmallCollectives):
                runner.close()
        return method(*args, **kwargs)

    return call
