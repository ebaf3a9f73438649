"""Keep the trial of a user's script from saving, resuming, uploading or tracking anything.

The libraries' ways to do so are turned off. Whatever else the script writes, it changes no older file,
and what it creates while it trains is removed afterwards.
"""

from __future__ import annotations

import builtins
import io
import json
import os
import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function, replace_method
from hf_decentral.script_patches.outputs import FILE_SAVERS, FOLDER_SAVERS
from hf_decentral.script_patches.single_gpu.services import HubPatches
from hf_decentral.utils.method_wrappers import AcceleratorLayer, TrainerLayer, install_wrappers, wraps_method

_VARIABLES = {"HF_DECENTRAL_RESUME": "", "WANDB_MODE": "disabled", "COMET_MODE": "DISABLED"}
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TRITON_CACHE_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
)
_CACHES = "~/.cache", "~/.triton", "/proc", "/sys", "/dev"
_NEVER = 10**12  # steps


def make_script_harmless(scratch: Path, began: float) -> FileGuard:
    """Patch each library once the script imports it.

    Args:
        scratch: a folder for the trial's own files, and for a Trainer's ``output_dir``.
        began: files from before this time are protected.
    """
    os.environ.update(_VARIABLES)
    guard = FileGuard(scratch, began)
    guard.install()
    HubPatches(may_upload=lambda: False)
    call_after_import("accelerate.accelerator", _patch_accelerator)
    call_after_import("transformers.training_args", partial(_patch_arguments, scratch / "output"))
    call_after_import("transformers.trainer", partial(_patch_trainer, scratch / "output"))
    for module, kind in FOLDER_SAVERS.items():
        call_after_import(module, partial(_skip_save_pretrained, module, kind))
    return guard


def _skip_save_pretrained(module: str, kind: str) -> None:
    owner = getattr(sys.modules[module], kind, object)
    if hasattr(owner, "save_pretrained"):
        replace_method(owner, "save_pretrained", lambda *_, **__: None)


@wraps_method(AcceleratorLayer.CALIBRATION, "save_state", "load_state", "save_model")
def skip_states(*args: Any, **kwargs: Any) -> None:
    """Neither save nor load a loop's checkpoints."""


def _patch_accelerator() -> None:
    def initialize(original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        accelerator.log_with = []
        install_wrappers(accelerator, skip_states)

    replace_method(sys.modules["accelerate.accelerator"].Accelerator, "__init__", initialize)


def _disarm(arguments: Any, scratch: Path) -> None:
    arguments.output_dir = str(scratch)
    arguments.resume_from_checkpoint = None
    arguments.report_to = []
    arguments.push_to_hub = False
    arguments.save_strategy = type(arguments.save_strategy)("no")
    arguments.load_best_model_at_end = False
    arguments.eval_on_start = False
    if arguments.eval_strategy != "no":  # which EarlyStoppingCallback would refuse
        arguments.eval_strategy = type(arguments.eval_strategy)("steps")
        arguments.eval_steps = _NEVER


def _patch_arguments(scratch: Path) -> None:
    def initialize(original: Method, arguments: Any) -> None:
        original(arguments)
        _disarm(arguments, scratch)

    replace_method(sys.modules["transformers.training_args"].TrainingArguments, "__post_init__", initialize)


@wraps_method(TrainerLayer.TRIAL, "train")
def _train_once(original: Method, resume_from_checkpoint: object = None, *args: Any, **kwargs: Any) -> None:
    """Train from the start, and leave out the rest of the script, which evaluates and saves."""
    original(None, *args, **kwargs)
    sys.exit()


def _patch_trainer(scratch: Path) -> None:
    def initialize(
        original: Method, trainer: Any, model: Any = None, args: Any = None, *more: Any, **kwargs: Any
    ) -> None:
        if args is not None:  # the script may have changed them
            _disarm(args, scratch)
        original(trainer, model, args, *more, **kwargs)
        install_wrappers(trainer, _train_once)

    replace_method(sys.modules["transformers.trainer"].Trainer, "__init__", initialize)


class FileGuard:
    """Discards writes to older files, and skips their removal, as in a rotation of checkpoints.

    Attributes:
        is_training: from then on, no tensors are saved, and new files are listed for
            :func:`remove_new_files`. Before, a script may be caching its data.
    """

    def __init__(self, scratch: Path, began: float) -> None:
        self._began = began
        folders = [*_CACHES, scratch, *(os.environ.get(name) for name in _CACHE_VARIABLES)]
        self._free_folders = [Path(folder).expanduser().resolve() for folder in folders if folder]
        self._new_files = (scratch / f"{os.getpid()}.new").open("w", encoding="utf-8", buffering=1)
        self.is_training = False

    def install(self) -> None:
        """Patch Python's functions, and those that write tensors without them."""
        replace_function(builtins, "open", self._open)
        replace_function(io, "open", self._open)
        replace_function(os, "remove unlink rename replace utime chmod mkdir", self._change)
        replace_function(shutil, "rmtree", self._change)
        for module, (function, keyword) in FILE_SAVERS.items():
            call_after_import(module, partial(self._patch_saver, module, function, keyword))

    def _patch_saver(self, module: str, function: str, keyword: str) -> None:
        def save(original: Method, *args: Any, **kwargs: Any) -> None:
            path = self._resolve(args[1] if len(args) > 1 else kwargs.get(keyword))
            if path is None or not (self.is_training or self._is_older(path)):
                original(*args, **kwargs)

        replace_function(sys.modules[module], function, save)

    def _resolve(self, path: object) -> Path | None:
        """Return the path, unless it is a cache's, or no path at all."""
        if not isinstance(path, str | bytes | os.PathLike):
            return None
        resolved = Path(os.fsdecode(path)).resolve()
        is_cache = resolved.suffix == ".incomplete" or "/torchinductor_" in str(resolved)
        return None if is_cache or any(map(resolved.is_relative_to, self._free_folders)) else resolved

    def _is_older(self, path: Path) -> bool:
        files = path.rglob("*") if path.is_dir() else [path]
        return any(file.is_file() and file.stat().st_mtime < self._began for file in files)

    def _list_if_new(self, path: Path) -> None:
        if self.is_training and not path.exists():
            self._new_files.write(json.dumps(str(path)) + "\n")

    def _open(self, original: Method, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        path = self._resolve(file) if set(mode) & set("wxa+") else None
        if path and path.is_file() and self._is_older(path) and "x" not in mode:
            if "w" in mode:
                return original(os.devnull, mode, *args, **kwargs)
            with TemporaryDirectory() as folder:  # the script may read what is there
                return original(shutil.copy(path, folder), mode, *args, **kwargs)
        if path:
            self._list_if_new(path)
        return original(file, mode, *args, **kwargs)

    def _change(self, original: Method, *args: Any, **kwargs: Any) -> None:
        is_inside_rmtree = kwargs.get("dir_fd") is not None
        paths = [] if is_inside_rmtree else list(filter(None, map(self._resolve, [*args, *kwargs.values()])))
        if original.__name__ == "mkdir" or not any(map(self._is_older, paths)):
            for path in paths:
                self._list_if_new(path)
            original(*args, **kwargs)


def remove_new_files(scratch: Path) -> list[str]:
    """Remove what the ended workers have created while they trained, such as the rest of a checkpoint.

    Return the folders that remain, as those do that another node has written to on a shared disk.
    """
    paths = [json.loads(line) for file in scratch.glob("*.new") for line in file.read_bytes().splitlines()]
    for path in paths:
        with suppress(OSError):  # which a folder raises too
            os.remove(path)
    return remove_empty_folders(paths)


def remove_empty_folders(paths: list[str]) -> list[str]:
    """Remove those of the paths that are empty folders, the inner ones first. Return the other folders."""
    for path in sorted(paths, reverse=True):
        with suppress(OSError):
            os.rmdir(path)
    return list(filter(os.path.isdir, paths))
