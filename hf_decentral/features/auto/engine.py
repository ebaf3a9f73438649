"""What the rule knows of All-Reduce and of gossip: their methods, and a few calls that both answer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import torch

from hf_decentral.features.auto.lookout import Rows
from hf_decentral.sync.handlers.state import Choice
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.log import format_seconds, format_with_unit


class Candidate(NamedTuple):
    """A method that a run might take.

    Attributes:
        sent_bytes: what the busiest link carries in a step.
        warm_up: the steps after a switch that do not show the method's time yet.
        mean_bytes: what the exact mean of the workers' weights would send; 0 if they are equal.
        is_usable: False if it does not fit the memory, the device or the model.
        obstacle: why ``auto`` does not take it, as a noun phrase.
        doubt: why it may not suit the script, which only the user can know, as a clause.
    """

    topology: str
    averaging: str
    sent_bytes: float = 0.0
    step_ratio: float = 1.0
    warm_up: int = 1
    mean_bytes: float = 0.0
    is_usable: bool = True
    obstacle: str = ""
    doubt: str = ""

    @property
    def method(self) -> tuple[str, str]:
        """The topology and the averaging."""
        return self.topology, self.averaging

    @property
    def is_allowed(self) -> bool:
        """Whether the run may take it."""
        return self.is_usable and not (self.obstacle or self.doubt)


class Job(NamedTuple):
    """What the rule needs to know of a run.

    Attributes:
        method: the one in use.
        link: None until it has been tested.
        stock_bytes: what the stock job would send in a step; 0 if there is none to compare with.
        is_plain_stock: whether All-Reduce in ``plain`` is the stock job. For a sharded model it is not.
        is_chosen: whether the method is the result of an earlier trial, as in a checkpoint.
        may_change: False if the first choice is the last.
        slack: the share by which a more exact method may be slower, and still win.
    """

    method: Candidate
    link: LinkBandwidth | None
    planned_steps: int = 0
    stock_bytes: float = 0.0
    is_plain_stock: bool = False
    is_chosen: bool = False
    may_change: bool = True
    slack: float = 0.05


class Engine(Protocol):
    """What the rule needs from All-Reduce or gossip. Any call but ``read_waits`` may be collective."""

    @property
    def device(self) -> torch.device:
        """The device that trains."""

    def describe_job(self) -> Job:
        """Return the run as it is now."""

    def list_candidates(self, compute: float, bandwidth: float) -> list[Candidate]:
        """Return the same methods on all workers, the most exact first."""

    def switch(self, candidate: Candidate) -> None:
        """Take a method from the next step on."""

    def set_overlap(self, overlaps: bool) -> bool:
        """With False, encode and send only while the passes wait. Return whether the step changes."""

    def prepare_long_run(self) -> bool:
        """Do what pays only for the chosen method, such as compiling. Return whether its step changes."""

    def read_waits(self) -> float:
        """Return the seconds that this process has waited for others so far."""

    def gather(self, values: Sequence[float]) -> Rows:
        """Return the values of each process."""

    def measure_link(self) -> LinkBandwidth:
        """Test the link."""

    def publish(self, choice: Choice, link: LinkBandwidth) -> None:
        """Tell the run what the rule has chosen."""


def describe_step(choice: Choice, link: LinkBandwidth) -> str:
    """Return a clause with the link's bandwidth and the chosen method's step."""
    bandwidth = format_with_unit(link.bits_per_second, "bit/s")
    if link.is_lower_bound:
        bandwidth += " or more"
    return f"at {bandwidth}, a step takes {format_seconds(choice.step_seconds)}"
