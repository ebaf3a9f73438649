"""Models that the processes of a worker share by FSDP2: what it gathers, and what cannot be averaged."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import torch.distributed as dist
from torch import Tensor, nn

from hf_decentral.errors import ParameterError

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor

logger = logging.getLogger(__name__)


def sharing(model: nn.Module | None) -> list[FSDPModule]:
    """The modules whose parameters FSDP2 gathers for a forward pass."""
    modules = model.modules() if model is not None else ()
    # Without the import of FSDPModule, which takes most of a second.
    return [cast("FSDPModule", module) for module in modules if hasattr(module, "set_reshard_after_forward")]


def reshard(modules: Iterable[FSDPModule]) -> None:
    """Let FSDP2 forget what it has gathered, as an evaluation leaves it: somebody writes to the shards."""
    for module in modules:
        module.reshard()


def is_dtensor(tensor: Any) -> TypeGuard[DTensor]:
    """True for a DTensor, of which this process may hold a part."""
    return hasattr(tensor, "device_mesh")  # its class takes most of a second to import


def check_sharing(model: nn.Module | None, trained: Sequence[Tensor], mates: Sequence[int]) -> None:
    """See that the processes of a worker can train their model together.

    Args:
        model: the model, where it is known.
        trained: the parameters of the optimizer.
        mates: the processes of this worker.

    Raises:
        ParameterError: no model, an optimizer that is older than the shards, or a sharded layer with sparse
            gradients.
    """
    if len(mates) < 2:
        return
    if model is None:
        raise ParameterError(
            "mesh= was given without model=",
            "the model, whose layers FSDP2 gathers: after an evaluation it would go on with old weights",
            "call decentralize(optimizer, model=model, mesh=...)",
        )
    present = {id(p) for p in model.parameters()}
    if not all(id(p) in present for p in trained):
        raise ParameterError(
            "the optimizer trains parameters that are not the model's",
            "expected those that the model has now: fully_shard() and parallelize_module() give it new ones",
            "shard the model first, then make the optimizer of model.parameters(), then call decentralize()",
        )
    for name, module in model.named_modules():
        if getattr(module, "sparse", False) is True and any(
            map(is_dtensor, module.parameters(recurse=False))
        ):
            raise ParameterError(
                f"the layer {name!r} is sharded and has sparse gradients",
                "expected dense ones, since FSDP2 cannot reduce others",
                "make it with sparse=False, or leave it out with fully_shard(..., ignored_params=...)",
            )
    if dist.get_rank() == 0 and not any(map(is_dtensor, trained)):
        _warn(len(mates))


@cache
def _warn(processes: int) -> None:
    logger.warning(
        "no parameter is sharded, so that each of the %d processes of a worker sends the whole model, and "
        "DistributedDataParallel(model, process_group=mesh['shard'].get_group()) must average its gradients. "
        "fully_shard(model, mesh=mesh['shard'], reshard_after_forward=False) trains the same, and each "
        "process sends its part.",
        processes,
    )
