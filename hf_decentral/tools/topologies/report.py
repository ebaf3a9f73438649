"""Summarize a topology's rounds and mixing speed, for ``hf-decentral topology``."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from hf_decentral.errors import SettingsError, TopologyError, get_expectation
from hf_decentral.rounds import Round
from hf_decentral.topology import build
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.topology.spectrum import (
    MAX_ROUNDS,
    Spectrum,
    measure_consensus_contraction,
    measure_mixing_speed,
)
from hf_decentral.topology.traffic import count_mean_model_copies_sent

MAX_SPECTRUM_WORKERS = 128  # the spectrum of larger matrices takes minutes
REDUCTION_FACTOR = 1e6  # by which `measure_rounds_to_consensus` shrinks the consensus distance


def is_independent_of_host_layout(name: str, workers: int, hosts: Hosts) -> bool:
    """Return whether a topology has the same rounds on ``hosts`` as with one worker per host."""
    return build(name, workers, hosts).rounds() == build(name, workers).rounds()


def format_round(round: Round) -> str:
    """Format a round as one line of text: ``{0,1}`` is a group that averages, ``0 <-> 2 (0.67)`` a pair with
    its weight, and ``0 <- 1 (0.5)`` a one-way link.
    """
    if round.is_idle:
        return "no exchange"
    if round.groups is None and (shifts := _find_common_neighbour_offsets(round)):
        return "each i <- " + ", ".join(f"i{shift:+d} ({weight:.3g})" for shift, weight in shifts)
    groups = round.groups or ()
    grouped = {worker for group in groups for worker in group}
    words = ["{" + ",".join(map(str, group)) + "}" for group in groups]
    idle = 0
    for i, row in enumerate(round.rows):
        if i in grouped:
            continue
        senders = round.get_in_neighbours(i)
        if not senders:
            idle += 1
        elif len(senders) > 1 or round.get_in_neighbours(senders[0]) != (i,):
            words.append(f"{i} <- " + ", ".join(f"{j} ({weight:.3g})" for j, weight in row if j != i))
        elif i < senders[0]:
            weight = dict(row)[senders[0]]
            words.append(f"{{{i},{senders[0]}}}" if weight == 0.5 else f"{i} <-> {senders[0]} ({weight:.3g})")
    return "  ".join(words) + (f"  ({idle} idle)" if idle else "")


def _find_common_neighbour_offsets(round: Round) -> tuple[tuple[int, float], ...]:
    """Return the ``(shift, weight)`` pairs if all workers receive from the same offsets, else ``()``."""
    half = round.workers // 2
    rows = {
        tuple(sorted((half - (half + i - j) % round.workers, weight) for j, weight in row if j != i))
        for i, row in enumerate(round.rows)
    }
    return rows.pop() if len(rows) == 1 else ()


def summarize_topology(topology: Topology, mixing: Spectrum | None) -> dict[str, object]:
    """Return a topology's rounds, traffic and mixing rates as a dict for JSON.

    A round is ``{"groups": ...}`` if it averages within groups, else ``{"rows": ...}``: for each worker the
    ``[sender, weight]`` pairs that it sums. For a random topology that never repeats, the values that
    describe one cycle of rounds are None.
    """
    rounds = topology.rounds()
    period = None if topology.list_repeating_rounds() is None else mixing
    return {
        "topology": topology.name,
        "workers": topology.workers,
        "period": topology.period,
        "rounds": [
            {"rows": round.rows} if round.groups is None else {"groups": round.groups} for round in rounds
        ],
        "sent_multiple": count_mean_model_copies_sent(topology, rounds),
        "exact_after": period and period.exact,
        "second_eigenvalue": period and period.second_eigenvalue,
        "spectral_gap": period and 1 - period.second_eigenvalue,
        "expected_contraction": measure_consensus_contraction(topology)
        if topology.list_repeating_rounds() is None
        else None,
        "contraction": period and period.contraction,
        "largest_stable_step": mixing and mixing.largest_stable_step,
    }


def measure_rounds_to_consensus(topology: str, workers: int) -> dict[str, Any]:
    """Count the rounds that the named topology needs to bring ``workers`` to consensus, and return a dict for
    the report; its ``reason`` explains a missing count.
    """
    cell = {"topology": topology, "workers": workers}
    try:
        result = measure_mixing_speed(build(topology, workers), REDUCTION_FACTOR)
    except (SettingsError, TopologyError) as error:
        return {**cell, "rounds": None, "exact_after": None, "how": None, "reason": get_expectation(error)}
    return {
        **cell,
        **asdict(result),
        "reason": f"more than {MAX_ROUNDS:,} rounds" if result.rounds is None else None,
    }
