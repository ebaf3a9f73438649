"""Simulate asynchronous training, in which each worker steps at its own pace in virtual time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, groupby, pairwise
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner import Cluster
from hf_decentral.tools.simulator import footprint, per_worker, shards
from hf_decentral.tools.simulator.event_rules import (
    AsyncMessagingAlgorithm,
    ParameterServer,
    parse_async_algorithm,
)
from hf_decentral.tools.simulator.gradients import WorkerGradientComputer, stack_parameters
from hf_decentral.tools.simulator.lockstep import (
    average_finite_losses,
    build_gossip_plan,
    make_decentralize_arguments,
    make_non_finite_error,
)
from hf_decentral.tools.simulator.members import Members, find_neighbours
from hf_decentral.tools.simulator.pairs import PairwiseGossipSimulator, Replicas
from hf_decentral.tools.simulator.results import (
    SimulationSettings,
    compute_consensus_distance,
    compute_valid_loss_and_accuracy,
    make_optimizer_factory,
)
from hf_decentral.topology.base import Topology

DEFAULT_CLUSTER = Cluster("gaussian(1, 0.1)")
"""The compute times used if no cluster is given."""


def _build_neighbour_topology(settings: SimulationSettings) -> Topology:
    """Return the graph from which asynchronous workers pick their neighbours: the run's topology, built as if
    they communicated in every step.

    Raise SettingsError if the topology follows a schedule of steps, since these workers share no step count.
    """
    graph: Topology = make_decentralize_arguments(
        replace(settings, algorithm=replace(settings.algorithm, period=1))
    )["topology"]
    if graph.least or graph.phases or "every(" in graph.name.replace("every(1,", ""):
        expected = f"one without a schedule: {settings.algorithm} has no global step to follow it by"
        advice = "name a graph such as 'ring'; for local steps use swarm_sgd with a period"
        raise out_of_range_error("topology", graph.name, expected, advice)
    return graph


class AsyncSimulation:
    """A simulated run in which each worker trains at its own pace. It has the same interface as the
    synchronous :class:`~hf_decentral.tools.simulator.lockstep.LockstepSimulation`.

    With ``W`` workers, one :meth:`step` is ``W`` optimizer steps in total, as in a synchronous run. Fast
    workers take more of them than slow ones.
    """

    def __init__(
        self, setup: SimulationSettings, chunk: int | None = None, cluster: Cluster | None = None
    ) -> None:
        self.setup = setup
        problem = setup.problem
        workers = setup.workers
        optimizer = make_optimizer_factory(setup.algorithm)
        arguments = make_decentralize_arguments(setup)
        self.topology = arguments["topology"]
        averaging = arguments["averaging"]
        rule, settings = (None, ()) if averaging == "plain" else parse_async_algorithm(averaging)
        graph = _build_neighbour_topology(setup) if rule else self.topology
        footprint.estimate_and_check_memory(
            problem.model, optimizer, build_gossip_plan({**arguments, "averaging": "plain"})
        )
        self.done = self.skipped = 0
        self.between_steps = True
        self.params = stack_parameters(problem.model, workers)  # views of one ``[W, P]``
        self._x = torch.cat([p.detach().flatten(1) for p in self.params.values()], 1)
        self._shapes = {name: p.shape[1:] for name, p in self.params.items()}
        for name, rows in self._unflatten_parameters(self._x).items():
            self.params[name].data = rows
        self._shards = shards.split_samples_among_workers(problem, workers, setup.skew, setup.seed)
        self.gradients = WorkerGradientComputer(problem, self.params, self._shards, setup.batch, chunk)
        self._optimizer = per_worker.PerWorkerOptimizer(self.params, problem.model, optimizer)
        message = self._x[0].numel() * self._x.element_size()
        members = setup.members or Members(workers)
        self._pairs: PairwiseGossipSimulator = (rule.make if rule else PairwiseGossipSimulator)(
            cluster or DEFAULT_CLUSTER,
            find_neighbours(graph),
            setup.seed,
            message,
            deaths=members.deaths,
            joins=members.joins,
        )
        self._replicas = Replicas(
            self._x, self._compute_flat_gradients, self._apply_gradient, self._optimizer.reset_worker
        )
        if isinstance(self._pairs, AsyncMessagingAlgorithm):
            self._pairs.attach_replicas(
                self._replicas, graph, setup.algorithm.period, self._find_layer_slices()
            )
            self._pairs.init_state(*settings)
        self._loss: float | None = None
        self._losses: list[float] = []

    def compute_train_loss(self) -> float:
        """Return the workers' mean training loss in the last step; before the first step, the initial
        loss.
        """
        if self._loss is None:
            workers = [w for w in range(self.setup.workers) if w not in self._pairs.absent_workers]
            losses, _, _ = self._compute_gradients(
                self._get_live_worker_parameters(), workers, [0] * len(workers)
            )
            self._loss = average_finite_losses(losses)
        return self._loss

    def step(self) -> None:
        """Advance the simulation until the workers have together taken one optimizer step per worker; fast
        workers may take several, and slow ones none.
        """
        self.between_steps = False
        self._losses.clear()
        self._pairs.run_events(self._replicas, updates=self._pairs.updates + self.setup.workers)
        if self._losses:
            self._loss = sum(self._losses) / len(self._losses)
        self.done += 1
        self.between_steps = True

    @property
    def absent_workers(self) -> frozenset[int]:
        """The workers that are dead or have not joined yet."""
        return self._pairs.absent_workers

    @property
    def seconds(self) -> float:
        """The simulated wall-clock time so far, in seconds."""
        return self._pairs.seconds

    @property
    def sent_bytes(self) -> float:
        """The mean number of bytes that a worker has sent so far."""
        return self._pairs.sent_bytes

    def evaluate(self) -> tuple[float, float | None]:
        """Return the validation loss and accuracy of the parameter server's model if there is one, else of
        the workers' mean model.
        """
        x = (
            self._pairs.model[None]
            if isinstance(self._pairs, ParameterServer)
            else self._get_live_worker_parameters()
        )
        return compute_valid_loss_and_accuracy(
            self.setup.problem, {name: p.mean(0) for name, p in self._unflatten_parameters(x).items()}
        )

    def measure_consensus_distance(self) -> float:
        """Return the consensus distance: the RMS distance of the live workers' parameters from their mean."""
        return compute_consensus_distance([self._get_live_worker_parameters()])

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the run; its tensors are not copied."""
        return {
            "done": self.done,
            "skipped": self.skipped,
            "chunk": self.gradients.chunk,
            "x": self._x,
            "copies": self._replicas.copies,
            "optimizer": self._optimizer.state_dict(),
            "pairs": self._pairs.state_dict(),
            "loss": self._loss,
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state returned by :meth:`state_dict`, so that the run resumes bit for bit."""
        self._x.copy_(state["x"])
        self._replicas.copies.copy_(state["copies"])
        self._optimizer.load_state_dict(state["optimizer"])
        self._pairs.load_state_dict(state["pairs"])
        self.done = state["done"]
        self.skipped = state["skipped"]
        self._loss = state["loss"]

    def _get_live_worker_parameters(self) -> Tensor:
        """Return the flat parameters of the live workers, ``[workers, parameters]``."""
        absent = self._pairs.absent_workers
        return self._x[[w for w in range(self.setup.workers) if w not in absent]] if absent else self._x

    def _find_layer_slices(self) -> list[slice]:
        """Return, for each layer, the slice of the flat parameter vector that holds its parameters."""
        modules = groupby(self._shapes, lambda name: name.rpartition(".")[0])
        sizes = [sum(self._shapes[name].numel() for name in names) for _, names in modules]
        return [slice(*ends) for ends in pairwise(accumulate(filter(None, sizes), initial=0))]

    def _unflatten_parameters(self, flat_params: Tensor) -> dict[str, Tensor]:
        """Split flat parameters ``[workers, parameters]`` into views ``[workers, *shape]``, by parameter
        name.
        """
        parts = torch.split(flat_params, [shape.numel() for shape in self._shapes.values()], 1)
        return {
            name: part.view(len(flat_params), *shape)
            for part, (name, shape) in zip(parts, self._shapes.items(), strict=True)
        }

    def _compute_flat_gradients(
        self, flat_params: Tensor, workers: Sequence[int], steps: Sequence[int]
    ) -> Tensor:
        """Return the gradients of ``workers`` at the parameters ``flat_params``, as one flat row per worker.

        A gradient that is not finite is filled with NaN, which marks that worker's step to be skipped.
        """
        losses, grads, bad = self._compute_gradients(flat_params, workers, steps)
        self.skipped += len(bad)
        self._losses += losses[losses.isfinite()].tolist()
        rows = torch.cat([grads[name].flatten(1) for name in self._shapes], 1)
        rows[bad] = torch.nan
        return rows

    def _compute_gradients(
        self, flat_params: Tensor, workers: Sequence[int], steps: Sequence[int]
    ) -> tuple[Tensor, dict[str, Tensor], list[int]]:
        """Compute the losses and gradients of ``workers`` at the flat parameters ``flat_params``; ``steps``
        holds each worker's step count, which selects its batch.

        Return the losses, the gradients by parameter name, and the positions in ``workers`` with a NaN or
        infinity.
        """
        batches = {step: self._shards.draw_batch(step, self.setup.batch) for step in set(steps)}
        samples = torch.stack([batches[step][w] for w, step in zip(workers, steps, strict=True)])
        losses, grads, bad = self.gradients.compute_gradients_at(
            self._unflatten_parameters(flat_params), samples, (*workers, *steps)
        )
        if bad and not self.setup.skip:
            raise make_non_finite_error([workers[k] for k in bad], self.setup.workers, self.done)
        return losses, grads, bad

    def _apply_gradient(self, worker: int, gradient: Tensor) -> None:
        if gradient[0].isnan():
            return  # skipped: the worker and its optimizer do not change
        for name, part in self._unflatten_parameters(gradient.unsqueeze(0)).items():
            grad = self.params[name].grad
            if grad is not None:
                grad[worker].copy_(part[0])
        self._optimizer.step_worker(worker)
