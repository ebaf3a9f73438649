"""What an averaging method remembers of the buckets of one optimizer."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache
from typing import Any

from torch import Tensor

from hf_decentral.averaging import State
from hf_decentral.averaging.base import Plan, no_complex
from hf_decentral.codecs.base import FEW_BYTES
from hf_decentral.engine.bucket import Bucket, Buckets
from hf_decentral.errors import wrong_checkpoint
from hf_decentral.topology.spectrum import count_mean_sent

logger = logging.getLogger(__name__)


class Memories:
    """One :class:`State` for each bucket.

    Args:
        plan: the averaging method, and the topology whose rounds it will be called with.
        workers: the numbers of the workers here.
    """

    def __init__(self, plan: Plan, workers: tuple[int, ...]) -> None:
        self._plan = plan
        self._workers = workers
        self.states: list[State] = []
        self._unknown = False

    @property
    def anew(self) -> bool:
        """True where a state was loaded that does not hold what the neighbours know: the workers may be
        apart, and must meet before they begin to remember."""
        return self._unknown and not self.forgetful

    @property
    def forgetful(self) -> bool:
        """True where nothing is remembered, so that new buckets need no common beginning."""
        return all(plan.method.prepare is None for plan in (self._plan, *self._plan.others.values()))

    def clear(self) -> None:
        """Forget everything."""
        self.states = []
        self._unknown = False

    def fit(self, buckets: Buckets) -> None:
        """Have a state for each bucket; new ones are prepared, for which all workers must be equal.

        Raises:
            MismatchError: what was loaded belongs to other parameters or to another topology.
            SettingsError: complex parameters under a method for real ones.
        """
        plans = [self._plan.of(bucket.rule) for bucket in buckets]
        if any(plan.method.real and b.x.is_complex() for plan, b in zip(plans, buckets, strict=True)):
            raise no_complex()
        if self.forgetful:
            self.states = [State() for _ in buckets]
            return
        loaded = any(self.states)
        if loaded and len(self.states) != len(buckets):
            raise wrong_checkpoint(f"{len(self.states)} buckets", f"{len(buckets)}")
        if not loaded:
            self.states = [State() for _ in buckets]
        for plan, bucket, state in zip(plans, buckets, self.states, strict=True):
            if plan.method.prepare is None:
                continue
            state.local.workers = self._workers
            bucket.fill()
            x, known = bucket.x, set(state)
            state.update({name: _at(x, item) for name, item in state.items() if isinstance(item, Tensor)})
            plan.method.prepare(x, plan.topology.repeated() or (), bucket.layout, state)
            if loaded and known and set(state) != known:  # workers apart must not begin to remember anew
                raise wrong_checkpoint("another topology", f"topology {plan.topology.name!r}")
        if not self._workers[0]:
            for rule in {bucket.rule for bucket in buckets}:
                turns = zip(buckets, self.states, strict=True)
                _weigh(self._plan.of(rule), [turn for turn in turns if turn[0].rule == rule])

    def begin_anew(self, buckets: Buckets) -> None:
        """All workers are equal again: what was remembered belongs to workers that were apart."""
        self.clear()
        self.fit(buckets)

    def state_dict(self) -> list[dict[str, Any]]:
        """What a checkpoint must hold."""
        return [dict(state) for state in self.states]

    def load_state_dict(self, states: list[dict[str, Any]] | None) -> None:
        """Remember what :meth:`state_dict` gave; None: nothing is known."""
        self._unknown, states = states is None, states or []
        self.states = [
            State({name: item.clone() if isinstance(item, Tensor) else item for name, item in items.items()})
            for items in states
        ]


def _weigh(plan: Plan, buckets: Sequence[tuple[Bucket, State]]) -> None:
    """Warn if the messages of a round take more bytes than the parameters themselves would."""
    message, numbers = plan.method.message, sum(bucket.x[0].nbytes for bucket, _ in buckets)
    active = plan.topology.active()
    if message is None or numbers < FEW_BYTES or not active:
        return
    code = sum(message(bucket.x, state) for bucket, state in buckets)
    coded = code * count_mean_sent(plan.topology, active, coded=True)
    plain = numbers * count_mean_sent(plan.topology, active)
    if coded > plain:
        _warn(plan.averaging, plan.topology.name, coded / 1e6, plain / 1e6)


@cache
def _warn(averaging: str, topology: str, coded: float, plain: float) -> None:
    logger.warning(
        "averaging %r with topology %r sends %.3g MB per worker and round, where 'plain' would send %.3g MB: "
        "codes cannot be summed on the way, so each worker sends its own to every worker that hears it. Use "
        "averaging 'plain', or a topology with fewer neighbours, such as 'one_peer_exponential'.",
        averaging,
        topology,
        coded,
        plain,
    )


def _at(x: Tensor, item: Tensor) -> Tensor:
    """What was remembered of a bucket, on the device of the bucket."""
    directions = item.dim() == 3 and len(item) == len(x)  # whose further shape the method looks at
    if not directions and item.shape != x.shape and item.shape != (len(x), x.shape[1] + 1):
        raise wrong_checkpoint(f"a bucket of {list(item.shape)}", f"one of {list(x.shape)}")
    return item.to(x.device)
