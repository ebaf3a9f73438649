"""Continue a comparison that an earlier release began, with the defaults that it had then.

A recipe whose settings have changed names its predecessor as ``former_recipe``. So a run's record, which
holds the recipe's settings, lacks that name if the run is older. A size that has got another recipe names
its predecessor as ``former_size``, and a record's section for All-Reduce tells the two recipes apart.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from hf_decentral.job.checkpoint.directory import CheckpointDir
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO
from hf_decentral.migrations import has_settings_of
from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.records import FORMER_RECIPE, RECORD, read_record, strip_seed
from hf_decentral.utils.files import read_config_dict
from hf_decentral.utils.log import print_notice_once


def choose_size_preset(
    task: str, size: str, output_dir: Path, recipe: Path | None
) -> catalog.ModelSizePreset:
    """Return a size's defaults for this output folder.

    If the folder has runs of the former recipe, all its runs take that recipe, so that they still compare.
    A method that is no longer a default stays one in a folder that has its run.

    Args:
        recipe: the user's recipe, which replaces the size's. It may name a former recipe too.
    """
    preset = catalog.TASKS[task].sizes[size]
    runs = list_begun_runs(output_dir, catalog.TASKS[task].checkpoint_prefix)
    if not runs:
        return preset
    earlier = catalog.TASKS[task].sizes.get(preset.former_size or "")
    if earlier and recipe is None and _has_run_of_size(runs, earlier):
        print_notice_once(
            f"{str(output_dir)!r} holds runs with the settings of --size {preset.former_size}, so all its "
            f"runs keep those. For the present --size {size}, give another --output-dir."
        )
        return earlier
    try:
        settings = read_config_dict(recipe or _locate_recipe(preset.recipe))
    except ValueError:
        return preset  # the experiment reports an unusable recipe
    former = settings.get(FORMER_RECIPE)
    if former and _has_run_of_former_recipe(runs, former):
        print_notice_once(
            f"{str(output_dir)!r} holds runs that began with an earlier recipe, so all its runs keep the "
            f"settings of recipes/{former}. For the paper's settings, give another --output-dir."
        )
        return replace(preset, recipe=former, variants=preset.former_variants or preset.variants)
    begun = {strip_seed(run.name) for run in runs}
    kept = [name for name in preset.former_variants if catalog.get_folder_name(name) in begun]
    return replace(preset, variants=tuple(dict.fromkeys((*preset.variants, *kept))))


def choose_variant(task: str, name: str, output_dir: Path) -> catalog.TrainingVariant:
    """Return what a variant's name means in this output folder. Up to 0.9.0, ``auto`` named a topology."""
    runs = list_begun_runs(output_dir, catalog.TASKS[task].checkpoint_prefix) if name == AUTO else []
    records = [read_record(run) or {} for run in runs if strip_seed(run.name) == AUTO]
    if not any(record.get("topology") == AUTO for record in records):
        return catalog.get_variant(name)
    print_notice_once(
        f"{str(output_dir)!r} holds runs in which the variant `auto` is gossip, so all its runs keep that "
        "meaning. For `decentral_method: auto`, give another --output-dir."
    )
    return catalog.TrainingVariant("{optim} on auto", AUTO)


def list_begun_runs(output_dir: Path, checkpoint_prefix: str) -> list[Path]:
    """Return the run folders that have results or a checkpoint."""
    return [
        folder
        for folder in (record.parent for record in output_dir.glob(f"*/{RECORD}"))
        if (folder / "summary.json").exists()
        or CheckpointDir(folder, checkpoint_prefix).list_all_checkpoints()
    ]


def _locate_recipe(name: str) -> Path:
    return catalog.find_bundled_file("scripts", f"recipes/{name}")


def _has_run_of_former_recipe(folders: list[Path], former: str) -> bool:
    """Return whether a run has the former recipe's settings, rather than the present or another recipe's."""
    records = filter(None, map(read_record, folders))  # checking a run's settings reports a damaged record
    settings = read_config_dict(_locate_recipe(former))
    return any(FORMER_RECIPE not in record and has_settings_of(record, settings) for record in records)


def _has_run_of_size(folders: list[Path], preset: catalog.ModelSizePreset) -> bool:
    """Return whether a run has this size's recipe. Flags may have changed any value, but not a section."""
    settings = read_config_dict(_locate_recipe(preset.recipe))
    return any(
        has_settings_of(record, settings) and str(record.get(ALLREDUCE)) == str(settings.get(ALLREDUCE))
        for record in filter(None, map(read_record, folders))
    )
