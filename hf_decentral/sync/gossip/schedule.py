"""Skip gossip rounds while the workers' parameters are close to each other (consensus control).

Computing the consensus distance costs as many bytes as an exchange; a sketch of it costs two kilobytes. With
random signs ``a`` and a worker's parameters split into rows of ``SKETCH_WIDTH``, ``s_i = sum_r a_r x_i[r]``
is linear in ``x_i``, and the expectation of ``mean_i ||s_i - mean s||^2`` is the squared consensus distance
(a random projection; its relative standard error is at most ``sqrt(2 / SKETCH_WIDTH)`` for evenly spread
differences). Averaging ``s_i`` and ``||s_i||^2`` over the workers overlaps with compute, so each decision
uses the parameters of one step ago, and is the same on every worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.transport import PendingExchange, Send, Transport
from hf_decentral.sync.transport.combine import HALF_DTYPES
from hf_decentral.topology.base import Topology

SKETCH_WIDTH = 256


class AdaptiveGossipSchedule:
    """Decides in each step whether the workers gossip, from an estimate of how far their parameters are apart
    (the consensus distance).

    Args:
        topology: the gossip rounds to run. A step runs the next one only if the distance is at least the
            threshold ``topology.least``.

    Attributes:
        distance: the latest estimate of the consensus distance.
    """

    def __init__(self, topology: Topology, transport: Transport) -> None:
        self._topology = topology
        self._transport = transport
        self._idle = Round.identity(topology.workers)
        self._mean = Round.from_averaging_groups([range(topology.workers)], topology.workers)
        self._sketcher = RandomProjection()
        self._sketch: Tensor | None = None
        self._pending: PendingExchange | None = None
        self._step = -1
        self._round = self._idle
        self._rounds_begun = 0
        self._before = 0, 0.0
        self.distance = 0.0

    def __call__(self, step: int) -> Round:
        """Return the gossip round for a step: the topology's next one, or an idle one while the workers are
        close. Steps must come in order, and may repeat.
        """
        if step != self._step:
            self.wait_for_distance_estimate()
            # Written so that a distance of NaN triggers a round.
            idle = self.distance < self._topology.least
            self._before = self._rounds_begun, self.distance
            self._round = self._idle if idle else self._topology(self._rounds_begun)
            self._rounds_begun += not idle
            self._step = step
        return self._round

    def peek_round(self, step: int) -> Round:
        """Return the gossip round already chosen for a step, or else the topology's next round, without
        advancing the schedule.
        """
        return self._round if step == self._step else self._topology(self._rounds_begun)

    @torch.no_grad()
    def start_distance_estimate(
        self, flat_buckets: Sequence[Tensor], step: int, replica_counts: Sequence[int] = ()
    ) -> None:
        """Start estimating the consensus distance in the background, from this process's flat parameter
        buckets, each ``[local workers, elements]``.

        Args:
            step: the step whose round has just begun.
            replica_counts: how many processes of this worker hold each bucket; one by default.
        """
        if not flat_buckets:
            return
        self.wait_for_distance_estimate()
        if self._sketch is None or self._sketch.device != flat_buckets[0].device:
            self._sketch = flat_buckets[0].new_empty(
                (len(flat_buckets[0]), SKETCH_WIDTH + 1), dtype=torch.float64
            )
        sketch = self._sketch.zero_()
        for number, (x, count) in enumerate(
            zip(flat_buckets, replica_counts or [1] * len(flat_buckets), strict=True)
        ):
            self._sketcher.add_to_sketch(x, number, sketch[:, :SKETCH_WIDTH], count**-0.5)
        sketch[:, SKETCH_WIDTH] = sketch[:, :SKETCH_WIDTH].square().sum(1)
        self._pending = self._transport.start(Send(self._mean, sketch), step, len(flat_buckets))

    def wait_for_pending_messages(self) -> None:
        """Wait until the messages that estimate the consensus distance are sent and received."""
        if self._pending is not None:
            self._pending.wait_for_transfer()

    def state_dict(self, step: int, is_averaged: bool) -> dict[str, Any]:
        """Return the number of gossip rounds so far and the estimated distance between workers, for a
        checkpoint.

        ``is_averaged`` tells whether the averaging of ``step`` is already applied. If not, the values from
        before that step are saved, so that a resumed run makes the same decision.
        """
        again = not is_averaged and step == self._step
        begun, distance = self._before if again else (self._rounds_begun, self.distance)
        return {"rounds": begun, "distance": distance}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the number of gossip rounds and the estimated consensus distance from a checkpoint."""
        self._pending = None
        self._step = -1
        self._round = self._idle
        self._rounds_begun = int(state["rounds"])
        self.distance = float(state["distance"])
        self._before = self._rounds_begun, self.distance

    def wait_for_distance_estimate(self) -> None:
        """Wait for the pending estimate of the consensus distance, and store it in ``distance``."""
        if self._pending is not None:
            mean = self._pending.result()[0]
            self._pending = None
            # Rounding may make the difference slightly negative.
            squared = float((mean[SKETCH_WIDTH] - mean[:SKETCH_WIDTH].square().sum()).clamp(min=0))
            self.distance = sum(self._transport.gather_in_shard_group(squared)) ** 0.5


class RandomProjection:
    """Projects flat parameters to a short vector with random signs, to estimate distances between workers
    cheaply. The signs depend only on a tensor's index, so all processes draw the same.
    """

    def __init__(self) -> None:
        self._signs: dict[int, Tensor] = {}

    def add_to_sketch(self, x: Tensor, tensor_index: int, sketch: Tensor, factor: float) -> None:
        """Add ``factor`` times the short random projection of flat parameters ``x`` to ``sketch``.

        ``x`` is ``[workers, elements]`` and ``sketch`` is ``[workers, SKETCH_WIDTH]``. ``tensor_index`` seeds
        the random signs.
        """
        x = _to_real(x)
        rows = x.shape[1] // SKETCH_WIDTH
        whole = x.shape[1] // SKETCH_WIDTH * SKETCH_WIDTH
        signs = self._signs.get(tensor_index)
        if signs is None or len(signs) != rows + 1 or signs.device != x.device or signs.dtype != x.dtype:
            drawn = torch.randint(0, 2, (rows + 1,), generator=torch.Generator().manual_seed(tensor_index))
            signs = self._signs[tensor_index] = (2 * drawn - 1).to(x)
        for own, out in zip(x, sketch, strict=True):
            if rows:
                out += factor * (signs[:rows] @ own[:whole].view(rows, SKETCH_WIDTH)).to(out.device)
            out[: len(own) - whole] += factor * (signs[rows] * own[whole:]).to(out.device)


def _to_real(x: Tensor) -> Tensor:
    """Return a bucket as real values: complex ones as pairs, half precision as float32."""
    if x.is_complex():
        return torch.view_as_real(x).flatten(1)
    return x.float() if x.dtype in HALF_DTYPES else x
