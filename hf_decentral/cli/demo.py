"""``hf-decentral demo``: run the smallest ``reproduce`` experiment on an emulated slow network."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import Settings
from hf_decentral.tools.bench.cores import list_cores
from hf_decentral.tools.experiments.catalog import ALONE, GOSSIP, UNTUNED
from hf_decentral.tools.experiments.reproduce_settings import VARIANTS_HELP, ReproduceSettings
from hf_decentral.tools.experiments.runner import ExperimentRunner
from hf_decentral.utils.files import make_console

DEFAULT_SECONDS = 30
_VARIANTS = ("allreduce", "allreduce+bf16", "allreduce+int4", GOSSIP, ALONE)
_GLOBAL_BATCH = 32  # contexts; with more than four workers, eight for each
# Tuned for one machine; benchmarks/RESULTS.md has the runs. With a higher learning rate outside the
# embeddings, All-Reduce's loss spikes at the end of the warm-up.
_FLAGS = ("--dataset=bundled-prose", "--lr=6e-4", "--embedding_scale=20", "--beta1=0.85", "--one_core=true")


@dataclass(frozen=True)
class DemoCommand:
    """Compare the methods with DDP on an emulated slow network.

    It trains a small GPT-2 on one machine, and on two machines with a slow network between them: with DDP,
    DDP's bf16 hook, 4-bit gradient compression, and gossip with AccumAdam. Which reaches the loss of the best
    stock choice first?

    All runs get the same time and the same global batch. Each machine is emulated by one CPU core, and the
    network by iproute2, as root or in a user namespace. Where neither is allowed, times are computed from the
    counted bytes and labelled so. `hf-decentral report OUTPUT_DIR` prints the details.
    """

    steps: int | None = option("Give each run this many optimizer steps, instead of the same time.")
    workers: int = option("Emulated machines, with one worker and one core each.", 2)
    link: str = option("Bandwidth of each machine's emulated network link; none: loopback.", "100mbit")
    seed: int = option("Seed of weights and data, the same in all runs.", 0)
    output_dir: Path = option("Folder for the runs and the plot.", Path("runs/demo"))
    json: Path | None = option("Write the result to this JSON file; default: demo.json in the output folder.")
    variants: str = option(VARIANTS_HELP, ",".join(_VARIANTS))
    seconds: float | None = option(f"Training time of each run; default: {DEFAULT_SECONDS}.")

    def run(self) -> None:
        """Train the small GPT-2 from scratch with each communication method, and compare their losses."""
        batch = max(_GLOBAL_BATCH, 8 * self.workers)
        flags = [f"--global_batch_size={batch}", f"--batch_size={batch}", *_FLAGS]
        settings = dict(vars(self))
        if self.steps is None and self.seconds is None:
            settings["seconds"] = DEFAULT_SECONDS
        experiment = ReproduceSettings("gpt2", flags, UNTUNED, **settings).build_experiment()
        console = make_console()
        console.out(f"# {_describe_cores(self.workers)} A step has {batch} samples in all.", highlight=False)
        if GOSSIP in experiment.variants:
            # The recipe has the paper's rule, so the script is given what `--optim accumadam` would set.
            steps = self.steps or 0
            window = Settings().choose_accum_and_horizon(self.workers, steps)
            experiment = replace(experiment, variant_flags={GOSSIP: window})
        if (runs := len(experiment.variants)) > 1:
            console.out(f"# {runs} runs follow, one for each method, and then a table.", highlight=False)
        png = self.output_dir / "demo.png"
        json = self.json or self.output_dir / "demo.json"
        ExperimentRunner(experiment, console, png, json, reuse=False, with_paper=False, brief=True).run()


def _describe_cores(workers: int) -> str:
    cores = len(list_cores())
    if workers <= cores:
        return "Each emulated machine computes on one CPU core, and so does the run on one machine."
    return (
        f"There are more emulated machines ({workers}) than CPU cores ({cores}). They share the cores, which "
        "favours the run on one machine."
    )
