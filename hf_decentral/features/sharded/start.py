"""Start FSDP2 workers with equal weights, without sending what their machines have loaded already."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import accelerate.accelerator
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import fsdp_utils
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from hf_decentral.plugin.backend import BETWEEN, INSIDE
from hf_decentral.sync.replicas import initial_weights
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.link.chunks import split_into_views
from hf_decentral.utils.patching import temporarily_set_attributes


@contextmanager
def replace_fsdp_broadcast(accelerator: Accelerator) -> Iterator[None]:
    """Make the replicas of the models that are prepared in this context equal. Collective.

    With ``cpu_ram_efficient_loading`` Accelerate would send all weights from rank 0, and without it none.
    """
    original = fsdp_utils.fsdp2_load_full_state_dict
    known = len(accelerator._models)
    prepare = accelerate.accelerator.fsdp2_prepare_model

    def prepare_from_own_weights(accelerator: Accelerator, model: nn.Module) -> object:
        # Accelerate 1.16 drops the weights of all ranks but the first before it loads any.
        kept = (
            model.state_dict()
            if accelerator.state.fsdp_plugin.cpu_ram_efficient_loading and dist.get_rank()
            else {}
        )
        load = partial(_load_full_state_dict, original, kept)
        with temporarily_set_attributes(fsdp_utils, fsdp2_load_full_state_dict=load):
            return prepare(accelerator, model)

    with temporarily_set_attributes(accelerate.accelerator, fsdp2_prepare_model=prepare_from_own_weights):
        yield
    for model in accelerator._models[known:]:
        mesh = next((p.device_mesh for p in model.parameters() if isinstance(p, DTensor)), None)
        # Without this dimension, the handler joins the replicas.
        if mesh is not None and BETWEEN in (mesh.mesh_dim_names or ()):
            tensors = initial_weights.get_named_tensors(model)
            initial_weights.synchronize_over_group(tensors, mesh.get_group(BETWEEN), model)


def _load_full_state_dict(
    original: Callable[..., object],
    kept: Mapping[str, Tensor],
    accelerator: Accelerator,
    model: nn.Module,
    loaded: Mapping[str, Tensor],
    **options: bool,
) -> nn.Module:
    config = accelerator.parallelism_config
    if (
        config
        and config.dp_replicate_enabled
        and config.dp_shard_enabled
        and config.non_data_parallel_size == 1
    ):
        group = accelerator.torch_device_mesh[INSIDE].get_group()
        if group.rank() == 0:
            loaded = {n: kept.get(n, t).to(t.dtype) if t.is_meta else t for n, t in loaded.items()}
        shards = _distribute_weights(model, loaded, group, accelerator.device)
        model.load_state_dict(
            {n: t.cpu() if options.get("cpu_offload") and isinstance(t, DTensor) else t for n, t in shards},
            assign=True,
        )
        return model
    size = sum(tensor.numel() * tensor.itemsize for tensor in loaded.values())
    with TransferProgress("FSDP sends the weights of rank 0", size, accelerator.is_main_process) as progress:
        original(accelerator, model, loaded, **options)
        progress.advance(size)
    return model


def _distribute_weights(
    model: nn.Module, loaded: Mapping[str, Tensor], shard_group: dist.ProcessGroup, device: torch.device
) -> Iterator[tuple[str, Tensor]]:
    """Yield this process's shards: from its worker's first process, or from rank 0 where workers differ."""
    empty = model.state_dict(keep_vars=True)
    is_first = shard_group.rank() == 0
    is_main = dist.get_rank() == 0
    own = {name: tensor for name, tensor in loaded.items() if is_first and not tensor.is_meta}
    checksums = [compute_tensor_checksum(own[name]) if name in own else None for name in empty]
    names, receivers = initial_weights.compare_checksums(
        empty, checksums, lambda value: messages.gather(value)[:: shard_group.size()], warns=is_main
    )
    sizes = {name: empty[name].numel() * empty[name].itemsize for name in names}

    def distribute(name: str, group: dist.ProcessGroup | None, advance: Callable[[int], object]) -> Tensor:
        like = empty[name]
        full = torch.empty(like.shape, dtype=like.dtype, device=device)
        if dist.get_rank(group) == 0:
            full.copy_(loaded[name])
        for piece in split_into_views(full.view(-1).view(torch.uint8), initial_weights.MESSAGE_BYTES):
            rings.broadcast_(piece, group)
            initial_weights.wait_for_device(piece)
            advance(piece.nbytes)
        if not isinstance(like, DTensor):
            return full
        # A copy, since a view would keep the whole tensor alive.
        return distribute_tensor(full, like.device_mesh, like.placements, src_data_rank=None).clone()

    yield from ((name, distribute(name, shard_group, lambda _: None)) for name in empty if name not in sizes)
    with TransferProgress(f"sending weights to {receivers}", sum(sizes.values()), is_main) as progress:
        yield from ((name, distribute(name, None, progress.advance)) for name in sizes)
