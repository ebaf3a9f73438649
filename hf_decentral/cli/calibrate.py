"""``hf-decentral calibrate``: measure a cluster's links and a model's step time, for ``plan``."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass, fields
from pathlib import Path

import typer

from hf_decentral.cli.app import add_command, errors
from hf_decentral.cli.bench import SpaceSeparatedListCommand
from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.job.config.options import option
from hf_decentral.tools.bench.settings import CalibrationSettings, WorkloadSettings
from hf_decentral.tools.bench.trial_folder import TrialFolder, check_sandbox
from hf_decentral.utils.files import write_text


@dataclass
class CalibrateCommand(CalibrationSettings):
    """Measure a cluster's links and the compute times of a model on it, and write them for plan.

    Under accelerate launch or torchrun the workers of that run are measured; without a launcher they are
    started locally, on loopback or on shaped network namespaces. Under a launcher, your Accelerate or
    Trainer script may follow --: it is stopped after its first steps. A run with topology auto writes the
    same file if DECENTRAL_WRITE_CLUSTER names one.

    The file has step times (cluster.compute, cluster.slow), links (cluster.link, cluster.latency,
    cluster.inside), when gradients are ready (work.pieces), and the cost of compressing them, uncompiled
    (work.codings, work.gradient_codings). The slowest host's bandwidth counts for all;
    about.host_bits_per_second has that of each. How much communication slows computing is measured only
    without a script. Flags of plan override single values.

    If quartiles are over 25 % apart for steps, or 30 % for messages, nothing is written: stop other programs,
    measure longer, or give --force.
    """

    script: list[str] | None = option(
        "A training script and its arguments, instead of --model.",
        positional=True,
        metavar="[-- SCRIPT ARGS...]",
    )
    allow_writes: bool = option(
        "Let the script change your files, on a machine that cannot throw its changes away.", False
    )

    def run(self) -> None:
        """Measure the built-in model or the given script, and write the cluster file."""
        self.check()
        from hf_decentral.tools.bench.app import check_output_path, main

        if not self.script:
            main(self, sys.argv[1:])
            return
        self._check_script_arguments()
        check_output_path(Path(self.out))
        check_sandbox(self.allow_writes)
        # The workers of a machine share one sandbox, since the script may pass files between them.
        name = f"{os.getppid()}-{os.environ.get('MASTER_PORT')}"
        with TrialFolder(self.allow_writes, name) as folder:
            worker = ["-m", "hf_decentral.tools.bench.calibrate_script", str(folder.shared), self.out]
            command = [sys.executable, *folder.wrap_arguments(0, worker), *self.script]
            trial = subprocess.run(command, env=os.environ | folder.variables)
            if trial.returncode:
                sys.exit(trial.returncode)
            if os.environ["RANK"] == "0":
                write_text(Path(self.out), (folder.shared / "cluster.json").read_text("utf-8"))

    def _check_script_arguments(self) -> None:
        given = [
            f"--{f.name.replace('_', '-')}"
            for f in fields(WorkloadSettings)
            if getattr(self, f.name) != f.default
        ]
        if given:
            raise SettingsError(
                f"{', '.join(given)} was given with a script",
                "the script defines the model, and the launcher starts the workers",
                "leave these flags out, or put them after the script if they are its own",
            )
        if int(os.environ.get("WORLD_SIZE") or 1) < 2:
            raise LaunchError(
                "a script was given to a single process",
                "expected two or more workers, whose links are measured",
                "launch it as for training: accelerate launch -m hf_decentral.cli calibrate -- train.py",
            )
        if self.seconds != CalibrationSettings.seconds and os.environ["RANK"] == "0":
            errors.print("--seconds has no effect with a script: a fixed number of its steps is timed.")


def register_command(app: typer.Typer) -> None:
    """Add the ``calibrate`` subcommand to ``app``, with a parser that accepts space-separated lists."""
    add_command(app, "calibrate", CalibrateCommand, cls=SpaceSeparatedListCommand)
