"""Estimate a method's step ratio in one run, from the rows of ``ratio_table.py``.

The step ratio is the steps that the method needs for All-Reduce's loss, over All-Reduce's steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import log2
from typing import NamedTuple

import numpy as np

from hf_decentral.job.planner import ratio_table as table
from hf_decentral.sync.codecs.gradients import formats

ASSUMED_GPU_TOKENS = 2048  # in a step. That is few, so the run counts as rather short.
_MEASURED_TOPOLOGIES = "aer", "complete", "auto"
# Within 0.1 % of plain gossip's loss, by benchmarks/plans/codecs.yaml. That trains all weights.
_ACCURATE_CODECS = formats.PLAIN, "bf16", "int8", "int4"


class Training(NamedTuple):
    """The part of a job on which step ratios depend.

    Attributes:
        optimizers: the workers that gossip: nodes, or GPUs.
        steps, tokens_per_parameter: the run's length; 0 if it is unknown.
        rank: that of the adapter, if nothing else is trained; otherwise 0.
        is_known_adapter: whether the ratios were measured for that kind of adapter.
    """

    machines: int = 2
    optimizers: int = 2
    steps: int = 0
    tokens_per_parameter: float = 0.0
    is_fine_tuning: bool = False
    has_accumadam: bool = True
    rank: int = 0
    is_known_adapter: bool = True


def estimate_format_ratio(training: Training, averaging: str) -> float:
    """Return the step ratio of All-Reduce in a gradient format."""
    if not formats.is_quantized(averaging):
        return 1.0
    ratio = _find_format_row(training, averaging).ratio
    if not formats.uses_adapter_format(averaging, training.rank):
        return ratio
    if 0 < training.steps < table.ADAPTER_RUN_STEPS:
        ratio += table.ADAPTER_DELAY_STEPS * (1 / training.steps - 1 / table.ADAPTER_RUN_STEPS)
    return round(ratio if training.is_known_adapter else table.UNKNOWN_ADAPTER_FACTOR * ratio, 2)


def estimate_gossip_ratio(training: Training, topology: str = "aer", averaging: str = formats.PLAIN) -> float:
    """Return the step ratio of gossip that is not streamed."""
    is_measured = _is_measured_gossip(training, topology, averaging)
    if is_measured and training.has_accumadam:
        return round(_estimate_papers_ratio(training), 2)
    # Only the paper's method is known to catch up in a long run.
    ratio = _estimate_papers_ratio(Training(optimizers=training.optimizers))
    if not is_measured:
        ratio = max(ratio, _list_rows(table.OTHER_GOSSIP)[0].ratio)
    if topology.startswith("every("):
        ratio += table.SKIPPED_ROUNDS_COST
    return round(1 + (ratio - 1) * _get_optimizer_factor(training), 2)


def estimate_stream_ratio(training: Training, period: int) -> float:
    """Return the step ratio of streamed gossip. A run of unknown length counts as one of many periods."""
    rows = _list_rows(table.STREAM)
    machines = training.machines
    by_machines: dict[float, float] = {1: 1.0}
    for count in {row.optimizers for row in rows}:
        by_period = {row.setting: row.ratio for row in rows if row.optimizers == count}
        by_machines[count] = _interpolate(by_period, period)
    further = (_interpolate(by_machines, machines) - 1) * max(1.0, machines / max(by_machines))
    further *= _get_optimizer_factor(training)
    if training.steps:
        further = max(further, table.FURTHER_PERIODS * period / training.steps * log2(machines) ** 2)
    ratio = min(1 + further, machines)  # at worst, a machine learns nothing from the others
    return round(max(ratio, estimate_gossip_ratio(training) + table.LEAST_STREAM_COST), 2)


def is_ratio_assumed(training: Training, topology: str, averaging: str) -> bool:
    """Return whether a method's step ratio rests on an assumption, and not on runs of that kind."""
    if topology == "allreduce":
        if not formats.is_quantized(averaging):
            return False
        if formats.uses_adapter_format(averaging, training.rank) and not training.is_known_adapter:
            return True
        return _find_format_row(training, averaging).source.startswith(table.ASSUMED)

    if not training.has_accumadam:
        return True
    if formats.strip_arguments(averaging) == "stream":  # its rows are fine-tunes of all weights
        rows = _list_rows(table.STREAM) if training.is_fine_tuning and not training.rank else []
        return all(row.optimizers < training.machines for row in rows)
    if not _is_measured_gossip(training, topology, averaging):
        return True
    if training.rank:
        rows = [row for row in _list_rows(table.ADAPTER_GOSSIP) if row.setting == training.rank]
    else:
        rows = _list_rows(table.FINE_TUNING if training.is_fine_tuning else table.PRETRAINING)
    rows = [row for row in rows if row.optimizers >= training.optimizers]
    length = max(1.0, training.tokens_per_parameter)
    nearest = min(
        rows, key=lambda row: (abs(log2((row.setting or 1) / length)), row.optimizers), default=None
    )
    return nearest is None or nearest.source.startswith(table.ASSUMED)


def _find_format_row(training: Training, averaging: str) -> table.StepRatio:
    fmt = formats.parse_format(averaging).row
    if averaging == formats.SPLIT and not training.rank:
        return _list_rows(table.SPLIT)[0]
    is_below_one_bit = fmt.bits is not None and fmt.bits < 1
    if is_below_one_bit and training.is_fine_tuning and not training.rank:
        for row in _list_rows(table.SUBBIT):
            if training.machines <= row.setting:
                return row
    if not formats.uses_adapter_format(averaging, training.rank):
        return _find_row_by_bits(table.GRADIENTS, fmt.bits or 0.0)
    # A column's bits are what a format can spend on directions, and each hop quantizes again.
    bits = fmt.adapter_bits * formats.count_messages(averaging) * training.rank
    hops = max(1, formats.count_hops_between_hosts(training.machines))
    return _find_row_by_bits(table.ADAPTER_GRADIENTS, bits / hops)


def _is_measured_gossip(training: Training, topology: str, averaging: str) -> bool:
    is_accurate = averaging in _ACCURATE_CODECS and not (training.rank and formats.is_quantized(averaging))
    return topology in _MEASURED_TOPOLOGIES and is_accurate


def _estimate_papers_ratio(training: Training) -> float:
    for row in _list_rows(table.ADAPTER_GOSSIP):
        if training.rank == row.setting and training.optimizers <= row.optimizers:
            return row.ratio
    rows = _list_rows(table.FINE_TUNING if training.is_fine_tuning else table.PRETRAINING)
    by_length = {}
    for length in {row.setting for row in rows}:
        by_count: dict[float, float] = {row.optimizers: row.ratio for row in rows if row.setting == length}
        by_length[length] = _interpolate({1: 1.0, **by_count}, training.optimizers)
    return _interpolate(by_length, 0 if training.rank else training.tokens_per_parameter)


def _get_optimizer_factor(training: Training) -> float:
    return 1.0 if training.has_accumadam else table.OTHER_OPTIMIZER_FACTOR


def _list_rows(method: str) -> list[table.StepRatio]:
    return [row for row in table.STEP_RATIOS if row.method == method]


def _find_row_by_bits(method: str, bits: float) -> table.StepRatio:
    return min((row for row in _list_rows(method) if row.setting <= bits), key=lambda row: row.ratio)


def _interpolate(ratios: Mapping[float, float], key: float) -> float:
    """Interpolate ratios over the logarithm of their keys. Outside those, the nearest ratio holds."""
    keys = sorted(ratios)
    if len(keys) == 1 or key <= keys[0]:
        return ratios[keys[0]]
    return float(np.interp(log2(key), np.log2(keys), [ratios[known] for known in keys]))
