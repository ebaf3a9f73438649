"""The published step times of the translation model, and the row that fits a run's hardware.

They are figure 6 of arXiv 2410.11998, read from ``images/transformer_runtime.png`` in the authors'
repository, WangZesen/Decentralized-Training-Exp at commit 6817039.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

SOURCE = "From Promise to Practice, arXiv 2410.11998, figure 6"
STEP_TOKENS = 25_000
METHODS = {
    "allreduce": "All-Reduce",
    "sgp": "SGP",
    "one_peer_exponential": "one-peer exponential",
    "aer": "AER",
}
"""The figure's methods, by their names in ``--variants``."""


class Node(NamedTuple):
    """A machine of the paper's clusters."""

    gpu: str
    gpus: int
    bandwidth: str
    fabric: str

    @property
    def network(self) -> str:
        """The bandwidth and the kind of the network."""
        return f"{self.bandwidth} {self.fabric}"

    def __str__(self) -> str:
        return f"{self.gpus} {self.gpu}, {self.bandwidth}"


class PublishedStepTimes(NamedTuple):
    """The milliseconds of a step on one cluster, in the order of ``METHODS``."""

    node: Node
    workers: int
    milliseconds: tuple[float, float, float, float]

    @property
    def machines(self) -> int:
        """The number of nodes."""
        return self.workers // self.node.gpus

    def get_milliseconds(self, method: str) -> float:
        """Return the step time of one of ``METHODS``."""
        return self.milliseconds[list(METHODS).index(method)]


_T4 = Node("T4", 8, "100 Gbit/s", "InfiniBand")
_A100 = Node("A100", 4, "100 Gbit/s", "InfiniBand")
_A40 = Node("A40", 4, "25 Gbit/s", "Ethernet")
FIGURE_6 = {
    (row.node.gpu, row.workers): row
    for row in (
        PublishedStepTimes(_T4, 16, (372.5, 425.5, 314.8, 312.3)),
        PublishedStepTimes(_T4, 32, (225.5, 292.4, 178.8, 178.8)),
        PublishedStepTimes(_T4, 64, (167.3, 235.5, 123.1, 122.2)),
        PublishedStepTimes(_A100, 8, (73.0, 69.4, 63.4, 61.7)),
        PublishedStepTimes(_A100, 16, (54.8, 53.0, 46.8, 45.8)),
        PublishedStepTimes(_A100, 32, (51.5, 50.7, 44.7, 43.7)),
        PublishedStepTimes(_A40, 8, (166.1, 150.5, 122.8, 122.0)),
        PublishedStepTimes(_A40, 16, (195.5, 99.9, 97.4, 78.9)),
        PublishedStepTimes(_A40, 32, (188.5, 112.4, 110.8, 67.9)),
    )
}
"""The rows by kind and number of GPUs."""


def find_row(devices: Sequence[str], workers: int, machines: int) -> PublishedStepTimes | None:
    """Return the row with these GPUs, such as "NVIDIA A100-SXM4-40GB", on as many machines; if any."""
    for row in FIGURE_6.values():
        # A slice of a GPU (MIG) has the whole one's name in its own.
        is_alike = [re.search(rf"\b{row.node.gpu}\b(?!.*MIG)", name) for name in devices]
        if is_alike and all(is_alike) and (row.workers, row.machines) == (workers, machines):
            return row
    return None
