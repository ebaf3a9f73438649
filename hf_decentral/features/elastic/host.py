"""Share results inside a host, whose first process alone communicates with other hosts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import _broadcast_coalesced

from hf_decentral import errors
from hf_decentral.features.elastic import transfer
from hf_decentral.features.elastic.state import TrainingState
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.layout import create_group
from hf_decentral.sync.transport.link.channel import Messages
from hf_decentral.sync.transport.link.tags import ONLY_TAG


class _IntraHostChannel:
    """Carries the training state between the processes of a host."""

    def __init__(self, group: Any, on_progress: Callable[[], None] = lambda: None) -> None:
        self._group = group
        self._on_progress = on_progress

    def post_sends_and_receives(self, inbox: Messages = (), outbox: Messages = ()) -> list[Any]:
        works = [self._group.recv([tensor], peer, ONLY_TAG) for peer, tensor in inbox]
        return works + [self._group.send([tensor], peer, ONLY_TAG) for peer, tensor in outbox]

    def wait_for_works(self, works: list[Any]) -> None:
        for work in works:
            work.wait()
        self._on_progress()


class LocalProcessGroup:
    """Shares results and tensors of a host's first process with its other processes. Creating it is
    collective.
    """

    def __init__(self, processes: int, comm_timeout: float) -> None:
        self.leads = processes == 1 or dist.get_rank() == 0
        # The first process has the deadlines. In NCCL, waiting through a recovery would trip the watchdog.
        self._group = create_group(backend="gloo", timeout=timedelta(days=7)) if processes > 1 else None
        deadline = max(timedelta(seconds=comm_timeout), dist.constants.default_pg_timeout)
        self._values = create_group(backend="gloo", timeout=deadline) if processes > 1 else None

    def gather[T](self, value: T) -> list[T]:
        """Gather a Python value from the host's processes over gloo, which stalls no GPU. Collective."""
        return [value] if self._values is None else messages.gather(value, self._values)

    def run_on_first_process[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` on the host's first process; all its processes return the result or raise the error.
        Collective.
        """
        if self._group is None:
            return work()
        result = None
        problem = None
        if self.leads:
            try:
                result = work()
            except errors.DecentralizedError as error:
                problem = type(error).__name__, str(error), vars(error)
        result, problem = messages.gather((result, problem), self._group)[0]
        if problem is not None:
            shared = errors.unpickle_error(getattr(errors, problem[0]), problem[1])
            vars(shared).update(problem[2])
            raise shared
        return cast(T, result)

    def broadcast_state(self, state: TrainingState, on_progress: Callable[[], None]) -> None:
        """Copy the training state from the host's first process to its others, calling ``on_progress`` on the
        first after each chunk. Collective.
        """
        if self._group is None:
            return
        if self.leads:
            transfer.send_state(
                _IntraHostChannel(self._group, on_progress), range(1, dist.get_world_size()), state
            )
        else:
            transfer.receive_state(_IntraHostChannel(self._group), 0, state)

    @torch.no_grad()
    def broadcast_(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite tensors with those of the first process. Collective."""
        if self._group is not None and tensors:
            world: Any = dist.group.WORLD
            _broadcast_coalesced(world, [t.detach() for t in tensors], 1 << 26, 0)
