"""Let the index of a hidden GPU, such as the local rank, mean the one GPU that the worker sees."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hf_decentral.run.deferred import call_after_import
from hf_decentral.run.methods import Method, wrap_function
from hf_decentral.utils.log import PREFIX, print_status


class GpuIndexPatches(TorchFunctionMode):
    """Redirects devices, also those of torch's operations until ``train()`` shows that this is needless."""

    def __init__(self) -> None:
        super().__init__()
        self._is_needed = False
        self._is_active = True
        os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"  # or DDP gets the local rank as its GPU
        wrap_function(torch.cuda, "set_device", self._set_device)
        wrap_function(torch.distributed, "barrier", _run_barrier)
        call_after_import("transformers.modeling_utils", _patch_device_maps)
        self.__enter__()  # type: ignore[no-untyped-call]

    def stop_unless_needed(self) -> None:
        """Stop looking at each operation, which takes time, unless the script has named a hidden GPU."""
        if self._is_active and not self._is_needed:
            self._is_active = False
            self.__exit__(None, None, None)  # type: ignore[no-untyped-call]

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch.device:
            return self._redirect(func(*args, **kwargs))
        if "device" in kwargs:
            kwargs = kwargs | {"device": self._redirect(kwargs["device"])}
        if len(args) > 1 and (func is torch.Tensor.to or func is torch.Tensor.cuda):
            args = (args[0], self._redirect(args[1]), *args[2:])
        return func(*args, **kwargs)

    def _set_device(self, original: Method, device: Any) -> None:
        original(self._redirect(device))

    def _redirect(self, device: Any) -> Any:
        if not _is_hidden(device):
            return device
        if self._is_active and not self._is_needed:
            self._is_needed = True
            print_status(
                f"{PREFIX} The script names the GPU {device}, but each worker sees only its own, and uses "
                'that. This slows every operation a little. To avoid it, write "cuda".'
            )
        return torch.device("cuda", 0)


def _is_hidden(device: Any) -> bool:
    if isinstance(device, (torch.device, str)):
        kind, _, index = str(device).partition(":")
        return kind == "cuda" and index.isdecimal() and _is_hidden(int(index))
    # A script may make more GPUs visible again, before CUDA starts.
    return type(device) is int and device > 0 and device >= torch.cuda.device_count()


def _run_barrier(original: Method, *args: Any, **kwargs: Any) -> Any:
    if any(map(_is_hidden, kwargs.get("device_ids") or ())):
        kwargs["device_ids"] = [0]
    return original(*args, **kwargs)


def _patch_device_maps() -> None:
    """Redirect the ``device_map`` of ``from_pretrained``, which loads in threads that no mode reaches."""

    def check(original: Method, device_map: Any) -> Any:
        if isinstance(device_map, dict):
            return original({name: 0 if _is_hidden(gpu) else gpu for name, gpu in device_map.items()})
        # Transformers reads "cuda" as the GPU of the local rank.
        is_local_rank = device_map == "cuda" and _is_hidden(int(os.environ["LOCAL_RANK"]))
        return original(0 if is_local_rank or _is_hidden(device_map) else device_map)

    if hasattr(module := sys.modules["transformers.modeling_utils"], "check_and_set_device_map"):
        wrap_function(module, "check_and_set_device_map", check)
