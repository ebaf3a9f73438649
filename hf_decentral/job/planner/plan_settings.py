"""Check the flags of ``hf-decentral plan``, and turn them into a description of the cluster."""

# ruff: noqa: RUF009 (`option` returns a dataclass field)

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hf_decentral.errors import SettingsError, missing_flag_error
from hf_decentral.job.config.flag_values import (
    check_averaging_spelling,
    check_known_name,
    check_topology_spelling,
    parse_list,
    parse_per_worker_values,
)
from hf_decentral.job.config.options import option
from hf_decentral.job.config.speeds import parse_speeds
from hf_decentral.job.planner import units
from hf_decentral.job.planner.units import DTYPES, MODELS
from hf_decentral.sync.codecs.gradients.formats import is_gradient_only, normalize_format_name
from hf_decentral.utils import files

if TYPE_CHECKING:
    from hf_decentral.job.planner.job import Job
    from hf_decentral.job.planner.measured import ClusterProfile
    from hf_decentral.job.planner.models import TrainedModel

WARNING = "warning: "  # begins a note that is printed before the answer
UNMEASURED = "nothing was measured; `hf-decentral calibrate` narrows the uncertainty"
_LARGE_ADAPTER = 13e6  # parameters for each unit of rank, on all linear layers of a 70B Llama
_MAX_MEMORY_BANDWIDTH = 8e12  # bytes/s; bounds the step time, as a step reads every parameter
_GPU_GB = 80
_MAX_PLANNED_SAMPLES = 16_384
_cluster_option = partial(option, rich_help_panel="The cluster, if it was not calibrated")
_run_option = partial(option, rich_help_panel="The run")
_output_option = partial(option, rich_help_panel="Output")


@dataclass(frozen=True)
class PlanSettings:
    """The flags of ``hf-decentral plan``."""

    cluster: Path | None = option("File of `hf-decentral calibrate`; other flags override its values.")
    model: str | None = _cluster_option(
        f"A model on the Hub, a local folder, or one of {', '.join(MODELS)}.", metavar="NAME"
    )
    params: str | None = _cluster_option("Trained parameters: 124M, 1.5B.", metavar="COUNT")
    dtype: str | None = _cluster_option(
        f"Type of the parameters: {', '.join(DTYPES)}. Default: as measured, or float32."
    )
    hosts: int | None = _cluster_option("Number of hosts.")
    workers_per_host: int | None = _cluster_option("Workers per host, usually one per GPU.")
    link: str | None = _cluster_option(
        "Bandwidth of each machine's link, in each direction: 25gbit.", metavar="RATE"
    )
    intra_link: str | None = _cluster_option(
        "Links inside a machine: nvlink, pcie, or a bandwidth.", metavar="RATE"
    )
    latency: float | None = _cluster_option("Seconds of latency between hosts. Default: 3e-5.")
    step_seconds: float | None = _cluster_option(
        "Step time of one worker alone: forward, backward, optimizer; 0.245 is usual for GPT-2."
    )
    step_cv: float | None = _cluster_option(
        "Standard deviation of forward and backward, relative to their mean. Default: 0.05."
    )
    speeds: str | None = _cluster_option(
        "Relative speed of each host, or worker: 3,1. The step time is that of the fastest.", metavar="LIST"
    )
    slow_worker: str | None = _cluster_option("3=2: worker 3 takes twice as long.", metavar="LIST")
    global_batch: float | None = _run_option("Samples (or tokens) per step, over all workers.")
    steps: int | None = _run_option("Steps of the run. Gossip catches up in a long one. Default: 10,000.")
    price: float | None = _run_option("Price of a worker per hour, for the cost.")
    prices: Path | None = _run_option(
        'Steps to the same loss, relative to All-Reduce, in YAML or JSON: {"gossip": 1.1}.', metavar="FILE"
    )
    topology: str | None = _run_option("Compare only these: 'aer,every(8, ring)'.", metavar="LIST")
    averaging: str | None = _run_option("Compare only these: auto,int1,subbit.", metavar="LIST")
    json: Path | None = _output_option("Write all rows to this JSON file.")
    png: Path | None = _output_option("Plot step time against the number of workers.")
    write: Path | None = _output_option("Write a file for `accelerate launch`.")
    force: bool = _output_option("Let --write replace a file.", False)
    round_trip: float | None = _cluster_option("Ping time between hosts in seconds, in place of --latency.")
    loss: float | None = _cluster_option("Fraction of packets lost between hosts: 0.001 is 0.1 %.")
    uplink: str | None = _cluster_option(
        "The slowest machine's upload bandwidth, if it differs from --link: 20mbit.", metavar="RATE"
    )
    rank: int | None = _cluster_option(
        "Rank of a LoRA adapter. --params counts only the adapter; with --model, it covers all linear layers."
    )
    accumulation: int | None = _run_option("Micro-batches in --step-seconds. Default: as measured, or 1.")
    same_batch: bool = _run_option(
        "The workers share the batch that one computes in --step-seconds, as with `launch --same-batch`.",
        False,
    )
    lengths: str | None = _run_option(
        "Mean and standard deviation of a sample's tokens, as 150,120. Needs --global-batch in samples.",
        metavar="MEAN,STD",
    )
    step_tokens: float | None = _run_option(
        "Tokens per step, over all workers. Default: 2,048 for each worker."
    )
    fine_tuning: bool = _run_option("The run starts from a pretrained model, where gossip loses less.", False)
    gpu_memory: float | None = _cluster_option(
        f"GB of a GPU, less the activations. Default: {_GPU_GB}, or no limit with --cluster."
    )
    sharded: bool = _run_option("Shard the model inside each machine, even if it fits one GPU.", False)

    def check(self) -> None:
        """Reject invalid names and values, and unusable output paths, before anything is computed.

        Raises:
            SettingsError: a flag is invalid; the message names it.
        """
        if self.model:
            units.check_model_name(self.model)
        check_known_name("dtype", self.dtype, DTYPES)
        for method in self.parse_list_flag("averaging") or ():
            if is_gradient_only(method):
                normalize_format_name(method)
            else:
                check_averaging_spelling(method)
        check_topology_spelling(
            name for name in self.parse_list_flag("topology") or () if name != "allreduce"
        )
        for name, least, most, unit, question in (
            ("hosts", 1, 1024, "", "the simulation's time grows with their square, so plan for fewer"),
            ("steps", 1, 1e12, "steps", "leave it out"),
            ("global_batch", 1, 1e12, "samples", "count the samples of all workers in one optimizer step"),
            ("step_tokens", 1, 1e12, "tokens", "count the tokens of all workers in one optimizer step"),
            ("rank", 2, 4096, "", "give the r of the LoraConfig"),
            ("accumulation", 1, 1e6, "micro-batches", "give the script's gradient_accumulation_steps"),
            ("gpu_memory", 0.001, 1e4, "GB", "give 80 for a GPU of 80 GB"),
            ("price", 0, 1e6, "a worker and hour", "give what one worker costs in an hour"),
            ("step_cv", 0, 2, "", "0.05 is a spread of 5 %; is yours in percent?"),
            ("latency", 0, 1, "seconds", "30 microseconds are usual, which is 3e-5"),
            ("round_trip", 0, 2, "seconds", "a ping of 50 ms is 0.05"),
            ("loss", 0, 0.05, "", "0.001 is 0.1 %; is yours in percent?"),
        ):
            value = getattr(self, name)
            if value is not None:
                units.check_flag_in_range(f"--{name.replace('_', '-')}", value, least, most, unit, question)
        if self.speeds is not None and self.slow_worker is not None:
            raise SettingsError(
                "both --speeds and --slow-worker were given", "expected one of them", "leave one out"
            )
        if self.model is not None and self.params is not None:
            raise SettingsError(
                "both --model and --params were given", "expected one of them", "leave one out"
            )
        if self.write is not None and self.write.is_file() and not self.force:
            raise SettingsError(
                f"{str(self.write)!r} already exists",
                "expected a new file, since this one may have been edited",
                "name another, or add --force",
            )
        self.parse_lengths()
        for path in filter(None, (self.json, self.png, self.write)):
            files.check_writable(path)

    def parse_lengths(self) -> tuple[float, float] | None:
        """Return the mean and the standard deviation of ``--lengths``, if it was given."""
        if self.lengths is None:
            return None
        given = f"--lengths {self.lengths!r} was given"
        try:
            mean, deviation = map(float, self.lengths.split(","))
        except ValueError:
            expected = "expected the mean and the standard deviation of a sample's tokens"
            raise SettingsError(given, expected, "write --lengths 150,120") from None
        units.check_flag_in_range("--lengths", mean, 1, 1e6, "tokens", "give the mean first")
        units.check_flag_in_range("--lengths", deviation, 0, 10 * mean, "tokens", "give the mean first")
        if self.global_batch is None:
            raise SettingsError(given, "expected a step's number of samples with it", "add --global-batch")
        if self.global_batch > _MAX_PLANNED_SAMPLES:
            expected = f"expected a --global-batch of at most {_MAX_PLANNED_SAMPLES:,} with it"
            raise SettingsError(given, expected, "count a step's samples, not its tokens")
        if set(self.parse_list_flag("topology") or ()) - {"allreduce"}:
            raise SettingsError(given, "only All-Reduce shares steps by tokens", "leave out --topology")
        return mean, deviation

    def load_cluster_profile(self) -> tuple[Job, list[str]]:
        """Return the job from ``--cluster`` and the other flags, with notes on what was assumed.

        Raises:
            SettingsError: the cluster file or a value is invalid, or a required flag is missing.
        """
        from hf_decentral.job.planner.assumed import (
            NominalClusterSpec,
            apply_packet_loss,
            build_nominal_cluster_profile,
            override_measurements,
        )
        from hf_decentral.job.planner.balancing import replace_worker_speeds
        from hf_decentral.job.planner.candidates import get_parameter_dtype
        from hf_decentral.job.planner.measured import read_cluster_file
        from hf_decentral.job.planner.models import describe_model

        known = None if self.cluster is None else read_cluster_file(self.cluster)
        model = None if self.model is None else describe_model(self.model, self.rank)
        dtype = "float32" if known is None else str(get_parameter_dtype(known)).removeprefix("torch.")
        size = self._count_parameter_bytes(model, dtype)
        figures = NominalClusterSpec(
            parameter_bytes=size,
            hosts=self.hosts,
            workers_per_host=self.workers_per_host,
            link=self._resolve_link(),
            intra_link=None
            if self.intra_link is None
            else units.normalize_bit_rate_flag("--intra-link", self.intra_link),
            latency=self._resolve_latency(),
            step_seconds=self._resolve_step_seconds(
                size or (0.0 if known is None else known.work.parameter_bytes)
            ),
            step_cv=self.step_cv,
            slow=parse_per_worker_values("--slow-worker", self.slow_worker, "3=2,5=1.5") or None,
            dtype=self.dtype,
        )
        if known is not None:
            profile, notes = override_measurements(known, figures, "--model" if self.model else "--params")
        else:
            profile = build_nominal_cluster_profile(figures, self.model or f"{self.params} parameters")
            notes = [UNMEASURED]
        if model is not None and model.shapes:
            profile = replace(profile, work=replace(profile.work, shapes=model.shapes))
        profile = self._apply_job_flags(profile, known)
        if self.speeds is not None:
            profile = replace_worker_speeds(profile, parse_speeds("--speeds", self.speeds))
        notes += self._warn_of_large_adapter()
        if self.loss:
            profile, note = apply_packet_loss(profile, self.loss)
            notes.append(note)
        job = self._fit_memory(profile, notes)
        return replace(job, is_measured_below_4_bits=model is None or model.is_language_model), notes

    def _warn_of_large_adapter(self) -> list[str]:
        """Return a warning if ``--params`` seems to count the base model instead of its adapter."""
        if self.rank is None or self.params is None:
            return []
        large = _LARGE_ADAPTER * self.rank
        if units.parse_parameter_count("--params", self.params) <= large:
            return []
        return [
            f"{WARNING}--params {self.params} is very large for an adapter of rank {self.rank}: even on a "
            f"70B Llama, it has about {large / 1e6:,.0f}M. Count only the trained parameters, without the "
            "frozen model"
        ]

    def _fit_memory(self, profile: ClusterProfile, notes: list[str]) -> Job:
        """Return the job on the given GPUs, and add a note if DDP would not fit them."""
        from hf_decentral.job.planner.job import STATE_COPIES, Job

        size = self.gpu_memory or (math.inf if self.cluster else _GPU_GB)
        job = Job.from_profile(profile, is_sharded=self.sharded).fit_memory(1e9 * size)
        if (needed := STATE_COPIES * job.work.parameter_bytes / 1e9) > size:
            cure = "all rows shard the model inside each machine" if job.is_sharded else "it may not fit"
            if job.is_offloaded:
                cure += ", and offload it, which these times leave out"
            note = f"DDP needs {needed:,.4g} GB on each GPU, and --gpu-memory is {size:g}, so {cure}"
            notes.append(note if job.is_sharded and not job.is_offloaded else WARNING + note)
        if self.sharded and not job.is_sharded:
            notes.append("--sharded is not used, since it needs a --workers-per-host of 2 or more")
        if self.lengths and job.is_sharded:
            notes.append("--lengths is not used, since the plan gives sharded workers equal shares")
        return job

    def _apply_job_flags(self, profile: ClusterProfile, measured: ClusterProfile | None) -> ClusterProfile:
        """Return the cluster with the adapter, the micro-batches and the batch that the flags describe."""
        from hf_decentral.job.planner.adapters import declare_adapter, find_rank
        from hf_decentral.job.planner.assumed import apply_accumulation, share_one_batch
        from hf_decentral.job.planner.candidates import get_parameter_dtype

        # --params changes only the size of a measured adapter.
        measured_rank = find_rank(measured) if measured and not self.model else 0
        if rank := self.rank or measured_rank:
            if self.params and rank != measured_rank:  # another model than the measured one
                profile = replace(profile, work=replace(profile.work, shapes=(), gradient_codings={}))
            parameters = profile.work.parameter_bytes / get_parameter_dtype(profile).itemsize
            profile = declare_adapter(profile, rank, parameters)
        if self.accumulation is not None:
            profile = apply_accumulation(profile, self.accumulation)
        return share_one_batch(profile) if self.same_batch else profile

    def _resolve_link(self) -> str | None:
        """Return the lower of the given bandwidths, since every host sends as much as it receives."""
        flags = {"--link": self.link, "--uplink": self.uplink}
        rates = [
            units.normalize_bit_rate_flag(flag, text) for flag, text in flags.items() if text is not None
        ]
        return min(rates, key=lambda rate: units.parse_bit_rate(rate) or math.inf, default=None)

    def _resolve_latency(self) -> float | None:
        """Return the given seconds from one host to another."""
        if self.round_trip is not None and self.latency is not None:
            raise SettingsError(
                "both --round-trip and --latency were given", "expected one of them", "leave one out"
            )
        if self.loss and not (self.round_trip or self.latency or self.cluster):
            raise missing_flag_error("--round-trip", "to find what TCP carries at this --loss")
        return self.latency if self.round_trip is None else self.round_trip / 2

    def _resolve_step_seconds(self, parameter_bytes: float) -> float | None:
        """Return the given step time in seconds; reject one that is implausible for the model's size."""
        seconds = self.step_seconds
        if seconds is None:
            return None
        least = max(1e-3, parameter_bytes / _MAX_MEMORY_BANDWIDTH)
        most = 3600.0
        question = "give the time of a forward, a backward and an optimizer's step of one worker"
        if 0 < seconds < least <= 1e3 * seconds:
            question = f"did you mean --step-seconds {1e3 * seconds:g}?"
        elif seconds > most:
            question = f"are these milliseconds? Did you mean --step-seconds {seconds / 1e3:g}?"
        read = f", with {parameter_bytes / 1e6:,.4g} MB of parameters to be read" if least > 1e-3 else ""
        return units.check_flag_in_range("--step-seconds", seconds, least, most, f"seconds{read}", question)

    def _count_parameter_bytes(self, model: TrainedModel | None, dtype: str) -> float | None:
        """Return the size of the parameters in ``--dtype``, or in ``dtype`` if that flag was not given."""
        width = DTYPES[self.dtype or dtype]
        if model is not None:
            return float(model.parameters * width)
        if self.params is not None:
            return units.parse_parameter_count("--params", self.params) * width
        if self.dtype is not None:
            raise missing_flag_error("--model or --params", "to compute the parameters' size in --dtype")
        return None

    def parse_list_flag(self, name: str) -> list[str] | None:
        """Return the names listed in ``--topology`` or ``--averaging``; None selects the defaults."""
        text: str | None = getattr(self, name)
        if text is None:
            return None
        advice = "leave it out to compare the default candidates"
        return parse_list(f"--{name}", text, str, "comma-separated names", advice)
