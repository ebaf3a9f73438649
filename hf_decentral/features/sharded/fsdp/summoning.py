"""Put whole parameters into a model of FSDP2 for a while, as FSDP1's ``summon_full_params`` does.

FSDP2's own ``unshard()`` would give them in the precision of the passes, and would drop a script's edits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral.job.checkpoint.snapshot import gather_tensor, shard_like_dtensor
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    is_dtensor,
    reshard_fsdp_modules,
    to_local,
)


class SummonedParameters:
    """Whole copies of the sharded parameters of some of a model's layers."""

    def __init__(self, model: nn.Module, layers: Sequence[nn.Module]) -> None:
        self._units = find_fsdp_modules(model)
        self._slots: list[tuple[nn.Module, str, Any]] = [
            (layer, name, p) for layer in layers for name, p in layer._parameters.items() if is_dtensor(p)
        ]
        self._whole: dict[Tensor, nn.Parameter] = {}  # by shard
        self._unedited: dict[Tensor, Tensor] = {}  # shards' values before _begin_pass() wrote edits to them
        self._depth = 0

    @torch.no_grad()
    def gather(self, is_receiver: bool, to_cpu: bool, with_grads: bool) -> None:
        """Gather each sharded parameter whole; only a receiver keeps it. Collective inside a node."""
        for shard in dict.fromkeys(shard for *_, shard in self._slots):
            values = gather_tensor(shard)
            whole = nn.Parameter(values.cpu() if to_cpu else values, shard.requires_grad)
            if with_grads and shard.grad is not None:
                whole.grad = gather_tensor(shard.grad).to(whole)
            if is_receiver:
                self._whole[shard] = whole

    @torch.no_grad()
    def list_edits(self) -> list[tuple[Tensor, Tensor]]:
        """Return each shard whose part of the whole copy the script has changed, with the new values."""
        parts = ((shard, shard_like_dtensor(shard, whole.detach())) for shard, whole in self._whole.items())
        placed = ((shard, part.to(shard.device)) for shard, part in parts)
        return [(shard, part) for shard, part in placed if not to_local(shard).equal(to_local(part))]

    @contextmanager
    def show(self, callers: Sequence[nn.Module]) -> Iterator[None]:
        """Return a context in which the layers hold the whole copies, except in a pass of ``callers``."""
        with ExitStack() as stack:
            for module in callers:
                stack.enter_context(module.register_forward_pre_hook(self._begin_pass, prepend=True))
                stack.enter_context(module.register_forward_hook(self._end_pass, always_call=True))
            stack.callback(self._restore_shards)
            self._set_parameters(self._whole)
            yield

    def _set_parameters(self, replacements: dict[Tensor, nn.Parameter]) -> None:
        reshard_fsdp_modules(self._units)
        for layer, name, shard in self._slots:
            layer._parameters[name] = replacements.get(shard, shard)

    @torch.no_grad()
    def _begin_pass(self, *_: Any) -> None:
        """Put the shards back for a forward pass, with the script's edits, such as a merged adapter."""
        self._depth += 1
        if self._depth == 1:
            self._set_parameters({})
            for shard, edited in self.list_edits():
                self._unedited.setdefault(shard, shard.clone())
                shard.copy_(edited)
            self._units[0].unshard()  # the root, which PEFT's generate() does not call

    def _end_pass(self, *_: Any) -> None:
        self._depth -= 1
        if not self._depth:
            self._set_parameters(self._whole)

    @torch.no_grad()
    def _restore_shards(self) -> None:
        self._set_parameters({})
        for shard, values in self._unedited.items():
            shard.copy_(values)
