"""``hf-decentral demo``: the smallest case of ``reproduce``, on a slow network."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from hf_decentral.cli.app import flag
from hf_decentral.cli.reproduce import VARIANTS_HELP, Reproduce
from hf_decentral.experiments.catalog import TASKS, find
from hf_decentral.experiments.results import steps_done
from hf_decentral.experiments.runner import Runner
from hf_decentral.files import make_console

__all__ = ["Demo", "find", "steps_done"]

_TINY = TASKS["gpt2"].sizes["tiny"]
SECONDS = 50


@dataclass(frozen=True)
class Demo:
    """Train a small GPT-2 on a slow network with All-Reduce, DDP's bf16 hook, All-Reduce in 4 bits, and
    gossip (AccumAdam on aer). Each gets the same time: how low does its loss get?

    The network is emulated with iproute2, as root or in a user namespace. Where neither is allowed, times are
    computed from the counted bytes and labelled so.
    """

    steps: int | None = flag(None, "Give each run this many optimizer steps, instead of the same time.")
    workers: int = flag(_TINY.workers, "Workers of each run, all on this machine.")
    link: str = flag("50mbit", "Rate of each worker's emulated network link; none: loopback.")
    seed: int = flag(0, "Seed of weights and data, the same in all runs.")
    output_dir: Path = flag(Path("runs/demo"), "Where everything is written.")
    json: Path | None = flag(None, "Write the result there as JSON.")
    variants: str = flag(",".join(_TINY.variants), VARIANTS_HELP)
    seconds: float | None = flag(None, f"Training time of each run; default: {SECONDS}.")

    def run(self) -> None:
        """Train all variants from the start, and compare them."""
        default = {"seconds": SECONDS} if self.steps is None and self.seconds is None else {}
        experiment = Reproduce("gpt2", **vars(self) | default).experiment()
        Runner(
            experiment, make_console(), self.output_dir / "demo.png", self.json, reuse=False, with_paper=False
        ).run()
