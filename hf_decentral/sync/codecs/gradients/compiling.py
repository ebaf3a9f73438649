"""Compile a quantizer's kernels before training, and keep them only if they agree with eager torch.

A *kernel* is a plain function of tensors that a quantizer calls through ``_run``. Compiled and eager workers
share a run, so a kernel that decodes must give the same bits either way. One that encodes may round
otherwise. Casts that round, such as to bf16, stay outside kernels, since the compiler may drop a rounding.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import torch
import torch.fx.experimental._config
from torch import Tensor

from hf_decentral.utils.kernel_check import passes_check

_Kernel = Callable[..., Any]
failures: dict[torch.device, str] = {}


class CompilableQuantizer:
    """A quantizer of tiles ``[N, height, width]`` whose kernels can be compiled before training."""

    def __init__(self, height: int, width: int) -> None:
        self._height = height
        self._width = width
        self._wrap_kernel: Callable[[_Kernel], _Kernel] | None = None

    def compile_kernels(self, counts: Iterable[int], device: torch.device, for_means: bool = False) -> bool:
        """Compile the kernels with ``torch.compile`` for batches of each size in ``counts``. Return False,
        and stay eager, if compiling fails or the results differ from eager torch.

        With ``for_means``, ``decode_mean`` is compiled instead of ``decode``.

        Encoding and decoding never trigger a recompilation, since they may run concurrently with the backward
        pass. Inputs that no compiled kernel matches run eagerly.
        """
        eager = copy.copy(self)
        eager._wrap_kernel = None

        def matches_eager() -> bool:
            draw = torch.Generator(device).manual_seed(0)
            # Otherwise sides that happen to be equal in one chunk would be compiled again for the next.
            with torch.fx.experimental._config.patch(use_duck_shape=False):  # type: ignore[attr-defined]
                for count in dict.fromkeys(counts):
                    tiles = torch.rand(count, self._height, self._width, generator=draw, device=device)
                    if not self._matches_eager(eager, tiles.float().sub_(0.5), for_means):
                        return False
            return True

        self._wrap_kernel = _compile
        fallback = "Gradients are quantized without torch.compile"
        is_compiled = passes_check(matches_eager, device, failures, fallback)
        self._wrap_kernel = _reuse_compiled if is_compiled else None
        return is_compiled

    def _run[Result](self, kernel: Callable[..., Result], *args: Any) -> Result:
        """Call a kernel, in its compiled form if there is one for these arguments."""
        if self._wrap_kernel is None:
            return kernel(*args)
        # Detached, or compiled code would be specific to the tensors that these are views of.
        args = tuple(x.detach() if isinstance(x, Tensor) else x for x in args)
        result: Result = self._wrap_kernel(kernel)(*args)
        return result

    def _matches_eager(self, eager: Any, tiles: Tensor, for_means: bool) -> bool:
        """Call every kernel as a step does. Return whether decoding equals that of ``eager`` bit for bit,
        decoded values plus residual give the tiles, and the residual is about as small as in ``eager``.
        """
        compiled: Any = self
        residual = torch.zeros_like(tiles)
        eager.encode(tiles.clone(), residual, *self._make_trial_state(tiles))
        largest_norm = 1.05 * residual.norm()
        message = compiled.encode(tiles.clone(), residual.zero_(), *self._make_trial_state(tiles))
        is_small = bool(residual.norm() <= largest_norm)
        if for_means:
            pair = message, message.flip(0)
            is_equal = torch.equal(compiled.decode_mean(*pair), eager.decode_mean(*pair))
        else:
            is_equal = torch.equal(compiled.decode(message, 1 / 3), eager.decode(message, 1 / 3))
        error = residual.add_(eager.decode(message)).sub_(tiles).abs_().max()
        return is_equal and is_small and bool(error < 1e-5)

    def _make_trial_state(self, tiles: Tensor) -> tuple[Any, ...]:
        """Return what ``encode`` takes after the residual, for a first step with these tiles."""
        return ()


def reuse_if_eager(scratch: Tensor) -> Tensor | None:
    """Return the ``out`` argument for a temporary. Compiled code needs none, and would have to fill it."""
    return None if torch.compiler.is_compiling() else scratch


def _compile(kernel: _Kernel) -> _Kernel:
    return torch.compile(kernel, dynamic=True)


@cache
def _reuse_compiled(kernel: _Kernel) -> _Kernel:
    return torch._dynamo.run(kernel)  # type: ignore[no-any-return]
