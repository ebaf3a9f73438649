"""The formats in which All-Reduce sends gradients. Importing this module does not import torch.

Settings, handlers, the planner, benchmarks and experiments all read this table.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, cast

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.utils.names import import_object, parse_call_expression

if TYPE_CHECKING:
    from hf_decentral.sync.codecs.gradients.tiles import TileFormat

PLAIN = "plain"
AUTO_FORMAT = "auto"
SPLIT = "split"
"""The format that sends most of a gradient during the next step. ``auto`` may choose it too."""
SPLIT_BYTES_PER_ELEMENT = 6
"""The bytes that ``split`` needs per element: the look-ahead's offset, signs in flight, and a margin."""
AUTO_CHOICES = PLAIN, "bf16", "int8", "int4"
"""The formats among which ``auto`` chooses, the most exact first."""
DENSE_CHOICES = SPLIT, "subbit(32)"
"""The further formats among which ``auto`` chooses if all weights are trained, the most exact first."""
PROVEN_BETA1 = (0.8, 0.95)
PROVEN_BETA2 = (0.95, 0.999)
"""The ranges of Adam's betas in which ``auto`` may go below 4 bits; see benchmarks/late_gradients.py."""
PROVEN_OPTIMIZERS = "Adam or AdamW with beta1 {}-{} and beta2 {}-{}".format(*PROVEN_BETA1, *PROVEN_BETA2)
_BETA1_WITHOUT_LOOK_AHEAD = 0.6  # with this beta1 or a smaller one, Adam trains best without a look-ahead
MAX_BYTES_SHARE_TO_SUGGEST = 0.9
"""Advice names a format only if it sends less than this share of the current one's bytes."""
DENSE = "-dense"
"""The suffix of a format that sends an adapter like any other matrices, as checkpoints of release 0.1 do."""
IDLE = "-idle"
"""The suffix of a format that also sends an adapter's residual as a step starts, when the link is idle."""
_ADAPTER_FORMAT_PATH = ".sync.codecs.gradients.narrow_format.NarrowFormat"


class GpuWork(NamedTuple):
    """What a format costs a GPU with Triton in a step on two hosts. The planner estimates its time from it.

    Attributes:
        encode_bytes: the bytes of memory that encoding reads and writes for each float32 parameter.
        decode_bytes: the same for decoding both hosts' messages.
        launches: the kernels for each chunk.
    """

    encode_bytes: float
    decode_bytes: float
    launches: int


GPU_WORK = {
    "int8": GpuWork(16, 6.5, 4),
    "int4": GpuWork(15, 6.5, 4),
    "int2": GpuWork(156, 72, 129),  # in plain torch, like int1
    "int1": GpuWork(124, 72, 125),
    SPLIT: GpuWork(36, 6.5, 13),
    "subbit": GpuWork(30, 4.5, 11),
}
ADAPTER_WORK = GpuWork(31, 4.5, 4)
"""The same for each message in the format of an adapter."""
FUSED_LOOK_AHEAD_BYTES = 40
LOOK_AHEAD_BYTES = 88
"""The bytes that a look-ahead moves in a step for each float32 weight, with Triton and in plain torch."""


class GradientFormat(NamedTuple):
    """The properties of one format in which All-Reduce can send gradients, such as ``bf16`` or ``int4``.

    Attributes:
        bits: the nominal bits per element; None for formats that torch's own DDP hooks send.
        gossip_fallback: the format to use instead while a run still gossips, before it switches to
            All-Reduce; None if gossip supports this format.
        compiled_time: the share of its time that the quantizer takes on a CPU once it is compiled, by
            benchmarks/quantizer_cost.py.
        tolerance: the largest relative error that the ``doctor`` command accepts.
        look_ahead: the default of the setting ``look_ahead`` where this format is sent between hosts.
        home: the dotted path of the callable that returns a quantized format's ``TileFormat``.
        arguments: the names of that callable's optional arguments, which are positive integers.
        caution: a warning about the cases in which the loss may be worse than All-Reduce's. A run prints it
            at the start, and the planner compares such a format only on request.
        choices: the dotted path of the values among which a run chooses if the argument is left out, the most
            exact first.
        slack: the share by which a more exact choice may lengthen a step.
        adapter_bits: the most bits per element of an adapter, which then has the format of ``narrow.py``.
    """

    bits: float | None = None
    gossip_fallback: str | None = None
    compiled_time: float = 1.0
    tolerance: float = 0.15
    look_ahead: float = 0.0
    home: str = ""
    arguments: tuple[str, ...] = ()
    caution: str = ""
    choices: str = ""
    slack: float = 0.05
    adapter_bits: float = 0.0


FORMATS = {
    PLAIN: GradientFormat(),
    "bf16": GradientFormat(),
    "int8": GradientFormat(
        8,
        compiled_time=0.6,
        tolerance=0.01,
        home=".sync.codecs.gradients.quantizer.int8",
    ),
    "int4": GradientFormat(
        4,
        compiled_time=0.6,
        home=".sync.codecs.gradients.quantizer.int4",
    ),
    "int2": GradientFormat(
        2,
        "int4",
        look_ahead=0.5,
        home=".sync.codecs.gradients.low_bit_format.int2",
        adapter_bits=2.3,
    ),
    SPLIT: GradientFormat(
        1.2,
        "int4",
        compiled_time=0.8,
        tolerance=0.3,
        look_ahead=1.0,  # most of a gradient is a whole step late
        home=".sync.codecs.gradients.split.SplitFormat",
        adapter_bits=0.65,
    ),
    "int1": GradientFormat(
        1,
        "int4",
        look_ahead=0.5,
        home=".sync.codecs.gradients.low_bit_format.int1",
        adapter_bits=1.3,
    ),
    "subbit": GradientFormat(
        0.15,
        "int4",
        look_ahead=0.5,
        home=".sync.codecs.gradients.subbit.SubBitFormat",
        arguments=("k",),
        caution="subbit is meant for fine-tuning with AdamW or Adafactor. In hf-decentral's own short runs "
        "it ended about 1 % above All-Reduce's loss with SGD, with Muon, and in pre-training, which needs "
        "subbit(8) or subbit(2). Compare it with int4 before a long run.",
        choices=".sync.codecs.gradients.subbit.PERIODS",
        slack=0.1,  # in this format fewer bits raise the loss, so exactness may take more time
        adapter_bits=0.65,
    ),
}
# ``auto`` sends int4 until it has chosen a format.
_AUTO_PROPERTIES = FORMATS["int4"]._replace(gossip_fallback="int4")
_MOST_BITS_FIRST = sorted(FORMATS, key=lambda name: FORMATS[name].bits or math.inf, reverse=True)
QUANTIZED = {name: cast(float, FORMATS[name].bits) for name in _MOST_BITS_FIRST if FORMATS[name].bits}
"""The bits of each quantized format, finest first."""

GRADIENT_ONLY = tuple(name for name in _MOST_BITS_FIRST if FORMATS[name].gossip_fallback)
"""The formats that gossip lacks, finest first."""

_ADAPTER_FORMATS = [name for name in _MOST_BITS_FIRST if FORMATS[name].adapter_bits and name != SPLIT]
_SMALLEST_ADAPTER_FORMAT = _ADAPTER_FORMATS[-1]
ADAPTER_CHOICES = (*_ADAPTER_FORMATS[:-1], _SMALLEST_ADAPTER_FORMAT + IDLE, _SMALLEST_ADAPTER_FORMAT)
"""The further formats among which ``auto`` chooses for an adapter, the most exact first."""


@dataclass(frozen=True)
class FormatSpec:
    """The parts of a format's name, such as ``subbit(2)-dense``.

    Attributes:
        family: the name without arguments and suffix, such as ``subbit``.
        call: the name without its suffix, such as ``subbit(2)``.
        is_dense: whether it ends in :data:`DENSE`.
        is_idle: whether it ends in :data:`IDLE`.
    """

    family: str
    call: str
    is_dense: bool = False
    is_idle: bool = False

    @property
    def suffix(self) -> str:
        """The name's ending after ``call``: :data:`IDLE`, :data:`DENSE` or none."""
        if self.is_idle:
            return IDLE
        return DENSE if self.is_dense else ""

    @property
    def row(self) -> GradientFormat:
        """The family's properties; those of ``plain`` if it is no gradient format."""
        return _AUTO_PROPERTIES if self.family == AUTO_FORMAT else FORMATS.get(self.family, FORMATS[PLAIN])


@lru_cache
def parse_format(averaging: str) -> FormatSpec:
    """Return the parts of a name. It refuses none, since gossip's methods are looked up here too."""
    is_dense = averaging.endswith(DENSE)
    is_idle = averaging.endswith(IDLE)
    call = averaging.removesuffix(IDLE if is_idle else DENSE)
    has_rules = ";" in averaging  # only gossip takes rules that give some parameters another method
    family = averaging if has_rules else call.partition("(")[0].strip()
    return FormatSpec(family, call, is_dense, is_idle)


def strip_arguments(averaging: str) -> str:
    """Return the name of a format or method without the arguments in parentheses."""
    return parse_format(averaging).family


def is_quantized(averaging: str | None) -> bool:
    """Return whether ``averaging`` names a quantized gradient format, or begins in one, as ``auto`` does."""
    return averaging is not None and parse_format(averaging).row.bits is not None


def is_gradient_only(averaging: str) -> bool:
    """Return whether ``averaging`` names a gradient format that gossip lacks."""
    return parse_format(averaging).row.gossip_fallback is not None


def is_gradient_format(averaging: str) -> bool:
    """Return whether All-Reduce has this format. Gossip's ``int4(0.5)`` is none."""
    spec = parse_format(averaging)
    known = ADAPTER_CHOICES if spec.suffix else (*FORMATS, AUTO_FORMAT)
    return spec.call in known or bool(spec.row.arguments)


def list_choices(averaging: str) -> tuple[str, ...]:
    """Return the formats among which a run chooses, the most exact first; none if ``averaging`` is fixed."""
    if averaging in FORMATS and FORMATS[averaging].choices:
        values = import_object(FORMATS[averaging].choices)
        return tuple(f"{averaging}({value})" for value in values)
    return AUTO_CHOICES if averaging == AUTO_FORMAT else ()


def list_choices_below_4_bits(rank: int) -> tuple[str, ...]:
    """Return the further formats of ``auto`` for an adapter of this rank, or with 0 for all weights."""
    return ADAPTER_CHOICES if rank else DENSE_CHOICES


def get_allowed_slowdown(averaging: str) -> float:
    """Return the share by which a more exact choice may lengthen a step."""
    return parse_format(averaging).row.slack


def has_adapter_format(averaging: str) -> bool:
    """Return whether a format sends an adapter's matrices in a way of their own."""
    spec = parse_format(averaging)
    return bool(spec.row.adapter_bits) and not spec.is_dense


def count_messages(averaging: str) -> int:
    """Return how often a step sends an adapter's matrices in a format; in ``split``, all matrices."""
    spec = parse_format(averaging)
    return 2 if spec.is_idle or spec.family == SPLIT else 1


def uses_adapter_format(averaging: str, rank: int) -> bool:
    """Return whether a run sends all its matrices in the format for adapters.

    Args:
        rank: the adapter's rank if only an adapter is trained, and otherwise 0.
    """
    return rank > 0 and has_adapter_format(averaging)


def get_loss_warning(averaging: str) -> str:
    """Return the warning with which a run in this format starts, or an empty string."""
    return parse_format(averaging).row.caution


def _parse_arguments(averaging: str) -> tuple[int, ...]:
    spec = parse_format(averaging)
    name = spec.family
    names = spec.row.arguments
    with suppress(ValueError, TypeError):
        given = parse_call_expression(spec.call).arguments or ()
        if len(given) <= len(names) and all(type(number) is int and number > 0 for number in given):
            return given
    expected = f"{name} or {name}({', '.join(names)}) with whole numbers, 1 or more" if names else name
    raise out_of_range_error("averaging", averaging, expected, "correct the arguments, or leave them out")


def normalize_format_name(averaging: str) -> str:
    """Return a format in its canonical spelling; raise a :class:`SettingsError` for bad arguments."""
    spec = parse_format(averaging)
    arguments = ", ".join(map(str, _parse_arguments(averaging)))
    if arguments:
        return f"{spec.family}({arguments}){spec.suffix}"
    return spec.family + spec.suffix


def build_format(averaging: str) -> TileFormat:
    """Return the quantized format of this name; raise a :class:`SettingsError` if there is none."""
    if not isinstance(averaging, str) or not is_quantized(averaging):
        raise unknown_name_error("averaging for All-Reduce", averaging, QUANTIZED)
    row = parse_format(averaging).row
    built = import_object(row.home)(*_parse_arguments(averaging))
    if has_adapter_format(averaging):
        built = replace(built, adapter=import_object(_ADAPTER_FORMAT_PATH)(row.adapter_bits))
    return cast("TileFormat", built)


def get_gradient_format_title(name: str) -> str:
    """Return the display title of a gradient format, such as ``"All-Reduce in 4 bits"`` for ``"int4"``."""
    bits = QUANTIZED.get(name, 0)
    if bits >= 1 and name != SPLIT:
        unit = "bits" if bits > 1 else "bit"
        return f"All-Reduce in {bits} {unit}"
    return "All-Reduce" if name == PLAIN else f"All-Reduce in {name}"


def count_hops_between_hosts(hosts: int) -> int:
    """Return how many times in a row a quantized gradient crosses the network.

    It goes to the host that sums it, and back. Two hosts exchange their gradients directly, in as many bytes.
    """
    return min(hosts - 1, 2)


def resolve_look_ahead_setting(averaging: str, explicit_value: float | None) -> float:
    """Return the setting ``look_ahead`` if it is given, and otherwise the default of ``averaging``."""
    return parse_format(averaging).row.look_ahead if explicit_value is None else explicit_value


def scale_look_ahead_for_beta1(default: float, beta1: float) -> float:
    """Return a format's look-ahead for Adam's ``beta1``. With little momentum it amplifies oscillations."""
    scale = (beta1 - _BETA1_WITHOUT_LOOK_AHEAD) / (PROVEN_BETA1[0] - _BETA1_WITHOUT_LOOK_AHEAD)
    return default * min(1.0, max(0.0, scale))


def are_betas_tested_below_4_bits(betas: Sequence[float]) -> bool:
    """Return whether the formats below 4 bits are known to reach All-Reduce's loss with Adam's ``betas``."""
    ranges = PROVEN_BETA1, PROVEN_BETA2
    # The betas are rounded, since a momentum schedule may overshoot its limit by a rounding error.
    return len(betas) == 2 and all(
        low <= round(beta, 6) <= high for beta, (low, high) in zip(betas, ranges, strict=True)
    )


def check_all_reduce_averaging(averaging: str) -> None:
    """Raise a :class:`SettingsError` unless ``averaging`` names a format that All-Reduce supports."""
    if not is_gradient_format(averaging):
        raise SettingsError(
            f"averaging={averaging!r} was given with topology='allreduce'",
            f"All-Reduce sends gradients in one of these formats: {', '.join(FORMATS)}, or {AUTO_FORMAT}",
            "leave averaging out, or name a topology such as 'aer'",
        )


def check_gossip_averaging(averaging: str, error_context: str = "for gossip") -> None:
    """Raise a :class:`SettingsError` if ``averaging`` names a format that only All-Reduce supports, such as
    ``int1``.
    """
    if is_gradient_only(averaging):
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
    return parse_format(averaging).row.gossip_fallback or averaging
