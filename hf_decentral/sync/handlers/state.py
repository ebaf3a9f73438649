"""Hold the facts of a run on which training depends: its machines, link, gradient formats and shares."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean
from typing import TYPE_CHECKING, Any
from weakref import ref

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store

from hf_decentral.sync.codecs.gradients.formats import are_betas_tested_below_4_bits
from hf_decentral.sync.replicas.machines import name_machines
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.places import Place
from hf_decentral.utils.launched import read_launch_info

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.choice import RunConditions

logger = logging.getLogger(__name__)
_RECENT_STEPS = 8


@dataclass(frozen=True)
class Machines:
    """Where the processes of this launch run. It is empty until the run starts."""

    places: Sequence[Place] = ()  # of each process
    hosts: Sequence[int] = ()  # of each worker; the setting `hosts` overrides the places
    rank: int = 0
    is_reporter: bool = True  # whether this process prints for the run
    token: str = ""  # keeps this run's keys in the store apart from those of others

    @property
    def num_hosts(self) -> int:
        """The number of hosts of this launch."""
        return len(set(self.hosts))

    @cached_property
    def first_ranks(self) -> dict[int, str]:
        """Each machine's name by its first rank; empty on one machine."""
        names = name_machines(self.places)
        return {names.index(name): name for name in names} if len(set(names)) > 1 else {}

    def open_store(self) -> Store:
        """Return this run's part of the launcher's store."""
        return PrefixStore(f"hf_decentral/{self.token}", dist.distributed_c10d._get_default_store())


@dataclass(frozen=True)
class StockJob:
    """How the run's library trains without this package."""

    library: str = "DDP"
    on_all_machines: str = "DDP with bf16 gradients"  # the name of its fastest way there
    most_traffic: float = 1.0  # between machines, relative to an All-Reduce in 16 bits


@dataclass
class Shares:
    """How the workers share a step's batch. The balancer updates it in each step."""

    is_balanced: bool = False
    equal_reason: str = ""  # why the shares are equal, although the settings ask for balancing
    worker_hosts: Sequence[int] = ()  # over all launches
    by_tokens: bool = False
    has_fixed_speeds: bool = False  # whether the shares ignore equal_share_seconds
    equal_share_seconds: dict[int, float] | None = None  # by worker; None unless speeds are measured
    single_pass_workers: Sequence[int] = ()  # whose memory holds no second pass
    pass_sizes: Sequence[float] = ()  # this worker's passes, as parts of the global batch's cost
    # If samples differ in length: the padded tokens of this worker's passes in each recent step.
    pass_tokens: deque[Sequence[int]] = field(default_factory=lambda: deque(maxlen=_RECENT_STEPS))
    pass_overhead: float = 0.0  # in tokens

    def list_relative_costs(self) -> list[float]:
        """Return this worker's cost of each recent step as a multiple of their mean, the latest first."""
        costs = [sum(tokens) + self.pass_overhead * len(tokens) for tokens in reversed(self.pass_tokens)]
        return [cost / fmean(costs) for cost in costs]


@dataclass
class RunState:
    """The facts of a run, as ``handler.state``. It keeps no model alive, and the report only reads it.

    Attributes:
        nodes: the ranks of each node, if DDP makes each one a worker; else empty.
        has_other_launches: whether other hosts may join, each as a launch of its own.
        link: the bandwidth between hosts in the slower direction; None on one host.
        round_trip: the seconds of the longest round trip from the first machine; 0 if it is unknown.
        has_low_latency: whether ``auto`` found the hosts as near as on a local network.
        chosen_formats: the gradient format that was chosen for each model; empty strings until then.
        planned_steps: the run's length, or 0 if it is unknown.
        differences: phrases for how the machines differ, by "script", "data" and "arguments".
        has_other_data: whether all workers know that the machines' data differ, which rules out balancing.
        saves_after_failure: whether a Trainer is ready to write a checkpoint if another machine fails.
    """

    machines: Machines = Machines()
    nodes: tuple[tuple[int, ...], ...] = ()
    has_other_launches: bool = False
    link: LinkBandwidth | None = None
    round_trip: float = field(default_factory=lambda: read_launch_info().round_trip)
    has_low_latency: bool = False
    chosen_formats: list[str] = field(default_factory=list)
    shares: Shares = field(default_factory=Shares)
    has_trainer: bool = False
    optimizer_types: list[type] = field(default_factory=list)
    optimizer_refs: list[ref[Any]] = field(default_factory=list)  # since a schedule may change their betas
    planned_steps: int = 0
    differences: dict[str, list[str]] = field(default_factory=dict)
    has_other_data: bool = False
    saves_after_failure: bool = False
    stock: StockJob = StockJob()
    looks_ahead: bool = True  # by default, in other formats than split

    @property
    def spans_machines(self) -> bool:
        """Whether the run has several machines, or room for them."""
        return self.machines.num_hosts > 1 or self.has_other_launches

    @property
    def upload(self) -> float:
        """The bits per second from this machine; the slower direction's unless the launcher measured both."""
        return read_launch_info().upload or self.get_link_rate()

    @property
    def download(self) -> float:
        """The bits per second to this machine; the slower direction's unless the launcher measured both."""
        return read_launch_info().download or self.get_link_rate()

    def get_link_rate(self) -> float:
        """Return the bits per second between hosts, or 0 if they were not measured."""
        return self.link.bits_per_second if self.link else 0.0

    def find_unproven_betas(self) -> tuple[float, ...] | None:
        """Return a group's betas if they rule out the formats below 4 bits; empty if it has none."""
        optimizers = filter(None, (held() for held in self.optimizer_refs))
        for group in (group for optimizer in optimizers for group in optimizer.param_groups):
            betas = tuple(map(float, group.get("betas", ())))
            # OneCycleLR and CyclicLR move beta1 between these two.
            limits = [(group[key], *betas[1:]) for key in ("base_momentum", "max_momentum") if key in group]
            for candidate in (betas, *limits):
                if not are_betas_tested_below_4_bits(candidate):
                    return betas and candidate
        return None

    def get_run_conditions(self, link_users: float = 1.0, can_use_idle_link: bool = False) -> RunConditions:
        """Return what the choice of a format needs, if so many senders share the link."""
        from hf_decentral.sync.allreduce.choice import RunConditions, are_known_optimizers
        from hf_decentral.sync.allreduce.look_ahead import is_adam

        betas = self.find_unproven_betas()
        names = " and ".join(kind.__name__ for kind in self.optimizer_types)
        return RunConditions(
            self.get_link_rate() / link_users,
            self.shares.is_balanced,
            betas is None and are_known_optimizers(self.optimizer_types),
            can_use_idle_link,
            tuple(self.shares.list_relative_costs()),
            self.planned_steps,
            betas is None and bool(names) and all(map(is_adam, self.optimizer_types)),
            optimizer=f"{names} with betas ({', '.join(f'{beta:g}' for beta in betas)})" if betas else names,
        )

    def warn_of_equal_shares(self, reason: str) -> None:
        """Record why the workers keep equal shares despite ``balance``, and say it once."""
        if not self.shares.equal_reason and self.machines.is_reporter:
            logger.warning("balance: all workers keep equal shares, because %s.", reason)
        self.shares.equal_reason = self.shares.equal_reason or reason
