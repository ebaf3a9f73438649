"""The settings of ``hf-decentral simulate``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hf_decentral import topology
from hf_decentral.cli.app import flag
from hf_decentral.cli.values import (
    blind,
    check_averaging,
    check_least,
    check_name,
    hosts_of,
    names,
    of_workers,
    positive,
    values,
    whole_numbers,
)
from hf_decentral.errors import SettingsError, TopologyError, out_of_range, unknown_name
from hf_decentral.names import split
from hf_decentral.optimizers import algorithms
from hf_decentral.simulator import events, problems

if TYPE_CHECKING:
    from hf_decentral.timing.cluster import Cluster

ORDERS, NAN = ("awc", "atc", "cta"), ("stop", "skip")
_training = partial(flag, rich_help_panel="How each run trains")
_clock = partial(flag, rich_help_panel="Time, and who takes part")
_output = partial(flag, rich_help_panel="What is kept")


@dataclass(frozen=True)
class Simulation:
    """The flags, their checks, and the values that they stand for."""

    problem: str = flag("quadratic", f"What is trained: {', '.join(problems.names())}.")
    algorithms: str = flag(
        "dpsgd,dadam", f"Some of these, or all: {', '.join(algorithms.names())}.", metavar="LIST"
    )
    topology: str = flag(
        "ring", "Names from `hf-decentral topology list`, or 'every(8, ring)'.", metavar="LIST"
    )
    workers: str = flag("16", "Numbers of workers.", metavar="LIST")
    seeds: str = flag(
        "1",
        "Number of seeds (3 means 0,1,2), or a list with a comma: 4,7. Each has its own shards, batches and "
        "random topologies; 'random_matching(7)' is the same for all seeds.",
        metavar="N|LIST",
    )
    skew: str = flag(
        "iid",
        "How samples are divided: iid, or the alpha of a Dirichlet distribution over labels.",
        metavar="LIST",
    )
    steps: int = _training(500, "Optimizer steps of a run.")
    dim: int | None = _training(None, "Size of the problem: length of its vector, or width.")
    lr: str | None = _training(
        None,
        "One learning rate for all, or 0.1,dadam=0.003. Default: the algorithm's own.",
        metavar="RATE|LIST",
    )
    batch_size: int | None = _training(None, "Rows of a worker's batch.")
    averaging: str | None = _training(
        None,
        "Averaging method, for algorithms that send plain parameters: int4. Others accept only different "
        "arguments of their own method: 'choco(int8)'.",
    )
    order: str | None = _training(None, "awc, atc or cta. Default: the algorithm's.")
    period: int | None = _training(
        None, "Steps from one round to the next, for algorithms such as local_sgd or diloco."
    )
    nan: str = _training("stop", "Where a gradient is not finite: stop the run, or skip that worker's step.")
    record: int | None = _training(None, "Steps from one point of a curve to the next.")
    compute: str | None = _clock(
        None,
        "Seconds to compute a step: 0.1, 'exponential(0.05, 0.05)', 'gaussian(0.1, 0.02)', "
        "'lognormal(0.1, 0.3)'.",
        metavar="LAW",
    )
    link: str | None = _clock(None, "Rate of each host's link: 1gbit, 200mbit.", metavar="RATE")
    latency: float | None = _clock(None, "Seconds until a message begins to arrive.")
    hosts: str | None = _clock(
        None,
        "Number of hosts, or the workers of each: 4,4,2. Messages inside a host take no time. "
        "Default: one worker per host.",
        metavar="N|LIST",
    )
    slow_worker: str | None = _clock(
        None,
        "Factors for the compute time of workers: 3=2.0 makes worker 3 take twice as long.",
        metavar="LIST",
    )
    deaths: str | None = _clock(
        None,
        "Workers that leave, and before which step: 3=100,5=200. For algorithms without a global step: at "
        "which second.",
        metavar="LIST",
    )
    joins: str | None = _clock(None, "Workers that join, in the same way.", metavar="LIST")
    output_dir: Path = _output(Path("runs/simulate"), "For finished runs and plots.")
    json: Path | None = _output(None, "Write all runs there as JSON.")
    resume: bool = _output(False, "Keep the runs that are in FOLDER, and continue.")
    deadline: str | None = _clock(
        None,
        "Seconds after which a worker steps with the samples it has finished: 0.1, or quantimed=0.1.",
        metavar="SECONDS|LIST",
    )
    diagnostics: bool = _output(False, "Also record sharpness and the effective learning rate.")
    delay: int | None = _training(None, "Local steps that an exchange may take. Default: the algorithm's.")

    def check(self) -> None:
        """Refuse what no run can use, names first: those are checked without importing torch."""
        check_least(self, steps=1, dim=1, batch_size=1, period=1, record=1, delay=0)
        check_name("problem", self.problem, problems.names())
        check_name("order", self.order, ORDERS)
        check_name("answer to NaN", self.nan, NAN)
        rule = (self.averaging or "").partition("(")[0].strip() in events.TABLE
        if rule:
            events.read(str(self.averaging))
        else:
            check_averaging(self.averaging)
        self.number_of("deadline", self.algorithm_names[0])
        self.lr_of(self.algorithm_names[0])
        _ = self.when("deaths"), self.when("joins"), self.seed_numbers, self.skews
        for name in self.topology_names:
            self._check_some(partial(topology.build, name))
        self._check_some(self.cluster_of)
        if self.averaging is not None and not rule:
            from hf_decentral import averaging

            averaging.build(self.averaging)  # its numbers

    def _check_some(self, make: Callable[[int], object]) -> None:
        """Refuse what can be made for no number of workers; that some cannot have it is another matter."""
        problem: SettingsError | None = None
        for workers in self.worker_counts:
            try:
                make(workers)
            except SettingsError as error:
                problem = error
            except TopologyError:
                return
            else:
                return
        if problem is not None:
            raise problem

    def without_effect(self) -> list[str]:
        """A sentence for each flag that some or all of the runs do not look at."""
        sentences = []
        own = [name for name in self.algorithm_names if not algorithms.build(name).takes_any_topology]
        if own and self.topology != Simulation.topology:
            sentences.append(
                f"--topology has no effect on {', '.join(own)}: the rounds are part of the algorithm"
            )
        if "ad_psgd" in self.algorithm_names and any(s in self.topology for s in ("every", "then", "above")):
            sentences.append("a schedule in --topology has no effect on ad_psgd: it averages in every step")
        if self.hosts is not None and self.link is None and self.latency is None:
            unmoved = [name for name in self.topology_names if self._blind(name)]
            if unmoved:
                sentences.append(
                    f"--hosts has no effect on {', '.join(unmoved)}: the rounds do not depend on hosts, and "
                    "without --link or --latency messages take no time"
                )
        return sentences

    def _blind(self, name: str) -> bool:
        """Whether a topology is the same on these hosts, for every number of workers that can have both."""
        for workers in self.worker_counts:
            try:
                if not blind(name, workers, hosts_of(self.hosts, workers)):
                    return False
            except (SettingsError, TopologyError):
                continue
        return True

    @property
    def title(self) -> str:
        """What all runs have in common: the problem, and the parts that are not the algorithms' own."""
        parts = (("averaging", self.averaging), ("order", self.order), ("deadline", self.deadline))
        return ", ".join([self.problem, *(f"{part} {value}" for part, value in parts if value is not None)])

    # Each flag as values. All of them raise SettingsError for a text that they cannot read.

    @property
    def algorithm_names(self) -> list[str]:
        """The algorithms, each once."""
        typed = names("--algorithms", self.algorithms, algorithms.names())
        for name in typed:
            check_name("algorithm", name, algorithms.names())
        return typed

    @property
    def topology_names(self) -> list[str]:
        """The topologies, each once; whether one can serve a number of workers is not looked at."""
        return names("--topology", self.topology, topology.names())

    @property
    def worker_counts(self) -> list[int]:
        """The numbers of workers, each once."""
        return whole_numbers("--workers", self.workers, 1, "write for example 16 or 8,64,512")

    @property
    def seed_numbers(self) -> list[int]:
        """The seeds, each once."""
        advice = "3 stands for the seeds 0, 1 and 2, and '3,' for the seed 3"
        if "," in self.seeds:
            return whole_numbers("--seeds", self.seeds, 0, advice)
        return list(range(whole_numbers("--seeds", self.seeds, 1, advice)[0]))

    @property
    def skews(self) -> list[float | None]:
        """The alphas of the Dirichlet distributions, each once; None stands for rows dealt out evenly."""

        def read(text: str) -> float | None:
            return None if text == "iid" else positive(text)

        return values("--skew", self.skew, read, "iid, or numbers above 0", "write for example iid,0.1")

    def when(self, name: str) -> dict[int, float]:
        """Which workers leave (``deaths``) or come (``joins``), and when."""
        return of_workers(f"--{name}", getattr(self, name), "3=100")

    def cluster_of(self, workers: int) -> Cluster | None:
        """Compute times, links and hosts of so many workers, where any of their flags was typed."""
        typed = {"compute": self.compute, "link": self.link, "latency": self.latency}
        typed = {name: value for name, value in typed.items() if value is not None}
        if not typed and self.slow_worker is None and self.hosts is None:
            return None
        from hf_decentral.timing.cluster import Cluster

        slow = of_workers("--slow-worker", self.slow_worker, "3=2,5=1.5")
        return Cluster(slow=slow, hosts=hosts_of(self.hosts, workers), **typed)  # type: ignore[arg-type]

    def lr_of(self, algorithm: str) -> float:
        """The learning rate of an algorithm: the one named for it, the one for all, or its own."""
        return self.number_of("lr", algorithm) or algorithms.build(algorithm).lr

    def number_of(self, option: str, algorithm: str) -> float | None:
        """Return the value of ``lr`` or ``deadline`` named for an algorithm, or else the one for all."""
        text = getattr(self, option)
        numbers: dict[str, float] = {}
        expected, advice = "numbers above 0", "write for example 0.1 or dpsgd=0.1,dadam=0.003"
        for part in split(text or ""):
            name, _, number = part.rpartition("=")
            if name and name not in self.algorithm_names:
                raise unknown_name(f"algorithm in --{option}", name, self.algorithm_names)
            try:
                numbers[name] = positive(number)
            except ValueError:
                raise out_of_range(f"--{option}", part, expected, advice) from None
        if text is not None and not numbers:
            raise out_of_range(f"--{option}", text, expected, advice)
        return numbers.get(algorithm, numbers.get(""))
