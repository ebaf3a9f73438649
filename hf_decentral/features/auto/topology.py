"""``topology="auto"``: apply the rule to a run's gossiping optimizers.

The workers first train alone, which shows how long a step computes on any link. Between machines, the
candidates are then plain, bf16 and streamed gossip. On one machine, or with a given averaging, they are a few
topologies. Checkpoints store the choice, so a resumed run keeps it.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError, TopologyError, checkpoint_mismatch_error
from hf_decentral.features.auto import cluster_file
from hf_decentral.features.auto.engine import Candidate, Job, describe_step
from hf_decentral.features.auto.first_steps import (
    MIN_RESUMED_STEPS,
    TRIAL_STEPS,
    StepTimingTrial,
    build_no_communication_topology,
    write_measured_cluster,
)
from hf_decentral.features.auto.gossip import GossipJob
from hf_decentral.features.auto.lookout import Lookout, Rows
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, is_auto_topology, replace_auto_topology
from hf_decentral.job.planner.candidates import AVERAGINGS, TOPOLOGIES
from hf_decentral.job.planner.planning import recommend_gossip, recommend_strategy
from hf_decentral.job.planner.ranking import SAME_LOSS_RATIO
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.attach import restore_plan, switch_topology
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.plan import make_gossip_plan
from hf_decentral.sync.gossip.registry import STATE_KEY, find_gossip_handle, list_gossip_handles
from hf_decentral.sync.gossip.stream.shared_model import SharedModel, find_differing
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.state import Choice
from hf_decentral.sync.replicas.handshake import build_and_check_ranks_agree
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport.interception import leave_collectives_to_torch
from hf_decentral.sync.transport.link_test import LinkBandwidth, ring_all_reduce_mean_, time_link
from hf_decentral.sync.transport.pinned import has_free_host_memory
from hf_decentral.sync.transport.processes import ProcessTransport, gather_from_all_processes, get_comm_device
from hf_decentral.topology.base import group_by_host
from hf_decentral.utils.log import print_status

State = dict[str, Any]
_SINGLE_WORKER_TOPOLOGY = "complete"
_PATIENCE = 4  # smaller optimizers wait this many trial lengths for the largest one
_SLOW_MEAN_SECONDS = 2.0  # to avoid such an exact mean is worth a choice from fewer timed steps
_FAST_LINK = 5e9  # bits per second, at which an exact mean takes hardly longer than a copy to the host
_SHORTLIST = "complete", "aer", "one_peer_exponential", "every(4, aer)"  # the best mixing first


class GossipMethod(NamedTuple):
    """A topology and an averaging, as ``decentralize()`` takes them."""

    topology: str
    averaging: str


class TopologyChooser:
    """Observes a run's gossiping optimizers, and sets their topology and averaging.

    Args:
        first: whether this process prints the choice.

    Attributes:
        chosen: the method in use; None while the workers train alone.
    """

    def __init__(self, settings: Settings, handler: SyncHandler, first: bool) -> None:
        self._settings = settings
        self._state = handler.state
        self._tally = handler.tally
        self._traffic = weakref.ref(handler.traffic)  # an optimizer may outlive its handler
        self._replicas = handler.config.workers
        self._first = first
        self._trials: list[StepTimingTrial] = []
        self._finished: list[weakref.ref[StepTimingTrial]] = []  # each lives as long as its optimizer
        self._hosts: tuple[int, ...] | None = None
        self._largest = 0
        self._leader: weakref.ref[StepTimingTrial] | None = None  # the optimizer whose steps are timed
        self._chooser: Chooser | None = None
        self._is_restored = False
        self._announced: GossipMethod | None = None
        self.chosen: GossipMethod | None = None
        self._choose_if_alone()

    @property
    def chooser(self) -> Chooser:
        """The rule's state, which is made once the machines are known."""
        if self._chooser is None:
            hosts = self._state.machines.num_hosts
            self._chooser = Chooser(self, Lookout(hosts if hosts > 1 else self._replicas))
        return self._chooser

    @property
    def _workers(self) -> int:
        return len(self._state.nodes) or self._replicas

    def _choose_if_alone(self) -> None:
        settings = self._settings
        if self._workers == 1 and self.chosen is None:
            why = "one worker has nobody to average with: there is nothing to plan"
            if settings.write_cluster is not None:
                why += f", and nothing is written to {settings.write_cluster}"
            self._set_method(self._replace_auto_in_topology(_SINGLE_WORKER_TOPOLOGY), settings.averaging)
            self._announce(why)

    def begin_with(self, topology: str, averaging: str, chooser: Chooser | None) -> None:
        """Take the gossip that ``method="auto"`` has chosen, with its rule; None for a checkpoint's."""
        self._chooser = chooser
        self._is_restored = chooser is None
        self._set_method(topology, averaging)

    def stop(self) -> None:
        """Remove the hooks, for a run that returns to All-Reduce."""
        for trial in self._trials:
            for hook in trial.hooks:
                hook.remove()

    def get_decentralize_kwargs(self) -> dict[str, Any]:
        """Return the topology and averaging arguments for ``decentralize()``.

        Before the choice is made, they describe a topology in which no worker communicates.
        """
        self._choose_if_alone()  # the run may have turned out to be one node
        if self.chosen is not None:
            return {"topology": self.chosen.topology, "averaging": self.chosen.averaging}
        return {
            "topology": build_no_communication_topology(self._settings.topology, self._workers),
            "averaging": PLAIN,
        }

    def start_timing(self, optimizer: Optimizer, model: nn.Module | None, max_param_bytes: int) -> None:
        """Start timing an optimizer's steps, so that its topology can be chosen from the step times.

        If the settings name a file of saved cluster measurements, the topology is chosen from it at once, and
        the call is collective. ``max_param_bytes`` is the size in bytes of the parameters of the run's
        largest optimizer; it is checked against the model size in that file.

        Raises:
            SettingsError: no topology supports the settings, or the file is for another cluster or model.
        """
        self._largest = max_param_bytes
        # Drop the trials of optimizers that were replaced.
        self._trials = [trial for trial in self._trials if trial.handle in list_gossip_handles()]
        trial = StepTimingTrial(optimizer, model, self._follow_step, self._keep_initial_weights)
        self._trials.append(trial)
        trial.hooks.append(
            optimizer.register_load_state_dict_pre_hook(self._follow_loaded_state, prepend=True)
        )
        if not trial.is_active:
            trial.method = self.chosen
            return
        if self._settings.cluster is not None:
            self._choose_from_cluster_file(trial)
            return
        self._list_candidate_topologies(trial)
        trial.start_timing(TRIAL_STEPS, self._settings.write_cluster is not None)

    def reset(self) -> None:
        """Drop the references to optimizers whose topology is already chosen, so that they can be freed."""
        self._finished += [weakref.ref(trial) for trial in self._trials if not trial.is_active]
        self._trials = [trial for trial in self._trials if trial.is_active]

    def accepts_topology(self, topology: str) -> bool:
        """Return whether this run can resume from a checkpoint that was saved with ``topology``."""
        pattern = re.escape(self._settings.topology).replace(AUTO, ".+")
        return topology != ALLREDUCE and re.fullmatch(pattern, topology) is not None

    def restore_auto_topology(
        self, optimizers: Sequence[Optimizer], states: Sequence[State], same: bool
    ) -> None:
        """Restore the chosen topology from a checkpoint, before optimizer states are loaded. Collective.

        Args:
            optimizers: the run's optimizers.
            states: the saved gossip state of each.
            same: whether the number of workers is unchanged. If not, the choice is made again, and the
                saved averaging is removed from the states.

        Raises:
            MismatchError: the workers read different plans, or one with another averaging than was given.
            SettingsError, TopologyError: the plan conflicts with the settings of this run.
        """
        kept = (trial for ref in self._finished if (trial := ref()) and trial.optimizer in optimizers)
        self._trials = list(dict.fromkeys((*self._trials, *kept)))
        if not same or self._workers == 1:
            for state in states:
                state.pop("averaging", None)  # the method's state is not restored either
        if self._workers == 1 or not self._trials:
            return
        plans = [(str(s.get("topology", AUTO)), str(s.get("averaging", PLAIN))) for s in states]
        if not same:
            plans = [(AUTO, PLAIN)] * len(plans)
        known = next((plan for plan in plans if not is_auto_topology(plan[0])), None)

        def make() -> list[tuple[str, str]]:
            given_averaging = self._settings.averaging
            if (
                known is not None
                and self._settings.is_explicitly_set("averaging")
                and known[1] != given_averaging
            ):
                raise checkpoint_mismatch_error(f"averaging {known[1]!r}", f"averaging {given_averaging!r}")
            return plans

        transport = self._trials[0].handle.transport
        build_and_check_ranks_agree(
            transport, make, lambda plans: (("the plan of the checkpoint", str(plans)),)
        )
        self.chosen = None
        self._is_restored = known is not None
        self._leader = None
        self.chooser.restart()
        if known is not None:
            self._set_method(*known)
            self._announce("restored from the checkpoint")
        trials = {id(trial.optimizer): trial for trial in self._trials}
        for optimizer, plan in zip(optimizers, plans, strict=True):
            if id(optimizer) in trials:
                self._restore_optimizer_topology(
                    trials[id(optimizer)], *plan, MIN_RESUMED_STEPS if same else TRIAL_STEPS
                )

    def _follow_loaded_state(self, optimizer: Optimizer, state: State) -> None:
        """Restore the chosen topology from an optimizer's state that the script loads by itself.

        It acts only if the saved averaging differs from the present one, and is then collective.
        """
        saved = state.get(STATE_KEY, {})
        handle = find_gossip_handle(optimizer)
        if handle is None or saved.get("averaging", handle.plan.averaging) == handle.plan.averaging:
            return
        has_one_machine = len(group_by_host(self._workers, handle.plan.hosts)) == 1
        if not (has_one_machine and is_stream(saved["averaging"])):
            self.restore_auto_topology([optimizer], [dict(saved)], same=True)

    def _restore_optimizer_topology(
        self, trial: StepTimingTrial, topology: str, averaging: str, steps: int
    ) -> None:
        trial.stop_timing()
        trial.method = None if is_auto_topology(topology) else (topology, averaging)
        if not is_auto_topology(topology):
            restore_plan(trial.handle, topology, averaging, hosts=self._get_host_of_each_worker(trial))
            return
        restore_plan(
            trial.handle, build_no_communication_topology(self._settings.topology, self._workers), PLAIN
        )
        if self.chosen is None and self._settings.cluster is not None:
            self._choose_from_cluster_file(trial)
        elif self.chosen is None:
            trial.start_timing(steps, self._settings.write_cluster is not None)

    @contextmanager
    def avoid_slow_mean(self) -> Iterator[None]:
        """Return the context of an evaluation or a save. Collective.

        An exact mean in the first steps could take minutes, so streamed gossip is then chosen at once.
        """
        active = [trial for trial in self._trials if trial.is_active and not trial.handle.is_suspended]
        active = [trial for trial in active if trial.handle in list_gossip_handles()]
        begun = [trial for trial in active if trial.seconds]
        if begun and self.chosen is None:
            self._choose_stream_early(max(begun, key=lambda trial: trial.parameter_bytes))
        if self.chosen is not None:
            for trial in begun:
                self._follow_method(trial, self.chosen)
        with ExitStack() as pauses:
            for trial in active:
                pauses.enter_context(trial.pause())
            yield

    def _choose_stream_early(self, trial: StepTimingTrial) -> None:
        if trial.initial_weights is None or self._settings.write_cluster is not None:
            return
        self._leader = weakref.ref(trial)
        rate = self._state.get_link_bandwidth()
        if any(self._gather(0 < _SLOW_MEAN_SECONDS * rate <= 8 * self._state.model_bytes)):
            compute = max(self._gather(trial.estimate_compute()))
            if is_stream(self.chooser.find_first_method(compute).averaging):
                self.chooser.start(compute)

    def _keep_initial_weights(self, trial: StepTimingTrial) -> None:
        """Copy the weights while all workers' are equal, if the run may choose streamed gossip. Collective.

        Streamed gossip can start from that copy; an exact mean could take minutes on a slow link.
        """
        if not self._allows_stream(trial):
            return
        transport = trial.handle.transport
        params = trial.handle.wait_and_get_buckets().list_deduplicated_params()
        fits = has_free_host_memory(torch.float32.itemsize * sum(to_local(p).numel() for p in params))
        is_fast = self._state.get_link_bandwidth() >= _FAST_LINK
        if any(gather_from_all_processes(transport, is_fast or not fits)):
            return
        if not any(gather_from_all_processes(transport, bool(find_differing(params, transport)))):
            trial.initial_weights = SharedModel(params, transport)

    def _follow_step(self, trial: StepTimingTrial) -> None:
        """Tell the rule of an optimizer's step, and let the optimizer follow it. Collective at some steps.

        Each optimizer switches at the end of its own step, when its parameters are not in use.
        """
        if self._workers == 1 or trial.handle not in list_gossip_handles():
            return
        if self.chosen is None:
            self._end_first_steps_when_ready(trial)
        elif self._settings.cluster is None or self._settings.write_cluster is not None:
            self._observe(trial)
        if self.chosen is not None:
            self._follow_method(trial, self.chosen)

    def _observe(self, trial: StepTimingTrial) -> None:
        # A script may train on after free_memory(), which has ended the run and its collectives.
        if trial not in self._trials:
            return
        if not self._leader or self._leader() not in self._trials:
            self._leader = weakref.ref(trial)
        if trial is self._leader():
            with cast(ProcessTransport, trial.handle.transport).translate_errors():
                self.chooser.end_step()

    def _end_first_steps_when_ready(self, trial: StepTimingTrial) -> None:
        """Begin to try methods, once enough steps were timed. Collective then."""
        largest = max(self._trials, key=lambda trial: trial.parameter_bytes)
        patience = 0 if trial is largest else (_PATIENCE - 1) * TRIAL_STEPS
        if trial.steps_since_trial_end < patience:
            return
        self._leader = weakref.ref(trial)
        if self._settings.write_cluster is not None:
            path = Path(self._settings.write_cluster).expanduser()
            write_measured_cluster(trial, self._get_host_of_each_worker(trial), path)
        self.chooser.start(compute=max(self._gather(trial.estimate_compute())))

    def _follow_method(self, trial: StepTimingTrial, method: GossipMethod) -> None:
        """Switch an optimizer to a method, unless it has it. Collective.

        A stream continues from the model that all workers share, if there is one; else from their exact mean.
        """
        handle = trial.handle
        if trial.method == method:
            return
        shared = trial.initial_weights
        trial.initial_weights = None
        hosts = self._get_host_of_each_worker(trial)
        if handle.stream is not None and is_stream(method.averaging):
            shared = handle.stream.release_model()
        elif handle.stream is not None:
            leave_stream(handle, hosts)
        elif shared is None and is_stream(method.averaging) and trial.is_active and self._first:
            print_status("topology auto: the stream starts from the exact mean, so all weights are sent once")
        continues = shared is not None and is_stream(method.averaging)
        switch_topology(handle, *method, hosts=hosts, average=not continues)
        if shared is not None and handle.stream is not None:
            handle.stream.continue_from(shared)
        trial.method = method

    # ---- what the rule calls ----

    @property
    def _timed(self) -> StepTimingTrial:
        return (self._leader and self._leader()) or self._trials[0]

    @property
    def device(self) -> torch.device:
        """That of the parameters."""
        return self._timed.device

    def read_job(self) -> GossipJob:
        """Return the sizes of the run. Collective."""
        optimizers = [trial.optimizer for trial in self._trials]
        hosts = self._get_host_of_each_worker(self._timed)
        return GossipJob(
            self._state, optimizers, hosts, self._gather, self.chosen.averaging if self.chosen else ""
        )

    def describe_job(self) -> Job:
        """Return the run as it is now. Collective."""
        state = self._state
        method = self.read_job().describe(*self.chosen) if self.chosen else Candidate(AUTO, PLAIN)
        is_chosen = self._is_restored and (state.choice is None or state.choice.is_final)
        return Job(method, state.link, state.planned_steps, is_chosen=is_chosen)

    def list_candidates(self, compute: float, bandwidth: float) -> list[Candidate]:
        """Return the ways to gossip that the settings allow, the most exact first. Collective."""
        job = self.read_job()
        if self._allows_stream(self._timed):
            candidates = job.list_between_machines(compute, bandwidth)
        else:
            names, averagings = self._list_candidate_topologies(self._timed)
            shortlist = [name for name in map(self._replace_auto_in_topology, _SHORTLIST) if name in names]
            if is_stream(self._settings.averaging):  # it has no use for a topology
                shortlist = shortlist[:1]
            candidates = job.list_exact(shortlist or names[:1], averagings or ())
        if any(self._gather(not any(own.is_usable for own in candidates))):
            return [candidates[0]._replace(is_usable=True)]  # the estimate of the memory is cautious
        return candidates

    def switch(self, candidate: Candidate) -> None:
        """Take a method, to which each optimizer switches at the end of its step."""
        self._set_method(*candidate.method)

    def set_overlap(self, overlaps: bool) -> bool:
        """Do nothing, since gossip's own work is a small part of a step."""
        return False

    def prepare_long_run(self) -> bool:
        """Do nothing."""
        return False

    def read_waits(self) -> float:
        """Return this process's waits so far. On a full link, the script's collectives wait for gossip."""
        traffic = self._traffic()
        return traffic.read_waited_seconds_including_script() if traffic else 0.0

    def gather(self, values: Sequence[float]) -> Rows:
        """Return the values of each process. Collective."""
        return self._gather([float(value) for value in values])

    def _gather(self, value: Any) -> list[Any]:
        return gather_from_all_processes(self._timed.handle.transport, value)

    def measure_link(self) -> LinkBandwidth:
        """Test the link, once gossip has left it idle. Collective."""
        for trial in self._trials:
            trial.handle.exchange.wait()
        nbytes = self.read_job().model_bytes
        transport = cast(ProcessTransport, self._timed.handle.transport)
        processes = dist.get_world_size()

        def average_(values: torch.Tensor) -> None:
            if transport.workers == processes:  # gossip's own route, which may have several connections
                transport.average_(values[None])
            else:
                ring_all_reduce_mean_(values)

        with transport.translate_errors(), leave_collectives_to_torch():
            return time_link(average_, processes, nbytes, get_comm_device(self.device))

    def publish(self, choice: Choice, link: LinkBandwidth) -> None:
        """Record a choice, and print it if it is final and new."""
        self._state.record_choice(choice, link)
        if not choice.is_final or self.chosen == self._announced:
            return
        why = describe_step(choice, link)
        if choice.step_ratio > SAME_LOSS_RATIO:
            why += f". Expect about {choice.step_ratio:.2f} times the steps for All-Reduce's loss"
        self._announce(why)

    # ---- the settings ----

    def _allows_stream(self, trial: StepTimingTrial) -> bool:
        """Return whether the run may take streamed gossip: it spans machines, and leaves all to ``auto``."""
        settings = self._settings
        is_free = settings.topology == AUTO and (settings.order, settings.delay) == (Settings.order, None)
        is_free = is_free and not settings.is_explicitly_set("averaging")
        params = trial.handle.exchanged_slices
        return (
            is_free and self._state.spans_machines and bool(params) and not any(map(torch.is_complex, params))
        )

    def _choose_from_cluster_file(self, trial: StepTimingTrial) -> None:
        """Choose the topology from saved cluster measurements, which must match this run. Collective."""
        settings = self._settings
        hosts = self._get_host_of_each_worker(trial)
        path = Path(str(settings.cluster)).expanduser()

        def plan() -> tuple[str, str]:
            job = cluster_file.read_job(path, self._state, hosts, self._largest)
            if self._allows_stream(trial):
                return recommend_gossip(job)
            names, averagings = self._list_candidate_topologies(trial)
            return recommend_strategy(
                job, topologies=names, averagings=averagings, order=settings.order, delay=settings.delay
            )

        method = build_and_check_ranks_agree(
            trial.handle.transport, plan, lambda method: (("the choice by the cluster file", str(method)),)
        )
        self._set_method(*method)
        self._announce(f"planned from {path}")
        restore_plan(trial.handle, *method, hosts=hosts)  # all workers start with equal parameters
        trial.method = method

    def _list_candidate_topologies(self, trial: StepTimingTrial) -> tuple[list[str], list[str] | None]:
        """Return the topologies and averaging methods (None: the usual ones) that the run allows.

        Raises:
            SettingsError: there is no such topology.
        """
        settings = self._settings
        plain = settings.topology == AUTO  # schedules such as every(...) cannot be nested
        names = [self._replace_auto_in_topology(name) for name in TOPOLOGIES if plain or "(" not in name]
        problems = {name: self._find_settings_conflict(name, settings.averaging, trial) for name in names}
        compatible = [name for name, problem in problems.items() if problem is None]
        if not compatible:
            reason = str(problems[names[0]]).split("\n")[0].rstrip(".")
            delay = "" if settings.delay is None else f", delay={settings.delay}"
            raise SettingsError(
                f"topology='auto' was given with averaging={settings.averaging!r}, "
                f"order={settings.order!r}{delay}",
                f"expected settings that at least one candidate topology supports ({reason})",
                "leave one of them out, or name a topology",
            )
        if settings.is_explicitly_set("averaging"):
            return compatible, [settings.averaging]
        usual = all(
            self._find_settings_conflict(compatible[0], averaging, trial) is None for averaging in AVERAGINGS
        )
        return compatible, None if usual else [PLAIN]

    def _find_settings_conflict(
        self, topology: str, averaging: str, trial: StepTimingTrial
    ) -> Exception | None:
        s = self._settings
        hosts = self._get_host_of_each_worker(trial)
        try:
            plan = make_gossip_plan(topology, s.order, averaging, self._workers, hosts, s.bucket_mb, s.delay)
            plan.check_optimizer(trial.optimizer)
        except (SettingsError, TopologyError) as error:
            return error
        return None

    def _replace_auto_in_topology(self, choice: str) -> str:
        return replace_auto_topology(self._settings.topology, choice)

    def _get_host_of_each_worker(self, trial: StepTimingTrial) -> tuple[int, ...]:
        """Return the host of each worker, as the first optimizer was given them."""
        if self._hosts is None:
            self._hosts = trial.handle.plan.hosts or tuple(range(self._workers))
        return self._hosts

    def _set_method(self, topology: str, averaging: str) -> None:
        if self.chosen is None:  # a later change continues the report's totals
            self._tally.discard_trial_steps()
            if not self._state.saves_after_failure:
                self._advise_to_save()
        self.chosen = GossipMethod(topology, averaging)
        for trial in self._trials:
            trial.stop_timing()

    def _announce(self, why: str) -> None:
        method = cast(GossipMethod, self.chosen)
        self._announced = method
        if not self._first or self._state.began_under_auto:  # under which the report says it
            return
        print_status(f"topology auto: {method.topology}, {method.averaging} averaging: {why}")
        if self._state.saves_after_failure and not is_stream(method.averaging):
            self._advise_to_save()

    def _advise_to_save(self) -> None:
        if self._first and self._state.machines.num_hosts > 1 and not self._state.began_under_auto:
            print_status("this run writes no checkpoint when a machine fails, so save regularly")


def leave_stream(handle: Gossip, hosts: tuple[int, ...] | None) -> None:
    """Turn a stream into plain gossip, whose exact mean has all that the stream has not sent. Collective."""
    handle.catch_up()  # it applies the outer learning rate
    restore_plan(handle, _SINGLE_WORKER_TOPOLOGY, PLAIN, hosts=hosts)
