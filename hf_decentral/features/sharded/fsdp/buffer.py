"""Describe the buffer of gradient shards that FSDP2 passes to its all-reduce hook."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import LaunchError
from hf_decentral.sync.codecs.gradients.tiles import Shapes


class FsdpBuffer:
    """One module's buffer in one backward pass.

    It leaves out parameters without a gradient. FSDP2 does not tell the hook which, so they are read from the
    variables of the function that calls it.

    Args:
        variables: those of that function.
        prefixes: the start of each module's parameter names, by the module's id.

    Attributes:
        shapes: those of the shards, by name.
        needs_all_reduce: false after ``set_requires_all_reduce(False)``.
        becomes_gradients: whether the parameters' gradients will be views of the buffer, or of an exact
            copy, which nothing reads during backward.
    """

    def __init__(self, buffer: Tensor, variables: Mapping[str, Any], prefixes: Mapping[int, str]) -> None:
        self.dtype = buffer.dtype
        self._numel = len(buffer)
        self._stream = torch.cuda.current_stream() if buffer.is_cuda else None
        try:
            params = variables["fsdp_params"]
            self.shapes: Shapes = {
                prefixes[id(p._module_info.module)] + p._module_info.param_name: p.padded_sharded_param_size
                for p in params
            }
            self.needs_all_reduce: bool = variables["all_reduce_grads"]
            self._first = params[0].sharded_param
            self.becomes_gradients = (
                variables["postdivide_factor"] in (None, 1)
                and self._first.dtype in (buffer.dtype, torch.float32)
                and all(p.sharded_param.grad is None and not p.offload_to_cpu for p in params)
                and not any(p.sharded_param._post_accumulate_grad_hooks for p in params)
            )
        except (KeyError, AttributeError) as error:
            raise LaunchError(
                f"FSDP2 of torch {torch.__version__} does not show which gradients it reduces ({error!r})",
                "expected torch 2.9 to 2.16, and the modules that the model had when it was attached",
                "install one of these versions, or choose averaging='plain'",
            ) from error

    def view_gradients(self) -> Tensor:
        """Return the flat tensor behind the parameters' gradients, once the hook has returned."""
        if self._stream is not None:
            torch.cuda.current_stream().wait_stream(self._stream)
        shard: Tensor = self._first.grad.to_local()
        return shard.as_strided([self._numel], [1], 0)
