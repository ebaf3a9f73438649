"""Decide which local paths take a remote machine's files. Its names are not trusted."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hf_decentral.job.checkpoint.folder import WEIGHTS
from hf_decentral.launch.credentials import is_credential
from hf_decentral.launch.remote.agent.files import is_outside
from hf_decentral.launch.remote.agent.results import ENVIRONMENT_FILES
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.sync.upload.folder import classify_folder
from hf_decentral.launch.sync.upload.inputs import list_checkpoints

EVENTS_NAME = re.compile(r"events\.out\.tfevents\.\d+\..*")
"""TensorBoard's files, which only grow."""
_MODULE_SUFFIXES = (".py", ".pyc", ".so")
_SCRIPT_SUFFIXES = (*_MODULE_SUFFIXES, ".sh", ".bash", ".sbatch", ".ipynb")
# Outside an output folder only these are written, since no list of all kinds of code could be complete.
_DATA_SUFFIXES = (
    ".json", ".jsonl", ".csv", ".tsv", ".txt", ".log", ".md", ".parquet", ".arrow", ".xlsx", ".npy", ".npz",
    ".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf", ".onnx", ".h5", ".pkl", ".joblib", ".model",
    ".png", ".jpg", ".jpeg", ".svg", ".pdf", ".gif", ".wav", ".mp4", ".zip", ".gz",
)  # fmt: skip
_BUILD_FILES = re.compile(
    r"(?i).*(requirements|constraints).*\.txt|(entry_points|cmakelists)\.txt|package.*\.json"
)


class OutputFolders:
    """A run's output folders, and the rest of the project.

    Args:
        named: the folders that the user or a local worker has named.
        protected: paths that are never written, since a local command reads them.

    Attributes:
        remote: all output folders, as the remote machines have them.
        local: those that are written locally too.
    """

    def __init__(self, named: Iterable[str], protected: Iterable[str] = ()) -> None:
        self.remote = list(dict.fromkeys(Path(os.path.normpath(name)) for name in named if name))
        self.local = [path for path in self.remote if not is_outside(path) or path.exists()]
        self._further: list[Path] = []
        self._protected = {os.path.realpath(path).casefold() for path in protected}  # a Mac ignores case

    def add_output(self, name: str | Path) -> None:
        """Add an output folder that a remote machine has named."""
        path = Path(os.path.normpath(name))
        if not any(path.is_relative_to(folder) for folder in self.remote if folder.name):
            self.remote.append(path)
            if _is_ordinary_folder(path) and _holds_only_output(path):
                self.local.append(path)

    def allow_folder(self, path: Path) -> None:
        """Let a further folder take files of any kind, if it is new or holds only output or a saved model."""
        is_known = any(path.is_relative_to(folder) for folder in (*self.local, *self._further) if folder.name)
        if not is_known and _is_ordinary_folder(path) and (_holds_model(path) or _holds_only_output(path)):
            self._further.append(path)

    def contains(self, path: Path) -> bool:
        """Return whether a remote path lies in an output folder, wherever it is kept locally."""
        return any(map(path.is_relative_to, self.remote))

    def contains_locally(self, path: Path) -> bool:
        """Return whether a path lies in an output folder that is written locally."""
        return any(map(path.is_relative_to, self.local))

    def may_write(self, path: Path) -> bool:
        """Return whether a remote file or checkpoint may get the same path locally."""
        if any(parent.is_file() for parent in path.parents) or self._is_code_or_private(path):
            return False
        folders = [folder for folder in (*self.local, *self._further) if _stays_inside(path, folder)]
        # The output folder may be the project itself.
        if any(folder.name for folder in folders) or (folders and not os.path.lexists(path)):
            return True
        return is_data_file(path) and _stays_inside(path, Path()) and not _is_in_environment(path)

    def _is_code_or_private(self, path: Path) -> bool:
        suffix = path.suffix.lower()
        # A new module could take the place of one that a local script imports.
        could_be_imported = len(path.parts) == 1 or path.name.lower().startswith(("__init__.", "conftest."))
        if (suffix in _MODULE_SUFFIXES and could_be_imported) or os.path.realpath(
            path
        ).casefold() in self._protected:
            return True
        with suppress(OSError):
            if path.is_file():
                with path.open("rb") as file:
                    return suffix in _SCRIPT_SUFFIXES or file.read(3) == b"#!/" or is_credential(path)
        return False


def is_data_file(path: Path) -> bool:
    """Return whether a file's name is that of data, weights, a log or a picture."""
    is_data = path.suffix.lower() in _DATA_SUFFIXES or EVENTS_NAME.fullmatch(path.name)
    return bool(is_data) and not _BUILD_FILES.fullmatch(path.name)


def _stays_inside(path: Path, folder: Path) -> bool:
    """Return whether a path lies visibly in a folder, and no local link leads it elsewhere."""
    real = Path(os.path.realpath(path))
    base = Path(os.path.realpath(folder))
    if not (path.is_relative_to(folder) and real.is_relative_to(base)):
        return False
    parts = (*path.relative_to(folder).parts, *real.relative_to(base).parts)
    return not any(part.startswith(".") for part in parts)


def _is_in_environment(path: Path) -> bool:
    real = Path(os.path.relpath(os.path.realpath(path)))
    folders = [folder for folder in (real, *real.parents) if folder.name]
    is_metadata = any(
        folder.name.endswith(("site-packages", ".dist-info", ".egg-info")) for folder in folders
    )
    return is_metadata or any(
        os.path.exists(folder / name) for folder in folders for name in ENVIRONMENT_FILES
    )


def _is_ordinary_folder(folder: Path) -> bool:
    """Return whether a path could be a folder of the project: not hidden, linked or in an environment."""
    is_inside = bool(folder.name) and _stays_inside(folder, Path())
    is_real = Path(os.path.realpath(folder)) == Path.cwd() / folder
    return is_inside and is_real and not folder.is_file() and not _is_in_environment(folder)


def _holds_only_output(folder: Path) -> bool:
    """Return whether a folder is new, empty or an earlier run's."""
    if not any(folder.glob("*")) or classify_folder(folder) or list_checkpoints(str(folder)):
        return True
    return any(str(folder) in launch.list_outputs() for launch in LaunchFolder.list_earlier())


def _holds_model(folder: Path) -> bool:
    return any(WEIGHTS.fullmatch(path.name) for path in folder.glob("*")) and not any(folder.glob("*.py"))
