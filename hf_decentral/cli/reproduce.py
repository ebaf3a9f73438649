"""``hf-decentral reproduce``: train a baseline and its variants, and compare them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hf_decentral import topology
from hf_decentral.cli.app import argument, flag
from hf_decentral.cli.values import check_averaging, check_least, check_name, names
from hf_decentral.errors import out_of_range
from hf_decentral.experiments import catalog
from hf_decentral.experiments.experiment import Experiment, data_flags, parse_flags, steps_flags
from hf_decentral.experiments.runner import Runner
from hf_decentral.files import make_console

VARIANTS_HELP = (
    "What to compare, by commas, the baseline first: TOPOLOGY or TOPOLOGY+AVERAGING, such as aer+int8, or "
    f"{', '.join(catalog.VARIANTS)}."
)
SIZE_HELP = (
    "tiny: minutes, on bundled data; small: on your --data; long (gpt2): the paper's comparison on a very "
    "small model and your --data; paper: on a cluster."
)


@dataclass(frozen=True)
class Reproduce:
    """Train All-Reduce and its alternatives on one task, and compare them with each other and with the paper.

    Repeat the command to continue after an interruption: finished runs are kept. For several hosts it prints
    the commands to run there, and reports once they have finished.
    """

    task: str = argument("gpt2 or translation.")
    script_flags: list[str] | None = argument("After --: flags of the training script, for all runs.", None)
    size: str = flag("tiny", SIZE_HELP)
    variants: str | None = flag(None, VARIANTS_HELP)
    seeds: int = flag(1, "Runs of each variant.")
    seed: int = flag(0, "The first seed.")
    data: str | None = flag(None, "A file, a folder, or a dataset of the hub (NAME or NAME:CONFIG).")
    model: str | None = flag(None, "The translation model to fine-tune, by name or folder.")
    recipe: Path | None = flag(None, "A recipe of your own, instead of the size's.")
    steps: int | None = flag(None, "Optimizer steps of each run; default: the size's.")
    seconds: float | None = flag(None, "Instead of equal steps, train each run this long (gpt2 only).")
    set: list[str] | None = flag(None, "A script flag for one variant, as aer:lr=1e-3; repeatable.")
    workers: int | None = flag(None, "Workers over all hosts; default: the size's.")
    hosts: int | None = flag(None, "Real machines; default: 1, and 4 for --size paper.")
    link: str = flag("none", "Emulate a link of this rate for each worker, such as 200mbit; uses CPUs.")
    output_dir: Path | None = flag(None, "Where to write; default: runs/TASK-SIZE.", metavar="FOLDER")
    json: Path | None = flag(None, "Where to write the JSON; default: report.json in the output folder.")
    overwrite: bool = flag(False, "Replace runs that were made with other settings, and their checkpoints.")
    dry_run: bool = flag(False, "Print the commands, and neither train nor write.")

    def run(self) -> None:
        """Train what is unfinished, and report."""
        experiment = self.experiment()
        png, json = experiment.output_dir / "report.png", self.json or experiment.output_dir / "report.json"
        runner = Runner(experiment, make_console(), png, json, overwrite=self.overwrite)
        if self.dry_run:
            runner.dry_run()
        else:
            runner.run()

    def experiment(self) -> Experiment:
        """Check the flags, and complete them with the size's defaults."""
        check_name("task", self.task, catalog.TASKS)
        check_name("size", self.size, catalog.TASKS[self.task].sizes)
        check_least(self, steps=1, workers=1, hosts=1, seeds=1, seed=0)
        size = catalog.TASKS[self.task].sizes[self.size]
        hosts = self.hosts or size.hosts
        workers = self.workers or hosts * size.workers // size.hosts
        variants = names("--variants", self.variants or "all", size.variants)
        for name in variants:
            _check_variant(name, workers)
        return Experiment(
            self.task,
            self.size,
            self.output_dir or Path("runs", f"{self.task}-{self.size}"),
            variants,
            workers,
            hosts=hosts,
            link=self.link,
            seeds=range(self.seed, self.seed + self.seeds),
            recipe=self.recipe,
            flags=self._shared_flags(),
            variant_flags=self._variant_flags(),
            seconds=self.seconds,
        )

    def _shared_flags(self) -> dict[str, Any]:
        flags = steps_flags(self.task, self.steps) | data_flags(self.task, self.data)
        if self.model is not None:
            if self.task != "translation":
                advice = "set the shape of GPT-2 instead: -- --n_layer 6 --n_embd 384"
                raise out_of_range("--model", self.model, "it only for translation", advice)
            flags["model"] = self.model
        return flags | parse_flags(self.script_flags or ())

    def _variant_flags(self) -> dict[str, dict[str, Any]]:
        flags: dict[str, dict[str, Any]] = {}
        for text in self.set or ():
            match = re.fullmatch(r"(.+?):(?:--)?([\w-]+=.*)", text)
            if match is None:
                raise out_of_range("--set", text, "VARIANT:FLAG=VALUE", "write, for example, aer:lr=1e-3")
            flags.setdefault(match[1], {}).update(parse_flags([f"--{match[2]}"]))
        return flags


def _check_variant(name: str, workers: int) -> None:
    """Refuse a wrong variant now, and not after the baseline has trained."""
    variant = catalog.variant(name)
    if variant.topology.isidentifier():
        check_name("variant", variant.topology, {*catalog.VARIANTS, *topology.names(), "auto"})
    if variant.topology == "allreduce":
        from hf_decentral.codecs.formats import check_for_all_reduce  # imports torch

        check_for_all_reduce(variant.averaging)
    elif not re.search(r"\b(allreduce|auto)\b", variant.topology):  # only the plugin knows these
        topology.build(variant.topology, workers)
        check_averaging(variant.averaging)
