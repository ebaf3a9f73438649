"""Set a worker's local weights aside while a script evaluates or saves the shared model in their place."""

from __future__ import annotations

import torch
from torch import Tensor

from hf_decentral.sync.gossip.shared_model import SharedModel
from hf_decentral.sync.replicas.parameters import to_local


class LocalWeights:
    """One worker's weights between two steps. No method communicates.

    Args:
        skipped: the places of the parameters that never get the shared model's values.

    Attributes:
        is_set_aside: whether the parameters hold the shared model.
        has_loaded: whether the script has called ``load_state_dict`` meanwhile.
        was_written: whether :meth:`restore` has found weights that the script has written.
        is_replaced: whether those were a whole model.
    """

    def __init__(self, model: SharedModel, skipped: set[int]) -> None:
        self.is_set_aside = self.has_loaded = self.was_written = self.is_replaced = False
        self._model = model
        self._places = set(range(len(model.params))) - skipped
        self._kept: dict[int, Tensor] = {}

    @torch.no_grad()
    def set_aside(self) -> None:
        """Move the local weights to the host's memory, and give the parameters the shared model's values."""
        shown = {k: to_local(self._model.params[k]) for k in self._places}
        self._kept = {k: weights.to("cpu", copy=True) for k, weights in shown.items()}
        for k, weights in shown.items():
            weights.copy_(self._model.shown_values[k])
        self.is_set_aside = True

    @torch.no_grad()
    def restore(self) -> None:
        """Put the local weights back, except where the script has written others."""
        params = self._model.params
        resized = {k for k, kept in self._kept.items() if kept.shape != to_local(params[k]).shape}
        if written := resized | self._model.find_unequal(self._places - resized):
            self.was_written = True
            self.is_replaced = self.has_loaded or len(written) == len(params)
            # A loaded model stays whole, also where it happens to equal the shared one.
            self._places = set() if self.is_replaced else self._places - written
        for k in self._places:
            # Through `.data`, since a forward pass may have begun, and autograd would refuse its backward.
            to_local(params[k]).data.copy_(self._kept[k])
        self._kept = {}
        self.is_set_aside = False
