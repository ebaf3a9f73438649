"""Refuse to train from the start if ``HF_DECENTRAL_RESUME`` asks for a checkpoint that nothing has loaded.

Our Trainer resumes by itself. A loop cannot be resumed from outside, since it counts its own steps and
batches. The request is for the first training of a process.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.folder import has_manifest
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.checkpoint.skipped import SKIPPED_FOLDER
from hf_decentral.utils.patching import AcceleratorLayer, Method, install_wrappers, wraps_method

if TYPE_CHECKING:
    from accelerate import Accelerator

# Values of resume_from_checkpoint that ask for the latest checkpoint; scripts pass the flag's text.
RESUME_LATEST = (True, "True", "true", "auto")
_is_request_served = False


def get_open_request() -> str:
    """Return the variable's value, or an empty string once a training has taken care of it."""
    return "" if _is_request_served else os.environ.get(RESUME_VARIABLE, "")


def mark_request_served() -> None:
    """Record that a training of this process has taken care of the variable."""
    global _is_request_served
    _is_request_served = True


def is_requested_checkpoint(request: str, loaded: Any) -> bool:
    """Return whether a script that loads ``loaded`` does what the variable asks for."""
    if request in RESUME_LATEST:
        return True
    return Path(loaded).expanduser().resolve().is_relative_to(Path(request).expanduser().resolve())


class LoopResumeGuard:
    """Stops an Accelerate loop that ignores the request. It waits for no worker."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self._has_stepped = False
        self._saved_folders: set[Path] = set()

    def install(self) -> None:
        """Wrap the Accelerator's methods. The Accelerator keeps this object alive."""
        install_wrappers(self._accelerator, self._save_state)
        if get_open_request():
            install_wrappers(self._accelerator, self._load_state, self._backward)

    @wraps_method(AcceleratorLayer.RESUME, "load_state")
    def _load_state(self, original: Method, input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        result = original(input_dir, *args, **kwargs)
        loaded = input_dir
        if loaded is None and self._accelerator.project_dir:  # Accelerate has taken the highest number.
            numbered = Path(self._accelerator.project_dir).glob("checkpoints/checkpoint_*")
            loaded = max(numbered, key=lambda path: (len(path.name), path.name), default=None)
        if is_requested_checkpoint(get_open_request() or "auto", loaded or ""):
            mark_request_served()
        return result

    @wraps_method(AcceleratorLayer.RESUME, "backward")
    def _backward(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        request = "" if self._has_stepped else get_open_request()
        if request in RESUME_LATEST:
            found = [folder for folder in self._list_output_folders() if self._is_earlier_checkpoint(folder)]
            if found:
                raise _make_ignored_error(request, max(found, key=os.path.getmtime))
        elif request:
            raise _make_ignored_error(request, Path(request))
        self._has_stepped = True
        return original(*args, **kwargs)

    @wraps_method(AcceleratorLayer.RESUME, "save_state")
    def _save_state(self, original: Method, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        # A command with other arguments may have saved here, which nothing has shown before.
        request = get_open_request()
        if request and output_dir is not None and self._is_earlier_checkpoint(Path(output_dir)):
            siblings = filter(self._is_earlier_checkpoint, Path(output_dir).parent.iterdir())
            raise _make_ignored_error(request, max(siblings, key=os.path.getmtime))
        saved = original(output_dir, *args, **kwargs)
        folder = Path(saved or output_dir or "").resolve()
        self._saved_folders.add(folder)
        if self._accelerator.is_local_main_process:
            with suppress(OSError):  # a read-only home must not end the training
                file = _get_last_save_file()
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(os.fsencode(folder))
        return saved

    def _list_output_folders(self) -> Iterator[Path]:
        """Yield the ``project_dir`` and ``--output_dir`` with subfolders, and the command's last save."""
        words = [part for word in sys.argv for part in word.split("=", 1)]
        outputs = [value for flag, value in pairwise(words) if flag in ("--output_dir", "--output-dir")]
        for output in filter(None, [self._accelerator.project_dir, *outputs]):
            root = Path(output)
            yield root
            yield from (path for path in root.glob("*") if path.name != SKIPPED_FOLDER)
            yield from root.glob("checkpoints/*")
        with suppress(OSError):
            yield Path(os.fsdecode(_get_last_save_file().read_bytes()))

    def _is_earlier_checkpoint(self, folder: Path) -> bool:
        # Another rank may have begun this very save, so only a file that waits for this rank counts.
        rank = self._accelerator.process_index
        local_files = (f"random_states_{rank}.pkl", f"decentral_worker_{rank}.pt")
        is_checkpoint = has_manifest(folder) or any((folder / name).is_file() for name in local_files)
        return is_checkpoint and folder.resolve() not in self._saved_folders


def _get_last_save_file() -> Path:
    """Return the file that says where this command has last saved, since a loop may save anywhere."""
    command = hashlib.sha256(os.fsencode("\0".join([os.getcwd(), *sys.argv]))).hexdigest()
    caches = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    return caches / "hf-decentral" / "last_saves" / command[:32]


def _make_ignored_error(request: str, checkpoint: Path) -> CheckpointError:
    return CheckpointError(
        f"{RESUME_VARIABLE} is {request!r}, but the script trains without having loaded {checkpoint}",
        "a Trainer resumes by itself, but an Accelerate loop must restore its own state and position",
        f"call accelerator.load_state({str(checkpoint)!r}) after prepare(); or, to start a new run, unset "
        "the variable",
    )
