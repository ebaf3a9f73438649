"""``hf-decentral reproduce``: train a baseline and its variants, and compare them."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.experiments.runner import ExperimentRunner
from hf_decentral.utils.files import make_console


@dataclass(frozen=True)
class ReproduceCommand(ReproduceSettings):
    """Train All-Reduce and its alternatives on one task, and compare them with each other and with the paper.

    Repeat the command to continue after an interruption: finished runs are kept. For several hosts it prints
    the commands to run there, and reports once they have finished. Each run takes a port, from 29500 upwards,
    and a folder with its log.txt and job.json. With --seconds, each fits its schedule to its measured speed.
    """

    def run(self) -> None:
        """Train the unfinished runs, and print the comparison."""
        experiment = self.build_experiment()
        png, json = experiment.output_dir / "report.png", self.json or experiment.output_dir / "report.json"
        runner = ExperimentRunner(experiment, make_console(), png, json, overwrite=self.overwrite)
        if self.dry_run:
            runner.dry_run()
        else:
            runner.run()
