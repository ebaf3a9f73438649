"""Hook into DistributedDataParallel, and observe what it communicates outside any communication hook.

Before a forward pass it broadcasts buffers and, once, the order of its buckets; that is also the first place
where the arguments of ``model.join()`` can be seen. At the end of backward it waits for its All-Reduce, which
is timed without a communication hook, since a hook would change its rounding.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.transport.background import start_all_reduce
from hf_decentral.sync.transport.stopwatch import Stopwatch
from hf_decentral.utils.wrappers import unwrap_compiled

logger = logging.getLogger(__name__)
MakeContext = Callable[[], AbstractContextManager[None]]


def wrap_ddp_pre_forward(model: nn.Module, make_context: MakeContext) -> None:
    """Make a DDP model run its communication before each forward pass (such as the broadcast of buffers)
    inside the context that ``make_context()`` returns; do nothing for other models.
    """
    if not isinstance(model, DistributedDataParallel):
        model = unwrap_compiled(model)
    # The Python reducer sends nothing here, and is compiled into the model's graph.
    if isinstance(model, DistributedDataParallel) and not getattr(model, "_use_python_reducer", False):
        vars(model)["_pre_forward"] = _PreForwardWrapper(model, make_context)


class _PreForwardWrapper:
    """A replacement for DDP's ``_pre_forward`` that runs the original inside a context manager. Unlike a
    forward hook, it can translate the original's exceptions.
    """

    def __init__(self, model: DistributedDataParallel, make_context: MakeContext) -> None:
        # Weak, so that DDP's buckets are freed with its last reference.
        self._model = weakref.ref(model)
        self._make_context = make_context
        self._original: Callable[..., Any] = type(model)._pre_forward
        self._warned = False

    @_disable_dynamo  # unlike torch.compiler.disable, it does not import the compiler here
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        model: Any = self._model()
        # With this option of join(), DDP divides by the ranks that still have data. A hook divides by all.
        divides_by_active_ranks = not getattr(model, "_divide_by_initial_world_size", True)
        if divides_by_active_ranks and model._comm_hooks and not self._warned:
            self._warned = True
            logger.warning(
                "join(divide_by_initial_world_size=False) has no effect on a model with a communication "
                "hook, such as int4 or bf16: workers that have finished count as zeros in the mean. "
                "Use averaging='plain', or give all workers equally many batches."
            )
        with self._make_context():
            return self._original(model, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._original, self._model())  # a copy of the model gets torch's own method


def time_ddp_all_reduce_wait(loss: Tensor, stopwatch: Stopwatch) -> bool:
    """Add to ``stopwatch`` how long DDP waits for its All-Reduce at the end of ``loss.backward()``. Call it
    before backward; it returns False if the wait cannot be timed, as under torch.compile.

    DDP waits inside an autograd callback, and these run in the order in which they were queued. Timing starts
    in a callback queued before DDP's, and ends in one queued after it.
    """
    compiled = torch.compiler.is_compiling() or torch._dynamo.config.compiled_autograd
    if compiled or not loss.requires_grad:
        return False
    queue = Variable._execution_engine.queue_callback

    def begin(_: Tensor) -> None:
        hook.remove()
        queue(lambda: queue(partial(stopwatch.add_time_since, stopwatch.record_timestamp())))

    hook = loss.register_hook(begin)  # type: ignore[no-untyped-call]
    return True


def make_gradient_future(gradients: Tensor) -> torch.futures.Future[Tensor]:
    """Return an empty future for a communication hook's result, on the device of the gradients."""
    return torch.futures.Future(devices=[gradients.device] if gradients.is_cuda else None)


def average_bucket(group: Any, bucket: Any, dtype: torch.dtype | None = None) -> torch.futures.Future[Tensor]:
    """Start averaging a gradient bucket, sent in ``dtype``, and return a future for the result.

    It rounds as torch's plain, fp16 and bf16 hooks do, but overlaps with the backward pass in torch 2.15 too.
    """
    buffer = bucket.buffer()
    # On the current stream, where the copy can reuse the memory of freed activations.
    share = buffer.to(dtype or buffer.dtype).div_(dist.get_world_size(group))
    return start_all_reduce(share, group).then(lambda summed: buffer.copy_(summed.value()[0]))


@_disable_dynamo  # torch.compile around backward must not trace the hook
def comm_hook(state, bucket):  # type: ignore[no-untyped-def]  # DDP refuses annotations that are strings
    """Pass a bucket of DistributedDataParallel to ``state.reduce``; unlike a lambda, this can be pickled."""
    return state.reduce(bucket)
