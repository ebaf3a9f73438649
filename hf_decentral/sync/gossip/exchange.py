"""The interface between a gossiping optimizer and the way in which its weights reach the other workers.

There are two exchanges: ``bucket_exchange.py`` sends all weights in a round, and ``stream/`` a fragment in
each step. What only the latter can do is in ``stream/streams.py``.
"""

# ruff: noqa: B027

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.bucket import BucketTransfer, ParameterBuckets


class WeightExchange(ABC):
    """Sends one optimizer's weights, and combines them with the other workers'.

    A method without a body is an event that an exchange may ignore.

    Attributes:
        is_streamed: whether this is a ``Stream``.
        writes_before_update: whether :meth:`prepare_params_for_update` usually changes the weights.
        writes_after_update: whether a step may change them in another way than by that and the optimizer.
        unchanged: slices that the last :meth:`start_sending_updated_params` is known to have left unchanged.
        waiting_since: when the current interruptible wait began, or None. Other threads read it.
    """

    is_streamed = False
    writes_before_update = False
    writes_after_update = True
    unchanged: frozenset[Tensor] = frozenset()
    waiting_since: float | None = None

    # ---- a step ----

    @abstractmethod
    def prepare_params_for_update(self) -> None:
        """Prepare the parameters and gradients for the optimizer's update."""

    @abstractmethod
    def start_sending_updated_params(self) -> None:
        """Count the step, and start sending the updated parameters."""

    @abstractmethod
    def get_current_round(self) -> Round:
        """Return who averages with whom in the current step."""

    def apply_round_in_flight(self) -> None:
        """Average the parameters with the round in flight now, instead of in the next step."""

    def begin_and_apply_round_if_due(self) -> None:
        """Begin and apply the current step's round, as far as that is not done yet."""

    # ---- messages in flight ----

    @property
    @abstractmethod
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, under keys that are equal on all workers."""

    @abstractmethod
    def wait(self) -> None:
        """Wait until all messages in flight are sent and received, without changing the parameters."""

    @abstractmethod
    def discard_unapplied_messages(self) -> None:
        """Forget the messages that have not been applied."""

    @property
    def can_abandon_transfers(self) -> bool:
        """Whether one worker may give up its transfers after a stop signal, without corrupting weights."""
        return False

    # ---- the averaged weights (all collective) ----

    @abstractmethod
    def swap_in_averaged_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the parameters hold the averaged weights. Training is not affected."""

    @abstractmethod
    def adopt_averaged_weights(self) -> None:
        """Give every worker the averaged weights for good."""

    # ---- changed parameters ----

    @abstractmethod
    def get_buckets(self) -> ParameterBuckets:
        """Return the buckets that group the exchanged parameters. Collective if those have changed."""

    @abstractmethod
    def fit_state_to_new_buckets(self, buckets: ParameterBuckets, replaces_others: bool) -> None:
        """Fit this exchange's state to new buckets. Collective."""

    def record_checksums_before_load(self) -> None:
        """Note that ``model.load_state_dict`` is about to run."""

    def protect_loaded_weights_from_overwrite(self) -> None:
        """Note that ``model.load_state_dict`` has run."""

    # ---- checkpoints ----

    @abstractmethod
    def state_dict(self, is_for_all_workers: bool) -> dict[str, Any]:
        """Return this exchange's entries of the gossip state, without communicating.

        Args:
            is_for_all_workers: whether every worker will resume from the weights that this one has now.
        """

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Discard what is in flight, and restore this exchange's entries of a gossip state.

        Raises:
            MismatchError: it was saved with other settings. Nothing has changed then.
        """
