"""Say what each value of the setting ``method`` stands for, and which other settings it overrides."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.launch_file import OPTIM
from hf_decentral.job.config.settings import parse_setting
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, COMPRESSION, GOSSIP, OFF, SyncStrategy
from hf_decentral.sync.codecs.gradients.formats import (
    AUTO_FORMAT,
    PLAIN,
    is_gradient_format,
    is_gradient_only,
)

_IMPLIED_SETTINGS = {
    AUTO: {"topology": ALLREDUCE, "averaging": AUTO_FORMAT},
    COMPRESSION: {"topology": ALLREDUCE, "averaging": AUTO_FORMAT},
    GOSSIP: {"topology": AUTO, OPTIM: "accumadam"},
    OFF: {"topology": ALLREDUCE, "averaging": PLAIN},
}
# These settings together describe a method, so a lower source cannot add one of them to another method.
METHOD_SETTINGS = (
    "method",
    "topology",
    "averaging",
    "look_ahead",
    "order",
    "delay",
    "gossip_between",
    "algorithm",
    "period",
    "cluster",
    "write_cluster",
    OPTIM,
    "accum",
    "horizon",
)


class Source(NamedTuple):
    """The unchecked settings of one source, and what messages call it, such as a file's path."""

    label: str
    settings: dict[str, Any]


def drop_overridden_settings(sources: Sequence[Source]) -> list[Source]:
    """Return the sources, highest precedence first, with at most one ``method`` and nothing against it.

    A method yields to a higher source that asks for another one. Otherwise it overrides the lower sources.

    Raises:
        SettingsError: an unknown method, or one that its own source contradicts.
    """
    kept = []
    higher: dict[str, Any] = {}
    for label, given in sources:
        settings = dict(given)
        if "method" in higher:
            settings = {name: value for name, value in given.items() if name not in METHOD_SETTINGS}
        elif "method" in settings:
            method = parse_setting("method", settings.pop("method"))
            _check_source_agrees(method, Source(label, settings))
            # `--topology allreduce` asks for the plain baseline, also if a file has `method: auto`.
            is_replaced = method != GOSSIP and "topology" in higher
            if not is_replaced and _find_contradiction(method, settings | higher) is None:
                settings["method"] = method
        kept.append(Source(label, settings))
        higher = settings | higher
    return kept


def expand_method(sources: Sequence[Source]) -> list[Source]:
    """Return the sources with the settings that ``method`` stands for, as a source right below its own."""
    expanded = []
    for source in drop_overridden_settings(sources):
        expanded.append(source)
        method = source.settings.get("method")
        if method is not None:
            expanded.append(Source(label_method(method), dict(_IMPLIED_SETTINGS[method])))
    return expanded


def merge_sources(sources: Sequence[Source]) -> dict[str, Any]:
    """Return the settings that mean in a single source what these sources mean together."""
    merged: dict[str, Any] = {}
    for source in drop_overridden_settings(sources):
        merged = source.settings | merged
    return merged


def label_method(method: str) -> str:
    """Return the name of the source of the settings that a method stands for."""
    return f"method {method}"


def _check_source_agrees(method: str, source: Source) -> None:
    name = _find_contradiction(method, source.settings)
    if name is not None:
        implied = " and ".join(f"{key}={value}" for key, value in _IMPLIED_SETTINGS[method].items())
        raise SettingsError(
            f"method={method!r} was given with {name}={source.settings[name]!r} ({source.label})",
            f"expected one of them, since method={method} stands for {implied}",
            f"remove {name} to use that method, or remove the method",
        )


def _find_contradiction(method: str, settings: Mapping[str, Any]) -> str | None:
    """Return the name of a setting that asks for another kind of method; None if all only refine this one."""
    if "algorithm" in settings:
        return "algorithm"
    values = {"averaging": PLAIN, **_IMPLIED_SETTINGS[method], **settings}
    averaging = parse_setting("averaging", values["averaging"])
    strategy = SyncStrategy.parse(parse_setting("topology", values["topology"]), averaging)
    if strategy.uses_gossip != (method == GOSSIP):
        return "topology"

    if method == GOSSIP:
        is_usable = strategy.switch_step is not None or not is_gradient_only(averaging)
    elif method == OFF:
        is_usable = averaging == PLAIN
    else:
        is_usable = is_gradient_format(averaging)
    return None if is_usable else "averaging"
