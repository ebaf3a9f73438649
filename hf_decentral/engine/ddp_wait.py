"""Time the end of DDP's backward pass without a communication hook, which would change its rounding."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor
from torch.autograd import Variable

from hf_decentral.transport.stopwatch import Stopwatch


def time_final_wait(loss: Tensor, stopwatch: Stopwatch) -> bool:
    """Add the time that the next backward of ``loss`` waits for All-Reduce; return False if it cannot.

    Autograd runs its callbacks in order, after the last gradient. DDP waits in one of them, so a callback
    from the start of backward runs before that wait, and one that it queues in turn runs after.
    """
    compiled = torch.compiler.is_compiling() or torch._dynamo.config.compiled_autograd
    if compiled or not loss.requires_grad:
        return False
    queue = Variable._execution_engine.queue_callback

    def begin(_: Tensor) -> None:
        hook.remove()
        queue(lambda: queue(partial(stopwatch.add_since, stopwatch.mark())))

    hook = loss.register_hook(begin)  # type: ignore[no-untyped-call]
    return True
