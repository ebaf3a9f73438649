"""The runs of ``hf-decentral doctor --two-gpus``, what each must achieve, and the block that reports them."""

from __future__ import annotations

import platform
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.launch.cluster.nccl import find_nccl_version
from hf_decentral.launch.versions import get_library_versions, get_package_versions
from hf_decentral.sync.codecs.gradients.formats import FORMATS, GRADIENT_ONLY, IDLE, SPLIT
from hf_decentral.tools.bench.gpu_nodes import Ending, get_figures_path

STOPS = ("killed", "interrupted")
_COARSEST = GRADIENT_ONLY[-1]
# The largest distance from the reference's weights, as a share of how far those have moved. No method may
# end further away than weights that have not moved.
_TOLERANCES = {"stock": 0.0, "plain": 0.02, "bf16": 0.1, "int8": 0.3, "int4": 0.5, "gossip": 0.9}
_COLUMNS = {"loss": ".4f", "distance": ".2g", "step_ms": ".0f", "peak_mib": ".1f", "sent_mib": ".2f"}


class Job(NamedTuple):
    """A kind of training, which runs under several methods.

    Attributes:
        arguments: the Trainer's, for every method.
        hosts: groups the processes into nodes; by default each is one.
        library: an optional one that the job needs.
        variables: for the workers' environment.
    """

    arguments: Mapping[str, Any]
    processes: int = 2
    hosts: str | None = None
    library: str = ""
    variables: Mapping[str, str] = {}


_FP16 = {"fp16": True}  # a T4 only emulates bf16
_FSDP = {
    "ACCELERATE_USE_FSDP": "true",
    "FSDP_VERSION": "2",
    "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
}
_ZERO = {
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1 << 22, "allgather_bucket_size": 1 << 22},
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
}
JOBS = {
    "full": Job(_FP16),
    "stopped": Job(_FP16),  # worker 1 is killed, or gets Ctrl-C; new workers resume
    "four_nodes": Job(_FP16, processes=4),
    "lora": Job(_FP16, library="peft"),
    "fsdp2": Job({}, processes=4, hosts="2,2", variables=_FSDP),
    "zero2": Job({"deepspeed": _ZERO}, processes=4, hosts="2,2", library="deepspeed"),
    "reads": Job(_FP16 | {"max_steps": 80}),  # worker 0 alone copies the weights after every step
    "overflow": Job(_FP16),  # worker 1 has an infinite gradient in one step
    "bf16": Job({"bf16": True}),
    "lora_bf16": Job({}, library="peft"),  # the adapter itself is in bf16, as in TRL's QLoRA
}


class Run(NamedTuple):
    """One training run.

    Attributes:
        route: ``direct`` for NCCL, or ``tunnel`` for the connections that go through ssh.
        event: one of :data:`STOPS`, or ``resumed`` for the second part of such a run.
    """

    route: str
    job: str
    method: str
    event: str = ""

    @classmethod
    def from_name(cls, name: str) -> Run:
        """Return the run with this :attr:`name`."""
        whole, _, event = name.partition("+")
        route, job, method = whole.split("-", 2)
        return cls(route, job, method, event)

    @property
    def name(self) -> str:
        """The run's name in the report and in its files."""
        whole = f"{self.route}-{self.job}-{self.method}"
        return f"{whole}+{self.event}" if self.event else whole

    @property
    def reference(self) -> Run:
        """The run with whose weights this one's are compared."""
        return Run("direct", self.job, self.method if self.event else "stock")

    @property
    def tolerance(self) -> float:
        """The largest distance from the reference that passes."""
        return 0.0 if self.event else _TOLERANCES.get(self.method, 1.0)


def _list_runs(route: str, job: str, *methods: str) -> list[Run]:
    return [Run(route, job, method) for method in methods]


_MAIN = ("int4", "gossip", "stream")
RUNS = (
    *_list_runs("direct", "full", "stock", "auto", *FORMATS, "gossip", "stream"),
    *_list_runs("tunnel", "full", "plain", *_MAIN, SPLIT, _COARSEST),
    *_list_runs("direct", "stopped", "stock", "int4", "gossip"),
    Run("direct", "stopped", "gossip", "interrupted"),
    Run("direct", "stopped", "gossip", "resumed"),
    Run("direct", "stopped", "int4", "killed"),
    Run("tunnel", "stopped", "int4", "resumed"),
    *_list_runs("direct", "four_nodes", "stock", "auto", *FORMATS, "gossip", "stream"),
    *_list_runs("direct", "lora", "stock", "auto", "plain", *_MAIN, _COARSEST, _COARSEST + IDLE),
    *_list_runs("tunnel", "lora", "plain", *_MAIN, _COARSEST, _COARSEST + IDLE),
    *_list_runs("direct", "fsdp2", "stock", *_MAIN, SPLIT),
    *_list_runs("direct", "zero2", "stock", *_MAIN, SPLIT),
    *_list_runs("direct", "reads", "stock", "gossip", "stream"),
    *_list_runs("direct", "overflow", "stock", "plain", *_MAIN, SPLIT),
    *_list_runs("direct", "bf16", "stock", "auto", *_MAIN, SPLIT),
    *_list_runs("direct", "lora_bf16", "stock", _COARSEST + IDLE),
    *_list_runs("tunnel", "lora_bf16", _COARSEST + IDLE),
)


class Outcome(NamedTuple):
    """How a run ended: with its figures, or with the workers' last output."""

    status: str = "ok"
    figures: dict[str, Any] | None = None
    output: str = ""
    is_skipped: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the run has not passed, for another reason than a missing optional library."""
        return self.status != "ok" and not self.is_skipped


def judge_ending(run: Run, ending: Ending, folder: Path) -> Outcome:
    """Return the outcome of a run. A NaN fails."""
    # Worker 1 makes its file just before its signal, which tells that from a kill for lack of memory.
    is_stopped = run.event in STOPS and get_figures_path(folder, run.name, 1).exists()
    if is_stopped and None in ending.codes:
        return Outcome(f"FAILED: a worker has not stopped; {ending.problem}", output=ending.output)
    if is_stopped and (run.event == "interrupted" or ending.codes[1] == -signal.SIGKILL):
        return Outcome()
    if not ending.figures:
        return Outcome(f"FAILED: {ending.problem}", output=ending.output)

    by_rank = ending.figures
    figures = by_rank[0] | {name: max(own[name] for own in by_rank) for name in ("step_ms", "peak_mib")}
    if run.event in STOPS:
        return Outcome("FAILED: the workers did not stop", figures)
    if len({own["checksum"] for own in by_rank}) > 1:
        return Outcome("FAILED: the workers' weights differ", figures)
    if not figures["loss"] < figures["first_loss"]:
        return Outcome(f"FAILED: the loss began at {figures['first_loss']:.4f}", figures)
    if figures["distance"] is None:
        return Outcome(f"trained, but {run.reference.name} is missing", figures)
    if not figures["distance"] <= run.tolerance:
        return Outcome(f"FAILED: expected a distance of at most {run.tolerance}", figures)
    return Outcome("ok", figures)


def describe_machine() -> list[str]:
    """Return lines that name the versions and GPUs, without a call to CUDA, which might hang."""
    import torch

    versions = get_package_versions() | get_library_versions() | {"torch": torch.__version__}
    gpus = "nvidia-smi did not answer"
    with suppress(OSError, subprocess.SubprocessError):
        query = ["nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader"]
        gpus = "; ".join(subprocess.check_output(query, text=True, timeout=20).splitlines())
    return [
        ", ".join(f"{name} {version}" for name, version in versions.items()),
        f"Python {platform.python_version()}, {platform.platform()}",
        f"CUDA {torch.version.cuda}, {find_nccl_version()}; GPUs and driver: {gpus}",
    ]


def format_block(heading: Sequence[str], outcomes: Mapping[Run, Outcome]) -> str:
    """Return the report as a code block of Markdown."""
    lines = [*heading, "", f"{'run':34}" + "".join(f"{name:>10}" for name in _COLUMNS)]
    for run, (status, figures, *_) in outcomes.items():
        known = {name: value for name, value in (figures or {}).items() if value is not None}
        cells = (format(known[name], spec) if name in known else "-" for name, spec in _COLUMNS.items())
        lines.append(f"{run.name:34}{''.join(cell.rjust(10) for cell in cells)}  {status}")
    lines += ["", f"{sum(own.status == 'ok' for own in outcomes.values())} of {len(outcomes)} runs passed."]
    outputs = [f"\nLast output of {run.name}:\n{own.output}" for run, own in outcomes.items() if own.output]
    return "\n".join(["```text", *lines, *outputs[:3], "```"])  # more might not fit into an issue
