"""The settings of a simulated run, and its measurements."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.optim import Optimizer

from hf_decentral.optimizers import table
from hf_decentral.optimizers.algorithms import Algorithm
from hf_decentral.tools.simulator.base import Problem
from hf_decentral.tools.simulator.members import Members
from hf_decentral.topology.base import Hosts, Topology

_EVAL_BATCH_SIZE = 256
"""Validation samples that are evaluated at once."""

_DISTANCE_CHUNK_SIZE = 1 << 14
"""Parameters of each worker that are compared at once."""


@dataclass(frozen=True)
class SimulationSettings:
    """The settings of a simulated run: problem, algorithm, topology, workers, batch size, seed and data
    split.
    """

    problem: Problem
    algorithm: Algorithm
    topology: str | Topology
    workers: int
    batch: int
    seed: int = 0
    skew: float | None = None
    skip: bool = False  # whether a non-finite gradient skips the worker's step instead of ending the run
    hosts: Hosts = None
    members: Members | None = None  # deaths and joins; None: there are none
    diagnostics: bool = False


def make_optimizer_factory(algorithm: Algorithm) -> Callable[[nn.Module], Optimizer]:
    """Return a function that builds the algorithm's local optimizer for a model."""
    settings: dict[str, Any] = {"lr": algorithm.lr, **algorithm.settings}
    return partial(table.build, algorithm.optimizer, **settings)


def compute_consensus_distance(chunks: Iterable[Tensor]) -> float:
    """Return the consensus distance, the RMS distance of the workers' parameters from their mean.

    The parameters are given in chunks ``[workers, elements]``.
    """
    squares = 0.0
    for part in chunks:
        for columns in torch.split(part, _DISTANCE_CHUNK_SIZE, 1):  # chunked, to bound the float64 copy
            x = columns.double()
            squares += float((x - x.mean(0)).square().sum()) / len(x)
    return float(squares**0.5)


@torch.no_grad()
def compute_valid_loss_and_accuracy(
    problem: Problem, params: dict[str, Tensor]
) -> tuple[float, float | None]:
    """Return the validation loss of ``params``, and their accuracy for classification."""
    model = copy.deepcopy(problem.model).eval()
    loss = 0.0
    correct = 0
    total = 0
    parts = (torch.split(part, _EVAL_BATCH_SIZE) for part in problem.valid)
    for inputs, targets in zip(*parts, strict=True):
        outputs = functional_call(model, params, (inputs,))
        loss += float(problem.loss(outputs, targets)) * len(targets)
        if problem.is_classification and isinstance(outputs, Tensor) and outputs.shape[:-1] == targets.shape:
            correct += int((outputs.argmax(-1) == targets).sum())
            total += targets.numel()
    return loss / len(problem.valid[1]), correct / total if total else None


@dataclass(frozen=True)
class MetricsPoint:
    """The metrics of a simulated run, measured at one step.

    Attributes:
        step: the number of steps taken so far.
        train_loss: the workers' mean training loss, each on its own next batch.
        loss: the validation loss of the workers' mean model.
        accuracy: the validation accuracy of that model; None unless the problem is a classification.
        consensus_distance: the RMS distance of the workers' parameters from their mean.
        sent_bytes: the mean number of bytes that a worker has sent so far.
        seconds: the simulated time so far; None if the run does not simulate time.
        sharpness, sam_error, effective_lr, gossip_noise: measures of how the workers' disagreement affects
            training, recorded only with ``diagnostics=True``; see
            :mod:`hf_decentral.tools.simulator.diagnostics`.
    """

    step: int
    train_loss: float
    loss: float
    accuracy: float | None
    consensus_distance: float
    sent_bytes: float
    seconds: float | None = None
    sharpness: float | None = None
    sam_error: float | None = None
    effective_lr: float | None = None
    gossip_noise: float | None = None


@dataclass(frozen=True)
class SimulationResult:
    """The result of a simulated run: its settings and measurements.

    Attributes:
        problem, algorithm, topology: the names of the run's problem, algorithm and topology.
        workers: number of workers.
        seed: the seed of the data split and the batches.
        steps: the number of steps taken.
        skew: the Dirichlet alpha of a non-IID data split; None for an IID split.
        skipped: the number of non-finite gradients that were skipped, summed over the workers.
        lr: learning rate.
        averaging: the averaging method.
        step_seconds: median seconds that the simulator took for one step of all workers.
        points: the metrics recorded during the run; the last entry follows the final step.
    """

    problem: str
    algorithm: str
    topology: str
    workers: int
    seed: int
    steps: int
    skew: float | None
    lr: float
    averaging: str
    step_seconds: float
    skipped: int
    points: tuple[MetricsPoint, ...]

    @property
    def loss(self) -> float:
        """The final validation loss of the workers' mean model."""
        return self.points[-1].loss

    @property
    def accuracy(self) -> float | None:
        """The final accuracy of the workers' mean model; None unless the problem is a classification."""
        return self.points[-1].accuracy

    @property
    def consensus_distance(self) -> float:
        """The final root mean square distance of the workers from their mean."""
        return self.points[-1].consensus_distance

    @property
    def sent_bytes(self) -> float:
        """The mean number of bytes that a worker sent in the whole run."""
        return self.points[-1].sent_bytes

    def as_dict(self) -> dict[str, Any]:
        """Return the run as a dict for JSON, with the last measurement's values also at the top level."""
        last = asdict(self.points[-1])
        return {
            **asdict(self),
            **{k: v for k, v in last.items() if k != "step"},
            "points": [*map(asdict, self.points)],
        }
