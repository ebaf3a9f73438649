"""Give all workers the first one's weights, sending only the tensors whose checksums differ."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor, nn

from hf_decentral.sync.replicas.checksums import compute_tensor_checksum, list_plain_tensors
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.replicas.machines import get_machine, name_ranks
from hf_decentral.sync.replicas.parameters import is_dtensor
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.sync.replicas.scales import add_scales
from hf_decentral.sync.transport import Transport, messages
from hf_decentral.sync.transport.link import rings
from hf_decentral.sync.transport.link.chunks import ALIGNMENT, assign_chunks_to_buffers
from hf_decentral.sync.transport.places import Place
from hf_decentral.utils.launched import read_launch_info

logger = logging.getLogger(__name__)
Gather = Callable[[Any], list[Any]]
Broadcast = Callable[[Tensor], object]
MESSAGE_BYTES = 1 << 23  # the deadline applies to each message, so a slow link is not taken for a lost worker
_NOTICED_SECONDS = 5.0
# PEFT freezes these too, though they may be fresh: inactive adapters, and the unused original of a new head.
_NOT_BASE_WEIGHTS = ("lora_", "original_module.", "modules_to_save.")


def get_named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers by name."""
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}


def synchronize_over_transport(
    tensors: Mapping[str, Tensor], transport: Transport, model: nn.Module | None
) -> None:
    """Give all workers of a transport the first one's tensors. Collective."""
    if len(transport.local) < transport.workers:
        tensors = add_scales(tensors, model)
        _synchronize(tensors, transport.local[0], transport.gather, lambda t: transport.broadcast_(t[None]))


def synchronize_over_group(
    tensors: Mapping[str, Tensor], group: dist.ProcessGroup | None, model: nn.Module
) -> None:
    """Give all ranks of a process group the first one's tensors, or local shards of them. Collective."""
    # Offloaded shards are on the CPU, which the groups of a GPU mesh may not serve.
    device = next((t.device_mesh.device_type for t in tensors.values() if is_dtensor(t)), None)

    def broadcast(message: Tensor) -> None:
        rings.broadcast_(staged := message.to(device), group)
        message.copy_(staged)

    if dist.get_world_size(group) > 1:
        tensors = add_scales(tensors, model)
        _synchronize(tensors, dist.get_rank(group), partial(messages.gather, group=group), broadcast)


@contextmanager
def replace_ddp_broadcast() -> Iterator[None]:
    """Make DDP's constructor send only the tensors that differ, inside this context.

    ``init_sync=False`` would also drop its check of shapes, and its rules for what stays a rank's own.
    """
    ddp = vars(torch.nn.parallel.distributed)
    original = ddp["_sync_module_states"]
    ddp["_sync_module_states"] = _synchronize_ddp_module
    try:
        yield
    finally:
        ddp["_sync_module_states"] = original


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
def _synchronize(tensors: Mapping[str, Tensor], worker: int, gather: Gather, broadcast: Broadcast) -> None:
    checksums = [compute_tensor_checksum(tensor) for tensor in tensors.values()]
    names, receivers = compare_checksums(tensors, checksums, gather, warns=worker == 0)
    if not names:
        return
    plain = [part for name in names for part in list_plain_tensors(tensors[name])]
    size = sum(part.nbytes for part in plain)
    if worker == 0:
        advise_seeding(names, size)
    device = next((part.device for part in plain if not part.is_cpu), "cpu")
    room = min(MESSAGE_BYTES, size + ALIGNMENT * len(plain))
    buffer = torch.zeros(1, room, dtype=torch.uint8, device=device)
    with TransferProgress(f"sending weights to {receivers}", size, shown=worker == 0) as progress:
        for message, chunk in assign_chunks_to_buffers(plain, buffer):
            for part, place in () if worker else chunk:
                place.copy_(part)
            broadcast(message)
            for part, place in chunk if worker else ():
                part.copy_(place)
            wait_for_device(message)
            progress.advance(sum(part.nbytes for part, _ in chunk))


def advise_seeding(names: Sequence[str], nbytes: int) -> None:
    """Say how to avoid a long transfer of a new LoRA adapter, given the names of the tensors that differ."""
    rate = read_launch_info().link
    if rate and (seconds := 8 * nbytes / rate) > _NOTICED_SECONDS and all("lora_" in name for name in names):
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
    machines, digests, every = zip(*gather((get_machine(), digest, checksums)), strict=True)
    if len(set(digests)) > 1:
        for subject, *values in zip(shapes, *gather(list(shapes.values())), strict=False):
            check_same_on_all_workers(subject, values)
    different = {name: sums for name, *sums in zip(tensors, *every, strict=True) if len(set(sums)) > 1}
    if not different:
        return [], ""
    if warns:
        _warn_of_other_base_weights(tensors, different, machines)
    return list(different), _name_differing_workers(different.values(), machines)


def _describe_shape(tensor: Tensor) -> str:
    shape = f"{list(tensor.shape)} of {tensor.dtype}"
    if kind := getattr(tensor, "quant_type", None):  # bitsandbytes' nf4 and fp4 read a code differently
        shape += f" in {kind}"
    if tensor.layout != torch.strided or tensor.is_quantized:  # these cannot be overwritten piece by piece
        return f"{shape} with the checksum {compute_tensor_checksum(tensor)}"
    return shape + " on the meta device" * tensor.is_meta


def _name_differing_workers(checksums: Iterable[Sequence[int]], machines: Sequence[Place]) -> str:
    return name_ranks({k for sums in checksums for k, own in enumerate(sums) if own != sums[0]}, machines)


def list_base_weights(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the frozen parameters that all machines should have loaded alike."""
    frozen = (name for name, t in tensors.items() if isinstance(t, nn.Parameter) and not t.requires_grad)
    return [name for name in frozen if not any(part in name for part in _NOT_BASE_WEIGHTS)]


def _warn_of_other_base_weights(
    tensors: Mapping[str, Tensor], different: Mapping[str, Sequence[int]], machines: Sequence[Place]
) -> None:
    base = list_base_weights(tensors)
    loaded = [name for name in base if name in different and None not in different[name]]
    # What differs even between the workers of one machine was drawn at random, not read from its files.
    other = [n for n in loaded if len(set(zip(machines, different[n], strict=True))) == len(set(machines))]
    if other:
        logger.warning(
            "The frozen weights on %s differ from those on %s, and are replaced by them (%d of %d tensors, "
            "such as %r). Load the same revision of the model on all machines, and call set_seed() before.",
            _name_differing_workers((different[name] for name in other), machines),
            name_ranks((k for k, machine in enumerate(machines) if machine == machines[0]), machines),
            *(len(other), len(base), other[0]),
        )
