"""Make FSDP2 free its hook's buffer early in every version of torch."""

from unittest.mock import patch

from torch.distributed.fsdp._fully_shard import _fsdp_param_group


def release_hook_buffers():
    """Make FSDP2 free the hook's buffer early, as torch 2.13 does. torch 2.16 holds it through backward."""
    state = _fsdp_param_group.AllReduceState
    return patch.object(_fsdp_param_group, "AllReduceState", lambda buffer, event: state(None, event))
