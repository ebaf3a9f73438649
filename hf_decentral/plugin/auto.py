"""``topology="auto"``: the run chooses its topology, and what it sends, by what its first steps show.

Worker 0 makes one choice for all. Checkpoints hold it, so that a run that is resumed goes on with it.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from hf_decentral import files
from hf_decentral.codecs.formats import PLAIN
from hf_decentral.config.hosts import assign_training_hosts
from hf_decentral.config.settings import Settings
from hf_decentral.config.strategy import ALLREDUCE, AUTO, is_auto, replace_auto
from hf_decentral.engine.attach import replan, restore
from hf_decentral.engine.consensus import list_handles
from hf_decentral.engine.handshake import build_on_all_ranks
from hf_decentral.engine.plan import make_plan
from hf_decentral.errors import DecentralizedError, SettingsError, TopologyError, wrong_checkpoint
from hf_decentral.log import show
from hf_decentral.plugin.trial import (
    LEAST,
    TRIAL,
    Among,
    Trial,
    build_idle_topology,
    describe_trial,
    measure_trial,
)
from hf_decentral.timing import choose
from hf_decentral.timing.assumed import is_measured
from hf_decentral.timing.candidates import AVERAGINGS, TOPOLOGIES
from hf_decentral.timing.codec_costs import METHODS
from hf_decentral.timing.measured import Measured, content, read
from hf_decentral.transport import find_hosts

State = dict[str, Any]
_ALONE = "complete"  # where there is nothing to choose
_OTHERWISE = "aer"  # where nothing could be measured
_PATIENCE = 4  # trials that the smaller optimizers wait for the largest one


@dataclass(frozen=True)
class Chosen:
    """What was chosen, as ``decentralize()`` takes it, and why, for people."""

    topology: str
    averaging: str
    why: str


class Auto:
    """The choice of one run, in ``chosen``; None until it is made. The ``first`` worker reports it."""

    def __init__(self, settings: Settings, workers: int, first: bool) -> None:
        self._settings = settings
        self._workers = workers
        self._first = first
        self._trials: list[Trial] = []
        self._past: list[weakref.ref[Trial]] = []  # each lives as long as its optimizer
        self._hosts: tuple[int, ...] | None = None
        self._largest = 0
        self.chosen: Chosen | None = None
        self.on_choice: Callable[[], None] = lambda: None
        if workers == 1:
            why = "one worker has nobody to average with: there is nothing to plan"
            if settings.write_cluster is not None:
                why += f", and nothing is written to {settings.write_cluster}"
            self._choose(Chosen(self._name(_ALONE), settings.averaging, why))

    def to_arguments(self) -> dict[str, Any]:
        """Topology and averaging for ``decentralize()``."""
        if self.chosen is not None:
            return {"topology": self.chosen.topology, "averaging": self.chosen.averaging}
        return {"topology": build_idle_topology(self._settings.topology, self._workers), "averaging": PLAIN}

    def watch(self, optimizer: Optimizer, model: nn.Module | None, largest: int) -> None:
        """Time the steps of a decentralized optimizer, or choose at once by the file. Collective then.

        ``largest``: bytes of the parameters of the run's largest optimizer, which is what a file describes.

        Raises:
            SettingsError: settings that no topology goes with, or a file of another cluster or model.
        """
        self._largest = largest
        self._trials = [
            trial for trial in self._trials if trial.handle in list_handles()
        ]  # others were replaced
        trial = Trial(optimizer, model, self._after)
        self._trials.append(trial)
        if not trial.on:
            return
        if self._settings.cluster is not None:
            self._from_file(trial)
            return
        self._candidates(trial)
        trial.begin()

    def reset(self) -> None:
        """Drop the references to optimizers that are past their trial, so that they can be freed."""
        self._past += [weakref.ref(trial) for trial in self._trials if not trial.on]
        self._trials = [trial for trial in self._trials if trial.on]

    def accepts_topology(self, topology: str) -> bool:
        """Whether a checkpoint of that topology may be one of this run."""
        pattern = re.escape(self._settings.topology).replace(AUTO, ".+")
        return topology != ALLREDUCE and re.fullmatch(pattern, topology) is not None

    def restore_choice(self, optimizers: Sequence[Optimizer], states: Sequence[State], same: bool) -> None:
        """Take the choice from a checkpoint whose states are loaded next. Collective.

        Args:
            optimizers: those of the run.
            states: of their exchanges.
            same: whether there were as many workers. If not, the choice is made anew, and the old one is
                taken out of the states.

        Raises:
            MismatchError: the workers read different plans, or one with another averaging than was given.
            SettingsError, TopologyError: the plan does not go with the settings of this run.
        """
        kept = (trial for ref in self._past if (trial := ref()) and trial.optimizer in optimizers)
        self._trials = list(dict.fromkeys((*self._trials, *kept)))
        if not same or self._workers == 1:
            for state in states:
                state.pop("averaging", None)  # no moments and no memories are kept
        if self._workers == 1 or not self._trials:
            return
        plans = [(str(s.get("topology", AUTO)), str(s.get("averaging", PLAIN))) for s in states]
        if not same:
            plans = [(AUTO, PLAIN)] * len(plans)
        known = next((plan for plan in plans if not is_auto(plan[0])), None)

        def make() -> list[tuple[str, str]]:
            own = self._settings.averaging
            if known is not None and self._settings.is_given("averaging") and known[1] != own:
                raise wrong_checkpoint(f"averaging {known[1]!r}", f"averaging {own!r}")
            return plans

        wire = self._trials[0].handle.transport
        build_on_all_ranks(wire, make, lambda plans: (("the plan of the checkpoint", str(plans)),))
        self.chosen = None
        if known is not None:
            self._choose(Chosen(*known, "as the checkpoint has it"))
        trials = {id(trial.optimizer): trial for trial in self._trials}
        for optimizer, plan in zip(optimizers, plans, strict=True):
            if id(optimizer) in trials:
                self._put(trials[id(optimizer)], *plan, LEAST if same else TRIAL)

    def _put(self, trial: Trial, topology: str, averaging: str, steps: int) -> None:
        trial.end()
        if not is_auto(topology):
            restore(trial.handle, topology, averaging, hosts=self._find(trial))
            return
        restore(trial.handle, build_idle_topology(self._settings.topology, self._workers), PLAIN)
        if self.chosen is None and self._settings.cluster is not None:
            self._from_file(trial)
        elif self.chosen is None:
            trial.begin(steps)

    def _after(self, trial: Trial) -> None:
        """After a step on trial: choose if it is time, and go on with what was chosen. Collective then.

        Every optimizer changes at the end of a step of its own, when nobody computes with its parameters.
        """
        largest = max(self._trials, key=lambda trial: trial.size)
        patience = 0 if trial is largest else (_PATIENCE - 1) * TRIAL
        if self.chosen is None and trial.done >= patience:
            self._decide()
        if self.chosen is not None:
            replan(trial.handle, self.chosen.topology, self.chosen.averaging, hosts=self._find(trial))

    def _decide(self) -> None:
        """Measure the cluster and take worker 0's choice. Collective."""
        trial = max((trial for trial in self._trials if trial.done >= 0), key=lambda trial: trial.size)
        wire, hosts = trial.handle.transport, self._find(trial)
        methods = self._candidates(trial)[1] or AVERAGINGS
        writes = self._settings.write_cluster is not None
        if writes:
            methods = METHODS  # who reads the file may choose among all
        measurements = measure_trial(
            trial, hosts, [name for name in methods if name in METHODS], gradients=writes
        )

        def make() -> Chosen | None:
            if wire.local[0] != 0:
                return None
            try:
                measured = describe_trial(trial, measurements)
                self._write(measured)
                return self._best(measured, trial)
            except DecentralizedError as error:
                names, usual = self._candidates(trial)[0], self._name(_OTHERWISE)
                why = f"nothing could be measured ({' '.join(str(error).split())})"
                return Chosen(usual if usual in names else names[0], self._settings.averaging, why)

        self._choose(wire.gather(build_on_all_ranks(wire, make, lambda choice: ()))[0])

    def _write(self, measured: Measured) -> None:
        """Write what was measured, if asked to; a run does not end because it cannot."""
        if self._settings.write_cluster is None:
            return
        path = Path(self._settings.write_cluster).expanduser()
        try:
            files.write_json(path, content(measured))
            show(f"what was measured of the cluster is in {path}, for hf-decentral plan --cluster")
        except SettingsError as error:
            show(str(error))

    def _from_file(self, trial: Trial) -> None:
        """Choose by the file that describes the cluster. Collective."""
        wire, hosts = trial.handle.transport, self._find(trial)
        path = Path(str(self._settings.cluster)).expanduser()

        def make() -> Chosen:
            measured = read(path)
            if [*map(measured.hosts.index, measured.hosts)] != [*map(hosts.index, hosts)]:
                raise SettingsError(
                    f"{path} describes {_workers(measured.hosts)}, and this run has {_workers(hosts)}",
                    "expected the workers and hosts of this run",
                    "calibrate with this launch, or leave the cluster out: the first steps then show it "
                    "(where the hosts were found wrongly, give them)",
                )
            if not is_measured(measured, self._largest):
                raise SettingsError(
                    f"{path} describes a model of {measured.work.parameter_bytes / 1e6:,.4g} MB, and this "
                    f"run trains {self._largest / 1e6:,.4g} MB",
                    "expected the model of this run: step times and bytes are those of the model that was "
                    "measured",
                    "measure it again with write_cluster, prepare all models in one call, or leave the "
                    "cluster out: the first steps then show it",
                )
            return self._best(measured, trial)

        choice = build_on_all_ranks(
            wire, make, lambda choice: (("the choice by the cluster file", str(choice)),)
        )
        self._choose(choice)
        # Without a mean before it: all workers are equal at the beginning.
        restore(trial.handle, choice.topology, choice.averaging, hosts=hosts)

    def _best(self, measured: Measured, trial: Trial) -> Chosen:
        names, averagings = self._candidates(trial)
        order, delay = self._settings.order, self._settings.delay
        choice = choose(measured, topologies=names, averagings=averagings, order=order, delay=delay)
        return Chosen(choice.topology, choice.codec, choice.why)

    def _candidates(self, trial: Trial) -> Among:
        """Topologies that go with the settings, and averaging methods.

        Raises:
            SettingsError: there is no such topology.
        """
        if trial.among is None:
            trial.among = self._fitting(trial)
        return trial.among

    def _fitting(self, trial: Trial) -> Among:
        settings = self._settings
        plain = settings.topology == AUTO  # no schedule around a schedule
        names = [self._name(name) for name in TOPOLOGIES if plain or "(" not in name]
        problems = {name: self._problem(name, settings.averaging, trial) for name in names}
        fitting = [name for name, problem in problems.items() if problem is None]
        if not fitting:
            reason = str(problems[names[0]]).split("\n")[0].rstrip(".")
            travels = "" if settings.delay is None else f", delay={settings.delay}"
            raise SettingsError(
                f"topology='auto' was given with averaging={settings.averaging!r}, "
                f"order={settings.order!r}{travels}",
                f"expected settings that one of the topologies to choose from goes with ({reason})",
                "leave one of them out, or name a topology",
            )
        if settings.is_given("averaging"):
            return fitting, [settings.averaging]
        usual = all(self._problem(fitting[0], averaging, trial) is None for averaging in AVERAGINGS)
        return fitting, None if usual else [PLAIN]

    def _problem(self, topology: str, averaging: str, trial: Trial) -> Exception | None:
        s, hosts = self._settings, self._find(trial)
        try:
            plan = make_plan(topology, s.order, averaging, self._workers, hosts, s.bucket_mb, s.delay)
            plan.check_optimizer(trial.optimizer)
        except (SettingsError, TopologyError) as error:
            return error
        return None

    def _name(self, choice: str) -> str:
        return replace_auto(self._settings.topology, choice)

    def _find(self, trial: Trial) -> tuple[int, ...]:
        """The host of each worker. Collective for the first time."""
        if self._hosts is None:
            counts = self._settings.hosts
            known = assign_training_hosts(counts, self._workers)
            self._hosts = known or find_hosts(trial.handle.transport) or tuple(range(self._workers))
        return self._hosts

    def _choose(self, choice: Chosen) -> None:
        self.chosen = choice
        self.on_choice()
        for trial in self._trials:
            trial.end()
        if self._first:
            show(f"topology auto: {choice.topology}, {choice.averaging} averaging: {choice.why}")


def _workers(hosts: Sequence[int]) -> str:
    sizes = [str(len(list(group))) for _, group in groupby(hosts)]
    many = f" ({' + '.join(sizes)})" if len(sizes) > 1 else ""
    total, count = len(hosts), len(set(hosts))
    return f"{total} worker{'s' if total > 1 else ''} on {count} host{'s' if count > 1 else ''}{many}"
