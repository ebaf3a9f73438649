"""Tell the user which hosts train, and whom they wait for."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from torch import Tensor

from hf_decentral.features.elastic.config import ElasticConfig
from hf_decentral.features.elastic.names import describe_host, describe_hosts, describe_lighthouse
from hf_decentral.features.elastic.quorum import HostStatus, NextGroupPlan, has_majority
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.initial_weights import list_base_weights
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import clear_progress_bars

logger = logging.getLogger(__name__)


def announce(line: str, level: int = logging.WARNING, event: str = "") -> None:
    """Log news of the whole run, unless this machine's output is shown beside the first one's."""
    if not read_launch_info().attached:
        with clear_progress_bars():
            logger.log(level, line, extra={"event": event} if event else None)


def report_new_group(
    plan: NextGroupPlan, before: Sequence[int], step: int, cause: str, seconds: float, handler: SyncHandler
) -> None:
    """Announce a new group, and count its changes against the slots ``before`` for the final report."""
    slots = {host.slot for host in plan.members}
    missing = set(range(plan.donor.slots)) - slots
    if not plan.committed:
        without = f", without {describe_hosts(missing)}" if missing else ""
        line = f"Training starts at step {step} on {describe_hosts(slots)}{without}."
        announce(line, logging.WARNING if missing or step else logging.INFO, "group")
        return
    news = [f"lost {describe_hosts(left)}"] if (left := set(before) - slots) else []
    if plan.joiners:
        joined = describe_hosts(host.slot for host in plan.joiners)
        news.append(f"{joined} joined with the state of {describe_host(plan.donor.slot)}")
    if (faults := handler.tally.faults) is not None:
        faults.lost_hosts += len(left)
        faults.joined_hosts += len(plan.joiners)
        faults.reconnections += not news
        faults.paused_seconds += seconds
    change = "; ".join(news) or f"reconnected ({cause or 'at the request of another host'})"
    line = f"Step {step}: {change}. Training with {describe_hosts(slots)} after a pause of {seconds:.1f} s."
    if missing and before:  # a host that joins has not set up its balancing yet
        unread = f" The data of {describe_hosts(missing)} goes unread, so the batch shrinks."
        line += " The batch stays whole." if handler.state.shares.is_balanced else unread
    announce(line, event="group")


def track_transfer(plan: NextGroupPlan, slot: int, total_bytes: int) -> TransferProgress:
    """Return the progress display of a state transfer, as the donor or the joiner ``slot`` shows it."""
    joiners = [host.slot for host in plan.joiners]
    is_shown = not read_launch_info().attached
    if slot in joiners:
        action = f"receiving the training state from {describe_host(plan.donor.slot)}"
        return TransferProgress(action, total_bytes, is_shown)
    action = f"sending the training state to {describe_hosts(joiners)}"
    return TransferProgress(action, total_bytes, is_shown or 0 not in joiners)


def warn_of_other_base_weights(
    plan: NextGroupPlan, weights: Mapping[str, Tensor], rank: int, differing: Sequence[str]
) -> None:
    """Warn if frozen weights are among those in which the joiner ``rank`` differs from the donor."""
    base = set(list_base_weights(weights))
    if other := [name for name in differing if name in base]:
        logger.warning(
            "The frozen weights on %s differ from those on %s, and are replaced by them (%d of %d tensors, "
            "such as %r). Load the same revision of the model on all machines.",
            *(describe_host(plan.members[rank].slot), describe_host(plan.donor.slot)),
            *(len(other), len(base), other[0].partition(".")[2]),
        )


def describe_wait(config: ElasticConfig, hosts: Sequence[HostStatus]) -> str:
    """Return whom a host waits for, given the live ``hosts``; none if the lighthouse does not answer."""
    if not hosts:
        return f"{describe_lighthouse(config.lighthouse)}, which does not answer"
    absent = set(range(config.slots)) - {host.slot for host in hosts}
    if not has_majority(hosts):
        return f"{describe_hosts(absent)}; training needs {config.slots // 2 + 1} of {config.slots} hosts"
    if absent and not any(host.committed for host in hosts):
        return f"{describe_hosts(absent)}; the others start after {config.comm_timeout:g} s"
    busy = [host.slot for host in hosts if not host.request and host.slot != config.slot]
    return describe_hosts(busy) if busy else "the other hosts"
