"""An experiment's settings, and the command line of each of its runs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from hf_decentral import migrations
from hf_decentral.errors import DataError, SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.catalog import Flags
from hf_decentral.tools.experiments.records import choose_run_folder, read_begun_runs
from hf_decentral.tools.experiments.revisions import read_pinned_commits
from hf_decentral.tools.experiments.user_script import check_script_file, describe_script
from hf_decentral.tools.text.hub import get_hub_id
from hf_decentral.utils.files import read_config_dict

GPT2_BATCH_SIZE = 8  # the default of pretrain_gpt2.py
DATA_FLAGS = ("dataset", "dataset_name", "train_file")
_FALSE_WORDS = ("false", "f", "no", "n", "0", "none")
# The experiment sets these flags of the scripts itself. Each maps to what the user should give instead.
_RESERVED_SCRIPT_FLAGS = {
    "topology": "--variants",
    "averaging": "--variants",
    "seed": "--seed and --seeds",
    "output_dir": "--output-dir",
    "max_seconds": "--seconds",
    "assumed_link": "--link",
    "recipe": "--recipe",
    "resume": "the same --output-dir",
    "resume_from_checkpoint": "the same --output-dir",
}


@dataclass(frozen=True)
class TrainingJob:
    """One training run of an experiment: a training method (variant) with one seed.

    ``flags`` are the script's flags, which override the recipe file. A flag with several values is a tuple.
    """

    variant: str
    folder: Path
    flags: Flags

    @property
    def gossips(self) -> bool:
        """Whether each worker has its own weights from the first step on."""
        return self.flags.get("topology") != "allreduce" and "decentral_method" not in self.flags


@dataclass(frozen=True)
class Experiment:
    """A comparison of training methods (variants) on one task with the same seeds; the first is the baseline.

    Attributes:
        workers: the number of workers over all hosts. On a single host each worker is treated as a host of
            its own.
        link: the bandwidth of each worker's emulated link, or the limit of each real host's; or ``"none"``.
        recipe: a hyperparameter file to use instead of the model size's default one.
        flags: script flags for all runs.
        variant_flags: script flags for the runs of one variant, by its name.
        seconds: the training time of every run; None gives all the same steps instead.
        script: a user's edited copy of the task's script, to run instead of the bundled one.
        file_hashes: the hashes of input files that have been computed so far, since all runs share them.
    """

    task: str
    size: str
    output_dir: Path
    variants: Sequence[str]
    workers: int
    hosts: int = 1
    link: str = "none"
    seeds: Sequence[int] = (0,)
    recipe: Path | None = None
    flags: Flags = field(default_factory=dict)
    variant_flags: Mapping[str, Flags] = field(default_factory=dict)
    seconds: float | None = None
    script: Path | None = None
    file_hashes: dict[tuple[Path, bool], str] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        if self.script is not None:
            check_script_file(self.script, catalog.TASKS[self.task].script)
        self._check_time_limit()
        self._check_hosts()
        self._check_script_flags()
        self._check_variants()
        self._check_data_flags(self.merge_with_recipe(self.flags))

    def _check_hosts(self) -> None:
        parse_bit_rate(self.link)
        if catalog.ALONE in self.variants and self.hosts > 1:
            raise out_of_range_error(
                "--hosts", self.hosts, "1 for the variant 'alone'", "leave that variant out"
            )
        if self.workers % self.hosts:
            expected = f"a multiple of --hosts {self.hosts}"
            raise out_of_range_error("--workers", self.workers, expected, "count the workers of all hosts")

    def _check_script_flags(self) -> None:
        for name in self.variant_flags:
            if name not in self.variants:
                raise unknown_name_error("variant in --set:", name, self.variants)
        for name, replacement in _RESERVED_SCRIPT_FLAGS.items():
            if self._is_script_flag_given(name):
                raise SettingsError(
                    f"--{name} was passed to the script",
                    "the comparison sets this flag for each run",
                    f"use {replacement}, before the `--`",
                )

    def _is_script_flag_given(self, name: str) -> bool:
        """Return whether the user gave this flag, for all runs or for one variant."""
        return name in self.flags or any(name in flags for flags in self.variant_flags.values())

    def _check_variants(self) -> None:
        is_trained = [catalog.get_variant(name).requires_training for name in self.variants]
        if not is_trained[0] or (self.task != "translation" and not all(is_trained)):
            expected = "'untouched' only for translation, and after the baseline"
            raise out_of_range_error(
                "--variants", ",".join(self.variants), expected, "move it or leave it out"
            )

    def _check_time_limit(self) -> None:
        if self.seconds is None:
            return
        if not 0 < self.seconds < math.inf:
            raise out_of_range_error(
                "--seconds", self.seconds, "a number above 0", "give the time of each run"
            )
        if self.task != "gpt2":
            raise out_of_range_error("--seconds", self.seconds, "it only for gpt2", "give --steps instead")
        if self._is_script_flag_given("max_steps"):
            raise SettingsError(
                "both --seconds and a number of steps were given",
                "the runs get either the same time or the same steps",
                "leave one of them out",
            )

    def _check_data_flags(self, values: Flags) -> None:
        is_hold_out_off = "hold_out" in values and not is_flag_on(values, "hold_out")
        if _lacks_validation_file(values) and is_hold_out_off:
            raise DataError(
                f"only training pairs were given ({values['train_file']!r}), and --hold_out is off",
                "runs are compared on validation and test pairs",
                "leave out --hold_out, or add: -- --validation_file FILE",
            )
        if self.size_preset.needs_data and not any(map(values.get, DATA_FLAGS)):
            raise DataError(
                f"--size {self.size} was given without data",
                "the bundled sample is only large enough for --size quick and tiny",
                "add --data with a file, a folder or a dataset of the hub",
            )

    @cached_property
    def size_preset(self) -> catalog.ModelSizePreset:
        """The default recipe, training methods and worker count for this task and model size."""
        return choose_size_preset(self.task, self.size, self.output_dir, self.recipe)

    @property
    def begun_runs(self) -> dict[str, dict[str, Any]]:
        """The settings of each run in the output folder that has begun, by the name of its folder."""
        return read_begun_runs(self.output_dir, catalog.TASKS[self.task].checkpoint_prefix)

    def choose_variant(self, name: str) -> catalog.TrainingVariant:
        """Return what a variant's name means in the output folder."""
        if name == AUTO and migrations.is_auto_a_topology(self.output_dir, self.begun_runs):
            return catalog.TrainingVariant("{optim} on auto", AUTO)
        return catalog.get_variant(name)

    @property
    def script_file(self) -> Path:
        """The training script that all runs use."""
        if self.script is not None:
            return self.script.absolute()
        return self._bundled_script_file

    @property
    def _bundled_script_file(self) -> Path:
        return catalog.find_bundled_file("scripts", catalog.TASKS[self.task].script)

    @cached_property
    def script_identity(self) -> str | None:
        """The name and hash of the user's script, as the runs record them; None for the bundled script."""
        return None if self.script is None else describe_script(self.script)

    def check_script_is_unchanged(self) -> None:
        """Raise if the user's script has been edited since the first run was planned."""
        if self.script is not None and describe_script(self.script) != self.script_identity:
            raise SettingsError(
                f"--script {str(self.script)!r} has been edited since this command began",
                "all runs of a comparison must use the same script",
                "undo the edit and repeat the command, or repeat it with --overwrite to train all runs again",
            )

    @property
    def recipe_file(self) -> Path:
        """The recipe file that all runs use."""
        # A folder whose runs began with an earlier release's recipe keeps that recipe.
        uses_former_recipe = self.size_preset.recipe != catalog.TASKS[self.task].sizes[self.size].recipe
        if self.recipe and not uses_former_recipe:
            return self.recipe
        return catalog.find_bundled_file("scripts", f"recipes/{self.size_preset.recipe}")

    @property
    def has_bundled_recipe(self) -> bool:
        """Whether the recipe comes with the package, even if ``--recipe`` names it."""
        return self.recipe_file.resolve().is_relative_to(self._bundled_script_file.parent / "recipes")

    @cached_property
    def recipe_values(self) -> dict[str, Any]:
        """The settings in the recipe file."""
        from hf_decentral.job.config.launch_file import read_launch_file  # imports torch

        return read_launch_file(self.recipe_file, "--recipe")

    def merge_with_recipe(self, flags: Flags) -> dict[str, Any]:
        """Return the recipe's settings, overridden by the script's ``flags``."""
        return {**catalog.drop_replaced_dataset(self.recipe_values, flags), **flags}

    def is_only_timed(self, job: TrainingJob) -> bool:
        """Return whether a run only times its steps, and so neither scores nor saves a model."""
        return is_flag_on(self.merge_with_recipe(job.flags), "time_only")

    def count_workers(self, job: TrainingJob) -> int:
        """Return the number of workers that train a run."""
        return 1 if job.variant == catalog.ALONE else self.workers

    def list_jobs(self, estimated_times: bool = False, by_seed: bool = True) -> list[TrainingJob]:
        """Return the training runs in order: all methods with the first seed, then with the next.

        Args:
            estimated_times: whether the slow link is estimated rather than emulated. If so, a run's time
                limit also counts the time that its sent bytes would take on that link.
            by_seed: whether the folder names of the first seed include that seed too. Commands with different
                seeds can then share the output folder.
        """
        time_limit_flags: dict[str, Any] = {}
        if self.seconds is not None:
            time_limit_flags["max_seconds"] = self.seconds
            if estimated_times:
                time_limit_flags["assumed_link"] = self.link

        jobs = []
        for seed_index, seed in enumerate(self.seeds):
            for name in self.variants:
                folder = self.output_dir / catalog.get_folder_name(name)
                if by_seed or seed_index > 0:
                    folder = choose_run_folder(folder, seed)
                if seed_index > 0 and not catalog.get_variant(name).requires_training:
                    continue  # a model that is not trained needs to be scored only once
                flags = {**self._merge_variant_flags(name), **time_limit_flags, "seed": seed}
                if estimated_times and name == catalog.GOSSIP:
                    flags |= catalog.GOSSIP_WITHOUT_EMULATION
                jobs.append(TrainingJob(name, folder, flags))
        return jobs

    def _merge_variant_flags(self, name: str) -> dict[str, Any]:
        """Return the training script's flags for one variant: the model size's defaults, overridden by the
        user's flags and then by the variant's own.
        """
        variant = self.choose_variant(name)
        flags = {**self.flags, **variant.flags, **self.variant_flags.get(name, {})}
        if self.recipe is None:
            default_flags = dict(self.size_preset.flags)
            if variant.topology not in ("allreduce", None) and uses_accumadam(flags):
                default_flags.update(self.size_preset.gossip_flags)
            flags = default_flags | flags
        if variant.topology is None:
            flags = self._get_baseline_flags() | flags
        # Translation needs no larger batch, since its --max_tokens already counts all workers.
        if name == catalog.ALONE and self.task == "gpt2":
            flags |= self._scale_batch_for_one_worker(flags)
        if _lacks_validation_file(self.merge_with_recipe(flags)):
            flags.setdefault("hold_out", True)
        if variant.topology is not None:
            flags["topology"] = variant.topology
        if variant.averaging is not None:
            flags["averaging"] = variant.averaging
        return flags

    def _get_baseline_flags(self) -> dict[str, Any]:
        """Return All-Reduce's hyperparameters, for a method that the recipe has none for.

        The script would take the recipe's AccumAdam as a request for gossip, and DiLoCo's AdamW for DAdam.
        """
        recipe = self.recipe_values
        flags = {name: recipe[name] for name in recipe.get("dadam") or () if name in recipe}
        if recipe.get("average_every"):  # it belongs to the paper's method
            flags["average_every"] = 0
        return flags | dict(recipe.get("allreduce") or {})

    def _scale_batch_for_one_worker(self, flags: Flags) -> Flags:
        """Return the flag that gives a single GPT-2 worker the batch of all workers, if it needs one."""
        allreduce_section = self.recipe_values.get("allreduce") or {}
        values = {**self.recipe_values, **allreduce_section, **flags}
        if values.get("global_batch_size") and not values.get("gradient_accumulation_steps"):
            return {}
        size = str(values.get("batch_size") or GPT2_BATCH_SIZE)
        if not size.isdecimal():
            raise out_of_range_error("--batch_size", size, "a whole number", "correct the flag or the recipe")
        return {"batch_size": int(size) * self.workers}

    def get_dataset_to_pin(self, job: TrainingJob) -> str | None:
        """Return the id of a run's dataset on the Hub, unless the user has chosen its revision."""
        values = self.merge_with_recipe(job.flags)
        return None if values.get("dataset_revision") else get_hub_dataset(values)

    def find_pinned_commit(self, job: TrainingJob) -> str | None:
        """Return the commit at which the experiment has pinned a run's dataset, if it has."""
        name = self.get_dataset_to_pin(job)
        return read_pinned_commits(self.output_dir).get(name) if name else None

    def build_script_command(self, job: TrainingJob) -> list[str]:
        """Return the script and its arguments, to be appended to a launcher's command."""
        command = [str(self.script_file)]
        flags = {"recipe": self.recipe_file, **job.flags}
        commit = self.find_pinned_commit(job)
        if commit:
            flags["dataset_revision"] = commit
        flags["output_dir"] = job.folder
        for name, value in flags.items():
            if isinstance(value, tuple):
                command += [f"--{name}", *value]
            else:
                command.append(f"--{name}={value}")
        return command


def _lacks_validation_file(values: Flags) -> bool:
    return bool(values.get("train_file")) and not values.get("validation_file")


def get_replacement_for_script_flag(flag: str) -> str | None:
    """Return the flag of ``reproduce`` to use instead of a flag of the training scripts, if it has one."""
    name = flag.lstrip("-").replace("-", "_")
    if name in DATA_FLAGS:
        return "--data"
    if name in ("topology", "averaging"):
        return "--variants (as in --variants allreduce,ring,aer+int8)"
    return "--steps" if name == "max_steps" else _RESERVED_SCRIPT_FLAGS.get(name)


def get_hub_dataset(values: Flags) -> str | None:
    """Return the id of the dataset on the Hub that a script's flags name, if any."""
    return get_hub_id(str(values.get("dataset") or values.get("dataset_name") or ""))


def is_flag_on(values: Flags, name: str) -> bool:
    """Return whether a boolean flag of the script is true, as it is when given without a value."""
    return str(values.get(name)).lower() not in _FALSE_WORDS


def uses_accumadam(flags: Flags) -> bool:
    """Return whether a gossip run with these flags trains with AccumAdam, which is its default."""
    return catalog.get_optimizer_family(str(flags.get("optim", "accumadam"))) == "accumadam"


def parse_flags(arguments: Sequence[str]) -> dict[str, Any]:
    """Parse ``--name value``, ``--name=value`` and ``--name`` into a dict; the training script validates them
    later.
    """
    flags: dict[str, tuple[str, ...]] = {}
    name = ""
    for argument in arguments:
        if argument.startswith("--"):
            name, equals, value = argument[2:].partition("=")
            name = name.replace("-", "_")
            flags[name] = (value,) if equals else ()
        elif name:
            flags[name] += (argument,)
        else:
            raise SettingsError(
                f"{argument!r} belongs to no flag",
                "expected flags of the training script after `--`",
                "write, for example: --size tiny -- --warmup_steps 50",
            )
    return {name: values[0] if len(values) == 1 else values for name, values in flags.items()}


def choose_size_preset(
    task: str, size: str, output_dir: Path, recipe: Path | None
) -> catalog.ModelSizePreset:
    """Return a size's defaults, or those with which the runs in this output folder began.

    Args:
        recipe: the user's recipe, which replaces the size's.
    """
    sizes = catalog.TASKS[task].sizes
    preset = sizes[size]
    jobs = read_begun_runs(output_dir, catalog.TASKS[task].checkpoint_prefix)
    if not jobs:
        return preset
    if size == catalog.TINY and recipe is None:
        untuned = sizes[catalog.UNTUNED]
        if migrations.has_untuned_runs(output_dir, jobs, catalog.read_recipe(untuned.recipe)):
            return untuned
    try:
        settings = read_config_dict(recipe) if recipe else catalog.read_recipe(preset.recipe)
    except ValueError:
        return preset  # the experiment reports an unusable recipe
    former = migrations.find_recipe_of_runs(output_dir, jobs, settings, catalog.read_recipe)
    variants = preset.variants
    if size == "paper":
        variants = migrations.upgrade_paper_variants(variants, jobs, has_former_recipe=bool(former))
    return replace(preset, recipe=former or preset.recipe, variants=variants)
