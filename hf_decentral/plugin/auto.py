"""``topology="auto"``: choose the topology and averaging method from measurements of the first steps.

Between machines, the chooser ranks plain, bf16 and streamed gossip. On one machine, or with a given
averaging, it ranks topologies. The timer, the link test and the rule are those of ``method="auto"``.
Checkpoints store the choice, so a resumed run keeps it.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError, TopologyError, checkpoint_mismatch_error
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, is_auto_topology, replace_auto_topology
from hf_decentral.job.planner.assumed import matches_model_size
from hf_decentral.job.planner.candidates import AVERAGINGS, TOPOLOGIES
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ClusterProfile, read_cluster_file
from hf_decentral.job.planner.planning import recommend_gossip, recommend_strategy
from hf_decentral.job.planner.stream import TOPOLOGY as STREAM_TOPOLOGY
from hf_decentral.plugin import stream_choice
from hf_decentral.plugin.running_job import read_job
from hf_decentral.plugin.stream_choice import AutoTopologyChoice, PeriodTuner
from hf_decentral.plugin.trial import (
    MIN_RESUMED_STEPS,
    TRIAL_STEPS,
    StepTimingTrial,
    build_no_communication_topology,
    write_measured_cluster,
)
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.attach import restore_plan, switch_topology
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.plan import make_gossip_plan
from hf_decentral.sync.gossip.registry import STATE_KEY, find_gossip_handle, list_gossip_handles
from hf_decentral.sync.gossip.stream.exchange import Stream
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.handshake import build_and_check_ranks_agree
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.topology.base import group_by_host
from hf_decentral.utils.log import PREFIX, print_status

State = dict[str, Any]
_SINGLE_WORKER_TOPOLOGY = "complete"
_PATIENCE = 4  # smaller optimizers wait this many trial lengths for the largest one
_SLOW_MEAN_SECONDS = 2.0  # to avoid such an exact mean is worth a choice from fewer timed steps


class TopologyChooser:
    """Implements ``topology="auto"``: times the first steps, then chooses the topology and averaging.

    ``chosen`` is None until then. Only the worker that passes ``first=True`` logs the choice.
    """

    def __init__(self, settings: Settings, workers: int, first: bool, state: RunState | None = None) -> None:
        self._settings = settings
        self._state = state or RunState()
        self._tuners: weakref.WeakKeyDictionary[StepTimingTrial, PeriodTuner] = weakref.WeakKeyDictionary()
        self._replicas = workers
        self._first = first
        self._trials: list[StepTimingTrial] = []
        self._finished: list[weakref.ref[StepTimingTrial]] = []  # each lives as long as its optimizer
        self._hosts: tuple[int, ...] | None = None
        self._largest = 0
        self.chosen: AutoTopologyChoice | None = None
        self.on_choice: Callable[[], None] = lambda: None
        self.read_waited_seconds: Callable[[], float] = lambda: 0.0
        self._choose_if_alone()

    @property
    def _workers(self) -> int:
        return len(self._state.nodes) or self._replicas

    def _choose_if_alone(self) -> None:
        settings = self._settings
        if self._workers == 1 and self.chosen is None:
            why = "one worker has nobody to average with: there is nothing to plan"
            if settings.write_cluster is not None:
                why += f", and nothing is written to {settings.write_cluster}"
            self._set_chosen_topology(
                AutoTopologyChoice(
                    self._replace_auto_in_topology(_SINGLE_WORKER_TOPOLOGY), settings.averaging, why
                )
            )

    def begin_with_stream(self, averaging: str) -> None:
        """Take the stream that ``method="auto"`` has chosen, so that only its period is left to retune."""
        self._set_chosen_topology(AutoTopologyChoice(STREAM_TOPOLOGY, averaging, ""))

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
        optimizer.register_load_state_dict_pre_hook(self._follow_loaded_state, prepend=True)
        if not trial.is_active:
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
        if known is not None:
            self._set_chosen_topology(AutoTopologyChoice(*known, "restored from the checkpoint"))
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
        begun = [trial for trial in active if trial.timer.steps]
        if begun and self.chosen is None:
            self._choose_stream_early(max(begun, key=lambda trial: trial.parameter_bytes))
        if self.chosen is not None:
            for trial in begun:
                self._end_trial(trial, self.chosen)
        with ExitStack() as pauses:
            for trial in active:
                pauses.enter_context(trial.timer.pause(trial.device))
            yield

    def _choose_stream_early(self, trial: StepTimingTrial) -> None:
        if trial.initial_weights is None or self._settings.write_cluster is not None:
            return
        rate = self._state.get_link_bandwidth()
        size = self._read_job(trial).work.parameter_bytes
        if any(gather_from_all_processes(trial.handle.transport, 0 < _SLOW_MEAN_SECONDS * rate <= 8 * size)):
            choice = self._choose_from_run(trial)
            if is_stream(choice.averaging):
                self._set_chosen_topology(choice)

    def _keep_initial_weights(self, trial: StepTimingTrial) -> None:
        """Copy the weights while all workers' are equal, if the run may choose streamed gossip. Collective.

        Streamed gossip can start from that copy; an exact mean could take minutes on a slow link.
        """
        if self._allows_stream(trial):
            trial.initial_weights = stream_choice.copy_initial_weights(
                trial.handle, self._state.get_link_bandwidth()
            )

    def _follow_step(self, trial: StepTimingTrial) -> None:
        """Choose the topology or retune its period after an optimizer's step. Collective at some steps."""
        if trial.is_active:
            self._switch_topology_when_ready(trial)
        elif trial.handle.stream is not None and trial.handle in list_gossip_handles():
            self._retune_period(trial, trial.handle.stream)

    def _retune_period(self, trial: StepTimingTrial, exchange: Stream) -> None:
        if self._settings.is_explicitly_set("averaging") or self.chosen is None:
            return
        if trial.handle.plan.averaging == self.chosen.averaging:  # else another optimizer has changed it
            if trial not in self._tuners:
                self._tuners[trial] = PeriodTuner(self.read_waited_seconds)
            trials = list(dict.fromkeys((trial, *self._trials)))
            if (choice := self._tuners[trial].record_step(trial.handle, exchange, trials)) is not None:
                self._set_chosen_topology(choice)
        if trial.handle.plan.averaging != self.chosen.averaging:
            self._switch_to_choice(trial, self.chosen, exchange.release_model())

    def _switch_to_choice(
        self, trial: StepTimingTrial, choice: AutoTopologyChoice, shared: SharedModel | None
    ) -> None:
        """Switch an optimizer to the chosen topology and averaging.

        Streamed gossip continues from the model ``shared``, if given; else workers take their exact mean.
        """
        continues = shared is not None and is_stream(choice.averaging)
        hosts = self._get_host_of_each_worker(trial)
        switch_topology(trial.handle, choice.topology, choice.averaging, hosts=hosts, average=not continues)
        if shared is not None and trial.handle.stream is not None:
            trial.handle.stream.continue_from(shared)

    def _switch_topology_when_ready(self, trial: StepTimingTrial) -> None:
        """Choose the topology once enough steps are timed (collective), and switch this optimizer to it.

        Each optimizer switches at the end of its own step, when its parameters are not in use.
        """
        largest = max(self._trials, key=lambda trial: trial.parameter_bytes)
        patience = 0 if trial is largest else (_PATIENCE - 1) * TRIAL_STEPS
        if self.chosen is None and trial.steps_since_trial_end >= patience:
            self._measure_and_choose_topology()
        if self.chosen is not None:
            self._end_trial(trial, self.chosen)

    def _end_trial(self, trial: StepTimingTrial, choice: AutoTopologyChoice) -> None:
        shared = trial.initial_weights
        trial.initial_weights = None
        if shared is None and is_stream(choice.averaging) and self._first:
            print_status("topology auto: the stream starts from the exact mean, so all weights are sent once")
        self._switch_to_choice(trial, choice, shared)

    def _measure_and_choose_topology(self) -> None:
        """Choose the topology and the averaging from the timed steps and the link. Collective."""
        trial = max(
            (trial for trial in self._trials if trial.steps_since_trial_end >= 0),
            key=lambda trial: trial.parameter_bytes,
        )
        if self._settings.write_cluster is not None:
            path = Path(self._settings.write_cluster).expanduser()
            write_measured_cluster(trial, self._get_host_of_each_worker(trial), path)
        self._set_chosen_topology(self._choose_from_run(trial))

    def _choose_from_run(self, trial: StepTimingTrial) -> AutoTopologyChoice:
        """Choose topology and averaging from the step times and the run's link test. Collective.

        All processes return the first one's choice.
        """
        transport = trial.handle.transport
        hosts = self._get_host_of_each_worker(trial)
        job = stream_choice.measure_job(trial, self._trials, self._state, hosts)
        choice = self._pick_best_topology(job, trial)
        if any(gather_from_all_processes(transport, choice.averaging != PLAIN)):
            if self._allows_stream(trial):
                job = stream_choice.add_stream_times(job, trial)
                codecs: Sequence[str] = ["bf16"]
            else:
                codecs = self._list_candidate_topologies(trial)[1] or AVERAGINGS
            job = stream_choice.add_codec_times(job, trial.device, codecs)
            choice = self._pick_best_topology(job, trial)
        return AutoTopologyChoice(*gather_from_all_processes(transport, tuple(choice))[0])

    def _allows_stream(self, trial: StepTimingTrial) -> bool:
        return stream_choice.allows_stream(self._settings, trial, self._state.spans_machines)

    def _read_job(self, trial: StepTimingTrial) -> Job:
        optimizers = [each.optimizer for each in self._trials]
        return read_job(self._state, optimizers, self._get_host_of_each_worker(trial))

    def _choose_from_cluster_file(self, trial: StepTimingTrial) -> None:
        """Choose the topology from saved cluster measurements, which must match this run. Collective."""
        transport = trial.handle.transport
        hosts = self._get_host_of_each_worker(trial)
        path = Path(str(self._settings.cluster)).expanduser()

        def make() -> AutoTopologyChoice:
            measured = read_cluster_file(path)
            if [*map(measured.hosts.index, measured.hosts)] != [*map(hosts.index, hosts)]:
                raise SettingsError(
                    f"{path} describes {_describe_workers_per_host(measured.hosts)}, "
                    f"and this run has {_describe_workers_per_host(hosts)}",
                    "expected the workers and hosts of this run",
                    "calibrate with this launch, or omit the cluster setting to measure the first steps "
                    "(if the hosts were detected wrongly, set hosts)",
                )
            if not matches_model_size(measured, self._largest):
                raise SettingsError(
                    f"{path} describes a model of {measured.work.parameter_bytes / 1e6:,.4g} MB, and this "
                    f"run trains {self._largest / 1e6:,.4g} MB",
                    "expected the model of this run: step times and bytes are those of the model that was "
                    "measured",
                    "measure it again with write_cluster, prepare all models in one call, or omit the "
                    "cluster setting to measure the first steps",
                )
            return self._pick_best_topology(measured, trial)

        choice = build_and_check_ranks_agree(
            transport, make, lambda choice: (("the choice by the cluster file", str(choice)),)
        )
        self._set_chosen_topology(choice)
        # No averaging is needed first: all workers start with equal parameters.
        restore_plan(trial.handle, choice.topology, choice.averaging, hosts=hosts)

    def _pick_best_topology(self, profile: ClusterProfile, trial: StepTimingTrial) -> AutoTopologyChoice:
        job = replace(self._read_job(trial), **vars(profile))
        if self._allows_stream(trial):
            choice = recommend_gossip(job)
        else:
            names, averagings = self._list_candidate_topologies(trial)
            order = self._settings.order
            delay = self._settings.delay
            choice = recommend_strategy(
                job, topologies=names, averagings=averagings, order=order, delay=delay
            )
        return AutoTopologyChoice(choice.topology, choice.codec, choice.why)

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

    def _set_chosen_topology(self, choice: AutoTopologyChoice) -> None:
        is_first_choice = self.chosen is None
        if is_first_choice:  # a stream's new period continues the report's totals
            self.on_choice()
        self.chosen = choice
        for trial in self._trials:
            trial.stop_timing()
        if self._first and self._state.began_under_auto:  # the report announces the method
            if not is_first_choice:
                print_status(
                    f"{PREFIX} Streamed gossip changes its schedule to {choice.averaging}: {choice.why}."
                )
        elif self._first:
            print_status(f"topology auto: {choice.topology}, {choice.averaging} averaging: {choice.why}")
            will_save = self._state.saves_after_failure and is_stream(choice.averaging)
            if is_first_choice and self._state.machines.num_hosts > 1 and not will_save:
                print_status("this run writes no checkpoint when a machine fails, so save regularly")


def _describe_workers_per_host(hosts: Sequence[int]) -> str:
    sizes = [str(len(list(group))) for _, group in groupby(hosts)]
    many = f" ({' + '.join(sizes)})" if len(sizes) > 1 else ""
    total = len(hosts)
    count = len(set(hosts))
    return f"{total} worker{'s' if total > 1 else ''} on {count} host{'s' if count > 1 else ''}{many}"
