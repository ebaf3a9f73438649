"""Find the buffers that hosts keep in agreement, as DDP does among its workers."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from hf_decentral.sync.replicas.local_tensors import is_worker_local


class PersistentBuffers:
    """The persistent buffers of some models, such as BatchNorm's statistics or a codebook."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        # By module and name, since a forward pass may assign a new tensor.
        self._places = [
            (module, name)
            for model in models
            if getattr(model, "broadcast_buffers", True) is not False
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set and not is_worker_local(buffer)
        ]

    def list_tensors(self) -> list[Tensor]:
        """Return the models' current persistent buffer tensors."""
        return [getattr(module, name) for module, name in self._places]
