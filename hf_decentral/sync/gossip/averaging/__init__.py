"""Gossip's averaging methods: what workers send and how they combine it (read base.py first).

Each method has a row in the table below, which names its file. Most files are in ``research/``.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import SettingsError
from hf_decentral.sync import codecs
from hf_decentral.utils.lazy import make_lazy_getattr
from hf_decentral.utils.names import NameRegistry, ParsedCallExpression, parse_call_expression
from hf_decentral.utils.names import RegistryEntry as Entry

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.averaging.base import (
        Averaging,
        Exchange,
        LocalStepInfo,
        ResumeOnMainThread,
        State,
        check_global_average,
        combine_plan_checks,
        plain,
        require_order,
    )


def _make_builder_for_method_alias(template: str) -> Callable[..., Averaging]:
    """Return a function that builds the averaging method which a short name stands for. ``template`` is a
    template such as ``"choco(top_k({}), {})"``, filled with the function's arguments.
    """
    return lambda *numbers: build(template.format(*numbers))


TABLE = NameRegistry(
    "averaging",
    {
        "al_dsgd": Entry(
            ".research.al_dsgd.al_dsgd",
            "a pull towards the neighbours of lowest loss and highest degree: al_dsgd(best, degree)",
            (0.1, 0.1),
        ),
        "amsgrad": Entry(
            ".research.amsgrad.amsgrad",
            "AMSGrad with second moments averaged across workers: amsgrad(beta1, beta2, least)",
            (0.9, 0.999, 1e-6),
        ),
        "anytime": Entry(
            ".research.second_point.anytime",
            "gradients at a running mean of the iterates; twice the bytes: anytime(power)",
            (1.0,),
        ),
        "bf16": Entry(
            _make_builder_for_method_alias("deepsqueeze(bf16)"), "parameters in bfloat16, with error feedback"
        ),
        "blend": Entry(
            ".research.anchored.blend",
            "fragments in turn, blended with their average: blend(fragments, keep)",
            (4, 0.0),
        ),
        "choco": Entry(
            ".sync.gossip.averaging.compressed.choco",
            "compressed differences from the neighbours' copies, with any codec: choco(codec, gamma)",
            ("top_k", None),
        ),
        "d2": Entry(".research.d2.d2", "exact diffusion, which removes the bias of heterogeneous data"),
        "dadam3": Entry(
            ".research.second_point.dadam3",
            "optimistic steps with adaptive moments: dadam3(beta1, beta2, beta3)",
            (0.0, 0.99, 0.1),
        ),
        "dc_s3gd": Entry(
            ".research.dc_s3gd.dc_s3gd",
            "gradients corrected for the delay of the average: dc_s3gd(lam)",
            (0.2,),
        ),
        "decentlam": Entry(
            ".research.decentlam.decentlam",
            "momentum of local step plus averaging, without bias: decentlam(beta)",
            (0.9,),
        ),
        "deepsqueeze": Entry(
            ".sync.gossip.averaging.compressed.deepsqueeze",
            "parameters in any codec, with error feedback: deepsqueeze(codec, gamma)",
            ("int8", None),
        ),
        "diloco": Entry(
            ".research.outer.diloco",
            "an outer step with Nesterov momentum: diloco([codec,] rate, momentum)",
            (0.7, 0.9),
        ),
        "fp16": Entry(
            _make_builder_for_method_alias("deepsqueeze(fp16)"), "parameters in float16, with error feedback"
        ),
        "gradient_tracking": Entry(
            ".research.gradient_tracking.gradient_tracking",
            "steps along an estimate of the mean gradient; twice the bytes",
        ),
        "int4": Entry(
            _make_builder_for_method_alias("choco(int4)"), "differences in 4 bits, one scale per 128 elements"
        ),
        "int8": Entry(
            _make_builder_for_method_alias("deepsqueeze(int8)"),
            "8 bits, one scale per 128 elements, with error feedback",
        ),
        "low_rank": Entry(
            _make_builder_for_method_alias("choco(low_rank({}), {})"),
            "low-rank approximations of the differences: low_rank(rank, gamma)",
            (4, 0.2),
        ),
        "moniqua": Entry(
            ".research.moniqua.moniqua",
            "the parameters modulo a bound, in 8 or 4 bits: moniqua(bits, bound)",
            (8, 2.0),
        ),
        "noloco": Entry(
            ".research.outer.noloco",
            "an outer step with a few neighbours: noloco(rate, momentum)",
            (0.7, 0.5),
        ),
        "optimistic": Entry(
            ".research.second_point.optimistic", "gradients one update ahead, for min-max games"
        ),
        "palsgd": Entry(
            ".research.anchored.palsgd",
            "DiLoCo with a pull towards the anchor in every step: palsgd(eta, rate, momentum)",
            (0.5, 0.7, 0.9),
        ),
        "plain": Entry(".sync.gossip.averaging.base.Averaging", "uncompressed parameters"),
        "powergossip": Entry(
            ".research.powergossip.powergossip",
            "low-rank differences between neighbours, by a joint power iteration: powergossip(rank)",
            (1,),
        ),
        "pullback": Entry(
            ".research.anchored.pullback",
            "a pull towards an anchor that follows the mean: pullback(alpha, beta)",
            (0.6, 0.7),
        ),
        "push_sum": Entry(
            ".research.push_sum.push_sum", "parameters with a weight each, for directed rounds"
        ),
        "qg_dadam": Entry(
            ".research.quasi_global.qg_dadam",
            "Adam with quasi-global moments, of the averaged update: qg_dadam(beta1, beta2)",
            (0.9, 0.999),
        ),
        "qg_dsgdm": Entry(
            ".research.quasi_global.qg_dsgdm",
            "quasi-global momentum, of the averaged update: qg_dsgdm(beta)",
            (0.9,),
        ),
        "quantimed": Entry(
            ".research.quantimed.quantimed",
            "random rounding without error feedback: quantimed(bits, epsilon)",
            (8, 0.5),
        ),
        "random_k": Entry(
            _make_builder_for_method_alias("choco(random_k({}), {})"),
            "a random slice of the differences: random_k(fraction, gamma)",
            (0.1, 0.1),
        ),
        "scalecom": Entry(
            ".research.scalecom.scalecom",
            "sparse updates, at indices that a rotating leader chooses: scalecom(fraction, beta)",
            (0.05, 1.0),
        ),
        "slowmo": Entry(
            ".research.outer.slowmo",
            "an outer step with slow momentum: slowmo(beta, alpha)",
            (0.5, 1.0),
        ),
        "sparseloco": Entry(
            ".research.outer.sparseloco",
            "an outer step on the largest differences, in 2 bits: sparseloco(density, rate, decay)",
            (1 / 32, 1.0, 0.95),
        ),
        "ssd_sgd": Entry(
            ".research.ssd_sgd.ssd_sgd",
            "local steps extrapolated from the last average: ssd_sgd(b)",
            (0.5,),
        ),
        "stream": Entry(
            ".sync.gossip.stream.rule.stream",
            "differences from a shared model, a fragment in each step: stream(period, delay, interval)",
            (25, 2, 0),
        ),
        "streaming_diloco": Entry(
            ".research.outer.streaming_diloco",
            "fragments in turn, mixed in: streaming_diloco([codec,] fragments, rate, momentum, alpha)",
            (4, 0.7, 0.9, 0.5),
        ),
        "top_k": Entry(
            _make_builder_for_method_alias("choco(top_k({}), {})"),
            "the largest differences: top_k(fraction, gamma)",
            (0.05, 0.1),
        ),
    },
)
"""The registry of all averaging methods, by name.

In an entry's defaults, a string names the default codec, and None means the gamma that suits the codec.
"""

OPTIONAL_CODECS = dict.fromkeys(("diloco", "streaming_diloco"), ("int4", "int8", "bf16", "fp16"))
"""The codecs that a method accepts in addition to its numeric arguments: ``diloco(int4, 0.7, 0.9)``."""

__all__ = [
    "TABLE",
    "Averaging",
    "Entry",
    "Exchange",
    "LocalStepInfo",
    "ResumeOnMainThread",
    "State",
    "build",
    "check_global_average",
    "combine_plan_checks",
    "names",
    "plain",
    "require_order",
]

__getattr__ = make_lazy_getattr(
    __name__, dict.fromkeys({*__all__} - {"TABLE", "Entry", "build", "names"}, "base")
)
names = TABLE.names
"""A function that returns the names of all averaging methods."""


def is_stream(averaging: str) -> bool:
    """Return whether a value of ``averaging`` names streamed gossip, whatever rules follow it."""
    method = averaging.partition(";")[0]
    return method.partition("(")[0].strip() == "stream"


def build(name: str) -> Averaging:
    """Build an averaging method from its name.

    Args:
        name: a name from the table, with a codec and arguments if it takes any: ``"top_k(0.01)"``,
            ``"choco(int8, 0.5)"``.

    Raises:
        SettingsError: the name is unknown, or the method does not take these arguments.
    """
    base_name = name.partition("(")[0].strip()
    row = TABLE[base_name]
    try:
        call = parse_call_expression(name)
    except ValueError:
        raise _make_wrong_arguments_error(name, base_name, row.defaults) from None

    # An optional codec is taken out of the numeric arguments, as in `diloco(int4, 0.7)`.
    options = {}
    given = call.arguments or ()
    allowed = OPTIONAL_CODECS.get(call.name)
    named = [value for value in given if isinstance(value, ParsedCallExpression)]
    if allowed and named:
        if len(named) > 1 or named[0].name not in allowed or named[0].arguments:
            raise SettingsError(
                f"averaging={name!r} was given",
                f"expected numbers, and at most one of the codecs {', '.join(allowed)}",
                f"write '{call.name}(int4)', or use 'sparseloco' to send only the largest differences",
            )
        numbers = tuple(value for value in given if not isinstance(value, ParsedCallExpression))
        call = ParsedCallExpression(call.name, numbers)
        options["codec"] = codecs.TABLE[named[0].name].make()

    method: Averaging = row.make(*_resolve_method_arguments(name, call, row.defaults), **options)
    return method


def _resolve_method_arguments(
    averaging_spec: str, call: ParsedCallExpression, defaults: tuple[Any, ...]
) -> list[Any]:
    """Validate the arguments of a method or codec, fill in defaults, and build any codec among them."""
    given = call.arguments or ()
    values: list[Any] = []
    gamma = 1.0
    for k, default in enumerate(defaults):
        if isinstance(default, str):
            codec = given[k] if k < len(given) else ParsedCallExpression(default)
            if not isinstance(codec, ParsedCallExpression):
                raise _make_wrong_arguments_error(averaging_spec, call.name, defaults)
            row = _look_up_codec_or_raise(averaging_spec, codec.name)
            numbers = _resolve_method_arguments(averaging_spec, codec, row.defaults)
            values.append(row.make(*numbers))
            gamma = row.gamma(*numbers)
        elif k < len(given):
            values.append(given[k])
        else:
            values.append(gamma if default is None else default)
    for value in (*values, *given[len(defaults) :]):
        if isinstance(value, ParsedCallExpression) and value.name in {*codecs.TABLE, *TABLE}:
            raise SettingsError(
                f"averaging={averaging_spec!r} was given, with a codec for {call.name!r}",
                "expected numbers: without error feedback, a codec's error would change the mean of the "
                "parameters, or the weights of push-sum",
                "write 'choco(int8)' or 'deepsqueeze(int8)', which feed the error back",
            )
    if len(given) > len(defaults) or not all(map(_has_type_of_default, values, defaults)):
        raise _make_wrong_arguments_error(averaging_spec, call.name, defaults)
    return [
        int(value) if type(default) is int else value for value, default in zip(values, defaults, strict=True)
    ]


def _has_type_of_default(value: Any, default: Any) -> bool:
    """Return whether ``value``, an argument in a string such as ``"slowmo(0.5)"``, has the type of its
    default: a finite number, and a whole one if the default is an int.

    A string default stands for a codec. Codecs are checked elsewhere, so any value passes.
    """
    if isinstance(default, str):
        return True
    return type(value) in (int, float) and isfinite(value) and (type(default) is not int or value % 1 == 0)


def _look_up_codec_or_raise(averaging_spec: str, codec_name: str) -> codecs.CodecEntry:
    if codec_name in TABLE and codec_name != "plain" and codec_name not in codecs.TABLE:
        raise SettingsError(
            f"averaging={averaging_spec!r} was given, with the method {codec_name!r} in the place of a codec",
            f"expected one of {', '.join(codecs.TABLE.names())}: two methods would each keep "
            "the compression error, and send it twice",
            "choose one of the two methods, with a codec in it",
        )
    return codecs.TABLE[codec_name]


def _make_wrong_arguments_error(averaging_spec: str, name: str, defaults: tuple[Any, ...]) -> SettingsError:
    """Return the error for arguments that a method or codec does not take."""
    numbers = sum(not isinstance(default, str) for default in defaults)
    count = f"at most {numbers} number{'s' if numbers > 1 else ''}" if numbers else ""
    takes = " and ".join(part for part in ("a codec" if len(defaults) > numbers else "", count) if part)
    takes = f"{takes} in parentheses" if takes else "nothing in parentheses"
    return SettingsError(
        f"averaging={averaging_spec!r} was given",
        f"expected the name of a method, and {takes} after {name!r}",
        "write it like 'int8', 'top_k(0.01)' or 'choco(int8, 0.5)'",
    )
