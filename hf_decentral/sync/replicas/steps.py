"""Tell which call of ``optimizer.step()`` runs a step hook, and who made that call.

torch's hooks do not say whether a step is nested in another, and none runs after a step that raised, so
calls cannot be counted. The stack is read instead, and what is assumed about it is checked.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType

import torch
from torch.optim import Optimizer

from hf_decentral.errors import CheckpointError, LaunchError

# torch wraps every step() in a function with this code, which calls the hooks before and after the step.
_STEP_WRAPPER_CODE = Optimizer.profile_hook_step(lambda: None).__code__
# The decorator _disable_dynamo adds frames from these modules.
_DYNAMO_MODULES = ("torch._compile", "torch._dynamo.eval_frame")
_STATE_DICT_MODULE = "torch.distributed.checkpoint.state_dict"
# These two functions accept a checkpoint that lacks some entries.
_TOLERANT_LOADERS = ("set_state_dict", "set_optimizer_state_dict")


def find_optimizer_step_frame() -> FrameType:
    """Return the stack frame of the ``optimizer.step()`` call that runs the calling hook.

    Raises:
        LaunchError: torch called the hook from another function, whose frame may not last for the step.
    """
    callers = _walk_stack_from(sys._getframe(2))
    frame = next(caller for caller in callers if _get_module_name(caller) not in _DYNAMO_MODULES)
    if not _is_optimizer_step_frame(frame) and _get_module_name(frame).startswith("torch."):
        raise LaunchError(
            f"torch {torch.__version__} calls an optimizer's hooks from {frame.f_code.co_name}()",
            "expected the wrapper of step(), as in torch 2.9 to 2.16",
            "install one of these versions, and keep optimizer.step() out of torch.compile",
        )
    return frame


def is_called_from(step: FrameType, outer: FrameType) -> bool:
    """Return whether a step runs inside the step ``outer``."""
    return outer in _walk_stack_from(step.f_back)


def is_nested_step() -> bool:
    """Return whether the step that runs the calling hook is inside that of any optimizer."""
    steps = [frame.f_code for frame in _walk_stack() if _is_optimizer_step_frame(frame)]
    return any(code is steps[0] for code in steps[1:])


def is_inside_step() -> bool:
    """Return whether the caller runs inside any optimizer's step, or in one of its hooks."""
    return any(map(_is_optimizer_step_frame, _walk_stack()))


def is_dummy_step() -> bool:
    """Return whether torch.distributed.checkpoint takes this step, only to create the optimizer's state."""
    return any(_get_module_name(frame) == _STATE_DICT_MODULE for frame in _walk_stack())


def is_read_for_distributed_checkpoint() -> bool:
    """Return whether the script, and not Accelerate, has torch.distributed.checkpoint read a state."""
    modules = [_get_module_name(frame) for frame in _walk_stack()]
    is_read = any(module.startswith("torch.distributed.checkpoint.") for module in modules)
    return is_read and "accelerate.utils.fsdp_utils" not in modules


def can_load_state_entry(name: str) -> bool:
    """Return whether the load that follows this dummy step is known to accept an entry of this name.

    Only entries that the step creates are loaded, but ``dcp.load`` raises for one that the checkpoint lacks.

    Raises:
        CheckpointError: Accelerate does not show which checkpoint it loads.
    """
    for frame in _walk_stack():
        module = _get_module_name(frame)
        function = frame.f_code.co_name
        if module == _STATE_DICT_MODULE and function in _TOLERANT_LOADERS:
            return True
        if module.startswith("accelerate.") and function == "load_fsdp_optimizer":
            from torch.distributed.checkpoint.filesystem import FileSystemReader

            folder = frame.f_locals.get("ckpt_dir")
            if folder is None:
                raise CheckpointError(
                    "this Accelerate's load_fsdp_optimizer() does not show which folder it reads",
                    f"the folder tells whether the checkpoint has {name!r}",
                    "install the Accelerate of constraints.txt",
                )
            keys = FileSystemReader(folder).read_metadata().state_dict_metadata
            return any(key.endswith(name) for key in keys)
    return False


def _is_optimizer_step_frame(frame: FrameType) -> bool:
    # Names are compared, since torch.compile may have copied the code object and extended its name.
    code = frame.f_code
    return code.co_filename == _STEP_WRAPPER_CODE.co_filename and _STEP_WRAPPER_CODE.co_name in code.co_name


def _walk_stack() -> Iterator[FrameType]:
    return _walk_stack_from(sys._getframe(1))


def _walk_stack_from(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _get_module_name(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
