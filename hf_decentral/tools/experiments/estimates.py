"""Estimate the hours, the gain, the disk space and the GPU memory of an experiment's runs, for a dry run."""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from hf_decentral.errors import DecentralizedError
from hf_decentral.job.planner import planning
from hf_decentral.job.planner.candidates import CandidateStrategy, list_candidates
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.predict import Prediction, predict_candidate_performance
from hf_decentral.job.planner.units import format_rate
from hf_decentral.tools.experiments import catalog, paper
from hf_decentral.tools.experiments.conditions import GPT2_STEP_SECONDS
from hf_decentral.tools.experiments.data_space import DiskUse, check_free_space, estimate_data_caches
from hf_decentral.tools.experiments.experiment import (
    GPT2_BATCH_SIZE,
    Experiment,
    TrainingJob,
    is_flag_on,
    uses_accumadam,
)
from hf_decentral.tools.experiments.link_limit import read_card_bandwidths
from hf_decentral.tools.experiments.results import read_last_metrics
from hf_decentral.tools.experiments.resume import RunFolderState
from hf_decentral.tools.experiments.run_folder import KEPT_CHECKPOINTS
from hf_decentral.tools.text.models import SIZES
from hf_decentral.utils.log import format_seconds, format_with_unit


class _PublishedWork(NamedTuple):
    parameters: float
    steps: int
    gpu: str
    compute_seconds: float  # of a step; the planner then gives the paper's times
    link: str  # of the paper's nodes with that GPU, in its figure 6


_PUBLISHED = {
    "gpt2": _PublishedWork(124.4e6, 600_000, "A100", GPT2_STEP_SECONDS, "100gbit"),
    "translation": _PublishedWork(63.1e6, 137_000, "A40", 0.066, "25gbit"),
}
_PUBLISHED_WORKERS = 16
_MOST_PLANNED_WORKERS = 256  # the planner simulates each, and a dry run should stay quick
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
    times, sources = zip(*(_estimate_seconds(experiment, state, on_cpus) for state in runs), strict=True)
    disks = [_estimate_bytes(experiment, state.job) for state in runs]
    rows = [*zip((state.job.folder.name for state in runs), times, disks, strict=True)]
    # An estimate of 0 means unknown, and so makes the total unknown too.
    total_time = sum(times) if all(times) else 0
    total_disk = sum(disks) if all(disks) else 0
    rows.append(("All runs", total_time, total_disk))
    machines = f"{experiment.workers} GPUs in all, {experiment.workers // experiment.hosts} on each machine"
    gpu_hours = (
        f", for about {math.ceil(experiment.workers * total_time / 3600):,} GPU hours" if total_time else ""
    )
    return [
        *([] if on_cpus else [f"Hardware: {machines}{gpu_hours}."]),
        *(f"{name}: {_describe_time(time)}, {_describe_disk(disk)}." for name, time, disk in rows),
        *(f"Time: {source}." for source in dict.fromkeys(sources)),
        *([] if on_cpus else _describe_gains(experiment, runs)),
        *describe_trial(experiment),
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


def list_gpu_problems(experiment: Experiment, runs: Sequence[RunFolderState]) -> list[str]:
    """Return what this machine lacks as one of the hosts. Without GPUs, it is taken for a login node."""
    gpus = torch.cuda.device_count()
    if not gpus:
        return []
    problems = []
    needed = experiment.workers // experiment.hosts
    if gpus < needed:
        problems.append(f"{gpus} GPU(s), and each host needs {needed}. Change --hosts or --workers")
    memory = min(torch.cuda.get_device_properties(gpu).total_memory for gpu in range(gpus))
    if any(_estimate_gpu_bytes(experiment, state.job) > memory for state in runs):
        problems.append(f"only {format_with_unit(memory, 'B')} on a GPU; see the line on GPU memory")
    compiles = any(is_flag_on(state.settings, "compile") for state in runs)
    if compiles and not any(map(shutil.which, (os.environ.get("CC", "gcc"), "clang"))):
        problems.append("no C compiler for torch.compile. Install gcc, or add: -- --compile false")
    return [f"The runs would fail here: this machine has {problem}." for problem in problems]


def describe_trial(experiment: Experiment) -> list[str]:
    """Return what is known of the result of a run of the paper's size that is shorter than the paper's."""
    if not experiment.size.startswith("paper") or experiment.recipe:
        return []
    flags = _RunFlags(experiment, experiment.list_jobs()[0])
    steps = _count_steps(flags)
    full_steps = _count_steps(_RunFlags(experiment, TrainingJob("", experiment.output_dir, {})))
    is_short = experiment.seconds or 0 < steps < full_steps
    if not is_short or is_flag_on(flags.values, "time_only"):
        return []
    published = paper.PUBLISHED["translation-en-fr" if experiment.size == "paper-en-fr" else experiment.task]
    final = next(figure.mean for figure in published.figures if figure.topology == "allreduce")
    share = "" if experiment.seconds else f", which is {100 * steps / full_steps:.2g} % of the paper's"
    if experiment.task == "gpt2":
        guess = math.log(_count_gpt2_vocabulary(flags))
        bounds = f"a validation loss below the {guess:.1f} of a uniform guess, and above the {final}"
    else:
        bounds = (
            f"a BLEU far below the {final:.2f}"
            if steps < full_steps / 10
            else f"a BLEU below the {final:.2f}"
        )
    notes = [
        f"Short trial: we have no measured result for this length{share}. Expect {bounds} of the full "
        f"All-Reduce run ({paper.SOURCE}). Judge each method against your own All-Reduce run."
    ]
    if experiment.task == "translation" and steps <= flags.get_number("warmup_steps"):
        notes.append("The trial ends within its warm-up. To shorten that, add: -- --warmup_steps 0.06")
    return notes


def _describe_time(seconds: float) -> str:
    if not seconds:
        return "no estimate of the time"
    return f"about {seconds / 3600:.1f} hours" if seconds >= 360 else f"about {format_seconds(seconds)}"


def _describe_disk(size: float) -> str:
    return f"about {format_with_unit(size, 'B')} of disk" if size else "unknown disk space"


def _estimate_seconds(experiment: Experiment, state: RunFolderState, on_cpus: bool) -> tuple[float, str]:
    """Return the training time that a run has left, or 0 if that is unknown, and its source."""
    if experiment.seconds:
        return experiment.seconds, "as --seconds gives it"
    done = _count_done_steps(state)
    left = max(0, _count_steps(_RunFlags(experiment, state.job)) - done)
    line = read_last_metrics(state.job.folder) if done else {}
    if left and line.get("step") and line.get("seconds"):
        return left * line["seconds"] / line["step"], "the steps that are left, at the run's speed so far"
    prediction = None if on_cpus else _predict(experiment, state.job)
    if prediction is None or not left:
        return 0, "a run without an estimate gets one once it has taken some steps"
    return left * prediction.step_seconds, "the planner's estimate, for the training steps alone"


def _choose_link(experiment: Experiment) -> tuple[str, str]:
    """Return the bandwidth between the hosts for the estimates, and where it comes from."""
    if experiment.link != "none":
        return experiment.link, "from --link"
    cards = read_card_bandwidths() if torch.cuda.device_count() else {}  # a login node's card says nothing
    if cards:
        fastest = max(cards, key=cards.__getitem__)
        return format_rate(cards[fastest]), f"this machine's fastest card, {fastest}; --link gives another"
    work = _PUBLISHED[experiment.task]
    return work.link, f"assumed, as on the paper's {work.gpu} nodes; give yours as --link"


def _build_plan_flags(experiment: Experiment, job: TrainingJob) -> dict[str, Any]:
    """Return the flags of ``hf-decentral plan`` for a run on the paper's GPUs; none if it is too unlike."""
    flags = _RunFlags(experiment, job)
    work = _PUBLISHED[experiment.task]
    workers = experiment.count_workers(job)
    parameters = _count_parameters(experiment.task, flags)
    contexts = flags.get_number("global_batch_size")
    step_tokens = flags.get_number("max_tokens") or contexts * flags.get_number("block_size")
    if not (parameters and step_tokens and experiment.size.startswith("paper")):
        return {}
    seconds = work.compute_seconds * parameters / work.parameters * _PUBLISHED_WORKERS / workers
    seconds *= step_tokens / paper.PUBLISHED[experiment.task].step_tokens
    micro_batches = math.ceil(contexts / workers / flags.get_number("batch_size", GPT2_BATCH_SIZE))
    return {
        "params": f"{parameters / 1e6:.1f}M",
        "hosts": experiment.hosts,
        "workers_per_host": workers // experiment.hosts,
        "link": _choose_link(experiment)[0],
        "step_seconds": float(f"{seconds:.3g}"),
        "accumulation": int(flags.get_number("gradient_accumulation_steps", micro_batches or 1)),
        "steps": math.ceil(experiment.seconds / seconds if experiment.seconds else _count_steps(flags)),
        "step_tokens": int(step_tokens),
    }


def _predict(experiment: Experiment, job: TrainingJob) -> Prediction | None:
    """Return the planner's prediction for a run, or None if it has no model of its method or its size."""
    flags = _build_plan_flags(experiment, job)
    is_modelled = not job.flags.keys() & {"algorithm", "powersgd_rank"}
    if not flags or not is_modelled or experiment.workers > _MOST_PLANNED_WORKERS:
        return None
    method = str(job.flags.get("decentral_method", ""))
    if method and experiment.task == "gpt2":
        method = "compression"  # `auto` does not gossip in this script's own loop
    choices = [str(job.flags.get(name, "")) for name in ("topology", "averaging", "order")]
    try:
        return _run_planner(tuple(flags.items()), method, *choices, uses_accumadam(job.flags))
    except DecentralizedError:
        return None  # the check of the script's flags reports a bad value


@lru_cache
def _run_planner(
    flags: tuple[tuple[str, Any], ...],
    method: str,
    topology: str,
    averaging: str,
    order: str,
    has_accumadam: bool,
) -> Prediction | None:
    settings = PlanSettings(**dict(flags))
    profile, _ = settings.load_cluster_profile()
    job = Job.from_profile(
        profile, steps=settings.steps, step_tokens=settings.step_tokens, has_accumadam=has_accumadam
    )
    if method or averaging == "auto":
        return planning.choose_automatic(job, allows_stream=method == "auto")
    if topology == "auto":
        return planning.choose_gossip(job.merge_nodes()) if job.machines > 1 else None
    if topology == "allreduce":
        candidates = [CandidateStrategy(topology, "plain"), CandidateStrategy(topology, averaging)]
    else:
        candidates, left_out = list_candidates(job, [topology], [averaging], order or "awc")
        if left_out:
            return None
    between_nodes = planning.gossips_between_nodes(job, topology, averaging)
    compared = [candidates[0], replace(candidates[-1], between_nodes=between_nodes)]
    return predict_candidate_performance(job, compared, interval=False)[-1]


def _describe_gains(experiment: Experiment, runs: Sequence[RunFolderState]) -> list[str]:
    """Return each method's predicted gain over DDP, and what the prediction assumes."""
    first = runs[0].job
    ddp_flags = {**experiment.flags, "topology": "allreduce", "averaging": "plain"}
    ddp_job = TrainingJob("allreduce", first.folder, ddp_flags)
    ddp = _predict(experiment, ddp_job)
    if ddp is None:
        return []
    flags = _build_plan_flags(experiment, ddp_job)
    command = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in flags.items())
    link, source = _choose_link(experiment)
    network = f"Network: {link} between the machines ({source})."
    lines = [network if experiment.hosts > 1 else "Network: none, so no method has much to gain."]
    # The bf16 hook is what a user would have without this package.
    jobs = {state.job.variant: state.job for state in runs}
    jobs.setdefault("allreduce+bf16", replace(ddp_job, flags=ddp_flags | {"averaging": "bf16"}))
    is_trial = bool(describe_trial(experiment))  # for the full length, the paper has measured the losses
    for name, job in jobs.items():
        row = None if name == "allreduce" else _predict(experiment, job)
        if row is None:
            continue
        line = (
            f"Gain of {name}: its steps are {ddp.step_seconds / row.step_seconds:.2f} times as fast as DDP's."
        )
        if is_trial and round(row.steps_to_same_loss, 2) != 1:
            basis = "an assumption" if row.is_ratio_assumed else "from runs of small models"
            ratio = row.steps_to_same_loss
            line += f" At this length it needs {ratio:.2f} times as many for DDP's loss ({basis})."
        lines.append(line)
    return [
        *lines,
        f"These estimates assume the paper's {_PUBLISHED[experiment.task].gpu}s, linked by PCIe. For other "
        f"GPUs, change --step-seconds in: hf-decentral plan {command}",
    ]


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
    if not job.gossips:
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
    if not job.gossips:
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
