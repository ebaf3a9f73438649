"""Keep the trial of a user's script from resuming, uploading or tracking, and from spending time on saves.

Its files need no patches, since ``sandbox.py`` throws all changes away.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any

from hf_decentral.features.same_batch.single_gpu.services import HubPatches
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function, replace_method
from hf_decentral.utils.log import print_notice_once
from hf_decentral.utils.patching import AcceleratorLayer, TrainerLayer, install_wrappers, wraps_method

_VARIABLES = {"HF_DECENTRAL_RESUME": "", "WANDB_MODE": "disabled", "COMET_MODE": "DISABLED"}
_NEVER = 10**12  # steps


def make_script_harmless(output_dir: Path) -> None:
    """Patch each library once the script imports it. A Trainer gets the empty ``output_dir``."""
    os.environ.update(_VARIABLES)
    replace_function(os, "rename replace", _move_across_overlays)
    HubPatches(may_upload=lambda: False)  # which returns what the callers of uploads expect
    call_after_import("huggingface_hub.utils._http", _let_hub_only_read)
    call_after_import("accelerate.accelerator", _patch_accelerator)
    call_after_import("transformers.training_args", partial(_patch_arguments, output_dir))
    call_after_import("transformers.trainer", partial(_patch_trainer, output_dir))


def _move_across_overlays(original: Method, src: Any, dst: Any, **kwargs: Any) -> None:
    """Copy what the sandbox cannot rename: a path of another overlay, and without root an older folder."""
    try:
        original(src, dst, **kwargs)
    except OSError as error:
        if error.errno != errno.EXDEV or kwargs:
            raise
        if os.path.isdir(src) and not os.path.islink(src):
            shutil.copytree(src, dst, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(src)
        else:
            shutil.copy2(src, dst, follow_symlinks=False)
            os.remove(src)


def _let_hub_only_read() -> None:
    http = sys.modules["huggingface_hub.utils._http"]

    def make_client(make_original: Method) -> Any:
        client = make_original()
        client.send = partial(_send_if_it_reads, client.send)
        return client

    def set_factory(original: Method, client_factory: Method) -> None:
        original(partial(make_client, client_factory))

    replace_method(http, "set_client_factory", set_factory)  # a script may set its own, as for a proxy
    http.set_client_factory(http.default_client_factory)


def _send_if_it_reads(send: Method, request: Any, **kwargs: Any) -> Any:
    path = request.url.path
    is_query = "/paths-info" in path or not ("/api/" in path or ".git/" in path)  # as to a model that answers
    is_read = request.method in ("GET", "HEAD") or (request.method == "POST" and is_query)
    if is_read and "xet-write-token" not in path:  # with which another client would upload
        return send(request, **kwargs)
    print_notice_once(f"The trial does not send {request.method} {path} to the Hub.")
    httpx = sys.modules[type(request).__module__.partition(".")[0]]  # newer clients use httpx2
    return httpx.Response(200, json={}, request=request)


@wraps_method(AcceleratorLayer.TRIAL, "save_state", "save_model")
def _skip_saving(original: Method, *args: Any, **kwargs: Any) -> None:
    """Only create the folder, which the script may rename or add files to."""
    given = (*args, kwargs.get("output_dir"), kwargs.get("save_directory"))
    for path in given:
        if isinstance(path, str | os.PathLike):
            os.makedirs(path, exist_ok=True)
            return


@wraps_method(AcceleratorLayer.TRIAL, "load_state")
def _skip_loading(*args: Any, **kwargs: Any) -> None:
    """Train from the start."""


def _patch_accelerator() -> None:
    def initialize(original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        accelerator.log_with = []
        install_wrappers(accelerator, _skip_saving, _skip_loading)

    replace_method(sys.modules["accelerate.accelerator"].Accelerator, "__init__", initialize)


def _disarm(arguments: Any, output_dir: Path) -> None:
    arguments.output_dir = str(output_dir)
    arguments.resume_from_checkpoint = None
    arguments.report_to = []
    arguments.push_to_hub = False
    arguments.save_strategy = type(arguments.save_strategy)("no")
    arguments.load_best_model_at_end = False
    arguments.eval_on_start = False
    if arguments.eval_strategy != "no":  # which EarlyStoppingCallback would refuse
        arguments.eval_strategy = type(arguments.eval_strategy)("steps")
        arguments.eval_steps = _NEVER


def _patch_arguments(output_dir: Path) -> None:
    def initialize(original: Method, arguments: Any) -> None:
        original(arguments)
        _disarm(arguments, output_dir)

    replace_method(sys.modules["transformers.training_args"].TrainingArguments, "__post_init__", initialize)


@wraps_method(TrainerLayer.TRIAL, "train")
def _train_once(original: Method, resume_from_checkpoint: object = None, *args: Any, **kwargs: Any) -> None:
    """Train from the start, and leave out the rest of the script, which evaluates and saves."""
    original(None, *args, **kwargs)
    sys.exit()


def _patch_trainer(output_dir: Path) -> None:
    def initialize(
        original: Method, trainer: Any, model: Any = None, args: Any = None, *more: Any, **kwargs: Any
    ) -> None:
        if args is not None:  # the script may have changed them
            _disarm(args, output_dir)
        original(trainer, model, args, *more, **kwargs)
        install_wrappers(trainer, _train_once)

    replace_method(sys.modules["transformers.trainer"].Trainer, "__init__", initialize)
