"""Simulate synchronous training: all workers step together and exchange through memory."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral import topology as topologies
from hf_decentral.errors import DecentralizedError, SettingsError, out_of_range_error
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner import Cluster
from hf_decentral.job.planner.clock import RoundTraffic, SimulatedClock
from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.gossip.plan import GossipPlan, Order, make_gossip_plan
from hf_decentral.sync.transport import InMemoryTransport, PendingExchange, Send
from hf_decentral.tools.simulator import footprint, per_worker, shards
from hf_decentral.tools.simulator.deadline import DeadlineCluster
from hf_decentral.tools.simulator.gradients import WorkerGradientComputer, stack_parameters
from hf_decentral.tools.simulator.members import Members, find_neighbours, find_workers_to_copy_from
from hf_decentral.tools.simulator.results import (
    SimulationSettings,
    compute_consensus_distance,
    compute_valid_loss_and_accuracy,
    make_optimizer_factory,
)

BUCKET_MB = 4.0
_MAX_NAMED_WORKERS = 8  # in an error message

_Phase = dict[tuple[int, bool], RoundTraffic]
"""Messages that are in flight together, by the id of their round and whether they are compressed."""


class ByteCountingTransport(InMemoryTransport):
    """An in-memory transport that records the bytes sent in each communication round.

    It also keeps the total without the latest round, for checkpoints: a round that is in flight at a
    checkpoint is sent again on resume, and would otherwise count twice.
    """

    def __init__(self, workers: int) -> None:
        super().__init__(workers)
        self.closed = 0.0  # mean bytes per worker of the rounds before the latest
        self.latest = -1  # number of that round
        self.history = 1  # earlier rounds that `get_step_traffic` still knows
        self._rounds: dict[int, list[_Phase]] = {}
        self._turns: dict[tuple[int, int], int] = {}  # messages so far, by step and bucket

    def start(self, request: Send, step: int, bucket: int = 0) -> PendingExchange:
        """Start an in-memory exchange between the simulated workers, record the bytes that it sends, and
        return a handle to wait on.
        """
        before = self.sent_bytes
        if step > self.latest:
            self.closed = before
            self.latest = step
            self._rounds = {k: v for k, v in self._rounds.items() if k >= step - self.history}
            self._turns = {k: v for k, v in self._turns.items() if k[0] in self._rounds}
        pending = super().start(request, step, bucket)
        added = self.sent_bytes - before
        if step < self.latest:
            self.closed += added
        # The first messages of all buckets are sent together, then the second ones, and so on.
        turn = self._turns.get((step, bucket), 0)
        self._turns[step, bucket] = turn + 1
        phases = self._rounds.setdefault(step, [])
        if turn == len(phases):
            phases.append({})
        compressed = request.is_point_to_point
        sent = phases[turn].get((id(request.round), compressed), RoundTraffic(request.round, 0.0, compressed))
        phases[turn][id(request.round), compressed] = sent._replace(bytes=sent.bytes + added)
        return pending

    def get_step_traffic(self, step: int) -> list[list[RoundTraffic]]:
        """Return a step's traffic for :meth:`SimulatedClock.build_exchange`: a list of sequential phases,
        each a list of the transfers that run concurrently.
        """
        return [list(phase.values()) for phase in self._rounds.get(step, ())]

    def reset_counters(self, completed_bytes: float) -> None:
        """Reset the count of sent bytes to ``completed_bytes``, after loading a checkpoint.

        That value must exclude any round that was in flight at the checkpoint, because it will be sent again.
        """
        self.sent_bytes = self.closed = completed_bytes
        self.latest = -1
        self._rounds.clear()
        self._turns.clear()


class LockstepSimulation:
    """A simulated synchronous run of all workers, advanced one step at a time."""

    def __init__(
        self, setup: SimulationSettings, chunk: int | None = None, cluster: Cluster | None = None
    ) -> None:
        self.setup = setup
        self._cluster = cluster
        problem = setup.problem
        optimizer = make_optimizer_factory(setup.algorithm)
        arguments = make_decentralize_arguments(setup)
        plan = build_gossip_plan(arguments)
        self._members = setup.members or Members(setup.workers)
        if setup.members is not None:
            self._neighbours = find_neighbours(arguments["topology"])
            arguments["topology"] = setup.members.restrict_to_live_workers(arguments["topology"])
            plan = _build_elastic_gossip_plan(arguments, setup.members)
        footprint.estimate_and_check_memory(problem.model, optimizer, plan)
        self.done = self.skipped = 0
        self.params = stack_parameters(problem.model, setup.workers)
        self.transport = ByteCountingTransport(setup.workers)
        samples = shards.split_samples_among_workers(problem, setup.workers, setup.skew, setup.seed)
        self.gradients = WorkerGradientComputer(problem, self.params, samples, setup.batch, chunk)
        self.optimizer = decentralize(
            per_worker.build_stacked_optimizer(self.params, problem.model, optimizer),
            model=nn.Module(),  # never called: "cta" requires a model, but `compute` averages for it
            transport=self.transport,
            bucket_mb=BUCKET_MB,
            guard=False,  # it would drop the gradients of all workers; `compute` checks each
            **arguments,
        )
        self.handle = gossip(self.optimizer)
        plan = self.handle.plan
        self.topology = self.handle.topology
        self.transport.history = plan.extra_delay_steps + 1
        self._clock: SimulatedClock | None = None
        if cluster is not None:
            order = plan.order.value
            late_by = plan.extra_delay_steps
            self._clock = SimulatedClock(cluster, setup.workers, order, setup.seed, late_by, self.topology)
        self.between_steps = True  # `state_dict` is valid only then
        self._sent = 0.0
        self._losses: Tensor | None = None

    def compute_train_loss(self) -> float:
        """Compute the next step's gradients, and return the live workers' mean training loss."""
        return average_finite_losses(self._compute_gradients()[self._get_live_worker_indices()])

    def _compute_gradients(self) -> Tensor:
        """Compute the next step's gradients unless that is done, and return each worker's loss."""
        if self._losses is None:
            self._admit_joining_workers()
            if self.handle.plan.order is Order.CTA:
                self.between_steps = False
                self.handle.average_with_neighbours()
                self.between_steps = True
            losses = self.gradients(self.done, self.absent_workers)
            bad = self.gradients.bad
            present = self.setup.workers - len(self.absent_workers)
            if bad and (not self.setup.skip or len(bad) == present):
                raise make_non_finite_error(bad, present, self.done)
            if isinstance(self._cluster, DeadlineCluster):
                self.gradients.recompute_on_partial_batches(
                    self.done,
                    self._cluster.count_finished_samples(self.setup, self.done),
                    self.absent_workers,
                )
            if self.setup.topology == ALLREDUCE:
                self._average_gradients()
            self._losses = losses
        return self._losses

    def _average_gradients(self) -> None:
        for p in self.params.values():
            if p.grad is not None:
                p.grad.copy_(p.grad.mean(0))

    def step(self) -> None:
        """Take one training step on all workers: local optimizer update and averaging."""
        self._compute_gradients()
        self.between_steps = False
        self.skipped += len(self.gradients.bad)
        self.optimizer.idle = frozenset(self.gradients.bad)
        self.handle.loss = self._losses
        self.optimizer.step()
        self._losses = None
        if self._clock is not None:
            # The round whose result was applied in this step.
            sent = self.transport.get_step_traffic(self.done - self.handle.plan.extra_delay_steps)
            self._clock.advance(self._clock.build_exchange(sent), absent=self.absent_workers)
        self.done += 1
        self.between_steps = True

    @property
    def absent_workers(self) -> frozenset[int]:
        """The workers that sit out the next step, because they are dead or have not joined yet."""
        return self._members.get_absent_workers(self.done)

    def _get_live_worker_indices(self) -> list[int] | slice:
        absent = self.absent_workers
        return [w for w in range(self.setup.workers) if w not in absent] if absent else slice(None)

    @torch.no_grad()
    def evaluate(self) -> tuple[float, float | None]:
        """Return the validation loss of the workers' mean model, and its accuracy for classification."""
        present = self._get_live_worker_indices()
        return compute_valid_loss_and_accuracy(
            self.setup.problem, {name: p[present].mean(0) for name, p in self.params.items()}
        )

    @torch.no_grad()
    def measure_consensus_distance(self) -> float:
        """Return the consensus distance: the RMS distance of the live workers' parameters from their mean."""
        if not self.absent_workers:
            return self.handle.distance()
        return compute_consensus_distance(
            bucket.flatten_params()[self._get_live_worker_indices()]
            for bucket in self.handle.wait_and_get_buckets()
        )

    @property
    def seconds(self) -> float | None:
        """The simulated wall-clock time so far, in seconds; None if no cluster timing was given."""
        return None if self._clock is None else self._clock.seconds

    def _admit_joining_workers(self) -> None:
        """Initialize each worker that joins at this step with its neighbours' mean parameters and a fresh
        optimizer state.
        """
        for worker in self._members.get_joining_workers(self.done):
            # Finish the exchange in flight, which carries older parameters.
            self.handle.apply_pending_exchange()
            near = list(find_workers_to_copy_from(worker, self._neighbours, self.absent_workers))
            for p in self.params.values():
                x = p.detach()
                x[worker] = x[near or [worker]].mean(0)
            self.optimizer.reset_worker(worker)

    @property
    def sent_bytes(self) -> float:
        """The mean number of bytes that a worker has sent so far."""
        # After a resume, the round that was in flight is only resent in the next step.
        return max(self._sent, self.transport.sent_bytes)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the run, as tensors and plain values."""
        self.handle.wait_for_exchange()
        # A round that is still in flight is sent again on resume.
        sent_again = any(
            bucket.pending_exchange_start_step == self.transport.latest
            for bucket in self.handle.wait_and_get_buckets()
        )
        return {
            "done": self.done,
            "skipped": self.skipped,
            "chunk": self.gradients.chunk,
            "params": {name: p.detach() for name, p in self.params.items()},
            "optimizer": self.optimizer.state_dict(),
            "sent_bytes": self.sent_bytes,
            "closed_bytes": self.transport.closed if sent_again else self.sent_bytes,
            "clock": None if self._clock is None else self._clock.state_dict(),
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state returned by :meth:`state_dict`, so that the run resumes bit for bit."""
        self.optimizer.load_state_dict(state["optimizer"])
        for name, p in self.params.items():
            p.copy_(state["params"][name])
        self.done = state["done"]
        self.skipped = state["skipped"]
        self.transport.reset_counters(state["closed_bytes"])
        self._sent = state["sent_bytes"]
        self._losses = None
        if self._clock is not None and state["clock"] is not None:
            self._clock.load_state_dict(state["clock"])


def make_decentralize_arguments(settings: SimulationSettings) -> dict[str, Any]:
    """Return the arguments of ``decentralize()`` for a run, with the topology built."""
    algorithm = settings.algorithm
    topology = settings.topology
    if topology == ALLREDUCE:
        _check_all_reduce(settings)
        # The weights stay equal, so their mean after each step only adds All-Reduce's bytes and time.
        algorithm = replace(algorithm, order="atc")
        topology = "complete"
    if isinstance(topology, str):
        arguments = algorithm.to_decentralize_kwargs(topology)
        rounds = topologies.build(arguments["topology"], settings.workers, settings.hosts, settings.seed)
        return {**arguments, "topology": rounds}
    if algorithm.topology != "{topology}":
        raise SettingsError(
            f"topology {topology.name!r} was given as an object to an algorithm whose rounds are "
            f"{algorithm.topology!r}",
            "expected the name of a topology",
            "give a name of `hf-decentral topology list`, or an Algorithm with topology='{topology}'",
        )
    if topology.workers != settings.workers:
        advice = "build the topology for the workers of this run"
        raise out_of_range_error(
            "topology.workers", topology.workers, f"{settings.workers}, as workers", advice
        )
    return {**algorithm.to_decentralize_kwargs(topology.name), "topology": topology}


def _check_all_reduce(settings: SimulationSettings) -> None:
    algorithm = settings.algorithm
    is_plain = algorithm.topology == "{topology}" and algorithm.averaging == "plain" and not algorithm.delay
    if algorithm.alone or not is_plain or settings.members is not None or settings.skip:
        raise SettingsError(
            f"topology='allreduce' was given with algorithm={str(algorithm)!r}",
            "expected an algorithm that sends plain weights, such as 'dpsgd' or 'dadam', without a delay, "
            "deaths, joins or nan='skip': All-Reduce averages all workers' gradients in each step",
            "leave those out, or use topology='complete'",
        )


def _build_elastic_gossip_plan(arguments: dict[str, Any], members: Members) -> GossipPlan:
    """Build the gossip plan for a run in which workers leave or join; raise if the averaging method does not
    support that.
    """
    try:
        plan = build_gossip_plan(arguments)
    except SettingsError as error:
        raise SettingsError(
            f"deaths or joins were given with averaging {arguments['averaging']!r}",
            "expected a method that allows mixing weights to vary between steps: the neighbours' weights "
            "change when a worker leaves or joins",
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


def build_gossip_plan(arguments: dict[str, Any]) -> GossipPlan:
    """Build the gossip plan that ``decentralize(**arguments)`` would use: the topology, the averaging method,
    and how averaging is ordered relative to the optimizer step.
    """
    topology, order, averaging, delay = (arguments[k] for k in ("topology", "order", "averaging", "delay"))
    return make_gossip_plan(topology, order, averaging, topology.workers, None, BUCKET_MB, delay)


def average_finite_losses(losses: Tensor) -> float:
    """Return the mean of the finite losses."""
    mean = float(losses.double().mean())
    return mean if math.isfinite(mean) else float(losses[losses.isfinite()].double().mean())


def make_non_finite_error(failed_workers: Sequence[int], num_workers: int, step: int) -> DecentralizedError:
    """Return the error for ``failed_workers`` of ``num_workers``, whose loss or gradient is not finite."""
    names = ", ".join(map(str, failed_workers[:_MAX_NAMED_WORKERS])) + (
        " and more" if len(failed_workers) > _MAX_NAMED_WORKERS else ""
    )
    many = len(failed_workers) > 1
    advice = (
        "lower lr, or use a topology that allows a larger one"
        if len(failed_workers) == num_workers
        else f"look at the data of {'these workers' if many else 'this worker'} or lower lr; nan='skip' "
        "skips such gradients and continues"
    )
    return DecentralizedError(
        f"{'workers' if many else 'worker'} {names} of {num_workers} had a loss or gradient that is "
        f"not finite in step {step}",
        "expected finite values from every worker",
        advice,
    )
