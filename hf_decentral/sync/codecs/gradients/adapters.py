"""Recognize the matrices of a low-rank adapter among a model's gradients. It does not import torch."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from statistics import median_low

Shapes = Mapping[str, Sequence[int]]
"""The shape of each gradient by its name, in the order in which backward is expected to produce them."""

SMALLEST_MATRIX = 1024  # elements; smaller tensors, and vectors, are not quantized
WIDE = 64  # matrices with at least this many rows and columns can share a tile shape with little padding
_NARROW = 8  # the long side over the short one; a transformer's own matrices have 4 or less
_FEWEST_PAIRS = 4  # an adapter has some in every layer, and an autoencoder or a recommender one or two
_PEFT_NAME = re.compile(r"(^|\.)lora_(embedding_)?[AB]\.")
_INSIDE_PEFT = re.compile(r"(^|\.)(base_model|default)(\.|$)")  # its wrapper, and an adapter's usual name
_MEASURED_NAME = re.compile(r"(^|\.)lora_([AB]|magnitude_vector)(\.|$)")
_OUTPUT_LAYER = re.compile(r"(^|\.)(lm_head|embed_out|output_projection|predictions\.decoder)\.")


def list_matrices(shapes: Shapes) -> dict[str, tuple[int, int]]:
    """Return the height and width of each gradient that is quantized as a matrix.

    The columns of a tensor with more than two axes are its last axis. If that axis is short, as in a
    convolution, the rows are its first axis instead.
    """
    matrices = {}
    for name, shape in shapes.items():
        sides = [side for side in shape if side != 1]
        numel = math.prod(shape)
        if len(sides) > 1 and numel >= SMALLEST_MATRIX:
            width = sides[-1] if sides[-1] >= WIDE else numel // sides[0]
            matrices[name] = numel // width, width
    return matrices


def find_adapter_matrices(shapes: Shapes) -> dict[str, tuple[int, int]]:
    """Return those of :func:`list_matrices` that belong to an adapter.

    PEFT declares them by name. Otherwise most matrices must be narrow, some of them wide and some tall. So a
    full model's few narrow ones, such as a router or a classifier, keep their format.
    """
    matrices = list_matrices(shapes)
    narrow = {name: x for name, x in matrices.items() if min(x) <= WIDE and max(x) >= _NARROW * min(x)}
    has_pairs = len({height < width for height, width in narrow.values()}) == 2
    declared = {name: x for name, x in matrices.items() if _PEFT_NAME.search(name)}
    is_adapter = 2 * len(narrow | declared) > len(matrices) and (has_pairs or bool(declared))
    return narrow | declared if is_adapter else declared


def find_adapter_rank(shapes: Shapes) -> int:
    """Return the median rank if nothing but an adapter and vectors is trained, and otherwise 0.

    Without PEFT's names, all matrices must come in pairs of one rank.
    """
    adapter = find_adapter_matrices(shapes)
    if not adapter or len(adapter) < len(list_matrices(shapes)):
        return 0
    wide = sorted(height for height, width in adapter.values() if height < width)
    tall = sorted(width for height, width in adapter.values() if height > width)
    if any(map(_PEFT_NAME.search, adapter)) or (wide == tall and len(wide) >= _FEWEST_PAIRS):
        return median_low(map(min, adapter.values()))
    return 0


def is_measured_adapter(shapes: Shapes) -> bool:
    """Return whether an adapter is of a kind whose step ratios were measured: LoRA or DoRA with both factors
    trained, on the blocks' linear layers. Outside PEFT, pairs of narrow matrices count as LoRA.

    Embeddings and output layers were measured only with cut vocabularies, and cost more with the larger one.
    """
    matrices = list_matrices(shapes)
    if any(len(shapes[name]) > 2 or _OUTPUT_LAYER.search(name) for name in matrices):
        return False
    if not any(_PEFT_NAME.search(name) or _INSIDE_PEFT.search(name) for name in matrices):
        return True
    # Variants such as AdaLoRA differ from LoRA only by a vector.
    names = [name for name in shapes if name in matrices or "lora_" in name]
    factors = {match[0][-2] for match in map(_PEFT_NAME.search, names) if match}
    return factors == {"A", "B"} and all(map(_MEASURED_NAME.search, names))
