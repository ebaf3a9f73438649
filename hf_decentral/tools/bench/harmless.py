"""Keep the trial of a user's script from saving, resuming, uploading or tracking anything.

The libraries' ways to do so are turned off. Whatever else the script writes, it changes no older file.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
import sys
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
_CACHE_VARIABLES = "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE"
_NEVER = 10**12  # steps


def make_script_harmless(scratch: Path, began: float) -> None:
    """Patch each library once the script imports it.

    Args:
        scratch: the folder that replaces a Trainer's ``output_dir``.
        began: files from before this time are protected.
    """
    os.environ.update(_VARIABLES)
    _protect_older_files(began)
    HubPatches(may_upload=lambda: False)
    call_after_import("accelerate.accelerator", _patch_accelerator)
    call_after_import("transformers.training_args", partial(_patch_arguments, scratch))
    call_after_import("transformers.trainer", partial(_patch_trainer, scratch))
    for module, kind in FOLDER_SAVERS.items():
        call_after_import(module, partial(_skip_save_pretrained, module, kind))


def skip_tensor_files() -> None:
    """Write no tensors to files from now on. Before training, a script may still cache its data so."""
    for module, (function, keyword) in FILE_SAVERS.items():
        call_after_import(module, partial(_skip_files_of, module, function, keyword))


def _skip(*args: Any, **kwargs: Any) -> None:
    """Stand in for a method that would harm."""


def _skip_save_pretrained(module: str, kind: str) -> None:
    owner = getattr(sys.modules[module], kind, object)
    if hasattr(owner, "save_pretrained"):
        replace_method(owner, "save_pretrained", _skip)


def _skip_files_of(module: str, function: str, keyword: str) -> None:
    def save(original: Method, *args: Any, **kwargs: Any) -> None:
        target = args[1] if len(args) > 1 else kwargs.get(keyword)
        if not isinstance(target, str | os.PathLike):  # such as a buffer for pickling
            original(*args, **kwargs)

    replace_function(sys.modules[module], function, save)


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


def _protect_older_files(began: float) -> None:
    """Discard writes to older files, and skip their removal, as in a rotation of checkpoints."""
    caches = [os.environ.get(name) for name in _CACHE_VARIABLES]
    folders = [
        Path(folder).expanduser().resolve() for folder in ("~/.cache", "/proc", "/sys", *caches) if folder
    ]

    def is_protected(path: object) -> bool:
        if not isinstance(path, str | bytes | os.PathLike):
            return False
        resolved = Path(os.fsdecode(path)).resolve()
        is_download = resolved.suffix == ".incomplete"
        if is_download or any(resolved.is_relative_to(folder) for folder in folders):
            return False
        files = resolved.rglob("*") if resolved.is_dir() else [resolved]
        return any(file.is_file() and file.stat().st_mtime < began for file in files)

    def open_file(original: Method, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if set(mode) & set("wa+") and is_protected(file):
            if "w" in mode:
                return original(os.devnull, mode, *args, **kwargs)
            with TemporaryDirectory() as folder:  # the script may read what is there
                return original(shutil.copy(file, folder), mode, *args, **kwargs)
        return original(file, mode, *args, **kwargs)

    def change(original: Method, *paths: Any, **kwargs: Any) -> None:
        is_inside_rmtree = kwargs.get("dir_fd") is not None
        if is_inside_rmtree or not any(map(is_protected, [*paths, *kwargs.values()])):
            original(*paths, **kwargs)

    replace_function(builtins, "open", open_file)
    replace_function(io, "open", open_file)
    replace_function(os, "remove unlink rename replace", change)
    replace_function(shutil, "rmtree", change)
