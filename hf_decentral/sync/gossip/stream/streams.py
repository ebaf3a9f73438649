"""The interface through which the rest of the package reaches streamed gossip."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.stream.exchange import Stream


class _Handler(Protocol):
    @property
    def handles(self) -> list[Gossip]: ...


class Streams:
    """Acts on those of a handler's optimizers whose gossip is streamed. Without any, it does nothing."""

    def __init__(self, handler: _Handler) -> None:
        self._handler = handler

    def _list_streams(self) -> list[Stream]:
        return [handle.stream for handle in self._handler.handles if handle.stream is not None]

    def __len__(self) -> int:
        return len(self._list_streams())

    def send_postponed_fragments(self) -> None:
        """Start sending the fragments that are held back, without waiting."""
        for handle in self._handler.handles:
            if handle.stream is not None:
                handle.start_postponed_exchange()

    @contextmanager
    def receive_and_postpone_send(self) -> Iterator[None]:
        """Wait for the fragments that the next step applies. That step sends its own only on exit."""
        with ExitStack() as stack:
            for handle in self._handler.handles:
                if handle.stream is not None:
                    handle.stream.wait_until_step_can_run()
                    stack.enter_context(handle.postpone_exchange())
            yield

    @property
    def late_seconds(self) -> float:
        """How long steps have waited for other machines' fragments."""
        return sum(stream.late_seconds for stream in self._list_streams())

    @property
    def rewrites(self) -> int:
        """How often weights were written between two steps, for the sake of the shared model."""
        return sum(stream.rewrites for stream in self._list_streams())

    @property
    def lag_steps(self) -> int:
        """About how many steps the shared model is behind the workers during training."""
        return max((stream.lag_steps for stream in self._list_streams()), default=0)
