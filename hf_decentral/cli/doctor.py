"""``hf-decentral doctor``: report what would break a run on this machine, and how to fix it."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import typer
from rich.table import Table
from rich.text import Text

from hf_decentral.cli.app import console, errors
from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.options import option
from hf_decentral.tools.bench.doctor import CheckResult, run_checks
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.settings import MODELS
from hf_decentral.utils.files import to_jsonable, write_json

_STATUS_COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


def _build_table(checks: list[CheckResult]) -> Table:
    """Return a table with a row for each check, and its fix below the finding."""
    table = Table(header_style="bold")
    for heading in ("check", "", "found, and what to do"):
        table.add_column(heading, overflow="fold")
    for check in checks:
        finding = Text(check.found)
        if check.fix:
            finding.append("\nfix:", style="bold")
            finding.append(f" {check.fix}")
        table.add_row(check.name, Text(check.status, style=_STATUS_COLOURS[check.status]), finding)
    return table


def _require_gpu() -> None:
    import torch

    if "LOCAL_RANK" in os.environ:
        raise SettingsError(
            "--two-gpus was given under a launcher (LOCAL_RANK is set)",
            "it starts its own workers",
            "run it without the launcher",
        )
    if not torch.cuda.device_count():
        raise SettingsError(
            f"--two-gpus was given, and torch {torch.__version__} sees no GPU",
            "expected one or more; the nodes can share one",
            "check nvidia-smi and CUDA_VISIBLE_DEVICES, or leave the flag out",
        )


@dataclass(frozen=True)
class DoctorCommand:
    """Check this machine for problems and suggest fixes; exit with code 1 if a run would fail.

    With --two-gpus, a run passes if its loss falls, all workers end with equal weights, and its distance is
    within the method's limit. The distance is how far the weights end from stock DDP's, as a share of how far
    those moved; a resumed run is compared with the undisturbed one.
    A run that hangs is ended after a quarter of --minutes. DECENTRAL_ and ACCELERATE_ variables are ignored.
    """

    config_file: Path | None = option("Launch file to check; default: Accelerate's default config.")
    json: Path | None = option("Write the result to this JSON file.")
    compile: bool = option("Check the compiled kernels on CPUs too; on GPUs they are always checked.", False)
    two_gpus: bool = option(
        "Instead, train with each method on GPUs that act as nodes; one GPU will do.", False
    )
    model: str = option("With --two-gpus: the size of GPT-2, such as gpt2-small.", "gpt2-tiny")
    minutes: float = option("With --two-gpus: the time limit.", 10.0)

    def run(self) -> None:
        """Run the checks and print their results."""
        self._check_flags()
        if self.two_gpus:
            _require_gpu()
            raise typer.Exit(0 if self._train_on_two_gpus() else 1)
        checks = run_checks(os.environ, self.config_file, self.compile)
        healthy = all(check.status != "fail" for check in checks)
        if os.environ.get("RANK", "0") != "0":
            return  # one process shows the result; an exit code here would end the launch too early
        console.print(_build_table(checks))
        write_json(self.json, {"ok": healthy, "checks": [check._asdict() for check in checks]})
        raise typer.Exit(0 if healthy else 1)

    def _check_flags(self) -> None:
        mode = "with --two-gpus" if self.two_gpus else "without --two-gpus"
        unused_flags = ("config_file", "compile") if self.two_gpus else ("model", "minutes")
        for name in unused_flags:
            if getattr(self, name) != getattr(DoctorCommand, name):
                raise SettingsError(
                    f"--{name.replace('_', '-')} was given {mode}",
                    "it has no effect there",
                    "leave it out",
                )
        if self.model not in (sizes := [name for name in MODELS.names() if MODELS[name]]):
            raise unknown_name_error("--model", self.model, sizes)
        if not self.minutes > 0:
            raise out_of_range_error("--minutes", self.minutes, "more than 0", "raise it, or leave it out")

    def _train_on_two_gpus(self) -> bool:
        """Do all runs and print their report, also after Ctrl-C; return whether all passed."""
        from hf_decentral.tools.bench.two_gpus import train_all
        from hf_decentral.tools.bench.two_gpus_report import RUNS, Outcome, describe_machine, format_block

        began = time.monotonic()
        heading = describe_machine()
        outcomes = dict.fromkeys(RUNS, Outcome("not finished: interrupted"))
        errors.print(f"Training {len(RUNS)} runs, for at most {self.minutes:g} minutes.")
        with exit_on_signals(), TemporaryDirectory(prefix="hfd-doctor-") as folder:
            try:
                for run, outcome in train_all(RUNS, self.model, 60 * self.minutes, Path(folder)):
                    outcomes[run] = outcome
                    errors.out(f"{time.monotonic() - began:4.0f} s  {run.name}: {outcome.status}")
            finally:
                heading.append(f"{self.model}; {time.monotonic() - began:.0f} s")
                console.out(format_block(heading, outcomes), highlight=False)
                passed = not any(outcome.has_failed for outcome in outcomes.values())
                runs = to_jsonable({run.name: outcome._asdict() for run, outcome in outcomes.items()})
                logs = {log.stem: log.read_text("utf-8", "replace") for log in Path(folder).glob("*.log")}
                write_json(self.json, {"ok": passed, "conditions": heading, "runs": runs, "logs": logs})
        return passed
