"""Hold the facts of a run on which training depends: its machines, link, gradient formats and shares."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet, ref

import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import PrefixStore, Store

from hf_decentral.sync.allreduce.look_ahead import is_adam
from hf_decentral.sync.allreduce.low_bit_rule import RunConditions, are_known_optimizers
from hf_decentral.sync.codecs.gradients.formats import PLAIN, are_betas_tested_below_4_bits
from hf_decentral.sync.replicas.machines import get_machine_names
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.places import Place
from hf_decentral.utils.launched import read_launch_info

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.low_bit_rule import RunConditions


logger = logging.getLogger(__name__)
OWN_LOOP = "the script's own training loop"
NEGLIGIBLE_SENDING_SECONDS = 0.05
"""A shorter transfer shows the overheads of the hosts more than their link."""
CHANGED_LINK_RATIO = 2.0  # two tests of one link differ by less
SCRIPT_HOOK = "the script's own communication hook"


class Choice(NamedTuple):
    """What ``auto`` has chosen in a run, and the figures behind that. They are 0 if no step was timed.

    Attributes:
        averaging: a gradient format, or gossip's averaging. All-Reduce in ``plain`` is the stock job.
        step_seconds: the timed step of that method.
        stock_seconds: the step of the same job without this package.
        is_stock_timed: whether that was timed. If not, it is the time in which the link carries its bytes,
            and so a lower bound.
        obstacle: what has ruled out other methods, as a phrase such as "sparse gradients".
        is_from_checkpoint: whether a resumed run has kept its earlier choice.
        gossip_doubt: why gossip may not suit the script, as a clause; empty unless it would be worth a try.
        needs_known_loop: whether the choice holds only while ``auto`` knows the script's whole loop.
        topology: ``"allreduce"``, or the topology on which the workers gossip.
        is_final: False while methods are being tried, of which this is one.
        unwatched_steps: the steps before this choice's trial in which the link may have changed already.
    """

    averaging: str
    step_seconds: float = 0.0
    step_ratio: float = 1.0
    stock_seconds: float = 0.0
    is_stock_timed: bool = False
    obstacle: str = ""
    is_from_checkpoint: bool = False
    gossip_doubt: str = ""
    needs_known_loop: bool = False
    topology: str = "allreduce"
    is_final: bool = True
    unwatched_steps: int = 0


@dataclass(frozen=True)
class Machines:
    """Where the processes of this launch run. It is empty until the run starts.

    Attributes:
        places: the machine name and node rank of each process.
        hosts: the host number of each worker. The setting ``hosts`` overrides what ``places`` implies.
        rank: this process's rank.
        is_reporter: whether this process prints for the run.
        token: a random text that keeps this run's keys in the store apart from those of other runs.
    """

    places: Sequence[Place] = ()
    hosts: Sequence[int] = ()
    rank: int = 0
    is_reporter: bool = True
    token: str = ""

    @property
    def num_hosts(self) -> int:
        """The number of hosts of this launch."""
        return len(set(self.hosts))

    @cached_property
    def names_by_first_rank(self) -> dict[int, str]:
        """Each machine's name by its first rank; empty on one machine."""
        names = get_machine_names(self.places)
        return {names.index(name): name for name in names} if len(set(names)) > 1 else {}

    def open_store(self) -> Store:
        """Return this run's part of the launcher's store."""
        return PrefixStore(f"hf_decentral/{self.token}", dist.distributed_c10d._get_default_store())


@dataclass(frozen=True)
class StockJob:
    """How the run's library trains without this package, as a baseline for the report.

    Attributes:
        library: the name of the library, such as DDP or FSDP.
        relative_traffic: the bytes of its best way between machines, relative to an All-Reduce in 16 bits.
    """

    library: str = "DDP"
    relative_traffic: float = 1.0


@dataclass
class Shares:
    """How the workers share a step's batch. The balancer updates it in each step.

    Attributes:
        is_balanced: whether faster workers get larger shares.
        equal_reason: why the shares are equal, although the settings ask for balancing.
        worker_hosts: the host number of each worker, including those of other launches.
        by_tokens: whether the shares are counted in tokens, and not in samples.
        has_fixed_speeds: whether the shares ignore ``equal_share_seconds``.
        equal_share_seconds: each worker's time for an equal share; None unless speeds are measured.
        single_pass_workers: the workers whose memory is too small for a second pass in a step.
    """

    is_balanced: bool = False
    equal_reason: str = ""
    worker_hosts: Sequence[int] = ()
    by_tokens: bool = False
    has_fixed_speeds: bool = False
    equal_share_seconds: dict[int, float] | None = None
    single_pass_workers: Sequence[int] = ()


@dataclass
class RunState:
    """The facts of a run, as ``handler.state``. It keeps no model alive, and the report only reads it.

    Attributes:
        devices: the kinds of device that train, for messages, such as "NVIDIA H200".
        nodes: the ranks of each node, if DDP makes each one a worker; else empty.
        has_other_launches: whether other hosts may join, each as a launch of its own.
        link: the bandwidth between hosts in the slower direction; None on one host.
        round_trip: the seconds of the longest round trip from the first machine; 0 if it is unknown.
        model_bytes: the size of the first model's trained weights, on the process that has most.
        has_low_latency: whether ``auto`` found the hosts as near as on a local network.
        chosen_formats: the gradient format that was chosen for each model; empty strings until then.
        choice: what ``auto`` has chosen last; None until then.
        choice_sending_seconds: ``sending_seconds`` of the run that has made that choice, if it was another.
        began_under_auto: whether the run began under ``method=auto``.
        script_hook: a phrase for the compression hook of torch with which ``auto`` competes; or nothing.
        gossip_obstacle: what this process has seen that gossip would refuse, as a noun phrase; or nothing.
        unknown_code: the script's code that runs during training and may rely on equal workers, as a noun
            phrase. It is empty only inside the ``train()`` of a Trainer that has none.
        has_disk_for_residuals: False if checkpoints with quantization residuals would not fit a disk.
        is_fine_tuning: whether the run's first model has pretrained weights.
        optimizer_refs: weak references to the optimizers, since a schedule may change their betas later.
        trained_models: those of the prepared models that an optimizer trains.
        can_look_ahead: False if the settings or the script's passes keep the steps from looking ahead.
        began_without_gradients: whether the latest step began with a pass that computes no gradients.
        planned_steps: the run's length, or 0 if it is unknown.
        differences: phrases for how the machines differ, by "script", "data" and "arguments".
        machines_have_different_data: whether all workers know of such a difference, which stops balancing.
        saves_after_failure: whether a Trainer is ready to write a checkpoint if another machine fails.
    """

    machines: Machines = Machines()
    devices: str = ""
    nodes: tuple[tuple[int, ...], ...] = ()
    has_other_launches: bool = False
    link: LinkBandwidth | None = None
    round_trip: float = field(default_factory=lambda: read_launch_info().round_trip)
    model_bytes: int = 0
    has_low_latency: bool = False
    chosen_formats: list[str] = field(default_factory=list)
    choice: Choice | None = None
    choice_sending_seconds: float = 0.0
    began_under_auto: bool = False
    script_hook: str = ""
    gossip_obstacle: str = ""
    unknown_code: str = OWN_LOOP
    has_disk_for_residuals: bool = True
    is_fine_tuning: bool = False
    shares: Shares = field(default_factory=Shares)
    has_trainer: bool = False
    optimizer_types: list[type] = field(default_factory=list)
    optimizer_refs: list[ref[Any]] = field(default_factory=list)
    trained_models: WeakSet[nn.Module] = field(default_factory=WeakSet)
    can_look_ahead: bool = True
    began_without_gradients: bool = False
    planned_steps: int = 0
    differences: dict[str, list[str]] = field(default_factory=dict)
    machines_have_different_data: bool = False
    saves_after_failure: bool = False
    stock: StockJob = StockJob()

    @property
    def spans_machines(self) -> bool:
        """Whether the run has several machines, or room for them."""
        return self.machines.num_hosts > 1 or self.has_other_launches

    @property
    def sending_seconds(self) -> float:
        """The time in which the link carries the first model's gradients once; 0 if it is unknown."""
        bandwidth = self.get_link_bandwidth()
        return 8 * self.model_bytes / bandwidth if bandwidth else 0.0

    @property
    def upload(self) -> float:
        """The bits per second from this machine; the slower direction's unless the launcher measured both."""
        return read_launch_info().upload or self.get_link_bandwidth()

    @property
    def download(self) -> float:
        """The bits per second to this machine; the slower direction's unless the launcher measured both."""
        return read_launch_info().download or self.get_link_bandwidth()

    def get_link_bandwidth(self) -> float:
        """Return the bits per second between hosts, or 0 if they were not measured."""
        return self.link.bits_per_second if self.link else 0.0

    def find_betas_untested_below_4_bits(self) -> tuple[float, ...] | None:
        """Return a group's betas if they rule out the formats below 4 bits; empty if it has none."""
        for optimizer_ref in self.optimizer_refs:
            optimizer = optimizer_ref()
            if not optimizer:
                continue
            for group in optimizer.param_groups:
                betas = tuple(map(float, group.get("betas", ())))
                # OneCycleLR and CyclicLR move beta1 between the values of these two keys.
                limit_keys = [key for key in ("base_momentum", "max_momentum") if key in group]
                limits = [(group[key], *betas[1:]) for key in limit_keys]
                for candidate in (betas, *limits):
                    if not are_betas_tested_below_4_bits(candidate):
                        return candidate if betas else ()
        return None

    def get_run_conditions(self, link_users: float = 1.0, can_use_idle_link: bool = False) -> RunConditions:
        """Return the facts from which a gradient format is chosen, if ``link_users`` share the link."""
        from hf_decentral.sync.allreduce.low_bit_rule import RunConditions

        betas = self.find_betas_untested_below_4_bits()
        names = " and ".join(optimizer_type.__name__ for optimizer_type in self.optimizer_types)
        description = names
        if betas:
            description += f" with betas ({', '.join(f'{beta:g}' for beta in betas)})"
        return RunConditions(
            self.link and self.link._replace(bits_per_second=self.link.bits_per_second / link_users),
            betas is None and are_known_optimizers(self.optimizer_types),
            can_use_idle_link,
            self.planned_steps,
            betas is None and bool(names) and all(map(is_adam, self.optimizer_types)),
            description,
            list(self.trained_models),
            len(self.optimizer_types),
            self.can_look_ahead,
            is_fine_tuning=self.is_fine_tuning,
            began_without_gradients=self.began_without_gradients,
            announces=not self.began_under_auto,
            has_disk_for_residuals=self.has_disk_for_residuals,
            is_choice_final=self.choice is None or self.choice.is_final,
        )

    def record_choice(self, choice: Choice, link: LinkBandwidth) -> None:
        """Record what ``auto`` has chosen, and on which link."""
        self.choice = choice
        self.choice_sending_seconds = 0.0
        if self.link is not None:
            self.link = link

    def record_stock_job(self, obstacle: str) -> None:
        """Record that ``method=auto`` runs the stock job because of ``obstacle``, a noun phrase."""
        self.choice = Choice(PLAIN, obstacle=obstacle)

    def warn_of_equal_shares(self, reason: str) -> None:
        """Record why the workers keep equal shares despite ``balance``, and say it once."""
        if not self.shares.equal_reason and self.machines.is_reporter:
            logger.warning("balance: all workers keep equal shares, because %s.", reason)
        if not self.shares.equal_reason:
            self.shares.equal_reason = reason
