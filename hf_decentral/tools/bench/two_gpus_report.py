"""The runs of ``hf-decentral doctor --two-gpus``, what each must achieve, and the block that reports them."""

from __future__ import annotations

import platform
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.launch.cluster.nccl import find_nccl_version
from hf_decentral.launch.versions import get_library_versions, get_package_versions
from hf_decentral.sync.codecs.gradients.formats import GRADIENT_ONLY, IDLE, SPLIT

STEPS = 12
RUN_MARK = "Starting the run "  # in a worker's log
_COARSEST = GRADIENT_ONLY[-1]
# The largest distance from the reference's weights, as a share of how far those have moved. On virtual
# GPUs the full job has 0 in plain and resumed, 0.13 in int4, 0.59 in subbit(2) and 0.51 in gossip.
_TOLERANCES = {"stock": 0.0, "plain": 0.02, "int4": 0.5, _COARSEST: 1.0, "gossip": 0.9, "resumed": 0.02}
_TOLERANCES[_COARSEST + IDLE] = _TOLERANCES[_COARSEST]
_TOLERANCES["stream"] = _TOLERANCES[SPLIT] = _TOLERANCES[_COARSEST]
_COLUMNS = {"loss": ".4f", "distance": ".2g", "step_ms": ".0f", "peak_mib": ".1f", "sent_mib": ".2f"}


class Run(NamedTuple):
    """One training run. The methods ``killed`` and ``resumed`` are the two parts of a run in ``int4``.

    The job ``lora_bf16`` keeps its adapter in bf16, as TRL does for QLoRA.
    """

    route: str
    job: str
    method: str

    @property
    def name(self) -> str:
        """The run's name in the report and in its files."""
        return "-".join(self)

    @property
    def reference(self) -> Run:
        """The run with whose weights this one's are compared."""
        return Run("direct", self.job, "int4" if self.method == "resumed" else "stock")

    @property
    def trains_adapter(self) -> bool:
        """Whether the run trains LoRA, and so needs peft."""
        return self.job in _ADAPTER_JOBS

    def get_figures_path(self, folder: Path, rank: int) -> Path:
        """Return the file that a worker writes at the end of this run."""
        return folder / f"{self.name}.{rank}.json"


_JOBS = ("full", "lora")
_METHODS = ("plain", "int4", _COARSEST, "gossip", "stream")
_ADAPTER_JOBS = "lora", "lora_bf16"
RUNS = (
    *(Run("direct", job, method) for method in ("stock", *_METHODS) for job in _JOBS),
    Run("direct", "lora_bf16", "stock"),
    *(Run("direct", job, _COARSEST + IDLE) for job in _ADAPTER_JOBS),
    Run("direct", "full", SPLIT),
    Run("direct", "full", "killed"),
    *(Run("tunnel", job, method) for method in _METHODS for job in _JOBS),
    *(Run("tunnel", job, _COARSEST + IDLE) for job in _ADAPTER_JOBS),
    Run("tunnel", "full", SPLIT),
    Run("tunnel", "full", "resumed"),
)


class Outcome(NamedTuple):
    """How a run ended: with its figures, or with the workers' last output."""

    status: str = "ok"
    figures: dict[str, Any] | None = None
    output: str = ""


def judge_figures(run: Run, by_rank: Sequence[dict[str, Any]]) -> Outcome:
    """Return the outcome of a run that both workers have finished. A NaN fails."""
    figures = by_rank[0] | {name: max(own[name] for own in by_rank) for name in ("step_ms", "peak_mib")}
    if by_rank[0]["checksum"] != by_rank[1]["checksum"]:
        return Outcome("FAILED: the workers' weights differ", figures)
    if not figures["loss"] < figures["first_loss"]:
        return Outcome(f"FAILED: the loss began at {figures['first_loss']:.4f}", figures)
    if figures["distance"] is None:
        return Outcome(f"trained, but {run.reference.name} is missing", figures)
    if not figures["distance"] <= _TOLERANCES[run.method]:
        return Outcome(f"FAILED: expected a distance of at most {_TOLERANCES[run.method]}", figures)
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
    lines = [*heading, "", f"{'run':28}" + "".join(f"{name:>10}" for name in _COLUMNS)]
    for run, (status, figures, _) in outcomes.items():
        known = {name: value for name, value in (figures or {}).items() if value is not None}
        cells = (format(known[name], spec) if name in known else "-" for name, spec in _COLUMNS.items())
        lines.append(f"{run.name:28}{''.join(cell.rjust(10) for cell in cells)}  {status}")
    lines += ["", f"{sum(own.status == 'ok' for own in outcomes.values())} of {len(outcomes)} runs passed."]
    outputs = [f"\nLast output of {run.name}:\n{own.output}" for run, own in outcomes.items() if own.output]
    return "\n".join(["```text", *lines, *outputs[:3], "```"])  # more might not fit into an issue
