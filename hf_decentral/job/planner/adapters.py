"""Describe a low-rank adapter to the planner: its shapes, its rank, and when its chunks can be sent."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import accumulate

import numpy as np

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.codec_costs import name_gradients, plan_gradient_chunks
from hf_decentral.job.planner.measured import ClusterProfile, Piece, Shapes
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank

# The inputs and outputs of a Llama's linear layers, in quarters of its width: q, k, v, o, gate, up and down.
_LINEAR_LAYERS = (4, 4), (4, 1), (4, 1), (4, 4), (4, 14), (4, 14), (14, 4)
_WIDTH_PER_BLOCK = 128  # an 8B Llama has 32 blocks of width 4,096
_UNIT = 64  # of a quarter of the width
_MAX_BLOCKS = 128
_ROUNDING = 1e-6


def guess_adapter_shapes(parameters: float, rank: int) -> Shapes:
    """Return the shapes of LoRA on all linear layers of a Llama, with about this many trained parameters."""
    per_quarter = rank * sum(map(sum, _LINEAR_LAYERS))  # parameters of a block
    exact = math.sqrt(parameters * _WIDTH_PER_BLOCK / (4 * per_quarter))
    quarter = _UNIT * max(round(exact / _UNIT), math.ceil(rank / _UNIT))
    blocks = min(max(1, round(parameters / (per_quarter * quarter))), _MAX_BLOCKS)
    pairs = (((rank, quarter * inputs), (quarter * outputs, rank)) for inputs, outputs in _LINEAR_LAYERS)
    return tuple(shape for pair in pairs for shape in pair) * blocks


def declare_adapter(profile: ClusterProfile, rank: int, parameters: float) -> ClusterProfile:
    """Return the cluster with an adapter of this rank. It keeps measured shapes, and guesses missing ones.

    Raises:
        SettingsError: the measured shapes are not those of such an adapter.
    """
    declared = replace(profile, about={**profile.about, "is_adapter": True})
    if not profile.work.shapes:
        return replace(declared, work=replace(profile.work, shapes=guess_adapter_shapes(parameters, rank)))
    if (measured := find_rank(declared)) != rank:
        raise SettingsError(
            f"--rank={rank} was given, and the narrow side of the measured matrices is {measured}",
            "expected the rank of the adapter that was calibrated",
            "leave --rank out, or give the other adapter's --params and --step-seconds too",
        )
    return declared


def is_declared_adapter(profile: ClusterProfile) -> bool:
    """Return whether the user gave a rank. A cluster file lacks the names by which PEFT declares one."""
    return bool(profile.about.get("is_adapter"))


def find_rank(profile: ClusterProfile) -> int:
    """Return the rank if the trained matrices are an adapter's, and otherwise 0."""
    return find_adapter_rank(name_gradients(profile.work.shapes, is_declared_adapter(profile)))


def schedule_chunks(profile: ClusterProfile, fmt: str) -> tuple[Piece, ...]:
    """Return the share of backward after which each chunk is complete, and its share of the bytes.

    A chunk holds only matrices of one kind, so one chunk of each kind is complete only when backward ends.
    """
    work = profile.work
    declared = is_declared_adapter(profile)
    sizes = {name: math.prod(shape) for name, shape in name_gradients(work.shapes, declared).items()}
    times, shares = zip(*work.pieces, strict=True)
    produced = np.fromiter(accumulate(sizes.values()), float) / sum(sizes.values())
    pieces = np.searchsorted(np.cumsum(shares)[:-1], produced - _ROUNDING)
    ready = {name: times[piece] for name, piece in zip(sizes, pieces, strict=True)}
    chunks = plan_gradient_chunks(work.shapes, fmt, profile.workers, profile.is_on_cpu, declared)
    bits = sum(chunk.message_bits for chunk in chunks)
    return tuple(
        sorted((max(ready[part.name] for part in own.parts), own.message_bits / bits) for own in chunks)
    )
