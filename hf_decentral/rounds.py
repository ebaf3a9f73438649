"""One round of gossip as a value: which workers each worker receives from, and with which weights.

A :class:`Round` knows nothing of processes. Row ``i`` of its mixing matrix holds the weights with which
worker ``i`` sums what it receives, its own parameters included: ``x_i <- sum_j w_ij x_j``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch
    from torch import Tensor

Row = tuple[tuple[int, float], ...]
_NEGLIGIBLE_WEIGHT = 1e-15  # a smaller weight is a rounding error


class Order(Enum):
    """When workers average their parameters relative to the local optimizer step: during it (AWC,
    adapt-while-combine), after it (ATC, adapt-then-combine) or before it (CTA, combine-then-adapt).
    """

    AWC = "awc"  # adapt while combine: the exchange overlaps with forward and backward
    ATC = "atc"  # adapt then combine: workers apply their updates, and then average
    CTA = "cta"  # combine then adapt: workers average, and then compute gradients at the result

    @property
    def min_delay_steps(self) -> int:
        """The minimum number of optimizer steps between sending parameters and applying their average: 1 for
        adapt-while-combine, else 0.
        """
        return 1 if self is Order.AWC else 0


@dataclass(frozen=True)
class Round:
    """One round of gossip among ``W`` workers, as a sparse mixing matrix: whose parameters each worker
    receives, and with which weights it sums them.

    Attributes:
        rows: for each receiving worker its ``(sender, weight)`` pairs, senders ascending, own weight
            included when it is not zero. Every row sums to one.
    """

    rows: tuple[Row, ...]

    @staticmethod
    def identity(workers: int) -> Round:
        """Return the idle round, in which every worker keeps its own parameters."""
        return Round(tuple(((i, 1.0),) for i in range(workers)))

    @staticmethod
    def from_averaging_groups(groups: Iterable[Sequence[int]], workers: int) -> Round:
        """Return the round in which the workers of each group average their parameters; all others keep their
        own.
        """
        rows: list[Row] = [((i, 1.0),) for i in range(workers)]
        for group in groups:
            row = tuple((j, 1.0 / len(group)) for j in sorted(group))
            for i in group:
                rows[i] = row  # sharing the row keeps a group of 1,000 workers small in memory
        return Round(tuple(rows))

    @staticmethod
    def from_matrix(weights: Tensor) -> Round:
        """Build a round from a dense ``[W, W]`` mixing matrix; workers with a weight of exactly zero do not
        communicate.
        """
        rows = []
        for dense_row in weights.tolist():
            rows.append(tuple((j, float(weight)) for j, weight in enumerate(dense_row) if weight != 0.0))
        return Round(tuple(rows))

    @property
    def workers(self) -> int:
        """Number of workers, ``W``."""
        return len(self.rows)

    @cached_property
    def fingerprint(self) -> str:
        """A short hash of the round's mixing weights, which is the same in every process and run."""
        # The hashed text equals repr(self.rows), but a row that several workers share is formatted only once.
        distinct_rows = {id(row): row for row in self.rows}
        row_texts = {key: repr(row) for key, row in distinct_rows.items()}
        text = ", ".join(row_texts[id(row)] for row in self.rows)
        if len(self.rows) == 1:
            text += ","
        return hashlib.blake2b(f"({text})".encode(), digest_size=6).hexdigest()

    @cached_property
    def is_idle(self) -> bool:
        """Whether no worker sends anything in this round."""
        return all(len(row) == 1 and row[0][0] == i for i, row in enumerate(self.rows))

    @cached_property
    def groups(self) -> tuple[tuple[int, ...], ...] | None:
        """The groups of two or more workers that average with equal weights, as in an All-Reduce; None if the
        round does not consist of such groups.
        """
        members: dict[Row, list[int]] = {}
        for i, row in enumerate(self.rows):
            members.setdefault(row, []).append(i)
        groups = []
        for row, group in members.items():
            if [j for j, _ in row] != group or any(w != row[0][1] for _, w in row):
                return None
            if len(group) > 1:
                groups.append(tuple(group))
        return tuple(groups)

    @cached_property
    def is_symmetric(self) -> bool:
        """Whether the mixing weights are symmetric: ``w_ij = w_ji`` for all workers."""
        weights = [dict(row) for row in self.rows]
        return all(
            abs(weights[j].get(i, 0.0) - weight) <= 1e-12
            for i, row in enumerate(self.rows)
            for j, weight in row
        )

    @cached_property
    def matchings(self) -> tuple[tuple[tuple[int, int], ...], ...]:
        """The round's edges ``(i, j)``, ``i < j``, split into matchings: sets of disjoint pairs.

        Greedy edge colouring: each pair joins the first matching that has neither of its workers. That gives
        fewer matchings than twice the largest degree.
        """
        matchings: list[list[tuple[int, int]]] = []
        matched_workers: list[set[int]] = []
        edges = {(min(i, j), max(i, j)) for i, row in enumerate(self.rows) for j, _ in row if i != j}
        for pair in sorted(edges):
            for matching, workers in zip(matchings, matched_workers, strict=True):
                if workers.isdisjoint(pair):
                    matching.append(pair)
                    workers.update(pair)
                    break
            else:
                matchings.append([pair])
                matched_workers.append(set(pair))
        return tuple(map(tuple, matchings))

    @cached_property
    def pairwise_rounds(self) -> tuple[Round, ...]:
        """This round split into pairwise exchanges: one round for each set of disjoint pairs in
        :attr:`matchings`, in which partners swap their values.
        """
        rounds = []
        for pairs in self.matchings:
            rows: list[Row] = [((i, 1.0),) for i in range(self.workers)]
            for i, j in pairs:
                rows[i] = ((j, 1.0),)
                rows[j] = ((i, 1.0),)
            rounds.append(Round(tuple(rows)))
        return tuple(rounds)

    def get_in_neighbours(self, worker: int) -> tuple[int, ...]:
        """Return the other workers that ``worker`` receives from, in ascending order."""
        return tuple(j for j, _ in self.rows[worker] if j != worker)

    @cached_property
    def _out_neighbours_by_worker(self) -> tuple[tuple[int, ...], ...]:
        receivers: list[list[int]] = [[] for _ in self.rows]
        for i, row in enumerate(self.rows):
            for j, _ in row:
                if i != j:
                    receivers[j].append(i)
        return tuple(map(tuple, receivers))

    def get_out_neighbours(self, worker: int) -> tuple[int, ...]:
        """Return the other workers that ``worker`` sends to, in ascending order."""
        return self._out_neighbours_by_worker[worker]

    def matrix(self, dtype: torch.dtype | None = None) -> Tensor:
        """Return the dense ``[W, W]`` mixing matrix, by default in float64; row ``i`` is worker ``i``'s."""
        import torch

        dense = [[0.0] * self.workers for _ in self.rows]
        for weights, row in zip(dense, self.rows, strict=True):
            for j, weight in row:
                weights[j] = weight
        return torch.tensor(dense, dtype=dtype or torch.float64)

    def without_workers(self, dead: Iterable[int]) -> Round:
        """Return this round with the ``dead`` workers removed and their mixing weights redistributed among
        the survivors; a doubly stochastic round stays so.

        If the round averages within groups, the survivors of each group average among themselves.

        Otherwise each survivor loses weight from its row of the mixing matrix (what it received from dead
        workers) and from its column (what it sent to them). It adds the smaller loss to its weight for
        itself.

        In a symmetric round both losses are equal, so this keeps the survivors' mean; rescaling the rows
        would not. In a directed round, the rest of the weight links the dead workers' senders to their
        receivers.
        """
        dead_workers = frozenset(dead)
        if self.groups is not None:
            return Round.from_averaging_groups(
                ([i for i in group if i not in dead_workers] for group in self.groups), self.workers
            )
        rows = [{j: w for j, w in row if j not in dead_workers} for row in self.rows]
        row_deficit = [0.0] * self.workers  # each survivor received this much weight from dead workers
        column_deficit = [0.0] * self.workers  # each survivor sent this much weight to dead workers
        for i, row in enumerate(self.rows):
            for j, weight in row:
                if j in dead_workers and i not in dead_workers:
                    row_deficit[i] += weight
                elif i in dead_workers and j not in dead_workers:
                    column_deficit[j] += weight

        # Each survivor keeps the smaller of its two deficits as weight for itself.
        for i, missing_weight in enumerate(row_deficit):
            self_weight = min(missing_weight, column_deficit[i])
            if self_weight > 0:
                rows[i][i] = rows[i].get(i, 0.0) + self_weight
                row_deficit[i] -= self_weight
                column_deficit[i] -= self_weight

        # The workers that still lack a receiver send to those that still lack a sender.
        senders = [j for j, deficit in enumerate(column_deficit) if deficit > _NEGLIGIBLE_WEIGHT]
        for i, missing_weight in enumerate(row_deficit):
            while missing_weight > _NEGLIGIBLE_WEIGHT and senders:
                j = senders[0]
                moved = min(missing_weight, column_deficit[j])
                rows[i][j] = rows[i].get(j, 0.0) + moved
                missing_weight -= moved
                column_deficit[j] -= moved
                if column_deficit[j] <= _NEGLIGIBLE_WEIGHT:
                    senders.pop(0)

        repaired: list[Row] = [tuple(sorted(row.items())) for row in rows]
        for i in dead_workers:
            repaired[i] = ((i, 1.0),)
        return Round(tuple(repaired))
