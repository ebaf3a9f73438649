"""Parse and check the flags of ``hf-decentral simulate``, which describe a sweep of runs."""

# ruff: noqa: RUF009 (`option` returns a dataclass field)

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hf_decentral import topology
from hf_decentral.errors import SettingsError, TopologyError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.flag_values import (
    MAX_SEED,
    check_averaging_spelling,
    check_flag_minimums,
    check_known_name,
    parse_hosts_flag,
    parse_list,
    parse_name_list,
    parse_per_worker_values,
    parse_positive_float,
    parse_whole_numbers,
)
from hf_decentral.job.config.options import option
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import problems
from hf_decentral.tools.topologies.report import is_independent_of_host_layout
from hf_decentral.utils.names import split_outside_parentheses

if TYPE_CHECKING:
    from hf_decentral.job.planner.cluster import Cluster

ORDERS = ("awc", "atc", "cta")
NAN = ("stop", "skip")
MAX_STEP_SAMPLES = 1_000_000  # over all workers, whose batches are drawn at once
_training_option = partial(option, rich_help_panel="How each run trains")
_clock_option = partial(option, rich_help_panel="Virtual time, and workers that fail or join")
_output_option = partial(option, rich_help_panel="Output")


def list_async_algorithm_names() -> set[str]:
    """Return the names of the asynchronous update rules, such as ``swarm`` and ``server``, without importing
    torch.
    """
    methods = (row.averaging for row in algorithms.TABLE.values() if row.alone)
    return {method.partition("(")[0] for method in methods} - {"plain"}


@dataclass(frozen=True)
class SweepSettings:
    """The flags of ``hf-decentral simulate``, with their checks and parsed values."""

    problem: str = option(f"The problem to train: {', '.join(problems.names())}.", "quadratic")
    algorithms: str = option(
        f"Any of these, or all: {', '.join(algorithms.names())}.", "dpsgd,dadam", metavar="LIST"
    )
    topology: str = option(
        "Names from `hf-decentral topology list`, 'every(8, ring)', or allreduce.", "ring", metavar="LIST"
    )
    workers: str = option("Numbers of workers.", "16", metavar="LIST")
    seeds: str = option(
        "Number of seeds (3 means 0,1,2), or a list with a comma: 4,7. Each has its own shards, batches and "
        "random topologies; 'random_matching(7)' is the same for all seeds.",
        "1",
        metavar="N|LIST",
    )
    skew: str = option(
        "How samples are divided: iid, or the alpha of a Dirichlet distribution over labels.",
        "iid",
        metavar="LIST",
    )
    steps: int = _training_option("Optimizer steps of a run.", 500)
    dim: int | None = _training_option("Size of the problem: its dimension, or the network's width.")
    lr: str | None = _training_option(
        "One learning rate for all, or 0.1,dadam=0.003. Default: the algorithm's own.", metavar="RATE|LIST"
    )
    batch_size: int | None = _training_option("Samples per worker and step.")
    averaging: str | None = _training_option(
        "Averaging method, for algorithms that send plain parameters: int4. Others accept only different "
        "arguments of their own method: 'choco(int8)'."
    )
    order: str | None = _training_option("awc, atc or cta. Default: the algorithm's.")
    period: int | None = _training_option(
        "Steps between two rounds, for algorithms such as local_sgd or diloco."
    )
    nan: str = _training_option(
        "If a gradient is not finite: stop the run, or skip that worker's step.", "stop"
    )
    record: int | None = _training_option("Steps between two measurements.")
    compute: str | None = _clock_option(
        "Seconds to compute a step: 0.1, 'exponential(0.05, 0.05)', 'gaussian(0.1, 0.02)', "
        "'lognormal(0.1, 0.3)'.",
        metavar="DISTRIBUTION",
    )
    link: str | None = _clock_option("Bandwidth of each host's link: 1gbit, 200mbit.", metavar="RATE")
    latency: float | None = _clock_option("Latency between hosts, in seconds.")
    hosts: str | None = _clock_option(
        "Number of hosts, or the workers of each: 4,4,2. Messages inside a host take no time. "
        "Default: one worker per host.",
        metavar="N|LIST",
    )
    slow_worker: str | None = _clock_option(
        "Factors for the compute time of workers: 3=2.0 makes worker 3 take twice as long.", metavar="LIST"
    )
    deaths: str | None = _clock_option(
        "Workers that leave, and before which step: 3=100,5=200. For algorithms without a global step: at "
        "which second.",
        metavar="LIST",
    )
    joins: str | None = _clock_option("Workers that join, in the format of --deaths.", metavar="LIST")
    output_dir: Path = _output_option("Folder for finished runs and plots.", Path("runs/simulate"))
    json: Path | None = _output_option("Write all runs to this JSON file.")
    resume: bool = _output_option("Keep the runs that are in FOLDER, and continue.", False)
    deadline: str | None = _clock_option(
        "Seconds after which a worker steps with the samples it has finished: 0.1, or quantimed=0.1.",
        metavar="SECONDS|LIST",
    )
    diagnostics: bool = _output_option("Also record sharpness and the effective learning rate.", False)
    delay: int | None = _training_option("Local steps that an exchange may take. Default: the algorithm's.")

    def check(self) -> None:
        """Raise if a flag has a value that no run of the sweep can use.

        Names are checked first, which needs no import of torch.
        """
        check_flag_minimums(self, steps=1, dim=1, batch_size=1, period=1, record=1, delay=0)
        workers = max(self.worker_counts)
        if workers * (self.batch_size or 1) > MAX_STEP_SAMPLES:
            expected = f"at most the limit of {MAX_STEP_SAMPLES:,} samples over all {workers} workers"
            raise out_of_range_error("--batch-size", self.batch_size, expected, "lower it")
        check_known_name("problem", self.problem, problems.names())
        check_known_name("order", self.order, ORDERS)
        check_known_name("NaN policy", self.nan, NAN)
        rule = (self.averaging or "").partition("(")[0].strip() in list_async_algorithm_names()
        if rule:
            from hf_decentral.tools.simulator.event_rules import parse_async_algorithm

            parse_async_algorithm(str(self.averaging))
        else:
            check_averaging_spelling(self.averaging)
        self.get_flag_value_for_algorithm("deadline", self.algorithm_names[0])
        self.get_lr(self.algorithm_names[0])
        _ = (
            self.parse_death_or_join_times("deaths"),
            self.parse_death_or_join_times("joins"),
            self.seed_list,
            self.dirichlet_alphas,
        )
        for name in self.topology_names:
            if name != ALLREDUCE:
                self._check_some_worker_count_is_valid(partial(topology.build, name))
        self._check_some_worker_count_is_valid(self.build_cluster)
        if self.averaging is not None and not rule:
            from hf_decentral.sync.gossip import averaging

            averaging.build(self.averaging)  # checks its numeric arguments

    def _check_some_worker_count_is_valid(self, build_for_workers: Callable[[int], object]) -> None:
        """Check that ``build_for_workers(workers)`` accepts at least one of the sweep's worker counts;
        otherwise re-raise its SettingsError.
        """
        problem: SettingsError | None = None
        for workers in self.worker_counts:
            try:
                build_for_workers(workers)
            except SettingsError as error:
                problem = error
            except TopologyError:
                return
            else:
                return
        if problem is not None:
            raise problem

    def list_ignored_flag_warnings(self) -> list[str]:
        """Return a warning for each flag that some or all runs ignore."""
        warnings = []
        own = [name for name in self.algorithm_names if not algorithms.build(name).takes_any_topology]
        if own and self.topology != SweepSettings.topology:
            warnings.append(
                f"--topology has no effect on {', '.join(own)}: the rounds are part of the algorithm"
            )
        if "ad_psgd" in self.algorithm_names and any(s in self.topology for s in ("every", "then", "above")):
            warnings.append("a schedule in --topology has no effect on ad_psgd: it averages in every step")
        if self.hosts is not None and self.link is None and self.latency is None:
            unaffected = [name for name in self.topology_names if self._topology_ignores_hosts(name)]
            if unaffected:
                warnings.append(
                    f"--hosts has no effect on {', '.join(unaffected)}: the rounds do not depend on hosts, "
                    "and without --link or --latency messages take no time"
                )
        return warnings

    def _topology_ignores_hosts(self, name: str) -> bool:
        """Return whether the named topology is the same with and without ``--hosts``, for every worker count
        of the sweep that it supports.
        """
        for workers in self.worker_counts:
            try:
                if not is_independent_of_host_layout(name, workers, parse_hosts_flag(self.hosts, workers)):
                    return False
            except (SettingsError, TopologyError):
                continue
        return True

    @property
    def title(self) -> str:
        """The title of tables and plots: the problem, and flags that override the algorithms."""
        parts = (("averaging", self.averaging), ("order", self.order), ("deadline", self.deadline))
        return ", ".join([self.problem, *(f"{part} {value}" for part, value in parts if value is not None)])

    # The parsed flags. Each raises SettingsError for a value that it cannot parse.

    @property
    def algorithm_names(self) -> list[str]:
        """The algorithms to run, without duplicates."""
        given = parse_name_list("--algorithms", self.algorithms, algorithms.names())
        if ALLREDUCE in given:
            advice = "write for example --algorithms dadam --topology ring,allreduce"
            raise out_of_range_error("--algorithms", ALLREDUCE, "allreduce under --topology", advice)
        for name in given:
            check_known_name("algorithm", name, algorithms.names())
        return given

    @property
    def topology_names(self) -> list[str]:
        """The topologies to run, without duplicates; not checked against the numbers of workers."""
        return parse_name_list("--topology", self.topology, topology.names())

    @property
    def worker_counts(self) -> list[int]:
        """The numbers of workers to run, without duplicates."""
        return parse_whole_numbers("--workers", self.workers, 1, "write for example 16 or 8,64,512")

    @property
    def seed_list(self) -> list[int]:
        """The seeds to run, without duplicates."""
        advice = "3 means the seeds 0, 1 and 2; write '3,' for the seed 3"
        if "," in self.seeds:
            seeds = parse_list("--seeds", self.seeds, int, "whole numbers", advice)
            if min(seeds) < 0 or max(seeds) > MAX_SEED:
                raise out_of_range_error("--seeds", self.seeds, f"seeds from 0 to {MAX_SEED:,}", advice)
            return seeds
        return list(range(parse_whole_numbers("--seeds", self.seeds, 1, advice)[0]))

    @property
    def dirichlet_alphas(self) -> list[float | None]:
        """The Dirichlet alphas of the data splits, without duplicates; None means an IID split."""

        def parse_skew(text: str) -> float | None:
            return None if text == "iid" else parse_positive_float(text)

        return parse_list(
            "--skew", self.skew, parse_skew, "iid, or numbers above 0", "write for example iid,0.1"
        )

    def parse_death_or_join_times(self, flag_name: str) -> dict[int, float]:
        """Parse ``--deaths`` or ``--joins`` into the time at which each listed worker leaves or joins."""
        return parse_per_worker_values(f"--{flag_name}", getattr(self, flag_name), "3=100")

    def build_cluster(self, workers: int) -> Cluster | None:
        """Build the timing model (compute times, network links and hosts) of a cluster of ``workers`` from
        the flags; return None if no such flag is set.
        """
        given = {"compute": self.compute, "link": self.link, "latency": self.latency}
        given = {name: value for name, value in given.items() if value is not None}
        if not given and self.slow_worker is None and self.hosts is None:
            return None
        from hf_decentral.job.planner.cluster import Cluster

        slow = parse_per_worker_values("--slow-worker", self.slow_worker, "3=2,5=1.5")
        return Cluster(slow=slow, hosts=parse_hosts_flag(self.hosts, workers), **given)  # type: ignore[arg-type]

    def get_lr(self, algorithm: str) -> float:
        """Return an algorithm's learning rate: the value that ``--lr`` gives for it by name, else the value
        that ``--lr`` gives for all algorithms, else its default.
        """
        return self.get_flag_value_for_algorithm("lr", algorithm) or algorithms.build(algorithm).lr

    def get_flag_value_for_algorithm(self, flag: str, algorithm: str) -> float | None:
        """Return one algorithm's value of a flag that can differ by algorithm; None if the flag gives it
        none.

        For example, ``--lr 0.1,dadam=0.003`` gives 0.003 to ``dadam`` and 0.1 to all others.
        """
        text = getattr(self, flag)
        numbers: dict[str, float] = {}
        expected = "numbers above 0"
        advice = "write for example 0.1 or dpsgd=0.1,dadam=0.003"
        for part in split_outside_parentheses(text or ""):
            name, _, number = part.rpartition("=")
            if name and name not in self.algorithm_names:
                raise unknown_name_error(f"algorithm in --{flag}", name, self.algorithm_names)
            try:
                numbers[name] = parse_positive_float(number)
            except ValueError:
                raise out_of_range_error(f"--{flag}", part, expected, advice) from None
        if text is not None and not numbers:
            raise out_of_range_error(f"--{flag}", text, expected, advice)
        return numbers.get(algorithm, numbers.get(""))
