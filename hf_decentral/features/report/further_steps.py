"""Find the step ratio of a run's method, and warn before the first step if it is high."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import replace_auto_topology
from hf_decentral.job.planner import step_ratios
from hf_decentral.optimizers import do_betas_count_windows
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.plugin.membership import Membership
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import get_full_shape, get_trainable_params, get_trainable_shards
from hf_decentral.utils.log import PREFIX

if TYPE_CHECKING:
    from hf_decentral.features.report.format_bits import FormatBits

MAX_SILENT_RATIO = 1.15
_USUAL_TOPOLOGY = "aer"


@dataclass(frozen=True)
class GossipMethod:
    """How a run gossips, with the facts on which its step ratio depends. It keeps no model alive.

    Attributes:
        training: those facts, without the run's length.
        step_tokens_per_parameter: the tokens of a step over all workers, for each trained parameter.
        has_known_ratio: False under AccumAdam's published rule, whose ratio is far higher in short runs.
    """

    topology: str
    averaging: str
    training: step_ratios.Training
    step_tokens_per_parameter: float = 0.0
    has_known_ratio: bool = True

    @property
    def period(self) -> int:
        """The period of streamed gossip; 0 for any other."""
        schedule = methods.build(self.averaging).stream if methods.is_stream(self.averaging) else None
        return 0 if schedule is None else schedule.period

    def estimate_ratio(self, steps: int) -> float:
        """Return the step ratio in a run of ``steps``, which are 0 if they are unknown."""
        if not self.has_known_ratio:
            return 1.0
        training = self._add_length(steps)
        if self.period:
            return step_ratios.estimate_stream_ratio(training, self.period)
        return step_ratios.estimate_gossip_ratio(training, self.topology, self.averaging)

    def is_ratio_assumed(self, steps: int) -> bool:
        """Return whether that ratio was not measured for such a run."""
        return step_ratios.is_ratio_assumed(self._add_length(steps), self.topology, self.averaging)

    def explain_ratio(self, steps: int) -> str:
        """Return why this run may need more steps than a long one; nothing if it does not."""
        if not self.has_known_ratio:
            return "not estimated; with horizon=windows, a short run needs far more steps than All-Reduce"
        if not self.period or self.estimate_ratio(steps) <= self.estimate_ratio(0):
            return ""
        return f"the link carries one bit of each weight in {self.period} steps, so a longer job needs fewer"

    def _add_length(self, steps: int) -> step_ratios.Training:
        tokens = steps * self.step_tokens_per_parameter
        return self.training._replace(steps=steps, tokens_per_parameter=tokens)


def read_gossip_method(handler: SyncHandler, settings: Settings) -> GossipMethod:
    """Return the method of a run that gossips, between its nodes or between its processes."""
    state = handler.state
    processes = len(state.machines.places)
    params = [p for optimizer in handler.optimizers for p in get_trainable_params(optimizer)]
    shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
    processes_per_replica = processes // len(state.machines.hosts)
    elements = max(1, processes_per_replica * sum(shard.numel() for shard in shards))
    shapes = {str(index): tuple(get_full_shape(p)) for index, p in enumerate(params)}

    machines = len(state.nodes) or state.machines.num_hosts
    workers = len(state.nodes) or len(state.machines.hosts)
    membership = Membership.from_settings(settings)
    if membership.can_change:  # fault-tolerant gossip makes each machine one worker, with all its GPUs
        machines = workers = membership.launches
        processes *= membership.launches
    training = step_ratios.Training(
        machines,
        workers,
        is_fine_tuning=state.is_fine_tuning,
        has_accumadam=all(issubclass(kind, AccumAdam) for kind in state.optimizer_types),
        rank=find_adapter_rank(shapes),
    )

    topology = settings.topology
    averaging = settings.averaging
    if handler.handles:  # the script may have passed objects, not names
        topology = handler.handles[0].topology.name
        averaging = handler.handles[0].plan.averaging
    step_tokens = step_ratios.ASSUMED_GPU_TOKENS * processes
    groups = [group for optimizer in handler.optimizers for group in optimizer.param_groups]
    has_known_ratio = not any("horizon" in group and do_betas_count_windows(group) for group in groups)
    return GossipMethod(topology, averaging, training, step_tokens / elements, has_known_ratio)


def describe_format_steps(bits: FormatBits, averaging: str, steps: int) -> str:
    """Return the warning for All-Reduce in a gradient format; nothing if its step ratio is small."""
    ratio = bits.get_step_ratio(averaging, steps)
    if ratio <= MAX_SILENT_RATIO:
        return ""
    warning = (
        f"{PREFIX} expect about {ratio:g} times plain All-Reduce's steps for the same loss in {averaging}"
    )
    return _end_warning(warning, bits.is_ratio_assumed(averaging))


def describe_gossip_steps(handler: SyncHandler, settings: Settings, steps: int) -> str:
    """Return the warning for a run that gossips; nothing if its step ratio is small.

    Args:
        steps: the run's length, or 0 if it is unknown.
    """
    method = read_gossip_method(handler, settings)
    amount = "about"
    if settings.has_auto_topology:  # no later choice of `auto` needs fewer steps than the usual topology
        topology = replace_auto_topology(settings.topology, _USUAL_TOPOLOGY)
        method = replace(method, topology=topology, averaging=settings.averaging)
        amount = "at least"
    ratio = method.estimate_ratio(steps)
    if method.training.optimizers == 1 or ratio <= MAX_SILENT_RATIO:
        return ""

    length = "" if steps or method.training.is_fine_tuning else ", unless the run is long"
    warning = f"{PREFIX} expect {amount} {ratio:g} times All-Reduce's steps for the same loss{length}"
    return _end_warning(warning, method.is_ratio_assumed(steps))


def _end_warning(warning: str, is_assumed: bool) -> str:
    return f"{warning} (an assumed ratio)." if is_assumed else f"{warning}."
