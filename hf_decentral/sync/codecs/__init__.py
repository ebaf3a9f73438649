"""Compress tensors for sending.

The table below lists the codecs for the vectors that gossip sends. A codec knows nothing of workers or of
error feedback. ``signs.py`` and ``factors.py`` serve streamed gossip, and ``gradients/`` has the formats of
All-Reduce.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from hf_decentral.utils.names import NameRegistry
from hf_decentral.utils.names import RegistryEntry as AnyRow


@dataclass(frozen=True)
class CodecEntry(AnyRow):
    """One entry of the codec registry: how to build the codec, and the default step size ``gamma`` with which
    compressed gossip moves towards the neighbours when it uses that codec.
    """

    # `gamma(*arguments)` is the default consensus step size under error feedback; the less a codec sends, the
    # smaller. Tuned on MNIST with 16 workers on a ring and skewed data shards.
    gamma: Callable[..., float] = lambda *arguments: 1.0


TABLE = NameRegistry(
    "codec",
    {
        "bf16": CodecEntry(".sync.codecs.half.bf16", "two bytes per element, the range of float32"),
        "fp16": CodecEntry(".sync.codecs.half.fp16", "two bytes per element, three more bits of precision"),
        "int4": CodecEntry(".sync.codecs.blockwise.int4", "4 bits per element, one scale per 128"),
        "int8": CodecEntry(".sync.codecs.blockwise.int8", "8 bits per element, one scale per 128"),
        "low_rank": CodecEntry(
            ".research.codecs.low_rank.LowRank",
            "low-rank factors of each matrix: low_rank(rank)",
            (4,),
            lambda rank: min(1.0, 0.05 * rank),
        ),
        "random_k": CodecEntry(
            ".research.codecs.sparse.RandomK",
            "a random slice of the elements: random_k(fraction)",
            (0.1,),
            lambda fraction: max(0.1, fraction),
        ),
        "top_k": CodecEntry(
            ".research.codecs.sparse.TopK",
            "the largest elements: top_k(fraction)",
            (0.05,),
            lambda fraction: min(1.0, max(0.1, 1.6 * fraction)),
        ),
    },
)
