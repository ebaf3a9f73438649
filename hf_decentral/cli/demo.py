"""``hf-decentral demo``: run the smallest ``reproduce`` experiment on an emulated slow network."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from hf_decentral.config.options import option
from hf_decentral.experiments.catalog import TASKS
from hf_decentral.experiments.reproduce_settings import VARIANTS_HELP, ReproduceSettings
from hf_decentral.experiments.runner import ExperimentRunner
from hf_decentral.utils.files import make_console

_TINY_SIZE = TASKS["gpt2"].sizes["tiny"]
DEFAULT_SECONDS = 50


@dataclass(frozen=True)
class DemoCommand:
    """Train a small GPT-2 on a slow network with All-Reduce, DDP's bf16 hook, All-Reduce in 4 bits, and
    gossip (AccumAdam on aer). Each gets the same time: how low does its loss get?

    The network is emulated with iproute2, as root or in a user namespace. Where neither is allowed, times are
    computed from the counted bytes and labelled so.
    """

    steps: int | None = option("Give each run this many optimizer steps, instead of the same time.")
    workers: int = option("Workers of each run, all on this machine.", _TINY_SIZE.workers)
    link: str = option("Rate of each worker's emulated network link; none: loopback.", "50mbit")
    seed: int = option("Seed of weights and data, the same in all runs.", 0)
    output_dir: Path = option("Folder for the runs and the plot.", Path("runs/demo"))
    json: Path | None = option("Write the result to this JSON file.")
    variants: str = option(VARIANTS_HELP, ",".join(_TINY_SIZE.variants))
    seconds: float | None = option(f"Training time of each run; default: {DEFAULT_SECONDS}.")

    def run(self) -> None:
        """Train the small GPT-2 from scratch with each communication method, and compare their losses."""
        default = {"seconds": DEFAULT_SECONDS} if self.steps is None and self.seconds is None else {}
        experiment = ReproduceSettings("gpt2", **vars(self) | default).build_experiment()
        ExperimentRunner(
            experiment, make_console(), self.output_dir / "demo.png", self.json, reuse=False, with_paper=False
        ).run()
