"""The arithmetic of the quantized All-Reduce, shared by real processes and simulated workers.

Gradients are split into chunks, and every host owns one shard of each chunk. For one chunk,
:meth:`QuantizedReducer.iter_all_reduce_collectives` yields the collectives of hops.py. Each quantization on
the way keeps its rounding error as a residual, and adds it to the next step's gradient (error feedback). All
workers decode the same bytes, so their gradients are bitwise equal.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.sync.allreduce import adapter_residuals, hops
from hf_decentral.sync.allreduce.list_updates import zero_if
from hf_decentral.sync.allreduce.residual_signs import ResidualSigns
from hf_decentral.sync.allreduce.residuals import (
    OTHER_SHARDS,
    OWN_SHARD,
    OffloadedResidual,
    Residual,
    make_zeros,
    order_by_receiver,
    remove_own_shard,
    unpack_nonzero_rows,
)
from hf_decentral.sync.allreduce.small_models import ChunkOptions, join_small_chunks, split_last_chunks
from hf_decentral.sync.codecs.gradients import tiles as tiling
from hf_decentral.sync.codecs.gradients.compiling import CompilableQuantizer
from hf_decentral.sync.codecs.gradients.formats import count_hops_between_hosts
from hf_decentral.sync.codecs.gradients.fused import RESIDUAL_DTYPE, FusedQuantizer, fuse
from hf_decentral.sync.codecs.gradients.narrow import WithResiduals
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.split import SplitFormat
from hf_decentral.sync.codecs.gradients.tile_table import Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, Shapes, TileFormat, TileQuantizer
from hf_decentral.sync.transport.collectives import Steps, WorkerPosition
from hf_decentral.utils.kernel_check import are_kernels_enabled
from hf_decentral.utils.log import print_notice_once

_DEFAULT_OPTIONS = ChunkOptions()
_LARGEST_UNQUANTIZED = 1 << 22  # elements of a chunk; as many bytes as the largest has in int4


@cache  # shared by all chunks of one shape, so that it is compiled and checked once
def _get_quantizer(fmt: TileFormat, height: int, width: int, device: torch.device) -> TileQuantizer:
    return fuse(fmt, height, width, device) or fmt.make_quantizer(height, width, device)


@cache
def _compile_quantizer(
    quantizer: CompilableQuantizer, counts: tuple[int, ...], device: torch.device, for_means: bool
) -> bool:
    return quantizer.compile_kernels(counts, device, for_means)


class QuantizedReducer:
    """One worker's side of the quantized All-Reduce for a fixed set of gradients: it splits them into chunks,
    quantizes and sums them, and keeps the error-feedback residuals.

    Args:
        shapes: the gradients' shapes, by name.
        fmt: the format of the matrices; None leaves them unquantized.
        position: this worker's host, and its local rank in that host.
        device: the gradients' device.
        numel: the full model's number of gradient elements, which sets the chunk size; by default the
            total of ``shapes``.
        dtype: what unquantized chunks are sent in between hosts.
        options: whether chunks may be split or joined, and the GPU's room for their residuals.

    Attributes:
        chunks: what the gradients are split into; each chunk is sent as one message.
        sizes: the number of elements of each gradient.
        turn: the number of earlier means, which the owner counts.
        checksum: a one-element tensor that is not finite if any averaged gradient of this step is not. See
            :meth:`finish_step`.
    """

    def __init__(
        self,
        shapes: Shapes,
        fmt: TileFormat | None,
        position: WorkerPosition,
        device: torch.device,
        numel: int | None = None,
        dtype: torch.dtype = torch.float32,
        options: ChunkOptions = _DEFAULT_OPTIONS,
    ) -> None:
        self.sizes = {name: math.prod(shape) for name, shape in shapes.items()}
        if fmt and position.hosts > 1 and not fmt.runs_on(device):
            raise SettingsError(
                f"a format below 4 bits, such as int1, was chosen for gradients on {device}",
                "these formats compute in float64, which Apple's GPUs lack",
                "choose averaging='int4', or train on the CPU",
            )
        self._position = position
        self._workers = position.hosts * position.workers_per_host
        self._one_hop = count_hops_between_hosts(position.hosts) == 1
        self._shapes = shapes
        self._dtype = dtype
        self._chunk_size = tiling.choose_chunk_size(numel or sum(self.sizes.values()), device.type == "cpu")
        self.options = options
        is_small = self._chunk_size <= tiling.SMALLEST_CHUNK
        self._splits = options.splits_last_chunks and position.hosts > 1 and is_small
        joins_as_cpu = options.may_have_cpu_peers or device.type == "cpu"
        self._joins = self._one_hop and position.workers_per_host == 1 and not joins_as_cpu
        self.chunks = self.plan_chunks(fmt if position.hosts > 1 else None)
        self.checksum = torch.zeros(1, dtype=torch.float32, device=device)
        self._quantizers = {
            p: _get_quantizer(p.format, *p.shape[1:], device) for p in self.chunks if p.format
        }
        self._tables = {
            chunk: TileTable(chunk, self.checksum.device)
            for chunk, quantizer in self._quantizers.items()
            if isinstance(quantizer, FusedQuantizer)
        }
        self._state_device = device if options.room == math.inf else torch.device("cpu")
        self._residuals = {p: self._make_residual(p) for p in self._quantizers}
        self._states = {p: self._make_state(p) for p in self._quantizers}  # each [hosts, tiles, ...]
        self._residual_chunks = adapter_residuals.join_residual_chunks(self.chunks)
        self._early: dict[GradientChunk, Tensor] = {}  # the gathered messages of this step's residuals
        self._signs: dict[GradientChunk, ResidualSigns] = {}  # the same for `split`
        self.turn = 0

    def plan_chunks(self, fmt: TileFormat | None) -> list[GradientChunk]:
        """Return the chunks in which a format would send these gradients."""
        size = self._chunk_size if fmt else min(self._chunk_size, _LARGEST_UNQUANTIZED)
        chunks = tiling.split_gradients_into_chunks(self._shapes, size, self._workers, fmt)
        if fmt and self._joins:
            return join_small_chunks(chunks, self._workers)
        return split_last_chunks(chunks, self._workers, fmt is not None) if self._splits else chunks

    def _make_residual(self, chunk: GradientChunk) -> Residual:
        shape = (self._position.hosts, chunk.shape[0] // self._workers, *chunk.shape[1:])
        is_fused = isinstance(self._quantizers[chunk], FusedQuantizer)
        like = self.checksum.to(RESIDUAL_DTYPE) if is_fused else self.checksum
        if like.itemsize > self.options.room:
            return OffloadedResidual(shape, like)
        return Residual(like.new_zeros(shape))

    def _make_state(self, chunk: GradientChunk) -> dict[str, Tensor]:
        residual = self._residuals[chunk].read()
        state = chunk.format.make_state(residual.flatten(0, 1)) if chunk.format else {}
        return {kind: torch.unflatten(x.contiguous(), 0, residual.shape[:2]) for kind, x in state.items()}

    def compile_quantizers(self) -> bool:
        """Compile the quantizers with torch.compile; return False if any stays eager because no compiler
        works, or kernels are turned off.
        """
        if not are_kernels_enabled():
            return False
        fused = True
        for chunk, quantizer in self._quantizers.items():
            hosts, shard = self._residuals[chunk].shape[:2]
            if isinstance(quantizer, CompilableQuantizer):
                if self.checksum.is_cpu and os.environ.get("LOCAL_RANK", "0") == "0":  # a GPU's check says so
                    print_notice_once("Compiling the quantizer, which can take a minute the first time.")
                counts = (hosts * shard,) if self._one_hop else ((hosts - 1) * shard, shard)
                fused &= _compile_quantizer(
                    quantizer, (chunk.shape[0], *counts), self.checksum.device, self._one_hop
                )
        return fused

    def count_bytes_in_flight(self, chunk: GradientChunk) -> int:
        """Return the size of a chunk's message between hosts, and of the shard that waits for the answer."""
        if chunk.format is None:
            return chunk.shape[0] * self._dtype.itemsize
        shard = 0 if self._one_hop else math.prod(self._residuals[chunk].shape[1:])
        return chunk.message_bits // 8 + shard * torch.float32.itemsize

    def iter_all_reduce_collectives(self, chunk: GradientChunk, gradients: Mapping[str, Tensor]) -> Steps:
        """Average one chunk of the gradients over the workers, as a generator that yields each collective to
        run and is sent its result.
        """
        quantizer: Any = self._quantizers.get(chunk)
        message = yield from self._gather_messages(chunk, gradients)
        messages = self._split_by_sender(message)
        # Two hosts' messages are halved, which is exact, before they are added.
        weight, factor = (0.5, 2 / self._workers) if self._one_hop else (1 / self._workers, 1.0)
        has_residuals = chunk in self._early
        if has_residuals:
            early = self._split_by_sender(self._early.pop(chunk))
            messages = WithResiduals(messages + [x.flatten(0, 1) for x in early])
            weight = 1 / self._workers
            factor = 1.0
        signs = [self._split_by_sender(self._signs.pop(chunk).gathered)] if chunk in self._signs else []
        if target := self._locate(chunk, gradients):
            quantizer.decode_into(target, messages, weight, factor, self.checksum, *signs)
            return

        scales = quantizer.view_scales(message) if quantizer else message
        self.checksum.add_(scales.sum(dtype=torch.float32))
        if signs:
            mean = quantizer.decode_with_signs(messages, *signs)
            factor = len(messages) / self._workers
        elif has_residuals:
            mean = quantizer.decode_sum(messages, weight)
        elif quantizer:
            mean = quantizer.decode_mean(*messages) if self._one_hop else quantizer.decode(message, weight)
        elif self._one_hop:
            mean = messages[0].to(torch.float32, copy=True).add_(messages[1]).mul_(weight)
        else:
            mean = message.float() * weight
        chunk.unpack_from_tiles(mean if factor == 1 else mean.mul_(factor), gradients)

    def iter_residual_collectives(self, chunk: GradientChunk) -> Steps:
        """Send the residuals of one of :meth:`list_residual_chunks`. The next gradients' mean adds them."""
        members = (chunk,) if chunk in self._quantizers else chunk.members
        quantizer: Any = self._quantizers[members[0]]
        if isinstance(chunk.format, SplitFormat):
            signs = self._signs[chunk] = ResidualSigns(quantizer, self._position)
            yield from signs.iter_collectives(self._residuals[chunk], self.checksum)
        elif isinstance(chunk.format, NarrowFormat):
            residuals = [self._residuals[member] for member in members]
            sent = adapter_residuals.exchange_residuals(quantizer, residuals, self._position, self.checksum)
            self._early.update(zip(members, (yield from sent), strict=True))

    def list_residual_chunks(self) -> list[GradientChunk]:
        """Return the chunks in which residuals are sent alone: in ``split``, or an adapter's below 4 bits."""
        return self._residual_chunks

    def _locate(self, chunk: GradientChunk, gradients: Mapping[str, Tensor]) -> Tiles | None:
        """Return a chunk's tiles where they lie, if its quantizer can reach them there."""
        return self._tables[chunk].locate(gradients) if chunk in self._tables else None

    def _gather_messages(self, chunk: GradientChunk, gradients: Mapping[str, Tensor]) -> hops.Hops:
        encodes_whole_chunk = self._one_hop and self._position.workers_per_host == 1
        if encodes_whole_chunk and (source := self._locate(chunk, gradients)):
            held = [self._quantize_with_residuals(chunk, source, slice(None))]
        else:
            tiles = yield from hops.sum_inside_host(
                chunk.pack_into_tiles(gradients, torch.float32), self._position
            )
            held = self._encode_outgoing(chunk, tiles)
            del tiles  # a chunk in flight holds only its messages and its own shard
        return (yield from hops.exchange(held, partial(self._encode_sum, chunk), self._position))

    def _split_by_sender(self, gathered: Tensor) -> list[Tensor]:
        """Return the one message with the shards' sums, or else both hosts' with their workers' slices."""
        if not self._one_hop:
            return [gathered]
        by_worker = torch.unflatten(gathered, 0, (self._position.workers_per_host, 2, -1))
        return [x.flatten(0, 1) for x in by_worker.unbind(1)]

    def _encode_outgoing(self, chunk: GradientChunk, tiles: Tensor) -> list[Tensor]:
        """Return a chunk's first message between hosts. If that scatters quantized shards, return also the
        shard that this host sums, unquantized.
        """
        if chunk.format is None:
            return [tiles.to(self._dtype)]
        if self._one_hop:
            return [self._quantize_with_residuals(chunk, tiles, slice(None))]
        host = self._position.host
        shards = tiles.view(self._residuals[chunk].shape)
        own = shards[host].clone()
        shards[host] = shards[-1]
        message = self._quantize_with_residuals(chunk, shards[OTHER_SHARDS].flatten(0, 1), OTHER_SHARDS)
        return [order_by_receiver(message, self._position), own]

    def _encode_sum(self, chunk: GradientChunk, received: Tensor, own_shard: Tensor | None = None) -> Tensor:
        """Return the message with the sum of this host's shard of a chunk and those that it has received."""
        if own_shard is None:  # an unquantized message includes it
            return hops.sum_over_senders(received, self._position.hosts)
        shards = remove_own_shard(received, self._position)
        others = hops.sum_over_senders(self._quantizers[chunk].decode(shards.flatten(0, 1)), len(shards))
        return self._quantize_with_residuals(chunk, others.add_(own_shard), OWN_SHARD)

    def _quantize_with_residuals(self, chunk: GradientChunk, tiles: Any, shards: slice) -> Tensor:
        state = {kind: x[shards].flatten(0, 1) for kind, x in self._states[chunk].items()}
        turn = {"turn": self.turn} if chunk.format and chunk.format.takes_turn else {}
        with self._residuals[chunk].edit(shards) as residual:
            if signs := self._signs.get(chunk):
                return signs.encode_gradient(shards, tiles, residual.flatten(0, 1), **state, turn=self.turn)
            return self._quantizers[chunk].encode(tiles, residual.flatten(0, 1), **state, **turn)

    def finish_step(self, checksums: Tensor) -> None:
        """Finish a step's reduction: zero the error-feedback residuals if any of ``checksums`` (sums over the
        averaged gradients) is not finite, since the optimizer skips such a step.
        """
        overflow = checksums.sum().mul_(0).isnan()  # isfinite() has more kernels, in each module of FSDP2
        if not overflow.is_cpu or overflow:  # asking an accelerator would stall the host
            tensors = [kept for state in self._states.values() for kept in state.values()]
            for residual in self._residuals.values():
                if isinstance(residual, OffloadedResidual):
                    residual.zero_if(overflow)
                else:
                    tensors.append(residual.read())
            zero_if(tensors, overflow)
        self.checksum.zero_()

    def widen_room(self, room: float) -> None:
        """Move the offloaded residuals that fit a larger ``room`` to the GPU, with no chunk in flight."""
        self.options = self.options._replace(room=room)
        for chunk, residual in self._residuals.items():
            if isinstance(residual, OffloadedResidual) and residual.itemsize <= room:
                self._residuals[chunk] = Residual(residual.read())

    def copy_residuals(self) -> dict[str, Tensor]:
        """Return a flat copy of each gradient's error-feedback residual by name, and the format's state."""
        flat = {name: make_zeros(size, self._state_device) for name, size in self.sizes.items()}
        for chunk, residual in self._residuals.items():
            shards = residual.read().to(self._state_device).float()
            if self._position.workers_per_host == 1:  # all rows are this worker's
                chunk.unpack_from_tiles(self._swap_own_and_last_shard(shards), flat)
            else:
                unpack_nonzero_rows(chunk, self._zero_pad_to_full_chunk(shards), flat)
            for kind, local in self._states[chunk].items():
                parts = _split_state_by_parameter(chunk, kind, self._zero_pad_to_full_chunk(local))
                flat |= {key: x.to(self._state_device, copy=True) for key, x in parts.items()}
        return flat

    def load_residuals(
        self, residuals: Mapping[str, Tensor], estimates_state: bool = True
    ) -> dict[str, Tensor]:
        """Load the error-feedback residuals from a checkpoint, and return the entries that this reduction
        does not use.

        Unused entries belong to other parameters, or to elements that this worker does not quantize. Where
        the format's state is missing, it is estimated from the residuals, or else left as it is.

        Raises:
            CheckpointError: a residual of another size than its parameter.
        """
        for name in self.sizes.keys() & residuals.keys():
            if residuals[name].numel() != self.sizes[name]:
                raise CheckpointError(
                    f"the residual of {name!r} has {residuals[name].numel()} elements",
                    f"expected {self.sizes[name]}, as many as this process holds of that parameter",
                    "load the state that this process saved for the same model",
                )
        rest = {
            key: x for key, x in residuals.items() if get_param_name_from_state_key(key) not in self.sizes
        }
        for chunk in self._residuals:
            self._take_residual(chunk, rest, residuals)
        self._load_states(residuals, estimates_state)
        for name in self.sizes.keys() & rest.keys():
            if (unused := rest.pop(name)).any():
                rest[name] = unused.to(self._state_device, torch.float32, copy=True).flatten()
        return rest

    def _take_residual(
        self, chunk: GradientChunk, rest: dict[str, Tensor], saved: Mapping[str, Tensor]
    ) -> None:
        """Move this worker's slice of a chunk out of ``rest``, leaving the tensors of ``saved`` unchanged."""
        for name, *_ in chunk.parts:
            if name not in rest:
                rest[name] = self.checksum.new_zeros(self.sizes[name], device=self._state_device)
            elif rest[name] is saved.get(name):
                rest[name] = saved[name].to(self._state_device, torch.float32, copy=True).flatten()
        residual = self._residuals[chunk]
        tiles = chunk.pack_into_tiles(rest, torch.float32).view(-1, *residual.shape)
        residual.write(self._swap_own_and_last_shard(tiles[self._position.local]))
        tiles[self._position.local] = 0.0
        chunk.unpack_from_tiles(tiles, rest)
        for name, first, height, width in chunk.parts:
            if (first + height) * width == self.sizes[name] and not rest[name].any():
                del rest[name]  # or the copies would add up to a full model

    def _load_states(self, saved: Mapping[str, Tensor], estimates: bool) -> None:
        """Restore the format's state of each part that the checkpoint has in as many tiles, in any chunk."""
        anywhere = {_remove_position(key): x for key, x in saved.items()}
        for chunk, state in self._states.items():
            initial_state = self._make_state(chunk) if estimates else state
            for kind, initial in initial_state.items():
                full = self._zero_pad_to_full_chunk(initial)
                for key, part in _split_state_by_parameter(chunk, kind, full).items():
                    stored = saved.get(key, anywhere.get(_remove_position(key)))
                    if stored is not None and stored.shape == part.shape:
                        part.copy_(stored)
                state[kind].copy_(self._swap_own_and_last_shard(full[self._position.local]))

    def _zero_pad_to_full_chunk(self, local_state: Tensor) -> Tensor:
        """Expand this worker's quantization state to the layout of a full gradient
        chunk, with zeros for what the host's other workers hold.
        """
        tiles = local_state.new_zeros(self._position.workers_per_host, *local_state.shape)
        tiles[self._position.local] = self._swap_own_and_last_shard(local_state)
        return tiles

    def _swap_own_and_last_shard(self, shards: Tensor) -> Tensor:
        if self._one_hop:
            return shards
        order = list(range(len(shards)))
        host = self._position.host
        order[host], order[-1] = order[-1], order[host]
        return shards[order]


def _split_state_by_parameter(chunk: GradientChunk, kind: str, state: Tensor) -> dict[str, Tensor]:
    """Return one kind of state of a chunk's tiles, as flat views by checkpoint key.

    Each slice of a parameter gets one key. It includes the slice's position in the chunk, since that can
    change between steps under FSDP2. That is the position before joining, which is the same on every device.
    """
    keys = [
        f"{part.name}:{part.first},{span.start}-{span.stop} of {member.shape}:{kind}"
        for member in chunk.members or [chunk]
        for part, span in member.iter_row_ranges_with_tiles()
    ]
    by_tile = state.view(chunk.shape[0], -1)
    views = [by_tile[span].view(-1) for _, span in chunk.iter_row_ranges_with_tiles()]
    return dict(zip(keys, views, strict=True))


def _remove_position(key: str) -> str:
    """Return a state's key with the number of its tiles in place of their position in a chunk."""
    return re.sub(r",(\d+)-(\d+) of \([\d, ]+\)", lambda span: f",{int(span[2]) - int(span[1])}", key)


def get_param_name_from_state_key(key: str) -> str | None:
    """Return the parameter's name in a checkpoint key of a format's state; None for any other key."""
    match = re.fullmatch(r"(.*):\d[^:]*:\w+", key)
    return match[1] if match else None
