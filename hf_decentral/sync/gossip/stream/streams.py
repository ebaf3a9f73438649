"""The interface through which the rest of the package reaches streamed gossip.

Every worker holds a *shared model*, which lags behind training. It stands in for the workers' mean in an
evaluation or a save. To *swap it in* is to put it into the parameters for a while.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Protocol

import torch

from hf_decentral.sync.gossip import stopping

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.stream.exchange import Stream


class _Handler(Protocol):
    full_average_context: Callable[[], AbstractContextManager[None]]

    @property
    def handles(self) -> list[Gossip]: ...

    def gather(self, value: Any) -> list[Any]: ...


class Streams:
    """Acts on those of a handler's optimizers whose gossip is streamed. Without any, it does nothing.

    Attributes:
        has_training_ended: returns whether this worker has taken its last step, or None if that is unknown.
    """

    def __init__(self, handler: _Handler) -> None:
        self._handler = handler
        self.has_training_ended: Callable[[], bool | None] = lambda: None

    def _list_streams(self) -> list[Stream]:
        return [handle.stream for handle in self._handler.handles if handle.stream is not None]

    def _list_handles(self) -> list[Gossip]:
        return [handle for handle in self._handler.handles if handle.stream is not None]

    def __len__(self) -> int:
        return len(self._list_streams())

    # ---- a step ----

    def send_postponed_fragments(self) -> None:
        """Start sending the fragments that are held back, without waiting."""
        for handle in self._list_handles():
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

    # ---- the shared model ----

    @property
    def lag_steps(self) -> int:
        """About how many steps the shared model is behind the workers during training."""
        return max((stream.lag_steps for stream in self._list_streams()), default=0)

    def lacks_progress(self) -> bool:
        """Return whether the shared model is far behind this worker."""
        return any(stream.lacks_progress() for stream in self._list_streams())

    def catch_up(self) -> None:
        """Bring the shared model close to the workers' mean. Collective."""
        for handle in self._list_handles():
            handle.catch_up()

    def catch_up_if_ended(self, may_be_final_model: bool = False) -> bool:
        """Call :meth:`catch_up` if no step is left, and return whether the model keeps lagging. Collective.

        Args:
            may_be_final_model: whether the weights that the caller is about to evaluate or save may be the
                run's result. If the end of training is unknown, a copy of the shared model then catches up.
        """
        with self._handler.full_average_context():  # topology="auto" may choose the stream here
            lagging = {
                handle: handle.stream
                for handle in self._handler.handles
                if handle.stream is not None and handle.stream.lag_steps and not handle.is_suspended
            }
            if not lagging:
                return False

            has_ended = self.has_training_ended()
            may_be_final_model = may_be_final_model and has_ended is None
            is_signalled = stopping.is_stop_requested() or stopping.is_saving_after_signal()
            # All processes must act alike, so a flag counts if it is set on any of them.
            flags = self._handler.gather((has_ended, may_be_final_model, is_signalled))
            has_ended, may_be_final_model, is_signalled = map(any, zip(*flags, strict=True))
            if is_signalled:  # there is no time to catch up, and the run will be resumed anyway
                return True

            for handle, stream in lagging.items():
                if has_ended:
                    handle.catch_up()
                elif may_be_final_model:
                    stream.preview_catch_up()
            return not has_ended

    def try_swap_in_until_step(self, may_be_final_model: bool) -> bool:
        """Give the parameters the shared model until the next step, which sends nothing. Collective.

        Args:
            may_be_final_model: as for :meth:`catch_up_if_ended`.

        Returns:
            False if equal weights need ``average_parameters``, as they do at the end of a training.
        """
        if not all(stream.can_swap_in_until_step for stream in self._list_streams()):
            return False
        if not self.catch_up_if_ended(may_be_final_model):
            return False
        with torch.inference_mode(False), torch.no_grad():
            for handle in self._handler.handles:
                if handle.stream is None:
                    handle.exchange.adopt_averaged_weights()
                else:
                    handle.stream.swap_in_until_step()
        return True

    # ---- while the shared model is swapped in ----

    @property
    def is_swapped_in(self) -> bool:
        """Whether the parameters still hold what :meth:`try_swap_in_until_step` gave them."""
        return any(stream.is_swapped_in for stream in self._list_streams())

    def end_swap_until_step(self) -> None:
        """Undo :meth:`try_swap_in_until_step`, without communicating."""
        for stream in self._list_streams():
            if stream.is_swapped_in:
                stream.restore_local_weights()

    def restore_local_weights(self) -> None:
        """End every swap of the shared model, without communicating."""
        for stream in self._list_streams():
            stream.restore_local_weights()

    @contextmanager
    def use_local_weights(self) -> Iterator[None]:
        """Return a context in which the models hold this worker's weights. Collective inside the worker."""
        with ExitStack() as stack:
            for stream in self._list_streams():
                stack.enter_context(stream.use_local_weights_in_model())
            yield
