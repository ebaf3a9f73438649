"""What an averaging method is, and what it may ask of the plan in which it is used.

A method is a generator over one bucket: it yields what is to travel, gets back what came, and returns the new
parameters. What stands between its first step and its end happens behind the computing. :func:`plain` is the
shortest one.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.averaging.rules import Rule
from hf_decentral.codecs.base import Span
from hf_decentral.errors import ParameterError, SettingsError
from hf_decentral.rounds import Order, Round
from hf_decentral.topology.base import Topology
from hf_decentral.transport.wire import Send


@dataclass
class Local:
    """What a method may know of the workers here and of their local step."""

    workers: tuple[int, ...] = (0,)  # their numbers, one for each row
    rate: float | Tensor = 1.0  # the learning rate: one number, or `[P]` where groups of parameters differ
    loss: Tensor | None = None  # the latest loss of each, `[W]`, if the training loop sets it
    stale: bool = False  # the gradients of the step at hand were taken before the average came
    # What `measure` returned, summed over all buckets, `[W, k]`; see `Averaging`.
    measured: Tensor | None = None


class State(dict[str, Any]):
    """What a method remembers of one bucket from round to round.

    The items are part of a checkpoint. Nothing may be written to them while an exchange is under way, so that
    beginning a round again changes nothing. ``scratch`` is memory that holds nothing between two rounds.
    ``local`` is what the engine knows of the local step before each round.
    """

    def __init__(self, items: dict[str, Any] | None = None) -> None:
        super().__init__(items or {})
        self.scratch: dict[str, Any] = {}
        self.local = Local()


class Joined:
    """Yielded by a method that runs in the background: after it, ``x`` and the state may be written to."""


Exchange = Generator["Send | Joined", Any, Tensor]
Check = Callable[["Plan"], None]


def needs(*checks: Check, push: bool = False) -> Check:
    """One check out of several, for :attr:`Averaging.check`.

    Args:
        checks: functions of the plan that raise a SettingsError; those that methods share are below.
        push: the method serves push-sum's rounds, in which only the columns of the weights sum to one.
    """

    def check(plan: Plan) -> None:
        if plan.topology.push and not push:
            raise SettingsError(
                f"topology {plan.topology.name!r} has weights for push-sum, and averaging is "
                f"{plan.averaging!r}",
                "other methods need rows that sum to one",
                "choose an averaging method with push-sum, or weights that are made without push=True",
            )
        for one in checks:
            one(plan)

    return check


_PLAIN = needs()


def plain(x: Tensor, round: Round, state: State) -> Exchange:
    """``x_i <- sum_j w_ij x_j``: the average of decentralized SGD (Lian et al. 2017, arXiv 1705.09056).

    Args:
        x: ``[W, P]``, one row for each worker of this process.
        round: who hears whom.
        state: empty; this method remembers nothing.
    """
    averaged: Tensor = yield Send(round, x, into=x)
    return averaged


@dataclass(frozen=True)
class Averaging:
    """One averaging method. Called with ``(x, round, state)`` it gives the :data:`Exchange` of a round."""

    # The generator over `x [W, P]`, a round and the state.
    exchange: Callable[[Tensor, Round, State], Exchange] = plain
    # Called as `prepare(x, rounds, layout, state)` while all workers hold equal parameters: before the first
    # round, and when parameters came or went. `rounds` are those that will repeat. A method without it
    # remembers nothing.
    prepare: Callable[[Tensor, Sequence[Round], Sequence[Span], State], None] | None = None
    # Called with the `Plan` before anything begins; raises a SettingsError where the method would not work
    # with its order, topology or optimizer. Write it with `needs`.
    check: Check = _PLAIN
    background: bool = False  # run it behind the computing from its first line; see `Joined`
    # Called as `gradient(g, x, state)` after the average and before the local step, with the gradients
    # `g [W, P]` of a bucket, which it may change; zeros where there is none.
    gradient: Callable[[Tensor, Tensor, State], None] | None = None
    # For a `gradient` that must know something of all buckets, such as the length of the whole gradient.
    # Called as `measure(g, x, state)` with every bucket before the first `gradient`; returns `[W, k]`
    # numbers, whose sum over the buckets is in `state.local.measured` then.
    measure: Callable[[Tensor, Tensor, State], Tensor] | None = None
    # Where an exchange travels for several steps, called as `land(x, arrived, state)` to bring what arrived
    # into parameters that have moved on; None adds `arrived - sent`.
    land: Callable[[Tensor, Tensor, State], None] | None = None
    # Called as `message(x, state)` for the bytes that a worker sends, for one bucket, to each that hears it.
    # A method without it sends parameters, which a collective can sum on the way.
    message: Callable[[Tensor, State], int] | None = None
    repeats: bool = False  # it remembers something of each round, so that the rounds must come again
    # It does nothing in idle rounds, so that an exchange may travel for several local steps.
    delays: bool = True
    informed: bool = False  # it looks at rate or loss in `state.local`
    single: bool = False  # it changes the training of one worker too, as a momentum of its own does
    # It writes to `x` as a round begins, before its first `yield`, and the parameters follow.
    scales: bool = False
    joins: bool = True  # a worker may come later, with parameters that it did not have before
    # Called as `restart(x, state)` where `model.load_state_dict` has replaced the parameters, possibly on
    # this worker only. Needed by a method that would take the jump for training progress.
    restart: Callable[[Tensor, State], None] | None = None

    @property
    def combines(self) -> bool:
        """Whether it only says how numbers travel, so that another may be used for other parameters."""
        hooks = self.gradient, self.measure, self.land
        return not (any(hooks) or self.informed or self.single or self.scales)

    @property
    def real(self) -> bool:
        """Whether it works on real numbers only: all do that remember or change something."""
        return self.prepare is not None or self.gradient is not None

    def __call__(self, x: Tensor, round: Round, state: State) -> Exchange:
        """Begin a round; in the background, idle rounds and empty buckets need no exchange."""
        if self.background and (round.idle or not x.shape[1]):
            return _unchanged(x)
        return self.exchange(x, round, state)


def _unchanged(x: Tensor) -> Exchange:
    yield Joined()
    return x


@dataclass(frozen=True)
class Plan:
    """How an optimizer averages with its neighbours."""

    topology: Topology  # who averages with whom
    averaging: str  # name of the averaging method, as it stands in checkpoints
    method: Averaging  # that method
    order: Order  # where the average stands relative to the local step
    bucket_mb: float = 4.0  # about how much of a worker's parameters is exchanged as one, in megabytes
    # Local steps from the beginning of an exchange to its landing; None: 1 in adapt-while-combine, else 0.
    delay: int | None = None
    # The names of parameters with a plan of their own, and those plans by the rule's number, from 1 on.
    rules: tuple[Rule, ...] = ()
    others: Mapping[int, Plan] = field(default_factory=dict, repr=False, compare=False)
    # The one that takes the local steps, while the method checks it; else None.
    optimizer: Optimizer | None = field(default=None, repr=False, compare=False)

    def of(self, rule: int) -> Plan:
        """The plan for the parameters of one rule; 0: those of most parameters."""
        return self.others.get(rule, self)

    @property
    def late_by(self) -> int:
        """Local steps that an exchange travels for beyond what the order needs."""
        return 0 if self.delay is None else self.delay - self.order.least_delay

    @property
    def rows(self) -> tuple[tuple[str, str], ...]:
        """What must be equal on all workers, in words."""
        return (
            ("the topology", f"{self.topology.name!r} with {self.topology.workers} workers"),
            ("its rounds", str(hash(self.topology.rounds()))),
            ("its hosts", str(self.topology.hosts)),
            ("the order", repr(self.order.value)),
            ("the averaging method", repr(self.averaging)),
            ("bucket_mb", repr(self.bucket_mb)),
            ("the delay", repr(self.delay)),
        )

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """See that the method can work beside an optimizer."""
        if hasattr(optimizer, "consolidate_state_dict") and getattr(optimizer, "world_size", 1) > 1:
            raise ParameterError(
                f"a {type(optimizer).__name__} was given, which divides the parameters among the workers",
                "under gossip each worker updates all of them, or each would learn from one worker's data",
                "use the optimizer that it wraps, or topology='allreduce'",
            )
        self.method.check(replace(self, optimizer=optimizer))
        params = (p for group in optimizer.param_groups for p in group["params"])
        if self.method.real and any(p.is_complex() for p in params):
            raise no_complex()
        for plan in self.others.values():
            plan.check_optimizer(optimizer)


# ---- checks that methods share ----


def orders(*values: str) -> Check:
    """The average stands in one of these places relative to the local step."""

    def check(plan: Plan) -> None:
        if plan.order.value not in values:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with order={plan.order.value!r}",
                f"this method works with order {' or '.join(map(repr, values))}",
                f"set order={values[0]!r}, or another averaging",
            )

    return check


def mean_of_all(plan: Plan) -> None:
    """Every round is the mean of all workers who take part in it."""
    if not _is_mean_of_all(plan.topology):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}",
            "expected rounds that are the mean of all workers, since it keeps one model that all have",
            "use topology 'complete', or 'every(8, complete)' for a round in every eighth step",
        )


def _is_mean_of_all(topology: Topology) -> bool:
    if topology.phases:
        return all(map(_is_mean_of_all, topology.phases))
    groups = {round.groups for round in topology.active()}
    return len(groups) <= 1 and all(group is not None and len(group) == 1 for group in groups)


def mutual(plan: Plan) -> None:
    """Any two workers hear each other with the same weight."""
    if not all(round.mutual for round in plan.topology.active()):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, in which a worker "
            "hears others than those who hear it, or with another weight",
            "expected workers that hear each other with one weight, since the two of a pair work out "
            "together in what they differ",
            "use 'ring', 'aer' or another undirected topology, or averaging 'low_rank'",
        )


def one_matrix(plan: Plan) -> None:
    """The weights are the same in every step."""
    rounds = plan.topology.repeated()
    if plan.topology.workers > 1 and (rounds is None or len(rounds) != 1 or plan.topology.least):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose rounds "
            "change",
            "expected the same weights in every step, since what this method remembers belongs to them",
            "use topology 'ring' or 'complete', or averaging 'gradient_tracking', which any rounds suit",
        )


def sgd(plan: Plan) -> None:
    """The local optimizer is SGD."""
    if plan.optimizer is not None and not isinstance(plan.optimizer, torch.optim.SGD):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with optimizer {type(plan.optimizer).__name__}",
            "expected SGD: the method reads or changes gradients as if the step were the rate times them",
            "use torch.optim.SGD, or averaging 'plain' with this optimizer",
        )


def sgd_alone(plan: Plan) -> None:
    """The local optimizer is SGD without momentum."""
    sgd(plan)
    for group in plan.optimizer.param_groups if plan.optimizer is not None else ():
        if group["momentum"]:
            momentum, name = float(group["momentum"]), plan.averaging.partition("(")[0]
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with SGD(momentum={momentum:g})",
                "expected momentum=0: the method has a momentum of its own, and two multiply the step",
                f"set momentum=0, and write the method's as '{name}({momentum:g})' to change its default",
            )


def plain_sgd(plan: Plan) -> None:
    """The same for a method whose first argument is not a momentum."""
    sgd(plan)
    for group in plan.optimizer.param_groups if plan.optimizer is not None else ():
        if group["momentum"]:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with SGD(momentum={group['momentum']:g})",
                "expected momentum=0: the method needs steps that are the rate times the gradient",
                "set momentum=0, or use averaging 'plain'",
            )


# ---- errors that methods share ----


def codec_expands(codec: str, code_bytes: int, bytes: int) -> SettingsError:
    """A codec whose messages are longer than what they stand for."""
    return SettingsError(
        f"codec {codec} was given, which makes {code_bytes:,} bytes of {bytes:,} bytes of parameters",
        "expected one that sends less than the parameters themselves",
        "choose a smaller fraction or rank or another codec, or averaging 'plain'",
    )


def no_complex() -> SettingsError:
    """A method that encodes or corrects real numbers, and complex parameters."""
    return SettingsError(
        "complex parameters were given to an averaging method that encodes or corrects",
        "real parameters",
        "use averaging 'plain', or hold real and imaginary parts as parameters of their own",
    )
