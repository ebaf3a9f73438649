"""What a way to keep workers together costs in steps: how many it needs for the loss that All-Reduce reaches.

A step that is 1.2 times as fast gains nothing where 1.3 times as many are needed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral import averaging as methods
from hf_decentral import topology as topologies
from hf_decentral.codecs.formats import FORMATS, GRADIENT_ONLY, PLAIN, QUANTIZED, StepRatio, check_for_gossip
from hf_decentral.config.strategy import ALLREDUCE
from hf_decentral.errors import SettingsError, TopologyError, out_of_range, unknown_name
from hf_decentral.files import read_config

GOSSIP = "gossip"
CONDITIONS = "2,000 steps of a 1 M GPT-2"
"""Where :data:`PRICES` were measured; other models and lengths have other prices."""


PRICES: Mapping[str, StepRatio] = {
    ALLREDUCE: FORMATS[PLAIN].step_ratio,
    **{f"{ALLREDUCE}+{name}": FORMATS[name].step_ratio for name in QUANTIZED},
    GOSSIP: StepRatio(
        1.3, "1.25 to 1.4", "`complete` and `aer` 3.3 to 4.0 % above All-Reduce's loss, 3 seeds"
    ),
    "every": StepRatio(1.4, "1.35 to 1.5", "`every(4, …)` another 1.3 % above, 500 steps, 3 seeds"),
}
"""By the kind of method, from runs of a GPT-2 with 1.06 M parameters on 4 workers, 2,000 steps of 512 tokens.
Half the steps cost All-Reduce 9 % of loss there, so ``p`` percent are ``2^(p / 9)`` times as many steps."""


def steps_to_same_loss(topology: str, averaging: str, prices: Mapping[str, float] | None = None) -> float:
    """Optimizer steps until All-Reduce's loss, relative to All-Reduce.

    Args:
        topology: its name, or ``"allreduce"``.
        averaging: the method.
        prices: the user's own, as :func:`checked` returns them; they go before :data:`PRICES`. In both the
            most specific name counts: ``"aer+int4"``, ``"aer"``, ``"gossip+int4"``, ``"gossip"``.
    """
    if (topology, averaging) == (ALLREDUCE, PLAIN):
        return 1.0
    kinds = topology, topology.partition("(")[0], ALLREDUCE if topology == ALLREDUCE else GOSSIP
    names = [_joined(name) for kind in kinds for name in (f"{kind}+{averaging}", kind)]
    usual = {name: price.steps for name, price in PRICES.items()}
    return next(table[name] for table in (prices or {}, usual) for name in names if name in table)


def checked(prices: Mapping[str, Any]) -> dict[str, float]:
    """The user's own prices.

    Raises:
        SettingsError: a name of no topology or averaging method, or a number that is no factor.
    """
    for name, steps in prices.items():
        kind, plus, averaging = str(name).partition("+")
        if "(" in kind:
            with suppress(TopologyError):  # numbers of workers are not known here
                topologies.build(kind, 1)
        elif kind not in (known := [*PRICES, *topologies.names()]):
            raise unknown_name("price", name, known)
        if plus and not (kind == ALLREDUCE and averaging in GRADIENT_ONLY):
            check_for_gossip(averaging, f"in the price of {name}")
            methods.build(averaging)
        if isinstance(steps, bool) or not isinstance(steps, int | float) or not 0 < steps < math.inf:
            advice = "1.3 stands for 30 % more steps to the loss that All-Reduce reaches"
            raise out_of_range(f"the price of {name}", steps, "a factor above 0", advice)
    return {_joined(name): float(steps) for name, steps in prices.items()}


def read(path: Path) -> dict[str, float]:
    """The user's own prices, out of a file in YAML or JSON.

    Raises:
        SettingsError: it cannot be read, or holds something else.
    """
    try:
        prices = read_config(path)
    except ValueError as error:
        raise SettingsError(
            f"{str(path)!r} cannot be read as prices ({error})",
            "expected YAML or JSON with a factor for each name",
            'write for example {"gossip": 1.1, "allreduce+int4": 1.0}',
        ) from error
    return checked(prices)


def _joined(name: str) -> str:
    """A name without the spaces that may stand in it."""
    return "".join(name.split())
