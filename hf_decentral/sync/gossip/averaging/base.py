"""The interface of an averaging method, and the checks that a method can make of its plan.

A method is a generator over one bucket: it yields what to send, receives the result, and returns the new
parameters. The exchange between its first ``yield`` and its end overlaps with compute. :func:`plain` is the
shortest example.

The orders, with the gradient ``g`` and the mixing matrix ``M``::

    atc    x <- M (x - lr g(x))
    cta    y = M x;  x <- y - lr g(y)
    awc    x <- M x - lr g(x)

ATC and CTA are one sequence, observed after or before the average. On a curvature ``h`` they are stable for
``lr h < 2``, but AWC only for ``lr h < 1 + l``, where ``l`` is the smallest eigenvalue of ``M``. An exchange
that overlaps with ``p`` local steps needs ``(1 - lr h)^p > -l``, which is why ``oldsgd`` makes its topology
``lazy``. Exact means of pairs or of all workers do not need that.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Order, Round
from hf_decentral.sync.codecs.base import Span
from hf_decentral.sync.gossip.averaging.rules import ParameterAveragingRule
from hf_decentral.sync.transport.wire import Send
from hf_decentral.topology.base import Topology


@dataclass
class LocalStepInfo:
    """The information about the current step that an averaging method may read.

    Shapes use ``W`` for the workers in this process, and ``P`` for the elements of a bucket.

    Attributes:
        workers: the worker index of each row.
        rate: the learning rate. It is a scalar, or ``[P]`` if the param groups differ.
        loss: each worker's latest loss, ``[W]``, if the training loop sets it.
        stale: whether this step's gradients were computed before the average arrived.
        measured: the sum over all buckets of what :attr:`Averaging.measure` returned, ``[W, k]``.
    """

    workers: tuple[int, ...] = (0,)
    rate: float | Tensor = 1.0
    loss: Tensor | None = None
    stale: bool = False
    measured: Tensor | None = None


class State(dict[str, Any]):
    """The state of an averaging method for one bucket of parameters (momentum, residuals, ...), kept between
    rounds.

    The items are saved in checkpoints. They must not be written while an exchange is in flight, so that a
    round can be restarted safely. ``scratch`` holds temporary buffers, and is not saved. The engine updates
    ``local`` before each round, and sets ``is_offloaded`` if the items should stay in pinned memory.
    """

    def __init__(self, items: dict[str, Any] | None = None) -> None:
        super().__init__(items or {})
        self.scratch: dict[str, Any] = {}
        self.local = LocalStepInfo()
        self.is_offloaded = False


class StreamSchedule(NamedTuple):
    """When streamed gossip sends a parameter, and when it applies it; see ``stream/rule.py``."""

    period: int
    delay: int
    # Each weight matrix is sent once in `interval` steps, or once in `period` steps if `interval` is 0.
    interval: int = 0

    @property
    def steps_between_turns(self) -> int:
        """The number of steps from one sending of a weight matrix to its next."""
        return self.interval or self.period


class ResumeOnMainThread:
    """A marker that an averaging method yields to move from the background thread back to the main thread,
    before it writes to the parameters or its state.
    """


Exchange = Generator["Send | ResumeOnMainThread", Any, Tensor]
Check = Callable[["GossipPlan"], None]


def combine_plan_checks(*checks: Check, push: bool = False) -> Check:
    """Combine an averaging method's requirements on topology, order and optimizer into one validation
    function, for :attr:`Averaging.check`.

    Args:
        checks: functions of the plan that raise a SettingsError; this module has the common ones.
        push: the method supports push-sum rounds, in which only the columns of the mixing matrix sum to one.
    """

    def check(plan: GossipPlan) -> None:
        if plan.topology.push and not push:
            raise SettingsError(
                f"topology {plan.topology.name!r} has weights for push-sum, and averaging is "
                f"{plan.averaging!r}",
                "other methods need rows that sum to one",
                "choose an averaging method with push-sum, or weights that are made without push=True",
            )
        for check_requirement in checks:
            check_requirement(plan)

    return check


_DEFAULT_CHECK = combine_plan_checks()


def plain(x: Tensor, round: Round, state: State) -> Exchange:
    """Average the parameters, ``x_i <- sum_j w_ij x_j`` (D-PSGD: Lian et al. 2017, arXiv 1705.09056).

    On unequal data the workers settle at a distance from the optimum that is proportional to the learning
    rate; ``gradient_tracking`` and ``d2`` remove that bias. Local steps between the rounds add to it.

    A late average replaces what was sent, and keeps the steps taken meanwhile. Under plain SGD the workers'
    mean is then the model of a parameter server, as ``od_sgd`` and ``lasgd`` assume; under Adam it is not.

    Args:
        x: ``[W, P]``, one row for each worker of this process.
        round: the mixing weights.
        state: unused; this method is stateless.
    """
    averaged: Tensor = yield Send(round, x, into=x)
    return averaged


@dataclass(frozen=True)
class Averaging:
    """An averaging method: the hooks and flags that define what workers send and how they combine it. Calling
    it with ``(x, round, state)`` returns the generator that runs one round on the parameters ``x``.
    """

    # This generator runs one round of gossip. Here and below, `x` holds the flattened parameters of one
    # bucket, with the shape `[W, P]`: the workers in this process, and the elements of the bucket.
    exchange: Callable[[Tensor, Round, State], Exchange] = plain
    # `prepare(x, rounds, layout, state)` creates the method's state while all workers hold equal parameters:
    # before the first round, and when parameters are added or removed. `rounds` is one period of the
    # topology. A method without this hook is stateless.
    prepare: Callable[[Tensor, Sequence[Round], Sequence[Span], State], None] | None = None
    # `check(plan)` runs before training, and raises a SettingsError if the method would not work with the
    # plan's order, topology or optimizer. Write it with `combine_plan_checks`.
    check: Check = _DEFAULT_CHECK
    # If set, `exchange` runs on a background thread or CUDA stream until it yields `ResumeOnMainThread`.
    background: bool = False
    # `gradient(g, x, state)` may change a bucket's gradients `g [W, P]` in place, after the averaging and
    # before the optimizer's update. A parameter without a gradient has zeros in `g`.
    gradient: Callable[[Tensor, Tensor, State], None] | None = None
    # This hook serves a `gradient` that needs a statistic of all buckets, such as the full gradient's norm.
    # Called as `measure(g, x, state)` with every bucket before the first `gradient`; returns `[W, k]`
    # values, whose sum over the buckets is then in `state.local.measured`.
    measure: Callable[[Tensor, Tensor, State], Tensor] | None = None
    # `land(x, arrived, state)` merges an average that arrives several steps late into the parameters, which
    # have changed meanwhile. Without this hook, `arrived - sent` is added to them.
    land: Callable[[Tensor, Tensor, State], None] | None = None
    # `message(x, state)` returns how many bytes of one bucket a worker sends to each receiver. A method
    # without this hook sends the parameters themselves, so an All-Reduce can sum them.
    message: Callable[[Tensor, State], int] | None = None
    # If set, the method keeps state for each round, so the topology's rounds must repeat.
    repeats: bool = False
    # If set, the method has no work in steps in which the topology sends nothing. So an exchange may stay in
    # flight during such steps, and be applied later.
    delays: bool = True
    # If set, the method reads the learning rate or the loss in `state.local`.
    informed: bool = False
    # If set, the method changes even a single worker's training, for example by its own momentum.
    single: bool = False
    # If set, the method rescales the bucket's copy of the parameters before sending it, as push-sum does. The
    # rescaled values are then copied back to the model's parameters.
    scales: bool = False
    # If set, a simulated worker may join mid-run, which makes its parameters jump to its neighbours' mean.
    # Methods that would mistake that jump for training progress turn this off.
    joins: bool = True
    # `restart(x, state)` resets the method's state after `model.load_state_dict`, possibly on this worker
    # only. A method needs it if it would mistake the jump in the parameters for training progress.
    restart: Callable[[Tensor, State], None] | None = None
    # If set, the method's state is large (two copies of the bucket for each round of the topology), so it is
    # kept in pinned CPU memory when the model is on a GPU.
    offloads: bool = False
    # Only streamed gossip sets this. It works on a shared model instead of buckets, and has no `exchange`.
    stream: StreamSchedule | None = None

    @property
    def works_with_parameter_rules(self) -> bool:
        """Whether some parameters of a model can use this averaging method while others use another. That
        holds if it only changes how parameters are sent, and leaves gradients and optimizer steps alone.
        """
        hooks = self.gradient, self.measure, self.land
        return not (any(hooks) or self.informed or self.single or self.scales or self.stream)

    @property
    def rejects_complex_parameters(self) -> bool:
        """Whether the method rejects complex parameters, as do all that keep state or change gradients."""
        return self.prepare is not None or self.gradient is not None or self.stream is not None

    def __call__(self, x: Tensor, round: Round, state: State) -> Exchange:
        """Return the generator that runs one round on the parameters ``x``. For a method that runs on the
        background thread, the generator just returns ``x`` if the round has no communication or ``x`` is
        empty.
        """
        if self.background and (round.is_idle or not x.shape[1]):
            return _exchange_nothing(x)
        return self.exchange(x, round, state)


def _exchange_nothing(x: Tensor) -> Exchange:
    yield ResumeOnMainThread()
    return x


@dataclass(frozen=True)
class GossipPlan:
    """The resolved gossip settings of one optimizer.

    Attributes:
        topology: who averages with whom.
        averaging: the name of the averaging method, as checkpoints store it.
        method: the averaging method with that name.
        order: whether the average comes before or after the optimizer's update.
        bucket_mb: the approximate size of a bucket of parameters, in megabytes.
        delay: the steps from starting an exchange to applying it. None means 1 under ``"awc"``, else 0.
        rules: the rules that give some parameters another averaging method.
        others: the plan of each of those rules, by its 1-based number.
        optimizer: the local optimizer. It is set only while the method checks it.
        hosts: the machine of each worker. None means one machine for each.
    """

    topology: Topology
    averaging: str
    method: Averaging
    order: Order
    bucket_mb: float = 4.0
    delay: int | None = None
    rules: tuple[ParameterAveragingRule, ...] = ()
    others: Mapping[int, GossipPlan] = field(default_factory=dict, repr=False, compare=False)
    optimizer: Optimizer | None = field(default=None, repr=False, compare=False)
    hosts: tuple[int, ...] | None = None

    def get_plan_for_averaging_rule(self, rule_index: int) -> GossipPlan:
        """Return the gossip settings for the parameters that override the default averaging method.
        ``rule_index`` is the 1-based number of their override in the ``averaging`` string; 0 gives the
        default settings.
        """
        return self.others.get(rule_index, self)

    @property
    def extra_delay_steps(self) -> int:
        """The number of optimizer steps by which the ``delay`` setting postpones applying an average, beyond
        the minimum. That minimum is 1 if averaging overlaps the step (adapt-while-combine), else 0.
        """
        delay = self.delay if self.method.stream is None else self.method.stream.delay
        return 0 if delay is None else delay - self.order.min_delay_steps

    @property
    def settings_all_workers_must_share(self) -> tuple[tuple[str, str], ...]:
        """The settings that must be equal on all workers, as ``(label, value)`` pairs."""
        return (
            ("the topology", f"{self.topology.name!r} with {self.topology.workers} workers"),
            ("its rounds", str(hash(self.topology.rounds()))),
            ("its hosts", str(self.hosts if self.method.stream else self.topology.hosts)),
            ("the order", repr(self.order.value)),
            ("the averaging method", repr(self.averaging)),
            ("bucket_mb", repr(self.bucket_mb)),
            ("the delay", repr(self.delay)),
        )

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Check that this plan's averaging methods work with an optimizer."""
        self.method.check(replace(self, optimizer=optimizer))
        params = (p for group in optimizer.param_groups for p in group["params"])
        if self.method.rejects_complex_parameters and any(p.is_complex() for p in params):
            raise make_complex_parameters_error()
        for plan in self.others.values():
            plan.check_optimizer(optimizer)


# ---- checks that methods share ----


def require_order(*values: str) -> Check:
    """Return a function that raises a SettingsError unless a plan's order of averaging and optimizer step
    (``"awc"``, ``"atc"`` or ``"cta"``) is among ``values``.
    """

    def check(plan: GossipPlan) -> None:
        if plan.order.value not in values:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with order={plan.order.value!r}",
                f"this method works with order {' or '.join(map(repr, values))}",
                f"set order={values[0]!r}, or another averaging",
            )

    return check


def check_global_average(plan: GossipPlan) -> None:
    """Check that every round of the plan's topology averages all participating workers equally, as All-Reduce
    does.
    """
    if not _averages_all_workers(plan.topology):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}",
            "expected rounds that are the mean of all workers, since all of them must hold the same model",
            "use topology 'complete', or 'every(8, complete)' for a round in every eighth step",
        )


def _averages_all_workers(topology: Topology) -> bool:
    if topology.phases:
        return all(map(_averages_all_workers, topology.phases))
    groups = {round.groups for round in topology.list_active_rounds()}
    return len(groups) <= 1 and all(group is not None and len(group) == 1 for group in groups)


def check_symmetric_rounds(plan: GossipPlan) -> None:
    """Check that the mixing matrix of every round of the plan's topology is symmetric."""
    if not all(round.is_symmetric for round in plan.topology.list_active_rounds()):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose weights "
            "are not symmetric",
            "expected symmetric weights, since two neighbours estimate their difference together",
            "use 'ring', 'aer' or another undirected topology, or averaging 'low_rank'",
        )


def check_constant_mixing_weights(plan: GossipPlan) -> None:
    """Check that the mixing weights are the same in every step."""
    rounds = plan.topology.list_repeating_rounds()
    if plan.topology.workers > 1 and (rounds is None or len(rounds) != 1 or plan.topology.least):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose rounds "
            "change",
            "expected the same weights in every step, since this method's state depends on them",
            "use topology 'ring' or 'complete', or averaging 'gradient_tracking', which takes any rounds",
        )


def check_optimizer_is_sgd(plan: GossipPlan) -> None:
    """Check that the local optimizer is SGD."""
    if plan.optimizer is not None and not isinstance(plan.optimizer, torch.optim.SGD):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with optimizer {type(plan.optimizer).__name__}",
            "expected SGD: the method reads or changes gradients as if the step were the learning rate "
            "times them",
            "use torch.optim.SGD, or averaging 'plain' with this optimizer",
        )


def check_sgd_without_momentum(plan: GossipPlan) -> None:
    """Check that the local optimizer is SGD without momentum, for an averaging method that applies momentum
    itself.
    """
    check_optimizer_is_sgd(plan)
    if plan.optimizer is None:
        return
    for group in plan.optimizer.param_groups:
        if group["momentum"]:
            momentum = float(group["momentum"])
            name = plan.averaging.partition("(")[0]
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with SGD(momentum={momentum:g})",
                "expected momentum=0: the method has a momentum of its own, and the two would compound",
                f"set momentum=0, and write the method's as '{name}({momentum:g})' to change its default",
            )


def check_update_is_lr_times_gradient(plan: GossipPlan) -> None:
    """Check that the local optimizer is SGD without momentum, for an averaging method that assumes each
    update is the learning rate times the gradient.
    """
    check_optimizer_is_sgd(plan)
    if plan.optimizer is None:
        return
    for group in plan.optimizer.param_groups:
        if group["momentum"]:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given with SGD(momentum={group['momentum']:g})",
                "expected momentum=0: the method needs steps that are the learning rate times the gradient",
                "set momentum=0, or use averaging 'plain'",
            )


# ---- errors that methods share ----


def make_oversized_message_error(codec: str, payload_bytes: int, parameter_bytes: int) -> SettingsError:
    """Return the error for a codec whose messages are larger than the uncompressed parameters."""
    return SettingsError(
        f"codec {codec} was given, which sends {payload_bytes:,} bytes "
        f"for {parameter_bytes:,} bytes of parameters",
        "expected one that sends less than the parameters themselves",
        "choose a smaller fraction or rank or another codec, or averaging 'plain'",
    )


def make_complex_parameters_error() -> SettingsError:
    """Return the error for complex parameters under a method that needs real ones."""
    return SettingsError(
        "complex parameters were given to an averaging method that encodes or corrects",
        "real parameters",
        "use averaging 'plain', or hold real and imaginary parts as parameters of their own",
    )
