"""Keep the trained parameters that a rescued model's files lack, such as a head beside an adapter.

A script saves those in its own ``_save_checkpoint`` or ``on_save``, which cannot run after a machine fails.
"""

from __future__ import annotations

from pathlib import Path

import torch
import xxhash
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.folder import UNSAVED_PARAMETERS
from hf_decentral.job.checkpoint.snapshot import shard_like_dtensor
from hf_decentral.sync.replicas.parameters import get_params


def write(optimizer: Optimizer, folder: Path) -> None:
    """Write the optimizer's parameters that no file in ``folder`` holds.

    They are found by their values, since saving may rename them.
    """
    saved = set()
    for path in folder.rglob("*.safetensors"):
        with safe_open(path, "pt") as file:
            saved |= {_hash(file.get_tensor(name)) for name in file.keys()}  # noqa: SIM118
    trained = {str(k): p for k, p in enumerate(get_params(optimizer)) if p.requires_grad}
    if unsaved := {place: p for place, p in trained.items() if _hash(p) not in saved}:
        save_file(
            {place: p.detach().to("cpu", copy=True).contiguous() for place, p in unsaved.items()},
            folder / UNSAVED_PARAMETERS,
        )


def _hash(tensor: Tensor) -> int:
    return xxhash.xxh3_128_intdigest(
        tensor.detach().cpu().flatten().contiguous().view(torch.uint8).numpy().data
    )


@torch.no_grad()
def load_unsaved_parameters(optimizer: Optimizer, folder: Path) -> None:
    """Load the parameters that :func:`write` has written."""
    params = dict(enumerate(get_params(optimizer)))
    for place, values in load_file(folder / UNSAVED_PARAMETERS).items():
        param = params.get(int(place))
        if param is None or param.shape != values.shape:
            raise CheckpointError(
                f"{folder} holds a trained parameter of shape {list(values.shape)} that this optimizer lacks",
                "expected the parameters of the run that saved it, in the same order",
                "resume with that run's script, or from a scheduled checkpoint",
            )
        param.copy_(shard_like_dtensor(param, values))
