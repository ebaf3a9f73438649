"""Tell a run before its first step that it needs many more steps than All-Reduce, and what avoids that."""

from __future__ import annotations

from dataclasses import replace

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import list_gossip_choices
from hf_decentral.job.config.strategy import replace_auto_topology
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import USUAL_TOPOLOGY
from hf_decentral.plugin.membership import Membership
from hf_decentral.plugin.running_job import read_job
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.utils.log import PREFIX, join_lines

MAX_SILENT_RATIO = 1.15
# The advice uses variables, since a loop has no flags, and a Trainer script may not accept ours.
_GRADIENT_COMPRESSION = "DECENTRAL_TOPOLOGY=allreduce DECENTRAL_AVERAGING=auto"


def describe_format_steps(ratio: float, averaging: str) -> str:
    """Return the warning for All-Reduce in a gradient format; nothing if its step ratio is small."""
    if ratio <= MAX_SILENT_RATIO:
        return ""
    return join_lines(
        f"{PREFIX} expect about {ratio:g} times plain All-Reduce's steps for the same loss in {averaging}.",
        "To avoid that, use --averaging auto, which weighs a format's steps against its traffic.",
    )


def describe_gossip_steps(handler: SyncHandler, settings: Settings, steps: int, is_fine_tuning: bool) -> str:
    """Return the warning for a run that gossips; nothing if its step ratio is small.

    Args:
        steps: the run's length, or 0 if it is unknown.
    """
    state = handler.state
    hosts = range(len(state.nodes)) if state.nodes else state.machines.hosts
    job = replace(read_job(state, handler.optimizers, hosts), steps=steps, is_fine_tuning=is_fine_tuning)
    membership = Membership.from_settings(settings)
    if membership.can_change:  # fault-tolerant gossip makes each machine one worker
        job = _make_machines_workers(job, membership.launches)
    if job.workers == 1:
        return ""

    # No later choice of `auto` needs fewer steps than the usual topology.
    topology = replace_auto_topology(settings.topology, USUAL_TOPOLOGY)
    amount = "at least" if settings.has_auto_topology else "about"
    averaging = settings.averaging
    if handler.handles and not settings.has_auto_topology:  # the script may have passed objects, not names
        topology = handler.handles[0].topology.name
        averaging = handler.handles[0].plan.averaging
    ratio = job.estimate_step_ratio(topology, averaging)
    if ratio <= MAX_SILENT_RATIO:
        return ""

    length = "" if steps or is_fine_tuning else ", unless the run is long"
    # A run with streamed gossip has a slow link, on which other gossip methods would be too slow.
    condition = " on a fast link" if is_stream(averaging) else ""
    without = ", and no --algorithm" if settings.algorithm else ""
    return join_lines(
        f"{PREFIX} expect {amount} {ratio:g} times All-Reduce's steps for the same loss{length}.",
        f"To avoid that{condition}, use gradient compression with your usual optimizer.",
        f"It takes {_GRADIENT_COMPRESSION}{without}.",
        "" if is_stream(averaging) else _suggest_other_gossip(job, settings, ratio),
    )


def _suggest_other_gossip(job: Job, settings: Settings, present_ratio: float) -> str:
    """Return the settings of the gossip with the fewest steps, if that needs fewer than the run's."""
    flags = [] if job.has_accumadam else ["--optim accumadam"]
    flags.append(f"--topology {USUAL_TOPOLOGY}")
    if job.gpus_per_worker == 1 and 1 < job.machines < job.workers:
        flags.append("--gossip_between nodes")
        job = _make_machines_workers(job, job.machines)
    ratio = replace(job, has_accumadam=True).estimate_step_ratio(USUAL_TOPOLOGY, PLAIN)
    if ratio >= present_ratio:
        return ""
    advice = " ".join(flags)
    obstacles = [name for name in list_gossip_choices(settings) if name not in ("topology", "lighthouse")]
    if obstacles:
        advice += f", and without --{' and --'.join(obstacles)},"
    return f"Gossip with {advice} needs about {ratio:g} times the steps."


def _make_machines_workers(job: Job, machines: int) -> Job:
    """Return the job on so many machines, each of which is one worker with all its GPUs."""
    return replace(
        job,
        workers=machines,
        cluster=replace(job.cluster, hosts=tuple(range(machines))),
        gpus_per_worker=job.gpus_per_worker * job.workers // job.machines,
    )
