"""The demo's short table: how soon each method reaches the final loss of the best stock choice."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table

from hf_decentral.tools.experiments.compare import compute_mean_time_to_loss
from hf_decentral.tools.experiments.results import MethodRuns, find_one_machine
from hf_decentral.tools.experiments.tables import MISSING_CELL, build_table
from hf_decentral.tools.experiments.verdict import Verdict


def build_brief_table(methods: Sequence[MethodRuns], verdict: Verdict, estimated_times: bool) -> Table:
    """Return a table with a row for each method, one machine first. It measures against the verdict's
    reference, and has speedups only if the verdict allows them.
    """
    reference = verdict.reference or methods[0]
    one_machine = find_one_machine(methods)
    target = compute_mean_time_to_loss(reference, reference) if verdict.allows_speedups else None
    rows = []
    for method in sorted(methods, key=lambda method: method is not one_machine):
        seconds = compute_mean_time_to_loss(method, reference)
        rows.append([
            method.label,
            _format(seconds, ",.1f", missing="not reached"),
            _format(target / seconds if target and seconds else None, ".2f"),
            _format(method.mean("val_loss"), ".3f"),
            _format(method.mean("sent_bytes"), ",.0f", scale=1e-6),
        ])  # fmt: skip
    time = f"seconds to loss {_format(reference.mean('val_loss'), '.3f')}"
    if estimated_times:
        time += " (computed)"
    return build_table(["", time, "speedup", "final loss", "MB sent"], rows)


def _format(value: float | None, form: str, scale: float = 1, missing: str = MISSING_CELL) -> str:
    return missing if value is None else format(value * scale, form)
