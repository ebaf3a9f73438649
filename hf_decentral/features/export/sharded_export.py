"""Give an export's weights and optimizer state the parameter names that FSDP and ZeRO need."""

from __future__ import annotations

import json
import re
from functools import partial
from pathlib import Path

import torch

from hf_decentral.features.export.lagging_model import read_weights_file
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import get_weights_filename

ADAPTER_FILE = "adapter_model.safetensors"
PEFT_PREFIX = "base_model.model."
# PEFT saves a tensor without its adapter's name.
_ADAPTER_NAME = re.compile(r"(?<=\.lora_magnitude_vector)\.default\.weight$|(\.modules_to_save)?\.default\b")
get_peft_name = partial(_ADAPTER_NAME.sub, "")
ROUNDED = (
    "Its weights are rounded as in the model file, since the master weights are in the decentral_worker_N.pt "
    "files of all nodes."
)


def list_model_files(folder: Path, number: int, is_trainer: bool) -> list[Path]:
    """Return the files of a Trainer's model or adapter, or of one of a loop's models."""
    if is_trainer:
        return sorted([*folder.glob("model*.safetensors"), *folder.glob(ADAPTER_FILE)])
    return [path for is_safe in (True, False) for path in folder.glob(get_weights_filename(number, is_safe))]


def read_named_weights(folder: Path, number: int, keys: dict[str, str], is_trainer: bool) -> State:
    """Return saved weights under a model's keys, which map to the first key of the same tensor."""
    files = list_model_files(folder, number, is_trainer)
    saved = {name: x for path in files for name, x in read_weights_file(path).items()}
    found = {
        first: saved[name]
        for key, first in keys.items()
        for name in (get_peft_name(key), key)
        if name in saved
    }
    config = folder / "config.json"
    if (
        files
        and set(keys.values()) - found.keys()
        and config.is_file()
        and not (folder / ADAPTER_FILE).exists()
    ):
        import transformers  # it saves many models in an older layout

        for name in json.loads(config.read_bytes()).get("architectures") or ():
            if kind := getattr(transformers, name.removeprefix("FSDP"), None):
                dtype = max(saved.values(), key=torch.numel).dtype
                found = kind.from_pretrained(folder, dtype=dtype).state_dict() | found
    return {key: found[first] for key, first in keys.items() if first in found}


def find_missing_weight(model: State, weights: State) -> str | None:
    """Return the name of a trained parameter that ``weights`` lacks. ``model`` is an entry of the layout."""
    return min(list_trained(model) - weights.keys(), default=None)


def list_trained(model: State) -> set[str]:
    """Return the names of the parameters that are trained, for a model's entry in the layout."""
    return {name for names in model.get("groups", ()) for name in names} - set(model["frozen"])


def name_parameters(state: State, model: State, weights: State) -> State:
    """Return an optimizer's state by parameter name, with all entries that FSDP's loader demands of Adam."""
    entries = {}
    groups = []
    for group, names in zip(state["param_groups"], model["groups"], strict=True):
        defaults = torch.optim.AdamW([torch.zeros(1)]).defaults if "amsgrad" in group else {}
        groups.append(defaults | group | {"params": names})
        for index, name in zip(group["params"], names, strict=True):
            if entry := state["state"].get(index):
                entries[name] = entry
            elif defaults and name not in model["frozen"]:  # it has had no gradient yet
                moments = {key: torch.zeros_like(weights[name]) for key in ("exp_avg", "exp_avg_sq")}
                entries[name] = {"step": torch.tensor(0.0), **moments}
    return state | {"state": entries, "param_groups": groups}
