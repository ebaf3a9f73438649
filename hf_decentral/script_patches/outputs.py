"""Tell the launcher where a script saves, so that it also finds results outside the working folder."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function, replace_method
from hf_decentral.utils.launched import OUTPUTS_VARIABLE, declare_output_file, declare_output_folder

# By module: the class that has save_pretrained(); or a function, and the name of its second argument.
FOLDER_SAVERS = {
    "transformers.modeling_utils": "PreTrainedModel",
    "transformers.tokenization_utils_base": "PreTrainedTokenizerBase",
    "transformers.processing_utils": "ProcessorMixin",
    "peft.peft_model": "PeftModel",
    "diffusers.models.modeling_utils": "ModelMixin",
    "diffusers.pipelines.pipeline_utils": "DiffusionPipeline",
}
FILE_SAVERS = {"torch": ("save", "f"), "safetensors.torch": ("save_file", "filename")}


def declare_saved_paths() -> None:
    """Patch the libraries' functions that save, as soon as the script imports them."""
    if OUTPUTS_VARIABLE not in os.environ:
        return
    for module, kind in FOLDER_SAVERS.items():
        call_after_import(module, partial(_patch_class, module, kind))
    for module, (function, keyword) in FILE_SAVERS.items():
        call_after_import(module, partial(_patch_function, module, function, keyword))


def _patch_class(module: str, kind: str) -> None:
    save = partial(_declare_and_save, declare_output_folder, "save_directory")
    if hasattr(owner := getattr(sys.modules[module], kind, object), "save_pretrained"):
        replace_method(owner, "save_pretrained", save)


def _patch_function(module: str, function: str, keyword: str) -> None:
    replace_function(sys.modules[module], function, partial(_declare_and_save, declare_output_file, keyword))


def _declare_and_save(
    declare: Callable[[str], None], keyword: str, original: Method, /, *args: Any, **kwargs: Any
) -> Any:
    target = args[1] if len(args) > 1 else kwargs.get(keyword)
    path = target if isinstance(target, str | os.PathLike) else getattr(target, "name", None)  # of a file
    if isinstance(path, str | os.PathLike):
        declare(os.fsdecode(path))
    return original(*args, **kwargs)
