"""Find what a command reads and writes beside the working folder's ordinary files."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import has_manifest, is_checkpoint_complete
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import read_state_entry
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.remote.agent.files import is_outside, make_relative, read_stamp
from hf_decentral.launch.remote.agent.protocol import RECORDS
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME
from hf_decentral.launch.remote.launch_folder import LaunchFolder

_ACCELERATE_STATE = "random_states_0.pkl"  # the last file of the stock save_state()


class ChosenFolders(NamedTuple):
    """Output folders or checkpoints that a script may resume from.

    Attributes:
        reason: why these were chosen, in the words of the set-up's plan.
        is_fallback: whether they are the last launch's, since nothing ties this command to a folder.
    """

    paths: list[str]
    reason: str
    is_fallback: bool = False


def list_named_inputs(options: LaunchOptions, program: ScriptDescription) -> list[str]:
    """Return the existing paths in a command, except its output folder."""
    named = [program.script, *program.files, *program.data, options.config_file]
    return [path for path in dict.fromkeys(named) if os.path.exists(path) and path != options.output_dir]


def list_possible_outputs(options: LaunchOptions) -> list[str]:
    """Return the words of a command that name a path which a search of the working folder would miss."""
    words = (part for word in options.command[1:] for part in word.split("=", 1) if part)
    paths = (
        os.path.normpath(word) for word in words if word.startswith(("/", "~/", ".")) and "\n" not in word
    )
    is_system = re.compile(r"/+((dev(?!/shm)|proc|sys)(/.*)?)?|\.").fullmatch
    return [path for path in dict.fromkeys(paths) if not is_system(path)]


def list_downloaded_files() -> list[str]:
    """Return the unchanged results of earlier launches. A script may resume from them."""
    stamps = (record.read_stamps("downloaded") for record in LaunchFolder.list_earlier())
    return [name for own in stamps for name, stamp in own.items() if read_stamp(name) == stamp]


def list_deleted_outputs(options: LaunchOptions) -> list[str]:
    """Return the output folders of earlier launches that are gone here.

    A script would resume from another machine's copy, although the user means to begin again.
    """
    if os.environ.get(RESUME_VARIABLE):
        return []
    words = (part for word in options.command for part in word.split("=", 1) if part != options.output_dir)
    named = [Path(word) for word in words]
    earlier = {name for record in LaunchFolder.list_earlier() for name in record.list_outputs()}
    deleted = (name for name in earlier if not is_outside(name) and not os.path.lexists(name))
    return sorted(name for name in deleted if not any(path.is_relative_to(name) for path in named))


def list_checkpoints(folder: str) -> list[Path]:
    """Return the complete checkpoints of an output folder, which may be one itself."""
    patterns = (f"{TRAINER_PREFIX}*", f"slot-*/{TRAINER_PREFIX}*", "checkpoints/*")
    inside = [path for pattern in patterns for path in Path(folder).glob(pattern)]
    # Not by trainer_state.json, which Trainer.save_state() also writes to a whole output folder.
    is_one = not inside and (has_manifest(Path(folder)) or Path(folder, _ACCELERATE_STATE).exists())
    return [Path(folder)] if is_one else [path for path in inside if is_checkpoint_complete(path)]


def find_checkpoints_to_resume(options: LaunchOptions) -> ChosenFolders:
    """Return the checkpoints that the script could resume from if it ran here."""
    if os.path.isdir(named := os.environ.get(RESUME_VARIABLE, "")):
        return ChosenFolders(_add_best_checkpoints([Path(named)]), f"{RESUME_VARIABLE} names it")
    outputs = _find_output_folders(options)
    every = [path for folder in outputs.paths for path in list_checkpoints(folder)]
    highest = (CheckpointDir(folder, TRAINER_PREFIX).find_latest() for folder in outputs.paths)
    found = [*filter(None, highest), *sorted(every, key=read_time_of_save)[-1:]]
    return outputs._replace(paths=_add_best_checkpoints(found))


def _find_output_folders(options: LaunchOptions) -> ChosenFolders:
    """Return the folders that a script may resume from."""
    if options.output_dir:
        return ChosenFolders([options.output_dir], "--output_dir names its folder")
    records = [record for record in LaunchFolder.list_earlier() if record.list_outputs()]
    if same := [record for record in records if record.has_command(options.command)]:
        return ChosenFolders(same[0].list_outputs(), "the same command wrote to its folder")
    reason = "this run's output folder is not known, and the last launch wrote to this one"
    return ChosenFolders(records[0].list_outputs() if records else [], reason, is_fallback=True)


def _add_best_checkpoints(checkpoints: list[Path]) -> list[str]:
    """Return the relative paths of some checkpoints, and of those that their states name as the best."""
    found = list(checkpoints)
    for path in checkpoints:  # its state may come from another machine, so only a neighbour counts
        best = path.with_name(Path(str(read_state_entry(path, "best_model_checkpoint"))).name or path.name)
        found += [best] if CHECKPOINT_NAME.fullmatch(best.name) and is_checkpoint_complete(best) else []
    return list(dict.fromkeys(make_relative(os.curdir, str(path)) for path in found))


def find_checkpoint_kept_aside(options: LaunchOptions) -> str:
    """Return a command's last fetched checkpoint if its output folder has no place here; else ""."""
    output = os.path.normpath(options.output_dir).lstrip("./") if options.output_dir else None
    for record in LaunchFolder.list_earlier():
        path = record.read_checkpoint()
        if path and (f"/{output}/" in f"/{path}" if output else record.has_command(options.command)):
            return path if path.startswith(RECORDS) and is_checkpoint_complete(Path(path)) else ""
    return ""


def read_time_of_save(checkpoint: Path) -> float:
    """Return when a checkpoint was saved. Its step does not tell, since a later run begins at 0."""
    return max(path.stat().st_mtime for path in checkpoint.iterdir())


def split_python_path() -> tuple[list[str], list[str]]:
    """Return PYTHONPATH's folders inside the working folder, as relative paths; and the others."""
    entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    folders = [make_relative(os.curdir, entry) for entry in entries]
    return [name for name in folders if not is_outside(name)], list(filter(is_outside, folders))
