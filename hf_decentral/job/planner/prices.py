"""Step ratios: how many steps a method needs to reach All-Reduce's loss, relative to All-Reduce.

A step that is 1.2 times as fast gains nothing if 1.3 times as many are needed. Users set their own ratios
with ``--prices``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError, TopologyError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.gossip_ratios import TrainingKind, estimate_gossip_ratio, has_measured_ratio
from hf_decentral.sync.codecs.gradients.formats import (
    FORMATS,
    PLAIN,
    QUANTIZED,
    RelativeStepsToConverge,
    check_gossip_averaging,
    get_step_ratio,
    is_gradient_only,
    strip_arguments,
    uses_adapter_format,
)
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.utils.files import read_config_dict

GOSSIP = "gossip"
MEASURED_ON = "2,000 steps of a 1 M GPT-2"
"""The runs behind :data:`STEP_RATIOS`; gossip_ratios.py has other kinds of run, for the paper's method."""


STEP_RATIOS: Mapping[str, RelativeStepsToConverge] = {
    ALLREDUCE: FORMATS[PLAIN].step_ratio,
    **{f"{ALLREDUCE}+{name}": FORMATS[name].step_ratio for name in QUANTIZED},
    GOSSIP: RelativeStepsToConverge(
        1.3, "1.25 to 1.4", "`complete` and `aer` 3.3 to 4.0 % above All-Reduce's loss, 3 seeds"
    ),
    "every": RelativeStepsToConverge(
        1.4, "1.35 to 1.5", "`every(4, …)` another 1.3 % above, 500 steps, 3 seeds"
    ),
}
"""The default ratios, from a GPT-2 with 1.06 M parameters on 4 workers, over 2,000 steps of 512 tokens.
Halving the steps raised All-Reduce's loss by 9 %, so ``p`` % more loss counts as a ratio of ``2^(p / 9)``."""

ADAPTER_GOSSIP = RelativeStepsToConverge(1.02, "0.98 to 1.06", "100 steps of LoRA with AccumAdam, 3 seeds")
"""Gossip's ratio where :func:`is_adapter_gossip_measured`; from benchmarks/gossip_loss.py."""

ADAPTER_GOSSIP_OPTIMIZER = "accumadam"
"""The optimizer without which :data:`ADAPTER_GOSSIP` does not hold."""


def is_adapter_gossip_measured(topology: str, averaging: str, rank: int, hosts: int, workers: int) -> bool:
    """Return whether a job matches the runs behind :data:`ADAPTER_GOSSIP`.

    Those trained an adapter of rank 16 by uncompressed gossip on ``aer``, on 2 and 4 hosts of one worker.
    """
    return (topology, averaging, rank) == ("aer", PLAIN, 16) and hosts == workers and hosts in (2, 4)


def get_steps_to_loss_ratio(
    topology: str,
    averaging: str,
    step_ratios: Mapping[str, float] | None = None,
    rank: int = 0,
    hosts: int = 2,
    workers: int | None = None,
    with_accumadam: bool = True,
    training: TrainingKind | None = None,
) -> float:
    """Return the steps that a configuration needs to reach All-Reduce's loss, relative to All-Reduce.

    Args:
        topology: the topology's name, or ``"allreduce"``.
        averaging: the averaging method.
        step_ratios: the user's validated ratios, which override :data:`STEP_RATIOS`. In both, the most
            specific name wins: ``"aer+int4"``, ``"aer"``, ``"gossip+int4"``, ``"gossip"``.
        rank: that of the adapter, if nothing else is trained; otherwise 0.
        hosts: the number of hosts.
        workers: the number of workers on all hosts; None: one on each.
        with_accumadam: whether gossip trains with AccumAdam, which lowers some ratios.
        training: the kind and length of a run that trains all weights; None: unknown, or an adapter.
    """
    if (topology, averaging) == (ALLREDUCE, PLAIN):
        return 1.0
    names = _list_price_names(topology, averaging)
    defaults = {name: ratio.steps for name, ratio in STEP_RATIOS.items()}
    if topology == ALLREDUCE and uses_adapter_format(averaging, rank):
        defaults[f"{ALLREDUCE}+{strip_arguments(averaging)}"] = get_step_ratio(averaging, rank, hosts).steps
    if with_accumadam and is_adapter_gossip_measured(topology, averaging, rank, hosts, workers or hosts):
        defaults[topology] = ADAPTER_GOSSIP.steps
    elif with_accumadam and training and has_measured_ratio(topology, averaging):
        defaults[topology] = estimate_gossip_ratio(training, workers or hosts)
    return next(table[name] for table in (step_ratios or {}, defaults) for name in names if name in table)


def find_given_ratio(topology: str, averaging: str, step_ratios: Mapping[str, float]) -> float | None:
    """Return the user's ratio for a configuration, or None if there is none."""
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
        elif kind not in (known := [*STEP_RATIOS, *topologies.names()]):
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
