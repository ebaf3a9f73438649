"""Remove this package's keys and classes from an export, so that every file loads without it."""

from __future__ import annotations

import dataclasses
import json
import pickle
import pickletools
import pkgutil
from enum import Enum
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

import torch
from torch import serialization

from hf_decentral.job.checkpoint.folder import TRAINER_STATE
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.sync.allreduce.look_ahead import OFFSET_KEYS

_OUR_CALLBACKS = "KeptFlags", "StreamPosition"
_ARGUMENTS = "training_args.bin"
# A script's subclass of our arguments does not name the package, but has our fields.
_SIGNS_OF_OUR_ARGUMENTS = b"hf_decentral.trainer", b"save_workers"
# What stock's arguments hold besides their fields, and the classes in there that are no dataclass or enum.
_STOCK_ATTRIBUTES = {
    *("_n_gpu", "_setup_devices", "__cached__setup_devices", "distributed_state", "mixed_precision"),
    *("deepspeed_plugin", "hf_deepspeed_config", "fsdp_plugin_args"),
}
_STOCK_CLASSES = "PartialState", "HfDeepSpeedConfig", "HfTrainerDeepSpeedConfig"


class _SavedArguments:
    """Takes the attributes of pickled training arguments, whose class may be a script's."""


def drop_offsets(optimizer: State) -> State:
    """Return an optimizer's state without the look-ahead's offsets, which a stock job would keep for good."""
    entries = {
        index: {key: value for key, value in entry.items() if key not in OFFSET_KEYS}
        for index, entry in optimizer.get("state", {}).items()
        if isinstance(entry, dict) and not entry.keys().isdisjoint(OFFSET_KEYS)
    }
    return optimizer | {"state": optimizer["state"] | entries} if entries else optimizer


def drop_callback_records(staged: Path) -> None:
    """Remove what this package has recorded among the callbacks in ``trainer_state.json``."""
    if not (path := staged / TRAINER_STATE).is_file():
        return
    state = json.loads(path.read_bytes())
    callbacks = state.get("stateful_callbacks") or {}
    for name in _OUR_CALLBACKS:
        callbacks.pop(name, None)
    if isinstance(control := callbacks.get("TrainerControl"), dict):
        control["attributes"] = {}  # the ScriptPosition was there
    path.write_text(json.dumps(state, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def rewrite_training_arguments(staged: Path) -> list[str]:
    """Give ``training_args.bin`` stock's class and fields, or else delete it; return what to tell."""
    path = staged / _ARGUMENTS
    if not path.is_file() or not any(sign in path.read_bytes() for sign in _SIGNS_OF_OUR_ARGUMENTS):
        return []
    try:
        torch.save(_build_stock_arguments(_read_arguments(path)), path)
    except (pickle.PickleError, BadZipFile, ImportError, AttributeError, KeyError, ValueError, TypeError):
        path.unlink()
        return [f"It has no {_ARGUMENTS}, which could not be converted. A resume does not need that file."]
    return []


def _read_arguments(path: Path) -> dict[str, Any]:
    """Return the attributes of pickled arguments. Of the classes that the file names, only stock's load."""
    with ZipFile(path) as archive:
        operations = pickletools.genops(archive.read(f"{path.stem}/data.pkl"))
    outermost, *inner = (str(name).replace(" ", ".") for op, name, _ in operations if op.name == "GLOBAL")
    allowed: list[Any] = [(_SavedArguments, outermost)]
    for name in inner:
        if name.startswith(("transformers.", "accelerate.")):
            kind = pkgutil.resolve_name(name)
            if dataclasses.is_dataclass(kind) or issubclass(kind, Enum) or kind.__name__ in _STOCK_CLASSES:
                allowed.append((kind, name))
    with serialization.safe_globals(allowed):
        return dict(vars(torch.load(path, "cpu", weights_only=True)))


def _build_stock_arguments(saved: dict[str, Any]) -> object:
    from transformers.training_args import OptimizerNames, TrainingArguments
    from transformers.training_args_seq2seq import Seq2SeqTrainingArguments

    kind: Any = Seq2SeqTrainingArguments if "predict_with_generate" in saved else TrainingArguments
    names = _STOCK_ATTRIBUTES | {field.name for field in dataclasses.fields(kind)}
    if saved["optim"] not in list(OptimizerNames):
        saved = saved | {"optim": OptimizerNames(TrainingArguments.default_optim), "optim_args": None}
    arguments: object = object.__new__(kind)  # the constructor would set up this machine's devices
    vars(arguments).update({name: value for name, value in saved.items() if name in names})
    return arguments
