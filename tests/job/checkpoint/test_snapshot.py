"""What of a model is copied, and what a snapshot leaves out."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from hf_decentral.job.checkpoint.snapshot import (
    clone_state_dict,
    list_frozen_parameter_keys,
    load_weights_strict,
)
from hf_decentral.sync.gossip.averaging.rules import (
    assign_averaging_rules_to_tensors,
    parse_per_parameter_rules,
)


class Quantized(nn.Linear):
    """A layer that keeps numbers of its own beside its weight, as quantized ones do."""

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.scale"] = torch.ones(1)


def test_a_copy_keeps_what_is_tied_and_knows_what_is_frozen() -> None:
    model = nn.Sequential(nn.Linear(2, 3), Quantized(3, 2), nn.BatchNorm1d(2))
    model[1].requires_grad_(False)
    model[2].weight = model[2].bias
    assert list_frozen_parameter_keys(model) == {"1.weight", "1.bias", "1.weight.scale"}
    state = model.state_dict()
    copied = clone_state_dict(state)
    assert copied.keys() == state.keys()
    assert copied["2.weight"].data_ptr() == copied["2.bias"].data_ptr()
    for name, value in copied.items():
        assert torch.equal(value, state[name])
        assert value.data_ptr() != state[name].data_ptr()


def test_what_a_worker_froze_of_its_own_is_in_its_snapshot() -> None:
    """Nobody else has it, unlike other frozen weights."""
    model = nn.Linear(2, 3).requires_grad_(False)
    assign_averaging_rules_to_tensors(model, (), parse_per_parameter_rules("plain; bias: own")[1])
    assert list_frozen_parameter_keys(model) == {"weight"}


def test_scales_that_a_layer_cannot_load_must_equal_its_own() -> None:
    model, saved = Quantized(3, 2), Quantized(3, 2).state_dict()
    load_weights_strict(model, saved)
    assert torch.equal(model.weight, saved["weight"])
    for name in ("weight.scale", "weight.other"):
        with pytest.raises(KeyError, match=name):
            load_weights_strict(model, saved | {name: torch.zeros(1)})
