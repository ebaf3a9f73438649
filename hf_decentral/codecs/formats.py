"""The formats in which All-Reduce sends gradients. Importing this module does not import torch.

Settings, handlers, the planner, benchmarks and experiments all read this table.
"""

from __future__ import annotations

from typing import NamedTuple

from hf_decentral.errors import SettingsError

PLAIN = "plain"


class RelativeStepsToConverge(NamedTuple):
    """How many optimizer steps a method needs to reach the loss of uncompressed All-Reduce, as a multiple of
    the steps that All-Reduce needs.

    Attributes:
        steps: the method's steps divided by All-Reduce's steps.
        spread: the known range of that ratio, as text such as ``"1 to 1.03"``.
        source: the measurement or assumption that the ratio comes from.
    """

    steps: float
    spread: str
    source: str


class GradientFormat(NamedTuple):
    """The properties of one format in which All-Reduce can send gradients, such as ``bf16`` or ``int4``.

    Attributes:
        step_ratio: the steps needed to reach a loss, relative to uncompressed All-Reduce.
        bits: the bits per quantized element; None for formats that torch's own DDP hooks send.
        gossip_fallback: the format to use instead while a run still gossips, before it switches to
            All-Reduce; None if gossip supports this format.
        passes: the number of memory passes over the gradients for encoding and for decoding, from which the
            planner estimates their time.
        tolerance: the largest relative error that the ``doctor`` command accepts.
        look_ahead: the default of the setting ``look_ahead`` where this format is sent between hosts.
    """

    step_ratio: RelativeStepsToConverge
    bits: int | None = None
    gossip_fallback: str | None = None
    passes: tuple[int, int] = (6, 3)
    tolerance: float = 0.15
    look_ahead: float = 0.0


FORMATS = {
    PLAIN: GradientFormat(RelativeStepsToConverge(1.0, "1", "the unit; bf16 is taken to lose nothing")),
    "bf16": GradientFormat(RelativeStepsToConverge(1.0, "1", "as plain")),
    "int8": GradientFormat(
        RelativeStepsToConverge(1.0, "1 to 1.03", "taken to be no worse than int4"), 8, tolerance=0.01
    ),
    "int4": GradientFormat(
        RelativeStepsToConverge(1.0, "1 to 1.03", "at most 0.3 % above All-Reduce's loss, 3 seeds"), 4
    ),
    "int2": GradientFormat(
        RelativeStepsToConverge(1.0, "1 to 1.06", "level with look-ahead, one seed, 4,096 tokens a step"),
        2,
        "int4",
        (39, 9),
        look_ahead=0.5,
    ),
    "int1": GradientFormat(
        RelativeStepsToConverge(1.0, "1 to 1.15", "level with look-ahead, 512 to 16,384 tokens a step"),
        1,
        "int4",
        (31, 9),
        look_ahead=0.5,
    ),
}
QUANTIZED = {name: row.bits for name, row in FORMATS.items() if row.bits}
"""The bits of each quantized format."""

GRADIENT_ONLY = tuple(name for name, row in FORMATS.items() if row.gossip_fallback)
"""The formats that gossip lacks, finest first."""


def get_gradient_format_title(name: str) -> str:
    """Return the display title of a gradient format, such as ``"All-Reduce in 4 bits"`` for ``"int4"``."""
    if bits := QUANTIZED.get(name):
        return f"All-Reduce in {bits} bit{'s' * (bits > 1)}"
    return "All-Reduce" if name == PLAIN else f"All-Reduce in {name}"


def count_hops_between_hosts(hosts: int) -> int:
    """Return how many times in a row a quantized gradient crosses the network.

    It goes to the host that sums it, and back. Two hosts exchange their gradients directly, in as many bytes.
    """
    return min(hosts - 1, 2)


def resolve_look_ahead_setting(averaging: str, explicit_value: float | None) -> float:
    """Return the setting ``look_ahead`` if it is given, and otherwise the default of ``averaging``."""
    return FORMATS.get(averaging, FORMATS[PLAIN]).look_ahead if explicit_value is None else explicit_value


def check_all_reduce_averaging(averaging: str) -> None:
    """Raise a :class:`SettingsError` unless ``averaging`` names a format that All-Reduce supports."""
    if averaging not in FORMATS:
        raise SettingsError(
            f"averaging={averaging!r} was given with topology='allreduce'",
            f"All-Reduce sends gradients in one of these formats: {', '.join(FORMATS)}",
            "leave averaging out, or name a topology such as 'aer'",
        )


def check_gossip_averaging(averaging: str, error_context: str = "for gossip") -> None:
    """Raise a :class:`SettingsError` if ``averaging`` names a format that only All-Reduce supports, such as
    ``int1``.
    """
    if averaging in GRADIENT_ONLY:
        raise SettingsError(
            f"averaging={averaging!r} was given {error_context}",
            "it quantizes the gradients of a whole model for All-Reduce, and gossip sends weights",
            "choose topology 'allreduce' (in plain PyTorch, QuantizedAllReduce), or gossip with "
            f"{get_gossip_compatible_averaging(averaging)!r}",
        )


def get_gossip_compatible_averaging(averaging: str) -> str:
    """Return the averaging to use for gossip before a run switches to All-Reduce: ``averaging`` itself, or
    its fallback if only All-Reduce supports it (``int4`` for ``int1``).
    """
    return (averaging in FORMATS and FORMATS[averaging].gossip_fallback) or averaging
