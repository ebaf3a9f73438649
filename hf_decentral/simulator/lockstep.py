"""All workers of a run in one process, in lock step, and the transport between them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral import topology as topologies
from hf_decentral.engine import decentralize, gossip
from hf_decentral.engine.plan import Order, Plan, make_plan
from hf_decentral.errors import DecentralizedError, SettingsError, out_of_range
from hf_decentral.simulator import footprint, per_worker, shards
from hf_decentral.simulator.deadline import DeadlineCluster
from hf_decentral.simulator.gradients import Gradients, stacked
from hf_decentral.simulator.results import Setup, evaluate, optimizer_of, spread
from hf_decentral.timing import Clock, Cluster, Members, givers, neighbours
from hf_decentral.timing.clock import Sent
from hf_decentral.transport import Memory, Pending, Send

BUCKET_MB = 4.0
_SHOWN = 8  # workers of a thousand that a sentence names

_Phase = dict[tuple[int, bool], Sent]
"""What travels at once, by the identity of its round and whether it is coded."""


class Counted(Memory):
    """A :class:`Memory` that counts the bytes of the latest round apart from those before: when a run is
    stopped with a round on the wire, it is sent again, and must not count twice.
    """

    def __init__(self, workers: int) -> None:
        super().__init__(workers)
        self.closed = 0.0  # mean bytes per worker of the rounds before the latest
        self.latest = -1  # number of that round
        self.history = 1  # rounds before it that `phases` knows
        self._rounds: dict[int, list[_Phase]] = {}
        self._turns: dict[tuple[int, int], int] = {}  # messages so far, by step and bucket

    def start(self, request: Send, step: int, bucket: int) -> Pending:
        """See :meth:`Transport.start`."""
        before = self.sent_bytes
        if step > self.latest:
            self.closed, self.latest = before, step
            self._rounds = {k: v for k, v in self._rounds.items() if k >= step - self.history}
            self._turns = {k: v for k, v in self._turns.items() if k[0] in self._rounds}
        pending = super().start(request, step, bucket)
        added = self.sent_bytes - before
        if step < self.latest:
            self.closed += added
        # The first messages of all buckets travel at once, then the second ones, and so on.
        turn = self._turns.get((step, bucket), 0)
        self._turns[step, bucket] = turn + 1
        phases = self._rounds.setdefault(step, [])
        if turn == len(phases):
            phases.append({})
        coded = request.codec is not None
        sent = phases[turn].get((id(request.round), coded), Sent(request.round, 0.0, coded))
        phases[turn][id(request.round), coded] = sent._replace(bytes=sent.bytes + added)
        return pending

    def phases(self, step: int) -> list[list[Sent]]:
        """What a round sent, as :meth:`Clock.exchange` takes it."""
        return [list(phase.values()) for phase in self._rounds.get(step, ())]

    def reopen(self, closed: float) -> None:
        """Go on after a stop, with the latest round yet to be sent."""
        self.sent_bytes = self.closed = closed
        self.latest = -1
        self._rounds.clear()
        self._turns.clear()


class Simulation:
    """Workers that train together, in lock step."""

    def __init__(self, setup: Setup, chunk: int | None = None, cluster: Cluster | None = None) -> None:
        self.setup, self._cluster = setup, cluster
        problem, optimizer = setup.problem, optimizer_of(setup.algorithm)
        arguments = arguments_of(setup)
        plan = plan_of(arguments)
        self._members = setup.members or Members(setup.workers)
        if setup.members is not None:
            self._near = neighbours(arguments["topology"])
            arguments["topology"] = setup.members.present(arguments["topology"])
            plan = _of_members(arguments, setup.members)
        footprint.check(problem.model, optimizer, plan)
        self.done = self.skipped = 0
        self.params = stacked(problem.model, setup.workers)
        self.transport = Counted(setup.workers)
        samples = shards.split(problem, setup.workers, setup.skew, setup.seed)
        self.gradients = Gradients(problem, self.params, samples, setup.batch, chunk)
        self.optimizer = decentralize(
            per_worker.over(self.params, problem.model, optimizer),
            model=nn.Module(),  # nobody calls it: "cta" wants one, and combines in `compute`
            transport=self.transport,
            bucket_mb=BUCKET_MB,
            guard=False,  # it would drop the gradients of all workers; `compute` looks at each
            **arguments,
        )
        self.handle = gossip(self.optimizer)
        plan = self.handle.plan
        self.topology = self.handle.topology
        self.transport.history = plan.late_by + 1
        self._clock: Clock | None = None
        if cluster is not None:
            order, late_by = plan.order.value, plan.late_by
            self._clock = Clock(cluster, setup.workers, order, setup.seed, late_by, self.topology)
        self.whole = True  # the parameters are those between two steps, so that `state` may be taken
        self._sent = 0.0
        self._losses: Tensor | None = None

    def compute(self) -> float:
        """Compute the gradients of the next step; the mean loss of the workers that take part."""
        if self._losses is None:
            self._welcome()
            if self.handle.plan.order is Order.CTA:
                self.whole = False
                self.handle.average()
                self.whole = True
            losses = self.gradients(self.done, self.absent)
            bad, present = self.gradients.bad, self.setup.workers - len(self.absent)
            if bad and (not self.setup.skip or len(bad) == present):
                raise not_finite(bad, present, self.done)
            if isinstance(self._cluster, DeadlineCluster):
                self.gradients.truncate(self.done, self._cluster.finished(self.setup, self.done), self.absent)
            self._losses = losses
        return mean_of_finite(self._losses[self._present()])

    def step(self) -> None:
        """Take one step of all workers."""
        self.compute()
        self.whole = False
        self.skipped += len(self.gradients.bad)
        self.optimizer.idle = frozenset(self.gradients.bad)
        self.handle.loss = self._losses
        self.optimizer.step()
        self._losses = None
        if self._clock is not None:
            # The round whose average came in this step.
            sent = self.transport.phases(self.done - self.handle.plan.late_by)
            self._clock.advance(self._clock.exchange(sent), absent=self.absent)
        self.done += 1
        self.whole = True

    @property
    def absent(self) -> frozenset[int]:
        """The workers that take no part in the next step."""
        return self._members.absent(self.done)

    def _present(self) -> list[int] | slice:
        absent = self.absent
        return [w for w in range(self.setup.workers) if w not in absent] if absent else slice(None)

    @torch.no_grad()
    def evaluate(self) -> tuple[float, float | None]:
        """Validation loss of the mean of the workers, and its accuracy where targets are classes."""
        present = self._present()
        return evaluate(self.setup.problem, {name: p[present].mean(0) for name, p in self.params.items()})

    @torch.no_grad()
    def distance(self) -> float:
        """Consensus distance of those who take part."""
        if not self.absent:
            return self.handle.distance()
        return spread(bucket.values()[self._present()] for bucket in self.handle.buckets())

    @property
    def seconds(self) -> float | None:
        """Virtual time; None without a cluster."""
        return None if self._clock is None else self._clock.seconds

    def _welcome(self) -> None:
        """Let those who join now begin with the mean of their neighbours, and with a new optimizer."""
        for worker in self._members.joining(self.done):
            self.handle.combine()  # what is under way is of parameters that the others have left
            near = list(givers(worker, self._near, self.absent))
            for p in self.params.values():
                x = p.detach()
                x[worker] = x[near or [worker]].mean(0)
            self.optimizer.renew(worker)

    @property
    def sent_bytes(self) -> float:
        """Bytes that a worker has sent so far, mean over the workers."""
        # After a stop, the round that was on the wire begins again with the next step.
        return max(self._sent, self.transport.sent_bytes)

    def state(self) -> dict[str, Any]:
        """What :meth:`load` needs to go on from here: tensors, numbers and names only."""
        self.handle.finish()
        # The latest round is on the wire, and begins again after a stop.
        sent_again = any(bucket.begun == self.transport.latest for bucket in self.handle.buckets())
        return {
            "done": self.done,
            "skipped": self.skipped,
            "chunk": self.gradients.chunk,
            "params": {name: p.detach() for name, p in self.params.items()},
            "optimizer": self.optimizer.state_dict(),
            "sent_bytes": self.sent_bytes,
            "closed_bytes": self.transport.closed if sent_again else self.sent_bytes,
            "clock": None if self._clock is None else self._clock.state(),
        }

    @torch.no_grad()
    def load(self, state: dict[str, Any]) -> None:
        """Go on where :meth:`state` was taken, bit for bit."""
        self.optimizer.load_state_dict(state["optimizer"])
        for name, p in self.params.items():
            p.copy_(state["params"][name])
        self.done, self.skipped = state["done"], state["skipped"]
        self.transport.reopen(state["closed_bytes"])
        self._sent = state["sent_bytes"]
        self._losses = None
        if self._clock is not None and state["clock"] is not None:
            self._clock.load(state["clock"])


def arguments_of(setup: Setup) -> dict[str, Any]:
    """The arguments of ``decentralize()``, with the topology as an object."""
    algorithm, topology = setup.algorithm, setup.topology
    if isinstance(topology, str):
        arguments = algorithm.to_arguments(topology)
        rounds = topologies.build(arguments["topology"], setup.workers, setup.hosts, setup.seed)
        return {**arguments, "topology": rounds}
    if algorithm.topology != "{topology}":
        raise SettingsError(
            f"topology {topology.name!r} was given as an object to an algorithm whose rounds are "
            f"{algorithm.topology!r}",
            "expected the name of a topology",
            "give a name of `hf-decentral topology list`, or an Algorithm with topology='{topology}'",
        )
    if topology.workers != setup.workers:
        advice = "build the topology for the workers of this run"
        raise out_of_range("topology.workers", topology.workers, f"{setup.workers}, as workers", advice)
    return {**algorithm.to_arguments(topology.name), "topology": topology}


def _of_members(arguments: dict[str, Any], members: Members) -> Plan:
    """The plan of a run in which workers leave and join."""
    try:
        plan = plan_of(arguments)
    except SettingsError as error:
        raise SettingsError(
            f"deaths or joins were given with averaging {arguments['averaging']!r}",
            "expected a method that bears other weights from one step to the next: those of the neighbours "
            "change when a worker leaves or comes",
            "leave deaths and joins out, or use an algorithm such as 'dpsgd', 'dadam' or 'local_sgd'",
        ) from error
    if members.joins and not plan.method.joins:
        raise SettingsError(
            f"joins were given with averaging {plan.averaging!r}",
            "expected a method that does not measure how far a worker has moved: one that joins jumps to "
            "the mean of its neighbours, and that jump would count as training",
            "leave joins out (deaths alone can be simulated), or use an algorithm such as 'dpsgd', 'dadam' "
            "or 'local_sgd'",
        )
    return plan


def plan_of(arguments: dict[str, Any]) -> Plan:
    """What ``decentralize()`` makes of its arguments, the topology an object."""
    topology, order, averaging, delay = (arguments[k] for k in ("topology", "order", "averaging", "delay"))
    return make_plan(topology, order, averaging, topology.workers, None, BUCKET_MB, delay)


def mean_of_finite(losses: Tensor) -> float:
    """The mean of the losses that are finite."""
    return float(losses[losses.isfinite()].double().mean())


def not_finite(workers: Sequence[int], of: int, step: int) -> DecentralizedError:
    """The error of ``workers``, out of ``of`` in all, whose loss or gradient is not finite."""
    names = ", ".join(map(str, workers[:_SHOWN])) + (" and more" if len(workers) > _SHOWN else "")
    many = len(workers) > 1
    advice = (
        "lower lr, or use a topology that bears a larger step"
        if len(workers) == of
        else f"look at the data of {'these workers' if many else 'this worker'} or lower lr; nan='skip' "
        "leaves such gradients out and goes on"
    )
    return DecentralizedError(
        f"{'workers' if many else 'worker'} {names} of {of} had a loss or gradient that is not finite in "
        f"step {step}",
        "expected finite numbers from every worker",
        advice,
    )
