"""Say whether a format below 4 bits sends fewer bytes of a model. For an adapter it may not."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.codecs.gradients import formats
from hf_decentral.codecs.gradients.tiles import Shapes, compute_bits_per_element

_REFERENCE, _SMALLEST = formats.AUTO_CHOICES[-1], formats.AUTO_SUGGESTIONS[-1]
_WORTHWHILE = 0.9  # a format that keeps a larger share of the bytes is not called smaller
_MOSTLY_UNQUANTIZED = 16  # bits; such a model is tiny, and narrow matrices are not the cause


@dataclass(frozen=True)
class FormatBits:
    """The bits that the quantized formats take for a model's gradients. It keeps no model alive."""

    shapes: Shapes
    workers: int

    def count_bits(self, averaging: str) -> float:
        """Return the bits a parameter in a quantized format, including scales, factors and vectors."""
        return compute_bits_per_element(self.shapes, self.workers, formats.build_format(averaging))

    def has_smaller_format(self, averaging: str) -> bool:
        """Return whether any format sends noticeably fewer bytes than this one."""
        if not formats.is_quantized(averaging):
            return True
        return self.count_bits(formats.list_choices(_SMALLEST)[-1]) < _WORTHWHILE * self.count_bits(averaging)

    def describe_missing_saving(self, averaging: str) -> str:
        """Return a warning if a format below 4 bits sends about as much as ``int4``; otherwise nothing."""
        bits, reference = self.count_bits(averaging), self.count_bits(_REFERENCE)
        if bits < _WORTHWHILE * reference or reference > _MOSTLY_UNQUANTIZED:
            return ""
        return (
            f"{averaging} sends about {bits:.1f} bits a parameter of this model, and {_REFERENCE} "
            f"{reference:.1f}, because narrow matrices such as an adapter's keep 4 bits and their scales. "
            "To send less, use more gradient accumulation or train fewer parameters."
        )
