"""The version of each stored format, and the upgrade of older records to today's keys.

A reader passes what it has parsed through its format's ``upgrade_*`` function, which refuses a newer version.
Nothing here writes a file. A record without a version has version 1. Records of that version differ in their
keys, so its upgrade fills in what is missing, and leaves today's records as they are.

``tensors.py`` has the upgrades that need torch. The remote agent, which may import only the standard library,
upgrades its own record.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError, DecentralizedError, LaunchError, SettingsError
from hf_decentral.utils.log import print_notice_once

Record = dict[str, Any]

# Raise a version if earlier releases would misread a new record.
MANIFEST_VERSION = 2
WORKER_VERSION = 2
GOSSIP_VERSION = 2
RUN_VERSION = 2
SIMULATION_VERSION = 2
CLUSTER_VERSION = 1
LAUNCH_VERSION = 1

RUN_VERSION_KEY = "format_version"  # "version" is taken: job.json has the release under it

# The setting by which a changed recipe names its predecessor. A run that began earlier lacks it.
_FORMER_RECIPE = "former_recipe"
_ADDED_TO_RECIPES = {"paper_protocol", "accum", "horizon"}
_TIMELESS_FIGURES = ("averaging", "step_ratio", "obstacle", "needs_known_loop")
_FIRST_PAPER_VARIANTS = ("allreduce", "aer", "allreduce+int4")
_NUMBER_WITH_EXPONENT = r"[-+]?(?:\d+\.?\d*|\.\d+)[eE][-+]?\d+"
_RENAMED_CLUSTER_KEYS = {
    "crowding": "contention",
    "drag_seconds": "message_overhead_seconds",
    "crowd_seconds": "fanout_overhead_seconds",
    "collective_seconds": "collective_overhead_seconds",
    "reduce_seconds": "allreduce_overhead_seconds",
}


def _check_version(
    version: object, newest: int, subject: str, error: type[DecentralizedError] = CheckpointError
) -> None:
    if version not in range(1, newest + 1):
        raise error(
            f"{subject} has format version {version!r}",
            f"this release reads up to version {newest}",
            "install the release of hf-decentral that wrote it on every machine, or move it away",
        )


# ---- checkpoints ----


def upgrade_manifest(manifest: Record, folder: Path, any_version: bool) -> Record:
    """Return ``decentral.json``. It keeps its version, since a resume may copy it to another disk."""
    if not any_version:
        _check_version(manifest.get("version", 1), MANIFEST_VERSION, f"the checkpoint {folder}")
    missing: Record = {"files": {}, "crc32": {}, "finite": True, "has_adapter_format": False}
    if "workers" in manifest:
        missing["processes"] = manifest["workers"]
    # Up to 0.8.0, a manifest named neither the link nor who had chosen. A resume keeps such a method.
    missing["chosen_for"] = {"sending_seconds": 0.0, "workers_per_host": None, "by_method": False}
    upgraded = missing | manifest
    figures = (upgraded["chosen_for"] or {}).get("figures", {})
    if "compute_seconds" in figures:  # Up to 0.10.0, auto's times were predictions, which no run may state.
        kept = {name: value for name, value in figures.items() if name in _TIMELESS_FIGURES}
        upgraded["chosen_for"] = upgraded["chosen_for"] | {"figures": kept}
    return upgraded


def read_formats_without_manifest(folder: Path) -> Record:
    """Return a manifest's entries on gradient formats, which elastic hosts once saved in a file instead."""
    entries: Record = {"has_adapter_format": False}
    path = folder / "decentral_format.txt"
    if path.is_file():
        entries["chosen_formats"] = path.read_text(encoding="utf-8", errors="replace").split()
    return entries


def upgrade_horizon(manifest: Record, total_steps: int) -> Record:
    """Return AccumAdam's horizon and window in a manifest.

    Up to 0.8.0, a manifest named only the horizon "short", and the run's length chose among the others.
    """
    unnamed = "windows" if total_steps >= 10_000 else "steps"
    return {"horizon": manifest.get("horizon", unnamed), "accum": manifest.get("accum", 4)}


def has_accumadam_replaced_optimizer(manifest: Record, param_groups: list[Record]) -> bool:
    """Return whether a run whose ``optim`` names another optimizer has trained with AccumAdam all the same.

    Up to 0.8.0, AccumAdam replaced any optimizer. A run that began so continues so.
    """
    return any("horizon" in entry for entry in (manifest, *param_groups))


def upgrade_worker_state(state: Record, path: Path) -> Record:
    """Return the content of a worker's file. A loop that saved no progress counts its steps from 0."""
    _check_version(state.get("version", 1), WORKER_VERSION, str(path))
    return state | {"progress": {"steps": 0, "seeds": {}} | state.get("progress", {})}


def upgrade_gossip_state(state: Mapping[str, Any]) -> Record:
    """Return gossip's part of an optimizer's state. What it lacks starts as in a new run."""
    _check_version(state.get("version", 1), GOSSIP_VERSION, "the optimizer's gossip state")
    new: Record = {
        "step": 0,
        "skipped": 0,
        "combined": False,
        "states": None,
        "under_way": {},
        "replaced": [],
    }
    if state.get("step"):  # Up to 0.9.0, only classifiers estimated the other workers' norms.
        new["uses_estimates"] = bool(state.get("mean_square_norm"))
    return {**new, **state, "schedule": {"rounds": 0, "distance": 0.0} | state.get("schedule", {})}


def does_saved_model_lag(stream: Mapping[str, Any]) -> bool:
    """Return whether a stream has saved its lagging model. Up to 0.8.0, it did until training had ended."""
    return bool(stream.get("lags", not stream["has_caught_up"]))


def upgrade_simulation(content: Record, path: Path) -> Record:
    """Return the state in a simulated run's checkpoint. Release 0.1 stored the clock at its top level."""
    _check_version(content.get("version", 1), SIMULATION_VERSION, f"the checkpoint {path}")
    state = dict(content["state"])
    if "simulation" in state:  # a finished run has only its result
        state["simulation"] = {"clock": state.get("clock"), **state["simulation"]}
    return state


# ---- run folders ----


def upgrade_run_record(record: Mapping[str, Any], path: Path | str) -> Record:
    """Return any record of a run folder without its version. ``summary.json`` needs no other change."""
    content = dict(record)
    _check_version(content.pop(RUN_VERSION_KEY, 1), RUN_VERSION, str(path))
    return content


def upgrade_job(record: Record, path: Path, recipe: Mapping[str, str]) -> Record:
    """Return ``job.json``, the settings of a run as text.

    Args:
        recipe: the run's settings that come from a bundled recipe. Those that the recipes have gained since
            count as recorded, because the scripts resume a run with the values that it had.
    """
    added = {name: recipe[name] for name in recipe.keys() & _ADDED_TO_RECIPES}
    return added | {name: format_setting(value) for name, value in upgrade_run_record(record, path).items()}


def format_setting(value: object) -> str:
    """Return a setting as ``job.json`` has it. Up to 0.8.0, a recipe's ``6e-4`` was text and no number."""
    text = str(value)
    if re.fullmatch(_NUMBER_WITH_EXPONENT, text):
        return str(float(text))
    return re.sub(f"'({_NUMBER_WITH_EXPONENT})'", lambda quoted: str(float(quoted[1])), text)  # in a section


def _has_settings_of(job: Record, recipe: Mapping[str, Any]) -> bool:
    """Return whether ``job.json`` names every setting that a bundled recipe had when the run began."""
    return recipe.keys() - _ADDED_TO_RECIPES <= job.keys()


def upgrade_settings(record: Record, path: Path) -> Record:
    """Return ``settings.json``, in which earlier releases kept the optimizer's name as it was typed."""
    settings = upgrade_run_record(record, path)
    if settings.get("optim"):
        settings["optim"] = settings["optim"].lower()
    return settings


def upgrade_kept_flags(flags: Mapping[str, Any]) -> Record:
    """Return the flags that a resumed run keeps. A run that began before a flag existed has it off."""
    missing = {
        **dict.fromkeys(("paper_protocol", "mixed_lengths", "fused", "hold_out"), False),
        **dict.fromkeys((_FORMER_RECIPE, "bucket_mb", "validation_tokens", "prefix")),
        "launches": [["", 0]],
        # Such a checkpoint has the stored model's dtype, and optimizer state for all of its weights.
        "model_as_stored": True,
    }
    # A run that recorded no languages took these, whatever its columns were called.
    unset = {"source_lang": "en", "target_lang": "de", "data_version": 1}
    return {**missing, **flags, **{name: flags.get(name) or value for name, value in unset.items()}}


def upgrade_experiment_index(record: Record, path: Path) -> Record:
    """Return ``experiment.json``, in which earlier releases recorded only a computed link."""
    index = upgrade_run_record(record, path)
    return {"link": index["computed_link"] or "none", "diverged": [], **index}


# ---- the defaults of a comparison, whose new runs must compare with those that its folder has ----


def _tell_what_is_kept(folder: Path, kept: str, present: str) -> None:
    print_notice_once(
        f"{str(folder)!r} holds runs that began with {kept}, so its new runs do the same. "
        f"For {present}, give another --output-dir."
    )


def has_untuned_runs(folder: Path, jobs: Mapping[str, Record], untuned_recipe: Record) -> bool:
    """Return whether a comparison of the size ``tiny`` began before its recipe was tuned, and say so.

    Args:
        jobs: the ``job.json`` of each run that has begun, by the name of its folder.
    """
    for job in jobs.values():
        # Flags may have changed any value, but not a section.
        has_section = str(job.get("allreduce")) == str(untuned_recipe.get("allreduce"))
        if has_section and _has_settings_of(job, untuned_recipe):
            _tell_what_is_kept(folder, "the settings of --size tiny-untuned", "the present --size tiny")
            return True
    return False


def find_recipe_of_runs(
    folder: Path, jobs: Mapping[str, Record], recipe: Record, read_recipe: Callable[[str], Record]
) -> str | None:
    """Return the name of the predecessor of ``recipe`` if a run began with that, and say so."""
    former: str | None = recipe.get(_FORMER_RECIPE)
    if not former:
        return None
    settings = read_recipe(former)
    if not any(_FORMER_RECIPE not in job and _has_settings_of(job, settings) for job in jobs.values()):
        return None
    _tell_what_is_kept(folder, f"the settings of recipes/{former}", "the paper's settings")
    return former


def upgrade_paper_variants(
    variants: tuple[str, ...], jobs: Mapping[str, Record], has_former_recipe: bool
) -> tuple[str, ...]:
    """Return the default methods of the size ``paper``. One that was dropped stays where it has a run."""
    if has_former_recipe:
        return _FIRST_PAPER_VARIANTS
    begun = {name.partition("-seed")[0] for name in jobs}
    kept = [name for name in _FIRST_PAPER_VARIANTS if name.replace("+", "_") in begun]
    return tuple(dict.fromkeys((*variants, *kept)))


def is_auto_a_topology(folder: Path, jobs: Mapping[str, Record]) -> bool:
    """Return whether the variant ``auto`` means gossip in a comparison, as up to 0.9.0, and say so."""
    records = [job for name, job in jobs.items() if name.partition("-seed")[0] == "auto"]
    if not any(job.get("topology") == "auto" for job in records):
        return False
    _tell_what_is_kept(folder, "gossip as the variant `auto`", "`decentral_method: auto`")
    return True


# ---- the planner and the launcher ----


def upgrade_cluster(content: Record, path: str) -> Record:
    """Return the sections of a cluster file, with today's names for the keys of release 0.1."""
    sections = dict(content)
    _check_version(sections.pop("version"), CLUSTER_VERSION, f"the cluster file {path}", SettingsError)
    sections["model"] = sections.get("model") or ""
    for section in ("cluster", "work"):
        values = sections.get(section)
        if isinstance(values, dict):
            sections[section] = {_RENAMED_CLUSTER_KEYS.get(key, key): value for key, value in values.items()}
    return sections


def upgrade_launch(record: Record, folder: Path) -> Record:
    """Return ``launch.json`` without its version. ``Launch`` has a default for each key that it may lack."""
    launch = dict(record)
    _check_version(launch.pop("version", 1), LAUNCH_VERSION, f"the launch folder {folder}", LaunchError)
    return launch
