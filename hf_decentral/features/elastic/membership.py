"""Keep this host in a working group, and make each collective take effect on all survivors or on none.

The commit protocol of one collective, on every host::

    attempt     exchange with the group (gloo); the inputs stay unchanged
    prepare     hold the result, and publish its id through the lighthouse
    barrier     wait until all members hold it (gloo)
    commit      apply the result

If a step fails, all survivors form a new group from the lighthouse's quorum. If any of them has committed,
all had prepared, so they apply what they hold. Otherwise they repeat the attempt.
"""

from __future__ import annotations

import logging
import secrets
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty
from typing import Any

import torch

from hf_decentral.errors import DecentralizedError, LaunchError, LeftBehind, PeerLost
from hf_decentral.features.elastic import notices, transfer
from hf_decentral.features.elastic.config import (
    ElasticConfig,
    has_run_finished,
    is_majority,
    report_run_started,
)
from hf_decentral.features.elastic.group import (
    GroupBrokenError,
    HostGroup,
    Job,
    MessageTag,
    iter_scatter_gather_for_mean,
)
from hf_decentral.features.elastic.monitor import QuorumMonitor
from hf_decentral.features.elastic.names import describe_host, describe_hosts
from hf_decentral.features.elastic.quorum import (
    Commit,
    HostStatus,
    NextGroupPlan,
    has_majority,
    list_hosts_ready_to_join,
)
from hf_decentral.features.elastic.state import TrainingState
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.transport.link_test import LinkBandwidth, measure_link_bandwidth
from hf_decentral.utils.network import split_host_port

logger = logging.getLogger(__name__)
_POLL_SECONDS = 0.05
_SIGNAL_SECONDS = 2.0
_REPORT_SECONDS = 15.0
_SILENT_SECONDS = 10.0  # that a signalled host waits for an exchange; torchrun kills it after 30
_ATTEMPTS = 6  # a host gives up after this many failed attempts with the same members
# A host that has just joined, or is ending, gives up sooner, so that the others outlast it.
_NEWCOMER_ATTEMPTS = 3
_ENDING_ATTEMPTS = 2


class HostFinishedBeforeMajority(Exception):
    """Raised when this host has taken its last step but a majority of hosts still trains. Handled
    internally.
    """


class RunFinished(Exception):
    """Raised when the run has finished while this host waited to join it. Handled internally."""


class HostMembership:
    """Keeps this host in a working group of hosts, and forms a new group when hosts fail or join.

    Args:
        run: the settings that must be equal on all hosts, by their name in error messages.
        handler: its state receives the link and the group's format, and its tally the hosts' failures.
        model_bytes: the size of the trained parameters in bytes.
        compare_data: returns whether the joiners of a group have other data than the donor.

    Attributes:
        group: the current process group of live hosts.
        slots: the host indices of the group's members.
        formed_at: the highest training step of any member when the group was formed.
        patience: seconds to wait for a new group.
        ending: whether this host has taken its last step.
        on_lost_majority: called before a wait that may end the run.
    """

    def __init__(
        self,
        config: ElasticConfig,
        run: dict[str, str],
        state: TrainingState,
        handler: SyncHandler,
        model_bytes: int,
        compare_data: Callable[[NextGroupPlan], bool],
    ) -> None:
        self.config = config
        self._state = state
        self._compare_data = compare_data
        self._handler = handler
        self._model_bytes = model_bytes
        name = f"{time.time_ns()}-{secrets.token_hex(4)}"
        self.status = HostStatus(name, config.slot, config.slots, run)
        self._monitor = QuorumMonitor(config, self.status)
        self.group = HostGroup(0, 1, config.comm_timeout)
        self.slots: list[int] = []
        self.formed_at = 0
        self.patience = config.join_timeout
        self.ending = False
        self.on_lost_majority: Callable[[], None] = lambda: None
        self.waited_seconds = 0.0
        self._sent_before = self._attempts = 0
        self._names: list[str] = []
        self._adopted: list[Commit] = []
        self._waiting_since = time.monotonic()

    @property
    def sent_bytes(self) -> int:
        """Bytes sent to other hosts, in all groups, without the state transfers, which are counted apart."""
        return self._sent_before + self.group.count_sent_bytes(MessageTag.STATE)

    def join(self, step: int, saved_step: int) -> tuple[int, bool]:
        """Join the run with this host's state at ``step``; return the step to continue from, and whether the
        run is new.

        ``saved_step`` is the step of the results on this host's disk, which the run must not overwrite.
        """
        self.status.step = step
        self.status.saved = saved_step
        self._waiting_since = time.monotonic()
        self.status.mixed = self._state.mixed
        self._attempts = 0
        self.status.loaded = 0 if self._names else step
        try:
            self.form_new_group(between_steps=True)
        except BaseException:
            self.leave_and_mark_state_outdated()  # the caller may live on; the others must not wait for it
            self.status.group = self.status.request = ""
            raise
        report_run_started()
        return self.status.step, self.status.committed[1] == 0

    def begin_step(self, step: int) -> None:
        """Form a new group if hosts wait to join or a member has left. Otherwise communicates nothing."""
        if step != self.status.step:
            self.status.step = step
            self._attempts = 0
        self._monitor.active_at = self._waiting_since = time.monotonic()
        self.status.compute_seconds = float(self._handler.tally.get_totals().compute_seconds)
        self._handler.tally.other_hosts_seconds = {
            h.slot: h.compute_seconds for h in self._monitor.last_seen if h.compute_seconds
        }
        self._monitor.joins.record_hosts_lost_after_join(step, self.slots)
        newcomers = list_hosts_ready_to_join(self._monitor.hosts)
        if newcomers or self._has_member_left() or not is_majority(self.slots, self.config.slots):
            self.form_new_group(between_steps=True)

    def admit_first_host_at_end(self, total: int) -> None:
        """Let slot 0 join after the last of ``total`` steps, so that it writes the final model."""
        self.status.step = total
        self._waiting_since = time.monotonic()
        is_back = any(host.slot == 0 for host in list_hosts_ready_to_join(self._monitor.hosts))
        if 0 not in self.slots and (is_back or not is_majority(self.slots, self.config.slots)):
            self.form_new_group(between_steps=True)

    @contextmanager
    def extend_stall_deadline(self) -> Iterator[None]:
        """Let the other hosts wait up to ``join_timeout`` for this one during a ``with`` block of long local
        work.
        """
        self._monitor.active_at = time.monotonic() + self.config.join_timeout - self.config.comm_timeout
        try:
            yield
        finally:
            self.reset_stall_deadline()

    def reset_stall_deadline(self) -> None:
        """Signal that this host is making progress, so that the others wait another ``comm_timeout`` before
        dropping it as stalled.
        """
        self._monitor.active_at = time.monotonic()

    def wait_for_jobs(self, jobs: Iterable[Job]) -> list[Any]:
        """Wait for the group's background jobs and return their results; raise GroupBrokenError as soon as a
        host leaves.
        """
        self._waiting_since = time.monotonic()
        try:
            return [self._wait_for_job(job) for job in jobs]
        finally:
            self.waited_seconds += time.monotonic() - self._waiting_since

    def _wait_for_job(self, job: Job) -> Any:
        while True:
            self._monitor.active_at = time.monotonic()
            with suppress(TimeoutError):
                return job(_POLL_SECONDS)
            if not self.ending and time.monotonic() - self._waiting_since > _SILENT_SECONDS:
                _raise_if_sigterm_received()
            if self.ending and is_majority(self.find_hosts_at_later_step(), self.config.slots):
                raise HostFinishedBeforeMajority
            if self._has_member_left():
                raise GroupBrokenError("another host has left the group")
            live = {host.name for host in self._monitor.hosts}
            for peer in self.group.peers:
                if live and self._names[peer] not in live:
                    self.group.check_connection(peer)

    def average_(self, *chunks: torch.Tensor) -> None:
        """Replace flat tensors by their means over the group; raise GroupBrokenError if a host leaves."""
        pipeline = self.group.open_pipeline(MessageTag.MEAN, self.wait_for_jobs)
        for chunk in chunks:
            pipeline.submit(iter_scatter_gather_for_mean(chunk, self.group.size), chunk, chunk.nbytes)
        pipeline.wait(recurs=False)

    def _has_member_left(self) -> bool:
        return any(h.name in self._names and h.group != self.status.group for h in self._monitor.hosts)

    def find_hosts_at_later_step(self) -> set[int]:
        """Return the slots (host indices) of the group's hosts that are at a later step than this one."""
        members = (host for host in self._monitor.last_seen if host.name in self._names)
        return {host.slot for host in members if host.step > self.status.step}

    def leave_and_mark_state_outdated(self) -> None:
        """Leave the group and mark this host's training state as outdated, so that the next :meth:`join`
        receives another host's.
        """
        self.status.committed = []
        self.status.prepared = []
        self.slots = []
        self.group.close()

    def wait_for_all_to_finish(self) -> None:
        """Wait until all live hosts have taken their last step."""
        self.run_collective_with_retry(
            lambda: self.wait_for_jobs(
                [self.group.run_in_background(partial(self.group.barrier, MessageTag.END))]
            )
        )

    def run_collective_with_retry[T](self, collective_fn: Callable[[], T]) -> T:
        """Run the collective ``collective_fn`` and return its result, retrying on a new group whenever a host
        fails.

        ``collective_fn`` must leave its inputs unchanged.
        """
        while True:
            commit = self._make_next_collective_id(self.status.step, self.status.committed)
            try:
                result = collective_fn()
                self._confirm_collective_on_all_hosts(commit)
                return result
            except GroupBrokenError as error:
                cause = str(error)
            self.form_new_group(cause)
            if commit in self._adopted:
                return result

    def _make_next_collective_id(self, step: int, last_commit: Commit) -> Commit:
        return [step, last_commit[1] + 1 if last_commit else 0, self.status.group]

    def _confirm_collective_on_all_hosts(self, commit: Commit) -> None:
        """Record a collective as complete on all hosts (committed), after a barrier confirms that all hold
        its result.

        If the barrier fails on only some hosts, they already have the result and can still apply it.
        """
        self.status.prepared = commit
        self.wait_for_jobs([self.group.run_in_background(partial(self.group.barrier, MessageTag.BARRIER))])
        self.status.committed = commit

    def form_new_group(self, cause: str = "", between_steps: bool = False) -> None:
        """Close the current group and form a new one from the live hosts, sending the training state to
        joining ones.

        Raises:
            LeftBehind: the others have continued without this host.
            PeerLost: no majority in time, or live hosts that cannot exchange.
            MismatchError, LaunchError, CheckpointError: this host is refused.
        """
        began = time.monotonic()
        paused_at = self._waiting_since
        self._adopted = []
        while True:
            self.group.close()
            if cause:
                self._leave_if_join_caused_failures(cause)
            self.status.chosen_format = "".join(self._handler.state.chosen_formats)
            self._monitor.request_new_group(between_steps, self._waiting_since)
            asked = time.monotonic()
            plan = self._wait_for_group_plan(began)
            self.waited_seconds += time.monotonic() - asked if self.status.committed else 0.0
            names = [host.name for host in plan.members]
            # Attempts with joiners are counted against those, and so cannot end the run.
            self._attempts = self._attempts + 1 if names == self._names and not plan.joiners else 0
            self._names = names
            outlasts = is_majority([self.config.slot], self.config.slots)  # and then trains on alone
            if self._attempts >= (_ENDING_ATTEMPTS if self.ending else _ATTEMPTS + outlasts):
                self.on_lost_majority()
                hosts = ", ".join(f"{describe_host(host.slot)} at {host.store}" for host in plan.members)
                raise PeerLost(
                    f"step {self.status.step} failed {self._attempts} times among live hosts ({hosts}): "
                    f"{cause}",
                    "hosts reach each other at these addresses, make the same calls, and meet the deadline",
                    "check firewalls and GLOO_SOCKET_IFNAME, or raise comm_timeout",
                    tuple(host.slot for host in plan.members if host.slot != self.config.slot),
                    self.status.step,
                )
            try:
                self._connect_planned_group(plan)
                break
            except GroupBrokenError as error:
                cause = str(error)
            if plan.joiners:
                self._record_failed_join(plan, cause)
                began = time.monotonic()
        before = self.slots
        self.slots = [host.slot for host in plan.members]
        seconds = time.monotonic() - paused_at
        notices.report_new_group(plan, before, self.status.step, cause, seconds, self._handler)

    def _leave_if_join_caused_failures(self, cause: str) -> None:
        """Leave the run with a LaunchError if this host has just joined and exchanges have kept failing
        since.

        The new host is the likely cause, so it gives up before the other hosts do.
        """
        if self._attempts + 1 >= _NEWCOMER_ATTEMPTS and self._monitor.joins.has_just_joined(self.config.slot):
            self.leave_and_mark_state_outdated()
            self.status.group = ""
            raise LaunchError(
                f"step {self.status.step} failed {self._attempts + 1} times since "
                f"{describe_host(self.config.slot)} joined at {self.status.store}: {cause}",
                "a host that joins exchanges with all others within comm_timeout; they train on without it",
                "check this host's firewall, MTU and speed, or raise --comm_timeout on all hosts",
            )

    def _record_failed_join(self, plan: NextGroupPlan, cause: str) -> None:
        slots = [host.slot for host in plan.joiners]
        notices.announce(f"Step {plan.step}: {describe_hosts(slots)} could not join ({cause}).")
        if self.config.slot not in slots:
            self._monitor.joins.record_failed_join(slots)

    def _wait_for_group_plan(self, start_time: float) -> NextGroupPlan:
        report_at = _REPORT_SECONDS
        has_saved = False
        while True:
            with suppress(Empty):
                answer = self._monitor.answers.get(timeout=_SIGNAL_SECONDS)
                break
            _raise_if_sigterm_received()
            hosts = self._monitor.list_live_hosts()
            if has_run_finished() and not has_majority(hosts) and not self.ending:
                if self.config.slot == 0:
                    raise PeerLost(
                        f"the run has finished without {describe_host(0)}",
                        "a machine gets the final model if it is back by the last step",
                        "copy the model from the output folder of the next machine",
                        (0,),
                        self.status.step,
                    )
                raise RunFinished
            waited = time.monotonic() - start_time
            if not has_saved and (not has_majority(hosts) or waited > self.patience):
                has_saved = True
                self.on_lost_majority()
            if waited > self.patience:
                raise PeerLost(
                    f"{describe_host(self.config.slot)} has waited {self.patience:g} s for "
                    f"{notices.describe_wait(self.config, hosts)}",
                    "expected more than half of the hosts, or the half that has trained with the first one",
                    "start them, unless the run has ended; join_timeout sets how long to wait",
                    tuple(sorted(set(range(self.config.slots)) - {host.slot for host in hosts})),
                    self.status.step,
                )
            if waited > report_at:
                notices.announce(f"Waiting for {notices.describe_wait(self.config, hosts)}.")
                report_at *= 2
        self._monitor.active_at = time.monotonic()
        if isinstance(answer, DecentralizedError):
            raise answer
        if answer is None:
            self.leave_and_mark_state_outdated()
            raise LeftBehind(
                f"the run continued without {describe_host(self.config.slot)} from step {self.status.step}",
                f"a host answers within comm_timeout ({self.config.comm_timeout:g} s)",
                "start this host again, or catch LeftBehind and call plugin.steps() again: it then rejoins",
                (self.config.slot,),
                self.status.step,
            )
        return answer

    def _connect_planned_group(self, plan: NextGroupPlan) -> None:
        status = self.status
        rank = self._names.index(self.status.name)
        if plan.committed and status.prepared == plan.committed:
            status.committed = plan.committed
            self._adopted.append(plan.committed)
        self._sent_before = self.sent_bytes
        group = self.group = HostGroup(rank, len(self._names), self.config.comm_timeout)
        address = split_host_port(status.store)[0]
        self.wait_for_jobs([group.start_connecting(plan.donor.store, plan.group_id, address)])
        self._measure_or_reuse_link_speed(plan)
        # Also for survivors, since a failure may have let only some of them finish choosing.
        self._handler.state.chosen_formats = [plan.donor.chosen_format]
        if plan.joiners:
            self._transfer_state(plan, plan.members[rank])
        status.loaded = 0
        differs = self._compare_data(plan)
        status.began_with_other_data = plan.donor.began_with_other_data if plan.committed else differs
        self._confirm_collective_on_all_hosts(self._make_next_collective_id(plan.step, plan.committed))
        if plan.committed:
            self._monitor.joins.record_join_step((host.slot for host in plan.joiners), plan.step)
        self.formed_at = plan.step

    def _measure_or_reuse_link_speed(self, plan: NextGroupPlan) -> None:
        """Measure the network's speed when a run begins; later groups reuse that result, to keep recoveries
        short.
        """
        if not plan.committed and self.group.size > 1:
            sent = self.sent_bytes
            waited = self.waited_seconds
            self.status.link = list(
                measure_link_bandwidth(self.average_, self.group.size, self._model_bytes, torch.device("cpu"))
            )
            self._sent_before = self._sent_before - (self.sent_bytes - sent)
            self.waited_seconds = waited
        self.status.link = self.status.link or plan.donor.link
        self._handler.state.link = (
            LinkBandwidth(*self.status.link) if len(self.status.link) == len(LinkBandwidth._fields) else None
        )

    def _transfer_state(self, plan: NextGroupPlan, own_status: HostStatus) -> None:
        began = self._waiting_since = time.monotonic()
        ranks = [plan.members.index(host) for host in plan.joiners]
        is_donor = own_status is plan.donor
        idle_ranks = [rank for rank in self.group.peers if rank not in ranks] if is_donor else []
        channel = transfer.InterHostChannel(
            self.group, self._wait_for_transfer_job, self.config.comm_timeout, idle_ranks
        )
        try:
            if is_donor:
                self._send_state(plan, channel, ranks)
            elif own_status in plan.joiners:
                self._receive_state(plan, channel)
            else:
                channel.wait_for_transfer_end(plan.members.index(plan.donor))
        finally:
            self.waited_seconds += time.monotonic() - began

    def _wait_for_transfer_job(self, job: Job) -> None:
        if time.monotonic() - self._waiting_since > _SILENT_SECONDS:
            _raise_if_sigterm_received()  # each wait may be too short for _wait_for_job to look
        self._wait_for_job(job)

    def _send_state(self, plan: NextGroupPlan, channel: transfer.InterHostChannel, ranks: list[int]) -> None:
        slots = describe_hosts(host.slot for host in plan.joiners)
        logger.debug(
            "Sending the state of step %d to %s.", plan.donor.step, slots, extra={"event": "sending"}
        )
        track = partial(notices.track_transfer, plan, self.config.slot)
        warn = partial(notices.warn_of_other_base_weights, plan, self._state.get_weights())
        try:
            transfer.send_state(channel, ranks, self._state, track, warn)
        except (GroupBrokenError, HostFinishedBeforeMajority):
            raise
        except Exception as error:  # such as a state_dict() that fails; training does not depend on it
            if not plan.committed:
                raise
            raise GroupBrokenError(
                f"{describe_host(self.config.slot)} cannot send its state: {error!r}"
            ) from None
        channel.send_progress_to_waiting_hosts(is_done=True)

    def _receive_state(self, plan: NextGroupPlan, channel: transfer.InterHostChannel) -> None:
        status = self.status
        donor = plan.donor
        if status.step > donor.step:
            logger.warning("This host goes back from step %d to the live run's.", status.step)
        status.prepared = []  # of an earlier attempt, whose state is overwritten now
        track = partial(notices.track_transfer, plan, status.slot)
        try:
            transfer.receive_state(channel, plan.members.index(donor), self._state, track)
        finally:
            status.mixed = self._state.mixed
        status.step = donor.step

    def close(self) -> None:
        """Disconnect this host from the other hosts and from the lighthouse server."""
        self._monitor.close()
        self.group.close()


def _raise_if_sigterm_received() -> None:
    """Raise Preempted if SIGTERM has arrived. The signal is normally handled at the end of the step, which a
    host that waits for others may never reach.
    """
    if number := getattr(signal.getsignal(signal.SIGTERM), "received", 0):
        raise Preempted(128 + number)
