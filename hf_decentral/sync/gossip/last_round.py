"""End the gossip rounds of a run that a signal stops, without waiting for a slow link."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from hf_decentral.sync.gossip import registry
from hf_decentral.sync.transport import ProcessTransport

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

logger = logging.getLogger(__name__)


def abort_slow_exchanges(seconds: float) -> None:
    """Abort the gossip exchanges for which an optimizer step has waited at least ``seconds``, so that a run
    can save its checkpoint after a stop signal. Call it from another thread.
    """
    for handle in registry.list_gossip_handles():
        since = handle.exchange.waiting_since
        if (
            since is not None
            and time.monotonic() - since >= seconds
            and handle.exchange.can_abandon_transfers
        ):
            _interrupt_transport(handle)


def _interrupt_transport(handle: Gossip) -> None:
    if isinstance(handle.transport, ProcessTransport):
        handle.transport.abort_gossip_exchanges()


def agree_on_pending_exchanges(gather: Callable[[Any], list[Any]]) -> None:
    """Make all workers agree, after a stop signal, on which pending gossip exchanges are sent and which are
    abandoned; it does not wait for the exchanges. Collective.

    Workers learn of a signal at different times. If any worker has started an exchange, all start it, since
    it could not finish otherwise. If any worker has abandoned one, all abandon it.
    """
    handles = registry.get_gossip_handles_by_id()
    for handle in list(handles.values())[-1:]:
        handle.before_collective()
    transfers = {(n, k): own for n, handle in handles.items() for k, own in handle.exchange.transfers.items()}
    own_started = {key for key, transfer in transfers.items() if not transfer.is_postponed}
    started, given_up = zip(*gather((own_started, {n: h.gave_up for n, h in handles.items()})), strict=True)
    for number, handle in handles.items():
        steps = [by_handle[number] for by_handle in given_up if by_handle.get(number) is not None]
        if steps:
            _interrupt_transport(handle)
            handle.abandon_current_and_future_exchanges()
        if steps and handle.worker == 0:
            logger.warning(
                "The exchange of step %d did not arrive in time after the signal, so the last steps were not "
                "averaged. The checkpoint is complete, but the resumed run will not equal an uninterrupted "
                "one bit for bit. For that, raise TORCH_ELASTIC_SHUTDOWN_TIMEOUT.",
                min(steps) + 1,
            )
    anywhere = set().union(*started)
    for number, handle in handles.items():
        for index, transfer in handle.exchange.transfers.items():
            if (number, index) in anywhere:
                transfer.start_if_postponed()
