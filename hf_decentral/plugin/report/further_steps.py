"""Tell a run before its first step that it needs many more steps than All-Reduce."""

from __future__ import annotations

from dataclasses import replace

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import replace_auto_topology
from hf_decentral.job.planner.planning import USUAL_TOPOLOGY
from hf_decentral.plugin.membership import Membership
from hf_decentral.plugin.report.format_bits import FormatBits
from hf_decentral.plugin.running_job import read_gossiping_job
from hf_decentral.sync.chooser.step_ratios import is_ratio_assumed
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.utils.log import PREFIX

MAX_SILENT_RATIO = 1.15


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
    job = replace(read_gossiping_job(handler.state, handler.optimizers), steps=steps)
    membership = Membership.from_settings(settings)
    if membership.can_change:  # fault-tolerant gossip makes each machine one worker, with all its GPUs
        job = replace(
            job,
            workers=membership.launches,
            cluster=replace(job.cluster, hosts=tuple(range(membership.launches))),
            gpus_per_worker=job.gpus_per_worker * job.workers // job.machines,
        )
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

    length = "" if steps or job.is_fine_tuning else ", unless the run is long"
    warning = f"{PREFIX} expect {amount} {ratio:g} times All-Reduce's steps for the same loss{length}"
    return _end_warning(warning, is_ratio_assumed(job.training, topology, averaging))


def _end_warning(warning: str, is_assumed: bool) -> str:
    return f"{warning} (an assumed ratio)." if is_assumed else f"{warning}."
