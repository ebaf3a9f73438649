"""Give all workers the first one's weights, sending only the tensors whose checksums differ."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor, nn

from hf_decentral.sync.replicas.checksums import compute_tensor_checksum, list_plain_tensors
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine, get_machine
from hf_decentral.sync.replicas.parameters import is_dtensor
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.sync.replicas.scales import include_quantization_scales
from hf_decentral.sync.transport import Transport, messages
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.link.chunks import ALIGNMENT, assign_chunks_to_buffers
from hf_decentral.sync.transport.places import Place
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.patching import temporarily_set_attributes

logger = logging.getLogger(__name__)
Gather = Callable[[Any], list[Any]]
Broadcast = Callable[[Tensor], object]
# The deadline applies to each message, so small ones keep a slow link from looking like a lost worker.
MESSAGE_BYTES = 1 << 23
_LONG_TRANSFER_SECONDS = 5.0
# PEFT freezes inactive adapters and the unused original of a new head too, but these may be freshly drawn.
_NOT_BASE_WEIGHTS = ("lora_", "original_module.", "modules_to_save.")


def get_named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers by name."""
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}


def synchronize_over_transport(
    tensors: Mapping[str, Tensor], transport: Transport, model: nn.Module | None
) -> None:
    """Give all workers of a transport the first one's tensors. Collective."""

    def broadcast(message: Tensor) -> None:
        # A transport expects a leading axis for the workers of this process.
        transport.broadcast_(message[None])

    if len(transport.local) < transport.workers:
        tensors = include_quantization_scales(tensors, model)
        _broadcast_differing_tensors(tensors, transport.local[0], transport.gather, broadcast)


def synchronize_over_group(
    tensors: Mapping[str, Tensor], group: dist.ProcessGroup | None, model: nn.Module
) -> None:
    """Give all ranks of a process group the first one's tensors, or local shards of them. Collective."""
    # Offloaded shards are on the CPU, which the groups of a GPU mesh may not serve.
    device = next((t.device_mesh.device_type for t in tensors.values() if is_dtensor(t)), None)

    def broadcast(message: Tensor) -> None:
        staged = message.to(device)
        rings.broadcast_(staged, group)
        message.copy_(staged)

    if dist.get_world_size(group) > 1:
        tensors = include_quantization_scales(tensors, model)
        _broadcast_differing_tensors(
            tensors, dist.get_rank(group), partial(messages.gather, group=group), broadcast
        )


def replace_ddp_broadcast() -> AbstractContextManager[None]:
    """Return a context in which DDP's constructor sends only the tensors that differ.

    ``init_sync=False`` would also drop its check of shapes, and its rules for which tensors stay local.
    """
    module = torch.nn.parallel.distributed
    return temporarily_set_attributes(module, _sync_module_states=_synchronize_ddp_module)


def _synchronize_ddp_module(
    module: nn.Module,
    process_group: dist.ProcessGroup,
    params_and_buffers_to_ignore: Container[str],
    broadcast_buffers: bool = True,
    **_: object,
) -> None:
    named = get_named_tensors(module).items() if broadcast_buffers else module.named_parameters()
    shared = {name: tensor for name, tensor in named if name not in params_and_buffers_to_ignore}
    synchronize_over_group(shared, process_group, module)


@torch.no_grad()
def _broadcast_differing_tensors(
    tensors: Mapping[str, Tensor], worker: int, gather: Gather, broadcast: Broadcast
) -> None:
    """Overwrite the tensors whose checksums differ from the first worker's. Collective."""
    is_sender = worker == 0
    checksums = [compute_tensor_checksum(tensor) for tensor in tensors.values()]
    names, receivers = compare_checksums(tensors, checksums, gather, warns=is_sender)
    if not names:
        return

    plain_tensors = [plain for name in names for plain in list_plain_tensors(tensors[name])]
    total_bytes = sum(plain.nbytes for plain in plain_tensors)
    if is_sender:
        warn_if_adapter_is_unseeded(names, total_bytes)

    device = next((plain.device for plain in plain_tensors if not plain.is_cpu), "cpu")
    buffer_bytes = min(MESSAGE_BYTES, total_bytes + ALIGNMENT * len(plain_tensors))
    buffer = torch.zeros(1, buffer_bytes, dtype=torch.uint8, device=device)
    with TransferProgress(f"sending weights to {receivers}", total_bytes, shown=is_sender) as progress:
        for message, views in assign_chunks_to_buffers(plain_tensors, buffer):
            if is_sender:
                for tensor_view, message_view in views:
                    message_view.copy_(tensor_view)
            broadcast(message)
            if not is_sender:
                for tensor_view, message_view in views:
                    tensor_view.copy_(message_view)
            wait_for_device(message)
            progress.advance(sum(tensor_view.nbytes for tensor_view, _ in views))


def warn_if_adapter_is_unseeded(names: Sequence[str], nbytes: int) -> None:
    """Say how to avoid a long transfer of a new LoRA adapter, given the names of the tensors that differ."""
    bits_per_second = read_launch_info().link
    if not bits_per_second:
        return
    seconds = 8 * nbytes / bits_per_second
    if seconds > _LONG_TRANSFER_SECONDS and all("lora_" in name for name in names):
        logger.warning(
            "The machines have drawn different weights for the adapter, and sending the first one's takes "
            "about %.0f s. To skip that, call set_seed() before you create the adapter.",
            seconds,
        )


def wait_for_device(message: Tensor) -> None:
    """Wait until a GPU has sent or received a message, since NCCL's deadline counts from queueing."""
    if message.is_cuda:
        torch.cuda.current_stream(message.device).synchronize()


def compare_checksums(
    tensors: Mapping[str, Tensor], checksums: Sequence[int | None], gather: Gather, warns: bool
) -> tuple[list[str], str]:
    """Return the names of the tensors that differ from the first worker's, and on which machines. Collective.

    Args:
        checksums: this worker's checksum of each tensor; None for one that it has not loaded.
        warns: whether this process names the machines that have other base weights.

    Raises:
        MismatchError: the workers' tensors differ in number, shape or dtype.
    """
    shapes = {"the number of parameters and buffers": str(len(tensors))}
    shapes |= {f"the shape of {name!r}": _describe_shape(tensor) for name, tensor in tensors.items()}
    digest = xxhash.xxh3_64_intdigest(repr(list(shapes.values())).encode())
    reports = gather((get_machine(), digest, checksums))
    machines, digests, checksums_by_worker = zip(*reports, strict=True)
    if len(set(digests)) > 1:
        shapes_by_worker = gather(list(shapes.values()))
        for subject, *values in zip(shapes, *shapes_by_worker, strict=False):
            check_same_on_all_workers(subject, values)

    different = {}
    for name, *tensor_checksums in zip(tensors, *checksums_by_worker, strict=True):
        if len(set(tensor_checksums)) > 1:
            different[name] = tensor_checksums
    if not different:
        return [], ""
    if warns:
        _warn_if_base_weights_differ(tensors, different, machines)
    return list(different), _name_differing_workers(different.values(), machines)


def _describe_shape(tensor: Tensor) -> str:
    shape = f"{list(tensor.shape)} of {tensor.dtype}"
    # The nf4 and fp4 formats of bitsandbytes read the same bytes as different values.
    quant_type = getattr(tensor, "quant_type", None)
    if quant_type:
        shape += f" in {quant_type}"
    # Sparse and quantized tensors cannot be overwritten in chunks, so they must be equal already.
    if tensor.layout != torch.strided or tensor.is_quantized:
        return f"{shape} with the checksum {compute_tensor_checksum(tensor)}"
    return f"{shape} on the meta device" if tensor.is_meta else shape


def _name_differing_workers(checksums: Iterable[Sequence[int]], machines: Sequence[Place]) -> str:
    differing_workers = set()
    for tensor_checksums in checksums:
        for worker, checksum in enumerate(tensor_checksums):
            if checksum != tensor_checksums[0]:
                differing_workers.add(worker)
    return describe_ranks_by_machine(differing_workers, machines)


def list_base_weights(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the frozen parameters that all machines should have loaded alike."""
    frozen = (name for name, t in tensors.items() if isinstance(t, nn.Parameter) and not t.requires_grad)
    return [name for name in frozen if not any(part in name for part in _NOT_BASE_WEIGHTS)]


def _warn_if_base_weights_differ(
    tensors: Mapping[str, Tensor], different: Mapping[str, Sequence[int]], machines: Sequence[Place]
) -> None:
    base_names = list_base_weights(tensors)
    loaded_names = [name for name in base_names if name in different and None not in different[name]]
    # What differs even between the workers of one machine was drawn at random, not read from its files.
    names_from_other_files = [
        name
        for name in loaded_names
        if len(set(zip(machines, different[name], strict=True))) == len(set(machines))
    ]
    if names_from_other_files:
        first_machine_ranks = [rank for rank, machine in enumerate(machines) if machine == machines[0]]
        logger.warning(
            "The frozen weights on %s differ from those on %s, and are replaced by them (%d of %d tensors, "
            "such as %r). Load the same revision of the model on all machines, and call set_seed() before.",
            _name_differing_workers((different[name] for name in names_from_other_files), machines),
            describe_ranks_by_machine(first_machine_ranks, machines),
            len(names_from_other_files),
            len(base_names),
            names_from_other_files[0],
        )
