"""Parse and format link rates (``200mbit``) and parameter counts (``124M``).

An implausible value is refused with a suggestion, since its unit is usually wrong.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.utils.names import NameRegistry

MODELS = NameRegistry(
    "model",
    {
        "bert-base": 109_482_240,
        "bert-large": 335_141_888,
        "gpt2": 124_439_808,
        "gpt2-large": 774_030_080,
        "gpt2-medium": 354_823_168,
        "gpt2-small": 124_439_808,
        "gpt2-xl": 1_557_611_200,
        "llama-2-7b": 6_738_415_616,
        "llama-3-8b": 8_030_261_248,
        "resnet-50": 25_557_032,
        "t5-base": 222_903_552,
        "t5-small": 60_506_624,
    },
)
"""The number of trainable parameters of each model; tied ones count once."""

DTYPES = NameRegistry("dtype", {"float32": 4, "bfloat16": 2, "float16": 2, "float64": 8})
"""The bytes per element of each supported parameter dtype."""

LINKS: Mapping[str, str] = {"nvlink": "2000gbit", "pcie": "160gbit", "none": "none"}
"""Rates by name, in one direction, as a collective reaches them: NVLink between A100s (250 GB/s of 300 in the
data sheet), and PCIe 4.0 with 16 lanes (20 GB/s of 32)."""

_SCALES = {"": 1.0, "k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9, "t": 1e12}
_COUNT = re.compile(r"(\d[\d_,]*\.?\d*(?:e\+?\d+)?|\.\d+)\s*([kmbgt]?)", re.IGNORECASE)
_RATE = re.compile(r"(\d*\.?\d+)([kmgt])bit")
# The third group matches units of bits. "Gb" is ambiguous, so it is refused like bytes.
_TYPED_RATE = re.compile(
    r"(\d*\.?\d+)\s*([kmgt])(?:(bits?(?:/s)?|bps|bitps)|(?:i?b|bytes?)(?:/s)?)", re.IGNORECASE
)


def parse_bit_rate(rate: str) -> float | None:
    """Parse a rate such as ``"200mbit"`` into bits per second; return None for ``"none"``."""
    if rate == "none":
        return None
    match = _RATE.fullmatch(rate)
    bits = float(match[1]) * _SCALES[match[2]] if match else 0.0
    if bits <= 0:
        raise _make_invalid_rate_error(f"{rate!r} was given as the bandwidth of a link")
    return bits


def serialize_rate(bits: float | None) -> str:
    """Return a rate as text that :func:`parse_bit_rate` parses; ``"none"`` for None or infinity."""
    return "none" if bits is None or math.isinf(bits) else f"{bits / 1e6:.6f}mbit"


def normalize_bit_rate_flag(flag: str, text: str) -> str:
    """Validate a rate that the user typed, and return it in the form that :func:`parse_bit_rate` parses.

    Args:
        text: ``25gbit``, ``25 Gbit/s``, ``25Gbps``, ``1.6tbit``, or a name of :data:`LINKS`.
    """
    typed = text.strip()
    if typed.lower() in LINKS:
        return LINKS[typed.lower()]
    match = _TYPED_RATE.fullmatch(typed)
    if match is None:
        raise _make_invalid_rate_error(f"{flag}={text!r} was given")
    number = match[1]
    prefix = match[2].lower()
    known = f"{number}{prefix}bit"
    bits = parse_bit_rate(known) or 0.0
    if not match[3] or match[3] == "Bps":
        raise SettingsError(
            f"{flag}={text!r} was given",
            f"links are counted in bits, and {number} {prefix.upper()}B/s are {format_rate(8 * bits)}",
            f"did you mean {known}, or {format_rate(8 * bits)}?",
        )
    if not 1e3 <= bits <= 3.2e12:
        question = "did you mean gbit?" if bits < 1e3 else f"did you mean {format_rate(bits / 1000)}?"
        raise out_of_range_error(flag, text, "1kbit to 3.2tbit in each direction", question)
    return known


def format_rate(bits: float | None) -> str:
    """Format bits per second for display, such as ``25gbit``; None gives ``none``."""
    if bits is None:
        return "none"
    prefix = "t" if bits >= 1e13 else next((p for p in "gm" if bits >= _SCALES[p]), "k")
    return f"{bits / _SCALES[prefix]:.4g}{prefix}bit"


def format_number(value: float) -> str:
    """Format a number with four significant digits; from 1000 on, with all its integer digits."""
    return f"{value:,.4g}" if value < 1000 else f"{value:,.0f}"


def format_link_rate(text: str) -> str:
    """Convert a link rate as stored in a cluster file into short text for display, such as ``25gbit``."""
    return format_rate(parse_bit_rate(text))


def parse_parameter_count(flag: str, text: str) -> float:
    """Parse a parameter count such as ``124M``, ``1.5B`` or ``124_439_808``."""
    match = _COUNT.fullmatch(text.strip())
    value = float(re.sub("[_,]", "", match[1])) * _SCALES[match[2].lower()] if match else 0.0
    if value <= 0:
        expected = "a number above 0, optionally followed by k, M, B or T"
        raise out_of_range_error(flag, text, expected, "write for example 124M or 1.5B")
    if not 1e3 <= value <= 1e13:
        question = f"did you {'mean M where you wrote B' if value > 1e13 else 'leave the M out, as in 124M'}?"
        raise out_of_range_error(flag, text, "1,000 to 10 trillion parameters", question)
    return value


def check_flag_in_range(
    flag: str, value: float, minimum: float, maximum: float, unit: str, advice: str
) -> float:
    """Return ``value`` if it is between ``minimum`` and ``maximum``; otherwise raise a
    :class:`SettingsError`.
    """
    if not minimum <= value <= maximum:  # also refuses NaN
        raise out_of_range_error(flag, value, f"{minimum:g} to {maximum:,.6g} {unit}".rstrip(), advice)
    return value


def _make_invalid_rate_error(problem: str) -> SettingsError:
    return SettingsError(
        problem,
        f"expected a number above 0 with kbit, mbit, gbit or tbit (bits per second), or {', '.join(LINKS)}",
        "write for example 200mbit or 25gbit, or none for an unlimited link",
    )


def check_model_name(name: str) -> None:
    """Raise SettingsError unless a model's name is built in, has the Hub's form, or is a folder."""
    if not (name.strip().lower() in MODELS or "/" in name or Path(name).expanduser().is_dir()):
        raise unknown_name_error("model", name, [*MODELS, "any OWNER/NAME on the Hub", "any folder"])
