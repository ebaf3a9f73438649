"""Back up a worker's local weights while the shared model is swapped in for an evaluation or a save."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import to_local

SavedWeights = dict[int, tuple[int, Tensor]]
"""By a parameter's index in its optimizer: the checksum of its swapped-in values, and its local weights."""


class LocalWeights:
    """Keeps a worker's local weights while its parameters hold the shared model. No method communicates.

    Args:
        skipped: the indices of the parameters that never get the shared model's values.

    Attributes:
        is_backed_up: whether the parameters hold the shared model.
        has_loaded: whether the script has called ``load_state_dict`` meanwhile.
        was_written: whether :meth:`keep_script_writes` has found weights that the script has written.
        is_replaced: whether those were a full model.
    """

    def __init__(self, model: SharedModel, skipped: set[int]) -> None:
        self.is_backed_up = self.has_loaded = self.was_written = self.is_replaced = False
        self._model = model
        self._indices = set(range(len(model.params))) - skipped
        self._kept: dict[int, Tensor] = {}

    @torch.no_grad()
    def swap_out(self) -> None:
        """Move the local weights to the host's memory, and give the parameters the shared model's values."""
        for k in self._indices - self._kept.keys():
            weights = to_local(self._model.params[k])
            self._kept[k] = weights.to("cpu", copy=True)
            weights.copy_(self._model.eval_values[k])
        self.is_backed_up = True

    def find_written(self) -> set[int]:
        """Return the indices of the parameters that the script has changed since :meth:`swap_out`."""
        now = {k: to_local(self._model.params[k]) for k in self._kept}
        alike = {
            k for k, x in now.items() if (x.shape, x.dtype) == (self._kept[k].shape, self._kept[k].dtype)
        }
        written = (now.keys() - alike) | self._model.find_unequal(alike)
        # A loaded model is kept in full, also where it happens to equal the shared one.
        return set(now) if written and self.has_loaded else written

    @torch.no_grad()
    def restore(self) -> None:
        """Put the local weights back, except where the script has written others.

        There the local weights stay backed up, since the script may undo its change, as after an EMA's save.
        """
        for k in self._kept.keys() - self.find_written():
            # Through `.data`, since a forward pass may have begun, and autograd would refuse its backward.
            to_local(self._model.params[k]).data.copy_(self._kept.pop(k))
        self.is_backed_up = False

    def keep_script_writes(self) -> None:
        """Keep the weights that the script has written, and drop the local weights that they replace."""
        self.was_written = bool(self._kept)
        self.is_replaced = self.was_written and (
            self.has_loaded or len(self._kept) == sum(bool(z.numel()) for z in self._model.values)
        )
        self._kept = {}

    def state_dict(self, params: Sequence[Tensor]) -> SavedWeights:
        """Return the local weights, for a checkpoint whose model is the shared one."""
        kept = {id(self._model.params[k]): self._kept[k] for k in self._kept.keys() - self.find_written()}
        return {k: (compute_tensor_checksum(p), kept[id(p)]) for k, p in enumerate(params) if id(p) in kept}


@torch.no_grad()
def load_local_weights(saved: SavedWeights, params: Sequence[Tensor]) -> None:
    """Copy saved local weights into the parameters that hold the shared model of the same checkpoint."""
    for k, (checksum, weights) in saved.items():
        if k < len(params) and compute_tensor_checksum(params[k]) == checksum:
            to_local(params[k]).copy_(weights)
