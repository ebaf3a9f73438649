"""Let the index of any worker's GPU, such as the local rank, mean this worker's, which has the index 0."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.overrides import TorchFunctionMode, _get_current_function_mode

from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function, replace_method
from hf_decentral.utils.launched import GPU_VARIABLE
from hf_decentral.utils.log import PREFIX, print_status

_SPREADING_MAPS = ("auto", "balanced", "balanced_low_0", "sequential")


class GpuIndexPatches(TorchFunctionMode):
    """Redirects devices, also those of torch's operations, except in steps that have shown no need."""

    def __init__(self, rank: int, workers: int) -> None:
        super().__init__()
        self._rank = rank
        self._workers = workers
        self._is_needed = False
        self._is_paused = False
        self._is_in_step = False
        self._steps = 0
        call_after_import("transformers.modeling_utils", self._patch_device_maps)
        if workers == 1:
            return
        os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"  # or DDP gets the local rank as its GPU
        for module in (torch.cuda, torch.cuda.memory):  # for set_device, get_device_name and the like
            replace_method(module, "_get_device_index", self._get_device_index)
        call_after_import("transformers.trainer", self._patch_random_states)
        self.__enter__()  # type: ignore[no-untyped-call]

    @contextmanager
    def pause_in_steps(self, trainer: Any) -> Iterator[None]:
        """Leave the operations of a ``train()``'s later steps alone, since looking at each takes time."""
        from transformers import TrainerCallback

        class EndStep(TrainerCallback):
            on_step_end = self._end_step

        class BeginStep(TrainerCallback):
            on_step_begin = self._begin_step

        # The script's callbacks come between these two, and so outside the step.
        first = EndStep()
        last = BeginStep()
        handler = trainer.callback_handler
        handler.callbacks = [first, *handler.callbacks, last]
        self._steps = 0
        try:
            yield
        finally:
            self._end_step()
            handler.callbacks = [callback for callback in handler.callbacks if callback not in (first, last)]

    def _begin_step(self, *_: Any, **__: Any) -> None:
        self._is_in_step = True
        self._steps += 1
        is_innermost = _get_current_function_mode() is self  # type: ignore[no-untyped-call]
        if self._steps > 1 and is_innermost and not self._is_needed:
            self._is_paused = True
            self.__exit__(None, None, None)  # type: ignore[no-untyped-call]

    def _end_step(self, *_: Any, **__: Any) -> None:
        self._is_in_step = False
        if self._is_paused:
            self._is_paused = False
            self.__enter__()  # type: ignore[no-untyped-call]

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch.device:  # Accelerate makes one from the local rank, which shows no need
            return self._redirect_device(func(*args, **kwargs), shows_need=self._is_in_step)
        if "device" in kwargs:
            kwargs = kwargs | {"device": self._redirect_device(kwargs["device"])}
        if len(args) > 1 and (func is torch.Tensor.to or func is torch.Tensor.cuda):
            args = (args[0], self._redirect_device(args[1]), *args[2:])
        return func(*args, **kwargs)

    def _redirect_device(self, device: Any, shows_need: bool = True) -> Any:
        if not self._is_redirected(device):
            return device
        if shows_need and not self._is_needed:
            self._is_needed = True
            print_status(
                f"{PREFIX} The script names the GPU {device}, for which each worker uses its own. This "
                'slows every operation a little. To avoid it, write "cuda".'
            )
        return torch.device("cuda", 0)

    def _is_redirected(self, device: Any) -> bool:
        if isinstance(device, (torch.device, str)):
            kind, _, index = str(device).partition(":")
            return kind == "cuda" and index.isdecimal() and self._is_redirected(int(index))
        if type(device) is not int or not 0 < device < self._workers:
            return False
        # Before CUDA starts, a script may make the GPUs visible again in their usual order.
        first = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0]
        return first == os.environ.get(GPU_VARIABLE) or device >= torch.cuda.device_count()

    def _get_device_index(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        index = original(*args, **kwargs)
        return 0 if self._is_redirected(index) else index

    def _patch_device_maps(self) -> None:
        """Redirect the ``device_map`` of ``from_pretrained``, which loads in threads that no mode reaches."""

        def check(original: Method, device_map: Any) -> Any:
            if isinstance(device_map, dict):
                gpus = {name: 0 if self._is_redirected(gpu) else gpu for name, gpu in device_map.items()}
                return original(gpus)
            # Transformers reads "cuda" as the GPU of the local rank.
            is_local_rank = device_map == "cuda" and self._is_redirected(self._rank)
            # A machine's only worker may ask by name for a model on several GPUs.
            maps = _SPREADING_MAPS if self._workers > 1 else ("auto",)
            would_spread = device_map in maps and torch.cuda.device_count() > 1
            means_own_gpu = is_local_rank or would_spread or self._is_redirected(device_map)
            return original(0 if means_own_gpu else device_map)

        if hasattr(module := sys.modules["transformers.modeling_utils"], "check_and_set_device_map"):
            replace_function(module, "check_and_set_device_map", check)

    def _patch_random_states(self) -> None:
        """Resume from a checkpoint that has the random state of each GPU, in the machine's order."""

        def restore(original: Method, name: str, module: Any, saved: Any, is_distributed: bool) -> None:
            states = saved.get("cuda")
            if isinstance(states, list) and len(states) > self._rank and self._is_redirected(1):
                states = [states[self._rank]] * self._workers + states[self._workers :]
                saved = saved | {"cuda": states[: torch.cuda.device_count()]}
            original(name, module, saved, is_distributed)

        replace_method(sys.modules["transformers.trainer"], "set_rng_state_for_device", restore)
