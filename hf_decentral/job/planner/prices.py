"""Read the step ratios that users give with ``--prices``, in place of those of ``ratio_table.py``."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError, TopologyError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.codecs.gradients.formats import (
    PLAIN,
    check_gossip_averaging,
    is_gradient_only,
    strip_arguments,
)
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.utils.files import read_config_dict

GOSSIP = "gossip"
_KINDS = ALLREDUCE, GOSSIP, "every"


def find_given_ratio(topology: str, averaging: str, step_ratios: Mapping[str, float]) -> float | None:
    """Return the user's ratio for a configuration, or None if there is none."""
    if (topology, averaging) == (ALLREDUCE, PLAIN):  # the unit
        return None
    names = _list_price_names(topology, averaging)
    return next((step_ratios[name] for name in names if name in step_ratios), None)


def _list_price_names(topology: str, averaging: str) -> list[str]:
    """Return the names under which a configuration's ratio may be listed, the most specific first."""
    kinds = topology, topology.partition("(")[0], ALLREDUCE if topology == ALLREDUCE else GOSSIP
    family = strip_arguments(averaging) if topology == ALLREDUCE else averaging
    return [_strip_whitespace(kind + end) for kind in kinds for end in (f"+{averaging}", f"+{family}", "")]


def validate_steps_to_loss_ratios(step_ratios: Mapping[str, Any]) -> dict[str, float]:
    """Check the user's ratios of steps needed (relative to All-Reduce), and return them with whitespace
    removed from the configuration names.

    Raises:
        SettingsError: an unknown topology or averaging method, or a ratio that is not a positive number.
    """
    for name, steps in step_ratios.items():
        kind, plus, averaging = str(name).partition("+")
        if "(" in kind:
            with suppress(TopologyError):  # only the syntax can be checked: the number of workers is unknown
                topologies.build(kind, 1)
        elif kind not in (known := [*_KINDS, *topologies.names()]):
            raise unknown_name_error("step ratio", name, known)
        if plus and not (kind == ALLREDUCE and is_gradient_only(averaging)):
            check_gossip_averaging(averaging, f"in the step ratio of {name}")
            methods.build(averaging)
        if isinstance(steps, bool) or not isinstance(steps, int | float) or not 0 < steps < math.inf:
            advice = "1.3 means 30 % more steps to reach All-Reduce's loss"
            raise out_of_range_error(f"the step ratio of {name}", steps, "a factor above 0", advice)
    return {_strip_whitespace(name): float(steps) for name, steps in step_ratios.items()}


def read_steps_to_loss_ratios(path: Path) -> dict[str, float]:
    """Read from a YAML or JSON file how many steps each configuration needs, relative to All-Reduce.

    Raises:
        SettingsError: the file is unreadable or invalid.
    """
    try:
        prices = read_config_dict(path)
    except ValueError as error:
        raise SettingsError(
            f"{str(path)!r} cannot be read as step ratios ({error})",
            "expected YAML or JSON with a factor for each name",
            'write for example {"gossip": 1.1, "allreduce+int4": 1.0}',
        ) from error
    return validate_steps_to_loss_ratios(prices)


def _strip_whitespace(name: str) -> str:
    """Return a name with all whitespace removed."""
    return "".join(name.split())
