"""Describe what hosts must agree on beside the weights, such as the number of heads or LoRA's alpha."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from hf_decentral.sync.replicas.configs import INCIDENTAL, find_configs

# PEFT repeats the entries of modules_to_save on loading; the layout of the weights shows them.
_INCIDENTAL = {*INCIDENTAL, "modules_to_save"}
_LONGEST = 80  # characters of a value; hosts publish all of them twice a second

_COMPARED_ROWS = 64


def describe_model_configs(model: nn.Module) -> dict[str, str]:
    """Return the fields of a model's transformers and PEFT configs as ``{label: text}``, to compare between
    hosts.
    """
    fields: dict[str, list[Any]] = {}
    for config in find_configs(model):
        for name, value in _iter_comparable_config_fields(config.to_dict()):
            fields.setdefault(name, []).append(value)
    return {
        f"the model's {name}": _format_as_json_or_hash(each if each[1:] else each[0])
        for name, each in fields.items()
    }


def compute_json_hash(value: Any) -> str:
    """Return a short hash of a JSON-serializable value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]


def _iter_comparable_config_fields(config: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in config.items():
        if name not in _INCIDENTAL:
            yield (
                str(name),
                dict(_iter_comparable_config_fields(value)) if isinstance(value, Mapping) else value,
            )


def _format_as_json_or_hash(value: Any) -> str:
    text = json.dumps(value, sort_keys=True, default=_to_comparable_json)
    return text if len(text) <= _LONGEST else f"hash {compute_json_hash(text)}"


def _to_comparable_json(value: Any) -> Any:
    """Convert a value that JSON cannot encode to a form that is equal in all processes: a set to a sorted
    list, any other object to its class name.
    """
    return sorted(map(str, value)) if isinstance(value, set | frozenset) else type(value).__name__


def hash_sampled_rows(dataset: Any) -> dict[str, str]:
    """Return ``{label: hash}`` of the token ids in sampled dataset rows, to check that hosts have the same
    data; empty without an ``input_ids`` column.

    Each host trains on its own share of the rows, so hosts that shuffle or split the dataset differently
    would train on some rows twice.

    Only stored token ids are compared: other columns may hold local paths, and transforms and other kinds of
    dataset may be random.
    """
    if not hasattr(dataset, "with_format") or "input_ids" not in dataset.column_names:
        return {}
    rows = range(0, len(dataset), max(1, len(dataset) // _COMPARED_ROWS))
    tokens = dataset.with_format(None, columns=["input_ids"])[list(rows)]["input_ids"]
    return {"the training samples or their order": f"hash {compute_json_hash(tokens)}"}
