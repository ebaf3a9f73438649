"""Recognize the remote files that are here already, and the copies of a model that every worker saves.

Such copies may differ: they hold their worker's rank and paths, and GPUs round a merge differently.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from hf_decentral.job.checkpoint.folder import DESCRIPTIONS
from hf_decentral.launch.remote.agent.files import hash_files
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME, RemoteFile
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.outputs import OutputFolders

_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)")


def find_equal_files(machine: RemoteMachine, files: Sequence[RemoteFile]) -> set[RemoteFile]:
    """Return those of a machine's files that have the same content at their path or usual path here."""
    places = {(file, path) for file in files for path in (file.path, file.usual_path) if path.is_file()}
    pairs = [(file, path) for file, path in places if path.stat().st_size == file.size]
    remote = machine.hash_files(list({str(file.path) for file, _ in pairs}))
    local = hash_files(os.curdir, [str(path) for _, path in pairs])
    return {file for file, path in pairs if local.get(str(path), "") == remote.get(str(file.path))}


def find_model_copies(files: Sequence[RemoteFile], is_of_run: Callable[[Path], bool]) -> set[RemoteFile]:
    """Return the files of models that the first worker has saved under the same path in this run."""

    def is_here(file: RemoteFile) -> bool:
        return file.usual_path.is_file() and is_of_run(file.usual_path)

    folders = {file.path.parent for file in _select_weights(files) if is_here(file)}
    return set(filter(is_here, _select_model_files(files, folders)))


def find_renamed_model_copies(
    machine: RemoteMachine, files: Sequence[RemoteFile], outputs: OutputFolders
) -> set[RemoteFile]:
    """Return the files of models that are here in an output folder of another name, as one with the time."""
    weights = [file for file in _select_weights(files) if not outputs.contains(file.path)]
    found = (path for folder in outputs.local for file in weights for path in folder.rglob(file.path.name))
    local = {str(path) for path in found if not CHECKPOINT_NAME.fullmatch(path.parent.name)}
    if not local:
        return set()
    ours = set(hash_files(os.curdir, list(local)).values())
    theirs = machine.hash_files([str(file.path) for file in weights])
    differing = {file.path.parent for file in weights if theirs.get(str(file.path)) not in ours}
    return _select_model_files(files, {file.path.parent for file in weights} - differing)


def _select_weights(files: Iterable[RemoteFile]) -> list[RemoteFile]:
    return [file for file in files if not file.checkpoint and _WEIGHTS.fullmatch(file.path.name)]


def _select_model_files(files: Iterable[RemoteFile], folders: set[Path]) -> set[RemoteFile]:
    inside = [file for file in files if file.path.parent in folders]
    return {*_select_weights(inside), *(file for file in inside if DESCRIPTIONS.fullmatch(file.path.name))}
