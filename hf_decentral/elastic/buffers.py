"""Give all hosts the buffers of the first one, as DDP does with its first worker's."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn

from hf_decentral.elastic.group import Group, Job, Tag


class Buffers:
    """The persistent buffers of some models, such as BatchNorm's statistics or a codebook."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        # By module and name, since a forward pass may assign a new tensor.
        self._places = [
            (module, name)
            for model in models
            if getattr(model, "broadcast_buffers", True) is not False
            for module in model.modules()
            for name, _ in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set
        ]

    def _tensors(self) -> list[Tensor]:
        return [getattr(module, name) for module, name in self._places]

    def broadcast(self, group: Group) -> Job:
        """Start to send them. The job returns the first host's bytes, or None if there is nothing to load."""
        if not self._places or group.size == 1:
            return lambda timeout=None: None
        if group.rank:
            data = torch.empty(sum(t.nbytes for t in self._tensors()), dtype=torch.uint8, device="cpu")
        else:
            data = torch.cat(
                [t.detach().contiguous().view(-1).view(torch.uint8).cpu() for t in self._tensors()]
            )
        return group.run(partial(_transfer, group, data))

    def load(self, data: Tensor | None) -> None:
        """Overwrite the buffers with what :meth:`broadcast` received."""
        if data is None:
            return
        tensors = self._tensors()
        for tensor, part in zip(tensors, torch.split(data, [t.nbytes for t in tensors]), strict=True):
            # Through .data, since a graph that was kept for another backward pass may have saved it.
            tensor.data.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


def _transfer(group: Group, data: Tensor) -> Tensor | None:
    if group.rank:
        group.finish(group.post(Tag.BUFFERS, inbox=[(0, data)]))
        return data
    group.finish(group.post(Tag.BUFFERS, outbox=[(peer, data) for peer in group.peers]))
    return None
