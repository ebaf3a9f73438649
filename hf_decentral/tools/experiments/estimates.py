"""Estimate the hours, the disk space and the GPU memory of an experiment's runs, for a dry run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from hf_decentral.tools.experiments import catalog, paper
from hf_decentral.tools.experiments.data_space import DiskUse, check_free_space, estimate_data_caches
from hf_decentral.tools.experiments.experiment import (
    GPT2_BATCH_SIZE,
    Experiment,
    TrainingJob,
    is_flag_on,
    uses_accumadam,
)
from hf_decentral.tools.experiments.results import read_last_metrics
from hf_decentral.tools.experiments.resume import RunFolderState
from hf_decentral.tools.experiments.run_folder import KEPT_CHECKPOINTS
from hf_decentral.tools.text.models import SIZES
from hf_decentral.utils.log import format_seconds, format_with_unit


class _PublishedWork(NamedTuple):
    parameters: float
    steps: int
    hardware: str


_PUBLISHED = {
    "gpt2": _PublishedWork(124.4e6, 600_000, "16 A100"),
    "translation": _PublishedWork(63.1e6, 137_000, "16 A40 at 25 Gbit/s"),
}
_PUBLISHED_WORKERS = 16
_WMT14_PAIRS = {"de-en": 4.5e6, "fr-en": 40.8e6}
_GPT2_VOCABULARY = 50_257
# Bytes for each parameter in a checkpoint.
_WEIGHTS = 4
_ADAM = 8
_ACCUM_ADAM = 12
_DISK_SPEED = 1e9  # bytes a second, assumed for a cluster's shared file system
# On a GPU, also the gradient, and gossip's messages in and out.
_GRADIENT = 4
_MESSAGES = 8
# Values that a layer of GPT-2 keeps for the backward pass, in widths a token. Compiling fuses GELU's steps.
_KEPT_EAGER = 28
_KEPT_COMPILED = 16
_KEPT_TRANSLATION = 27  # for a layer of the encoder and one of the decoder, without their feed-forward parts
_LOGIT_COPIES = 3  # the log-probabilities, their gradient, and that of the logits
_TIMING_ON_CPUS = (
    "unknown, because these runs train on CPUs, which are far slower than the paper's GPUs. For a quick "
    "trial, add: --steps 18 -- --size tiny --vocabulary_size 4000 --max_tokens 500"
)


class _RunFlags:
    """A run's flags over its recipe."""

    def __init__(self, experiment: Experiment, job: TrainingJob) -> None:
        self.values = experiment.merge_with_recipe(job.flags)

    def get_number(self, name: str, default: float = 0) -> float:
        """Return a flag's positive number. The script refuses any other value, with its own message."""
        try:
            number = float(self.values.get(name) or default)
        except (TypeError, ValueError):
            return default
        return number if 0 < number < 1e18 else default


def list_estimates(
    experiment: Experiment, pending_runs: Sequence[RunFolderState], on_cpus: bool
) -> list[str]:
    """Return the time, disk space and GPU memory of each run, their sums, and how they are derived."""
    runs = [state for state in pending_runs if catalog.get_variant(state.job.variant).requires_training]
    if not runs:
        return []
    if all(experiment.is_only_timed(state.job) for state in runs):
        steps = sum(_count_steps(_RunFlags(experiment, state.job)) for state in runs)
        source = _TIMING_ON_CPUS if on_cpus else "a step took less than half a second on the paper's GPUs"
        return [f"All runs: {steps:,.0f} steps, and no checkpoints.", f"Time: {source}."]
    times, sources = zip(*(_estimate_seconds(experiment, state) for state in runs), strict=True)
    disks = [_estimate_bytes(experiment, state.job) for state in runs]
    rows = [*zip((state.job.folder.name for state in runs), times, disks, strict=True)]
    # An estimate of 0 means unknown, and so makes the total unknown too.
    total_time = sum(times) if all(times) else 0
    total_disk = sum(disks) if all(disks) else 0
    rows.append(("All runs", total_time, total_disk))
    return [
        *(f"{name}: {_describe_time(time)}, {_describe_disk(disk)}." for name, time, disk in rows),
        *(f"Time: {source}." for source in dict.fromkeys(sources)),
        "Disk: derived from the parameters and optimizer states in the kept checkpoints and in one being "
        "written. --drop-checkpoints frees it after each run.",
        *_describe_saves(experiment, runs),
        *_describe_whole_disk(experiment, runs, disks),
        *([] if on_cpus else _describe_gpu_memory(experiment, runs)),
    ]


def _describe_saves(experiment: Experiment, runs: Sequence[RunFolderState]) -> list[str]:
    """Return the number, bytes and time of the checkpoints that the runs have yet to write, if known."""
    counts = [_count_saves(experiment, state.job, _count_done_steps(state)) for state in runs]
    sizes = [_estimate_checkpoint_bytes(experiment, state.job) for state in runs]
    if not (written := sum(count * size for count, size in zip(counts, sizes, strict=True))):
        return []
    return [
        f"Saves: {sum(counts):,} checkpoints, about {format_with_unit(written, 'B')} written in all. "
        f"On a disk that writes {format_with_unit(_DISK_SPEED, 'B')} a second, they add "
        f"{_describe_time(written / _DISK_SPEED)} to the time above."
    ]


def _describe_whole_disk(
    experiment: Experiment, runs: Sequence[RunFolderState], run_bytes: Sequence[float]
) -> list[str]:
    """Return the space of the data's caches, its sum with the runs', and whether the disks have room."""
    caches = [estimate_data_caches(experiment.merge_with_recipe(state.job.flags)) for state in runs]
    data = list(dict.fromkeys(use for uses in caches for use in uses))
    outputs = [DiskUse("a run", state.job.folder, size) for state, size in zip(runs, run_bytes, strict=True)]
    if not data:
        return ["Data: its cache is not counted.", *check_free_space(outputs)]
    parts = ", ".join(f"{format_with_unit(use.size, 'B')} for {use.content}" for use in data)
    data_bytes = sum(use.size for use in data)
    total_bytes = data_bytes + sum(run_bytes) if all(run_bytes) else 0
    spare = [use for use in data if use.is_only_for_preparing]
    deletion = (
        f"Once the data is prepared, the tokens suffice. To free "
        f"{format_with_unit(sum(use.size for use in spare), 'B')}, delete "
        f"{' and '.join(repr(str(use.folder)) for use in spare)}."
    )
    return [
        f"Data: {_describe_disk(data_bytes)}, derived from the dataset's published size: {parts}.",
        *([deletion] if spare else []),
        f"Runs and data together: {_describe_disk(total_bytes)}.",
        *check_free_space([*outputs, *data]),
    ]


def _describe_gpu_memory(experiment: Experiment, runs: Sequence[RunFolderState]) -> list[str]:
    peak = max(_estimate_gpu_bytes(experiment, state.job) for state in runs)
    if not peak:
        return ["GPU memory: unknown."]
    lower = "--batch_size" if experiment.task == "gpt2" else "--max_tokens"
    return [
        f"GPU memory: about {format_with_unit(peak, 'B')} on each GPU, derived from the weights, their "
        "states and a micro-batch's activations, and not measured. CUDA needs a few GB more. If memory runs "
        f"out, lower {lower}."
    ]


def _describe_time(seconds: float) -> str:
    if not seconds:
        return "no estimate of the time"
    return f"about {seconds / 3600:.1f} hours" if seconds >= 360 else f"about {format_seconds(seconds)}"


def _describe_disk(size: float) -> str:
    return f"about {format_with_unit(size, 'B')} of disk" if size else "unknown disk space"


def _estimate_seconds(experiment: Experiment, state: RunFolderState) -> tuple[float, str]:
    """Return the training time that a run has left, or 0 if that is unknown, and its source."""
    if experiment.seconds:
        return experiment.seconds, "as --seconds gives it"
    flags = _RunFlags(experiment, state.job)
    done = _count_done_steps(state)
    left = max(0, _count_steps(flags) - done)
    line = read_last_metrics(state.job.folder) if done else {}
    if left and line.get("step") and line.get("seconds"):
        return left * line["seconds"] / line["step"], "the steps that are left, at the run's speed so far"
    work = _PUBLISHED[experiment.task]
    published = paper.PUBLISHED[experiment.task]
    step_tokens = flags.get_number("max_tokens")
    step_tokens = step_tokens or flags.get_number("global_batch_size") * flags.get_number("block_size")
    share = _count_parameters(experiment.task, flags) / work.parameters * left / work.steps
    share *= step_tokens / published.step_tokens * _PUBLISHED_WORKERS / experiment.workers
    if not share or not experiment.size.startswith("paper"):
        return 0, "the paper has no such run, so time some steps with --steps"
    times = {figure.topology: figure.mean for figure in published.figures if figure.metric == "seconds"}
    return (
        share * times.get(state.job.flags["topology"], times["aer"]),
        f"the paper's for the topology (else for aer) on {work.hardware}, scaled by parameters, tokens and "
        "workers; your hardware will differ",
    )


def _count_done_steps(state: RunFolderState) -> int:
    return state.saved_step if state.get_resume_flags() else 0


def _count_steps(flags: _RunFlags) -> float:
    """Return a run's steps, or 0 for epochs over data of unknown size."""
    if steps := flags.get_number("max_steps"):
        return steps
    if "wmt14" not in str(flags.values.get("dataset_name")):
        return 0
    published = paper.PUBLISHED["translation"]
    pairs = _WMT14_PAIRS.get(str(flags.values.get("dataset_config_name")), 0)
    pairs = min(pairs, flags.get_number("max_samples", pairs)) * flags.get_number("num_train_epochs")
    share = pairs / (_WMT14_PAIRS["de-en"] * (published.epochs or 1))
    batch = flags.get_number("max_tokens", published.step_tokens)
    return share * _PUBLISHED["translation"].steps * published.step_tokens / batch


def _count_gpt2_vocabulary(flags: _RunFlags) -> float:
    tokenizer = str(flags.values.get("tokenizer")).removeprefix("bpe:")
    return flags.get_number("vocab_size", int(tokenizer) if tokenizer.isdecimal() else _GPT2_VOCABULARY)


def _count_parameters(task: str, flags: _RunFlags) -> float:
    """Return the parameters of a model's matrices, or 0 for a pretrained model."""
    if task == "gpt2":
        width = flags.get_number("n_embd")
        words = _count_gpt2_vocabulary(flags)
        return width * (words + flags.get_number("block_size") + 12 * width * flags.get_number("n_layer"))
    size = SIZES.get(str(flags.values.get("size")))
    if size is None or flags.values.get("model"):
        return 0
    layer = 12 * size.width + 4 * size.feed_forward  # one of the encoder and one of the decoder
    return size.width * (flags.get_number("vocabulary_size") + size.layers * layer)


def _count_saves(experiment: Experiment, job: TrainingJob, done_steps: int = 0) -> int:
    """Return the checkpoints that a run writes after ``done_steps``, or 0 if its steps are unknown."""
    flags = _RunFlags(experiment, job)
    left = max(0, _count_steps(flags) - done_steps)
    if experiment.task == "gpt2":
        return int(left / flags.get_number("save_every", math.inf))
    if str(flags.values.get("save_strategy")).lower() in ("no", "false"):
        return 0
    interval = flags.get_number("save_steps", 500)
    steps = interval if interval >= 1 else interval * _count_steps(flags)
    return math.ceil(left / max(1, steps))  # a Trainer also saves after its last step


def _estimate_checkpoint_bytes(experiment: Experiment, job: TrainingJob) -> float:
    if job.flags["topology"] == "allreduce":
        checkpoint = _WEIGHTS + _ADAM
    else:
        optimizer = _ACCUM_ADAM if uses_accumadam(job.flags) else _ADAM
        checkpoint = _WEIGHTS + experiment.count_workers(job) * (_WEIGHTS + optimizer)
    return _count_parameters(experiment.task, _RunFlags(experiment, job)) * checkpoint


def _estimate_bytes(experiment: Experiment, job: TrainingJob) -> float:
    """Return the most disk space that a run's checkpoints and model take, or 0 if that is unknown."""
    flags = _RunFlags(experiment, job)
    if experiment.task == "gpt2":
        count = KEPT_CHECKPOINTS + 1 if flags.get_number("save_every") else 0
    elif limit := flags.get_number("save_total_limit"):
        count = int(limit) + 1  # saves at a job's time limit fill those that the interval leaves
    else:
        count = max(1, _count_saves(experiment, job))
    model = _count_parameters(experiment.task, flags) * _WEIGHTS
    return count * _estimate_checkpoint_bytes(experiment, job) + model


def _estimate_gpu_bytes(experiment: Experiment, job: TrainingJob) -> float:
    """Return the peak memory of one worker's tensors, or 0 if that is unknown."""
    flags = _RunFlags(experiment, job)
    workers = experiment.count_workers(job)
    if not (parameters := _count_parameters(experiment.task, flags)):
        return 0
    if job.flags["topology"] == "allreduce":
        state = _ADAM + _GRADIENT  # a gradient exists before it is copied into DDP's bucket
    else:
        state = _MESSAGES + (_ACCUM_ADAM if uses_accumadam(job.flags) else _ADAM)
    estimate = _estimate_gpt2_activations if experiment.task == "gpt2" else _estimate_translation_activations
    return parameters * (_WEIGHTS + _GRADIENT + state) + estimate(flags, workers)


def _estimate_gpt2_activations(flags: _RunFlags, workers: int) -> float:
    contexts = flags.get_number("batch_size", GPT2_BATCH_SIZE)
    if not flags.get_number("gradient_accumulation_steps") and flags.get_number("global_batch_size"):
        share = flags.get_number("global_batch_size") / workers
        contexts = math.ceil(share / math.ceil(share / contexts))
    value_bytes = 2 if flags.values.get("mixed_precision") in ("fp16", "bf16") else 4
    is_compiled = is_flag_on(flags.values, "compile")
    layer = (_KEPT_COMPILED if is_compiled else _KEPT_EAGER) * flags.get_number("n_embd") * value_bytes
    # The loss converts the logits to float32, which only a compiled model need not store.
    logits = _LOGIT_COPIES * _count_gpt2_vocabulary(flags) * (value_bytes if is_compiled else 4)
    return contexts * flags.get_number("block_size") * (flags.get_number("n_layer") * layer + logits)


def _estimate_translation_activations(flags: _RunFlags, workers: int) -> float:
    size = SIZES[str(flags.values["size"])]
    layers = size.layers * (_KEPT_TRANSLATION * size.width + 4 * size.feed_forward)
    logits = (_LOGIT_COPIES + 1) * flags.get_number("vocabulary_size")  # this model also returns them
    return flags.get_number("max_tokens") / workers * 4 * (layers + logits)
