"""One step of a decentralized optimizer, in four words: finish, combine, local, begin."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from enum import Enum
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.engine import consensus, stopping
from hf_decentral.engine.bucket import Bucket, Buckets, Name
from hf_decentral.engine.gradients import Rates, adjust, get_trainable, mark_trained
from hf_decentral.engine.handshake import Wire, renewed
from hf_decentral.engine.loading import Loads
from hf_decentral.engine.memories import Memories
from hf_decentral.engine.plan import Order, Plan, too_many_in_flight
from hf_decentral.engine.schedule import Schedule
from hf_decentral.engine.sharing import reshard, sharing
from hf_decentral.engine.waiting import Waiting
from hf_decentral.errors import ParameterError, wrong_checkpoint
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.transport import Transport

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule

HANDLE = "_hf_decentral_gossip"
"""The attribute of a decentralized optimizer that holds its :class:`Gossip`."""


class Phase(Enum):
    """Where the round of a step stands."""

    READY = "the round of this step has not begun"
    UNDER_WAY = "it is on the wire"
    COMBINED = "it is done, the local step is next"


class Gossip(Waiting):
    """What stands behind ``gossip(optimizer)``. Each step of the optimizer is

    1. finish: wait for the exchange that began one step ago,
    2. combine: put the weighted mean of the neighbours in the place of the parameters,
    3. local: the optimizer's own step, with the gradients that were taken before,
    4. begin: copy the parameters, start to send the copy, and return at once.

    The optimizer's step hooks do 1 and 2 before its own step, and 4 after it. That is adapt while combine;
    the other orders are the same words in another order.

    Args:
        name: how to call a parameter in a message.

    Attributes:
        optimizer: the user's.
        transport: what carries the numbers.
        plan: how to gossip.
        step: optimizer steps taken; also the number of the round that averages the present parameters.
        skipped: local updates that were dropped because a gradient was not finite.
        overflowed: whether GradScaler dropped this worker's update in the last step.
        loss: the latest loss of each worker here, for the methods that look at it; ``[W]``. Each process of a
            worker sets that of its own batch, and the mean counts.
        process: number of the process that takes part; a fork of it does not.
        named: the model whose parameters have rules by their names, if there are rules.
        lost: the error with which the exchanges came to an end; every later wait raises it again.
    """

    def __init__(self, optimizer: Optimizer, name: Name, transport: Transport, plan: Plan) -> None:
        self.optimizer = optimizer
        self.transport = transport
        self.step = 0
        self.skipped = 0
        self.overflowed = False
        self.loss: Tensor | None = None
        self.named: nn.Module | None = None
        self._rates = Rates(optimizer)
        self._wire = Wire(transport, name, plan.bucket_mb)
        self._phase = Phase.READY
        self._buckets: Buckets | None = None
        self._equal: dict[int, Tensor] = {}
        self._loaded: dict[int, dict[str, Any]] = {}  # what a checkpoint says was under way, by bucket
        self._away = self._retired = False
        self._remove_hooks: Callable[[], None] = lambda: None
        self._shared: list[FSDPModule] = []
        self.process = os.getpid()
        self.follow(plan)
        consensus.register(self)

    def follow(self, plan: Plan) -> None:
        """Gossip as a plan says; for another one later see :func:`~hf_decentral.engine.attach.replan`."""
        self.plan = plan
        self._alone = self.workers == 1 and not plan.method.single
        self._schedule = Schedule(plan.topology, self.transport)
        self._memories = Memories(plan, self.transport.local)
        self._loads = Loads()
        if self._buckets is not None:
            self._memories.fit(self._buckets)

    def bind(self, model: nn.Module | None, remove_hooks: Callable[[], None]) -> None:
        """Record the model, and how to remove the hooks that call this handle."""
        self._remove_hooks = remove_hooks
        self._shared = sharing(model)
        self.named = model if self.plan.rules else None

    # ---- the four words ----

    def before_step(self) -> None:
        """1 finish, 2 combine: the local step starts from the average."""
        self._check_turn()
        if self._alone:
            return
        self._after_loads()
        late = self.plan.order is Order.AWC and self._phase is not Phase.COMBINED
        if self.plan.order is not Order.ATC:
            self.average()
        adjust(self.plan.method, self._fitting(), self._memories.states, late, self.transport)

    def average(self) -> None:
        """Average the present parameters with the neighbours', unless that is done already."""
        if self._alone or self._away:
            return
        with torch.inference_mode(False), torch.no_grad():  # what is kept must serve in training too
            if self._phase is Phase.READY:
                self._fitting()
                self.begin(self.step)
            self.combine()

    def finish(self) -> None:
        """Wait until nothing is on the wire; the parameters stay as they are.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        self._await(self._buckets or ())
        with self._failing():
            for bucket in self._buckets or ():
                bucket.finish()
            self._schedule.settle()

    @torch.no_grad()
    def combine(self) -> None:
        """Finish what is under way, and bring it into the parameters.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        if self._phase is not Phase.UNDER_WAY:
            return
        if self.plan.method.informed and self.plan.order is Order.AWC:  # its round began at an older rate
            for number, bucket in enumerate(self._buckets or ()):
                self._memories.states[number].local.rate = self._rates.of(bucket, number, self.step)
        self._land()
        self._phase = Phase.COMBINED

    def _land(self) -> None:
        """Apply the exchanges that are due in this step."""
        reshard(self._shared)
        due = [
            b for b in self._buckets or () if b.begun is not None and self.step >= b.begun + self.plan.late_by
        ]
        self._await(due)
        with self._failing():
            for bucket, state in zip(self._buckets or (), self._memories.states, strict=True):
                if bucket.begun is not None and bucket in due:
                    bucket.combine(state, self.plan.method.land)
            self._schedule.read()

    def flush(self) -> None:
        """Wait for the exchange under way and apply it to the parameters; the next step then skips it."""
        with torch.inference_mode(False):
            self.combine()

    def after_step(self) -> None:
        """4 begin; adapt-then-combine finishes and combines at once."""
        if self._alone:
            self.step += 1
        elif self.plan.order is Order.ATC:
            if self.plan.late_by:
                self._land()  # first, since the next round may begin in this step
            self.begin(self.step)
            self.combine()
            self.step += 1
            self._phase = Phase.READY
        else:
            self.begin(self.step + 1)

    def begin(self, step: int) -> None:
        """Start to send the parameters in the round of a step, and return at once."""
        buckets = self._buckets if self._buckets is not None else self._fitting()
        with self._failing():
            if self.plan.method.informed and self.loss is not None:
                self.loss = consensus.average_over_shards(self.loss, self.transport)
            for number, bucket in enumerate(buckets if self.gave_up is None else ()):
                self._begin(bucket, number, step)
            self._schedule.look([bucket.x for bucket in buckets], step, [bucket.copies for bucket in buckets])
        self.step, self._phase = step, Phase.UNDER_WAY

    def _round(self, plan: Plan, step: int) -> Round:
        """The round of a step, for the parameters of a plan."""
        return self._schedule(step) if plan.topology is self.topology else plan.topology(step)

    def _begin(self, bucket: Bucket, number: int, step: int) -> None:
        """Begin with one bucket, unless it still travels, as it may for several steps."""
        plan = self.plan.of(bucket.rule)
        round = self._round(plan, step)
        if bucket.begun is not None:
            if not round.idle:  # one that no plan could foresee
                raise too_many_in_flight(plan.topology.name, plan.delay or 0)
            return
        saved = self._loaded.pop(number, None)
        if saved is not None:  # a checkpoint was loaded: what was under way is sent again
            step = int(saved["begun"])
            round = self._round(plan, step)
            bucket.x.copy_(saved["sent"])
        elif round.idle and plan.method.delays:  # such a method does nothing then
            if plan.topology.least:
                bucket.fill()  # it looks at the copy
            return
        else:
            bucket.fill()
        state = self._memories.states[number]
        if plan.method.informed:
            state.local.loss, state.local.rate = self.loss, self._rates.of(bucket, number, step)
        exchange = plan.method(bucket.x, round, state)
        held = stopping.is_requested() and self._can_stop_early  # the resumed run begins it again
        bucket.begin(exchange, self.transport, step, number, plan.method.background, held)
        if plan.method.scales:
            bucket.put(bucket.x)

    def discard(self) -> None:
        """Let what is under way arrive, and drop it: for those who load other parameters next."""
        if self.lost is None:
            self.finish()
        for bucket in self._buckets or ():
            bucket.drop()
        self._loaded.clear()
        if self._phase is Phase.UNDER_WAY:
            self._phase = Phase.READY

    def loading(self) -> None:
        """Weights are about to be loaded."""
        if self.plan.method.restart is not None and not self._away:
            self._loads.record(self._buckets or ())

    def _after_loads(self) -> None:
        """Resend what a checkpoint had in flight, and restart the method where weights were replaced."""
        replaced, self._loads = self._loads.replaced(), Loads()
        if not replaced and not self._loaded:
            return
        method = self.plan.method
        with self._failing():
            for number, bucket in enumerate(self._fitting()):
                if number in self._loaded and self.plan.order is Order.ATC:
                    self._begin(bucket, number, self.step)
                if number in replaced and method.restart is not None:
                    loaded, state = bucket.values(), self._memories.states[number]
                    if bucket.begun is not None:  # completed, so that all workers count the same rounds
                        bucket.combine(state, method.land)
                        bucket.put(loaded)
                    method.restart(loaded, state)

    def reloaded(self) -> None:
        """Other weights were loaded: what is under way is of those before."""
        if self._phase is Phase.UNDER_WAY:
            self.discard()

    def _fitting(self) -> Buckets:
        """The buckets of what is to be exchanged now.

        Workers agree when buckets are made and whenever parameters came or went (a new group, a frozen
        layer), which they must do together; see :func:`renewed`.
        """
        params = get_trainable(self.optimizer)
        if self._buckets is None or not self._buckets.fits(params):
            self.apply_rules()
            params = get_trainable(self.optimizer)
            if self._buckets is not None:
                self.discard()  # what travels for several steps belongs to the old buckets
            self._buckets = renewed(params, self._buckets, self._equal, self._memories, self._wire)
            self.mark_synchronized(params)
        return self._buckets

    def apply_rules(self) -> None:
        """Let parameters and buffers know their rules, also those that a module has made since."""
        if self.named is not None:
            reshard(self._shared)  # or its parameters are not those of the optimizer
            mark_trained(self.optimizer, self.named, self.plan.rules)

    # ---- the mean of all workers ----

    @torch.no_grad()
    def distance(self) -> float:
        """Consensus distance: root mean square over the workers of ``||x_i - mean||``. Collective."""
        return 0.0 if self._alone else consensus.distance(self.buckets(), self.transport)

    def averaged(self, model: nn.Module) -> AbstractContextManager[nn.Module]:
        """See :func:`hf_decentral.engine.averaged`. Collective."""
        return consensus.averaged(model)

    @torch.no_grad()
    def average_parameters(self, model: nn.Module | None = None) -> None:
        """Give every worker the mean of all, for good: parameters, and what else a model has. Collective."""
        if self._alone:
            return
        with torch.inference_mode(False):
            self.combine()
            self.discard()
            reshard(self._shared)
            buckets = self._fitting()
            for bucket in buckets:
                bucket.put(self.transport.average_(bucket.values()))
            if model is not None:
                consensus.average_diverged(model, self.transport)
            self._memories.begin_anew(buckets)
            self._loads = Loads()

    def buckets(self) -> Buckets:
        """The buckets, with nothing on the wire."""
        self.finish()
        if self._buckets is not None and self._phase is Phase.UNDER_WAY:
            return self._buckets
        with torch.inference_mode(False), torch.no_grad():
            return self._fitting()

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """While the parameters are not this worker's own, no step may be taken."""
        before, self._away = self._away, True
        try:
            yield
        finally:
            self._away = before

    # ---- who exchanges what, and until when ----

    @property
    def workers(self) -> int:
        """Number of workers."""
        return self.transport.workers

    @property
    def worker(self) -> int:
        """Number of this worker (of the first one here)."""
        return self.transport.local[0]

    @property
    def topology(self) -> Topology:
        """Who averages with whom."""
        return self.plan.topology

    @property
    def round(self) -> Round:
        """The round that averages the present parameters."""
        return self._schedule.peek(self.step)

    @property
    def sent_bytes(self) -> float:
        """Bytes of parameters that this worker has sent so far."""
        return self.transport.sent_bytes

    @property
    def waited_seconds(self) -> float:
        """Seconds that this worker has stood still for its neighbours so far."""
        return self.transport.waited_seconds

    def _check_turn(self) -> None:
        """See that the parameters are this worker's own, to be trained by this optimizer."""
        if self._away:
            raise ParameterError(
                "step() was called inside averaged(model)",
                "inside averaged() the model holds the consensus, which is put away at its end",
                "leave the context before you train on",
            )
        self._check_not_given_up()
        if self._retired:
            raise ParameterError(
                "step() was called on an optimizer whose parameters another one trains by now",
                "a parameter is exchanged by one decentralized optimizer",
                "step the optimizer that was decentralized last, or give each its own parameters",
            )

    def mark_synchronized(self, params: list[Tensor]) -> None:
        """Remember which parameters the workers have agreed on and made equal."""
        self._equal.update((id(p), p) for p in params)

    @property
    def exchanged(self) -> list[Tensor]:
        """The parameters that are exchanged here."""
        if self._alone:
            return []
        return get_trainable(self.optimizer) if self._buckets is None else self._buckets.params

    def owns(self, params: set[int]) -> bool:
        """True where one of these parameters (by ``id``) is exchanged here."""
        return any(id(p) in params for p in self.exchanged)

    def retire(self) -> None:
        """Another optimizer trains these parameters from now on."""
        self.discard()
        self._retired = True
        consensus.forget(self)

    def remove(self) -> None:
        """Make the optimizer an ordinary one again, which averages with nobody.

        What is under way is still brought into the parameters, unless it travels for several steps. Call
        :meth:`average_parameters` before, on every worker, if all shall go on from the mean.
        """
        if self.lost is None:
            self.combine()
            self.discard()
        self._remove_hooks()
        delattr(self.optimizer, HANDLE)
        consensus.forget(self)

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """What a checkpoint must hold for the rounds to go on where they were; read on one worker alone."""
        combined = self._phase is Phase.COMBINED
        under_way = dict(self._loaded)
        # Inside averaged() the checkpoint is one of the mean, of which nothing is under way.
        for number, bucket in enumerate((not self._away and self._buckets) or ()):
            # The parameters are in every checkpoint: what was sent need not be, as long as it is the same.
            if bucket.begun is not None and (self.plan.late_by or bucket.written()):
                under_way[number] = {"begun": bucket.begun, "sent": bucket.x}
        return {
            "step": self.step,
            "combined": combined,
            "schedule": self._schedule.state_dict(self.step, combined),
            "topology": self.plan.topology.name,
            "averaging": self.plan.averaging,
            "bucket_mb": self.plan.bucket_mb,
            "delay": self.plan.delay,
            "states": self._memories.state_dict()
            if self.gave_up is None
            else None,  # neighbours may disagree
            "under_way": under_way,
            "skipped": self.skipped,
            **({"replaced": replaced} if (replaced := self._loads.replaced()) else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on where :meth:`state_dict` was taken: the round is begun again at the next step.

        Raises:
            MismatchError: it was taken with other settings.
        """
        plan, states = self.plan, state.get("states") or ()
        under_way = state.get("under_way", {})
        for name, matters in (
            ("averaging", True),
            ("bucket_mb", any(states) or under_way),  # what is remembered belongs to the buckets that it had
            ("delay", under_way),
        ):
            before, now = state.get(name, getattr(plan, name)), getattr(plan, name)
            if matters and before != now and str(before).replace(" ", "") != str(now).replace(" ", ""):
                raise wrong_checkpoint(f"{name} {before!r}", f"{name} {now!r}")
        self.discard()
        self.step = int(state.get("step", 0))
        self.skipped = int(state.get("skipped", 0))
        self._loaded = {int(k): {**saved, "sent": saved["sent"].clone()} for k, saved in under_way.items()}
        self._loads = Loads(list(state.get("replaced", ())))
        self._schedule.load_state_dict(state.get("schedule", {}))
        self._memories.load_state_dict(state.get("states"))
        if self._memories.anew:
            self._buckets = None  # new ones begin from the mean of all
        elif self._buckets is not None:
            self._memories.fit(self._buckets)
        self._phase = Phase.COMBINED if state.get("combined") else Phase.READY
