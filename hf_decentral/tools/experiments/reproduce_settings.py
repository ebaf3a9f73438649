"""Turn the flags of ``hf-decentral reproduce`` into an experiment."""

# ruff: noqa: RUF009 (`option` returns a dataclass field)

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import Any

from hf_decentral import features, topology
from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.job.config.flag_values import (
    check_averaging_spelling,
    check_flag_minimums,
    check_known_name,
    parse_name_list,
)
from hf_decentral.job.config.options import option
from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.experiment import Experiment, choose_size_preset, parse_flags
from hf_decentral.tools.experiments.preflight import import_script
from hf_decentral.tools.experiments.user_script import check_script_file

_EVALUATIONS = 10  # a run with --steps validates this many times, which is enough to draw a loss curve
VARIANTS_HELP = (
    "Comma-separated variants, the baseline first: TOPOLOGY or TOPOLOGY+AVERAGING, such as aer+int8; "
    f"an algorithm, such as diloco; or {', '.join(catalog.VARIANTS)}."
)
SIZE_HELP = (
    "quick: the paper's comparison in minutes, on bundled data and an emulated link; "
    "tiny: a trial of more methods, too short to show a gain; "
    "tiny-untuned: the same with generic hyperparameters, which tiny also "
    "takes with other data, lengths, workers or script flags; "
    "small: on your --data; medium (gpt2): the paper's comparison in under "
    "an hour on two cores, on your --data; long (gpt2): the same with a very small model and many steps; "
    "times (translation): the paper's step times, in minutes, without a download; "
    "paper: on a cluster; paper-en-fr (translation): the same for English-French with the big model."
)


@dataclass(frozen=True)
class ReproduceSettings:
    """The flags of ``hf-decentral reproduce``."""

    task: str = option("gpt2 or translation.", MISSING, positional=True)
    script_flags: list[str] | None = option(
        "After --: flags of the training script, for all runs.", positional=True
    )
    size: str = option(SIZE_HELP, catalog.TINY)
    variants: str | None = option(VARIANTS_HELP)
    seeds: int = option("Runs of each variant.", 1)
    seed: int = option("The first seed.", 0)
    data: str | None = option("A file, a folder, or a dataset of the hub (NAME or NAME:CONFIG).")
    model: str | None = option("The translation model to fine-tune, by name or folder.")
    recipe: Path | None = option("A custom recipe, instead of the size's.")
    script: Path | None = option(
        "Your edited copy of the task's script, to run instead; `init --all` writes the original."
    )
    steps: int | None = option("Optimizer steps of each run; default: the size's.")
    seconds: float | None = option("Instead of equal steps, train each run this long (gpt2 only).")
    set: list[str] | None = option("A script flag for one variant, as aer:lr=1e-3.")
    workers: int | None = option("Workers over all hosts; default: the size's.")
    hosts: int | None = option("Real machines; default: 1, and 4 for --size paper.")
    link: str | None = option(
        "A bandwidth, such as 200mbit. One host emulates such a link for each worker, on CPUs; several hosts "
        "are slowed to it. Default: none, but --size quick fits one to the processor."
    )
    output_dir: Path | None = option("Output folder; default: runs/TASK-SIZE.", metavar="FOLDER")
    json: Path | None = option("Where to write the JSON; default: report.json in the output folder.")
    overwrite: bool = option("Replace runs that were made with other settings, and their checkpoints.", False)
    dry_run: bool = option(
        "Print the commands, hours, gain, disk space, GPU memory, and what would stop the runs; run nothing.",
        False,
    )

    def build_experiment(self) -> Experiment:
        """Check the flags and return the experiment, with the size's defaults for flags not given."""
        check_known_name("task", self.task, catalog.TASKS)
        self._check_size()
        check_flag_minimums(self, steps=1, workers=1, hosts=1, seeds=1, seed=0)
        output_dir = self.output_dir or Path("runs", f"{self.task}-{self.size}")
        named = catalog.TASKS[self.task].sizes[self.size]
        hosts = self.hosts or named.hosts
        workers = self.workers or hosts * named.workers // named.hosts
        flags = self._collect_shared_flags()
        # The recipe of `tiny` is tuned for just one run.
        is_changed = flags or self.seconds or workers != named.workers
        size_name = catalog.UNTUNED if self.size == catalog.TINY and is_changed else self.size
        size = choose_size_preset(self.task, size_name, output_dir, self.recipe)
        defaults = [name for name in size.variants if hosts == 1 or name != catalog.ALONE]
        variants = parse_name_list("--variants", self.variants or "all", defaults)
        self._check_variants(variants, workers)
        return Experiment(
            self.task,
            size_name,
            output_dir,
            variants,
            workers,
            hosts=hosts,
            link="none" if self.link is None else self.link,
            seeds=range(self.seed, self.seed + self.seeds),
            recipe=self.recipe,
            flags=flags,
            variant_flags=self._parse_variant_flags(),
            seconds=self.seconds,
            script=self.script,
        )

    def _check_variants(self, names: Sequence[str], workers: int) -> None:
        for name in names:
            try:
                _check_variant_name(name, workers)
            except SettingsError:
                if self.script is None:
                    raise
                # The script may add algorithms, topologies and averaging methods to their tables.
                check_script_file(self.script, catalog.TASKS[self.task].script)
                import_script(self.script)
                _check_variant_name(name, workers)

    def list_arguments(self) -> list[str]:
        """Return the task and the flags that give these settings on a command line."""
        words = [self.task]
        for field in fields(ReproduceSettings):
            flag = f"--{field.name.replace('_', '-')}"
            value = getattr(self, field.name)
            if isinstance(value, bool):
                if value:
                    words.append(flag)
            elif value is not None and not field.metadata.get("positional"):
                items = value if isinstance(value, list) else [value]
                words += [f"{flag}={item}" for item in items]
        return [*words, "--", *self.script_flags] if self.script_flags else words

    def _check_size(self) -> None:
        sizes = catalog.TASKS[self.task].sizes
        tasks = [name for name, task in catalog.TASKS.items() if self.size in task.sizes]
        if tasks and self.size not in sizes:
            raise SettingsError(
                f"--size {self.size} exists only for {' and '.join(tasks)}",
                f"the sizes of {self.task} are {', '.join(sizes)}",
                f"choose one of them, or run `hf-decentral reproduce {tasks[0]} --size {self.size}`",
            )
        check_known_name("size", self.size, sizes)

    def _collect_shared_flags(self) -> dict[str, Any]:
        flags: dict[str, Any] = {}
        if self.steps is not None:
            flags["max_steps"] = self.steps
            flags[catalog.TASKS[self.task].eval_flag] = max(1, self.steps // _EVALUATIONS)
        flags |= _build_data_flags(self.task, self.data)
        if self.model is not None:
            if self.task != "translation":
                advice = "set the shape of GPT-2 instead: -- --n_layer 6 --n_embd 384"
                raise out_of_range_error("--model", self.model, "it only for translation", advice)
            flags["model"] = self.model
        return flags | parse_flags(self.script_flags or ())

    def _parse_variant_flags(self) -> dict[str, dict[str, Any]]:
        flags: dict[str, dict[str, Any]] = {}
        for text in self.set or ():
            match = re.fullmatch(r"(.+?):(?:--)?([\w-]+=.*)", text)
            if match is None:
                raise out_of_range_error(
                    "--set", text, "VARIANT:FLAG=VALUE", "write, for example, aer:lr=1e-3"
                )
            flags.setdefault(match[1], {}).update(parse_flags([f"--{match[2]}"]))
        return flags


def _check_variant_name(name: str, workers: int) -> None:
    """Check that a variant's name gives a valid topology and averaging method, so that a typo fails before
    any run trains.
    """
    variant = catalog.get_variant(name)
    if variant.topology is None or variant.averaging is None:  # the run chooses both
        return
    if variant.topology.isidentifier():
        known = {*catalog.VARIANTS, *topology.names()}
        if variant.topology not in known and name == variant.topology:
            known.update(features.algorithms.names())  # this loads torch, so only for the message
        check_known_name("variant", variant.topology, known)
    if variant.topology == "allreduce":
        from hf_decentral.sync.codecs.gradients.formats import check_all_reduce_averaging  # imports torch

        check_all_reduce_averaging(variant.averaging)
    elif not re.search(r"\b(allreduce|auto)\b", variant.topology):  # only the plugin knows these
        topology.build(variant.topology, workers)
        check_averaging_spelling(variant.averaging)


def _build_data_flags(task: str, data: str | None) -> dict[str, Any]:
    """Return the training script's flags that select ``data``: a file, a folder, or a Hub dataset as
    ``NAME[:CONFIG]``.
    """
    if data is None:
        return {}
    if task == "gpt2":
        return {"dataset": data}
    if Path(data).is_file():
        return {"train_file": data}
    name, colon, config = data.partition(":")
    if colon and not Path(data).exists():
        return {"dataset_name": name, "dataset_config_name": config}
    return {"dataset_name": data}
