"""The demo's short result: how much sooner than one machine each method reaches one machine's loss."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table

from hf_decentral.tools.experiments.compare import TIME_TO_LOSS, TIME_TO_ONE_MACHINE_LOSS, format_duration
from hf_decentral.tools.experiments.headline import describe_gossip
from hf_decentral.tools.experiments.results import MethodRuns, find_one_machine
from hf_decentral.tools.experiments.tables import MISSING_CELL, build_table

_PLAIN_NAMES = {
    "All-Reduce": "DDP",
    "DDP bf16 hook": "DDP with the bf16 hook",
    "All-Reduce in 4 bits": "4-bit compression",
    "AccumAdamW, automatic gossip": "gossip with AccumAdam",
}


class BriefComparison:
    """Compares methods with one machine, or with the baseline if no method trained on one machine.

    Attributes:
        methods: the runs under plain names, those of the reference first.
    """

    def __init__(self, methods: Sequence[MethodRuns]) -> None:
        one_machine = find_one_machine(methods)
        reference = one_machine or methods[0]
        self._time_key = TIME_TO_ONE_MACHINE_LOSS if one_machine else TIME_TO_LOSS
        others = [method for method in methods if method is not reference]
        self.methods = [_relabel_with_plain_name(method) for method in (reference, *others)]

    def build_table(self, estimated_times: bool) -> Table:
        """Return a table with one row for each method."""
        time = f"seconds to {self.methods[0].label}'s loss" + (" (computed)" if estimated_times else "")
        rows = [
            [
                method.label,
                _format(method.mean(self._time_key), ",.1f", missing="not reached"),
                _format(self._compute_speedup(method), ".2f"),
                _format(method.mean("val_loss"), ".3f"),
                _format(method.mean("sent_bytes"), ",.0f", scale=1e-6),
            ]
            for method in self.methods
        ]
        return build_table(["", time, "speedup", "final loss", "MB sent"], rows)

    def describe_result(self) -> str:
        """Return gossip's result or, without gossip, the method that reached the reference's loss first."""
        if sentences := describe_gossip(self.methods, by_time_to_loss=True):
            return ".\n".join(sentences)
        reference, *others = self.methods
        target = reference.mean(self._time_key)
        if not others or target is None:
            return f"There is nothing to compare with the final loss of {reference.label}"
        best = max(others, key=lambda method: self._compute_speedup(method) or 0)
        seconds, speedup = best.mean(self._time_key), self._compute_speedup(best)
        if seconds is None or speedup is None or round(speedup, 2) <= 1:
            return f"No method reached {reference.label}'s final loss sooner than {reference.label} did"
        return (
            f"On {best.runs[0].get('workers')} machines, {best.label} reached {reference.label}'s final "
            f"loss in {format_duration(seconds)} instead of {format_duration(target)}, {speedup:.2f} times "
            "as fast"
        )

    def _compute_speedup(self, method: MethodRuns) -> float | None:
        target, seconds = self.methods[0].mean(self._time_key), method.mean(self._time_key)
        return target / seconds if target and seconds else None


def get_plain_name(label: str) -> str:
    """Return the demo's name for the method that other reports call ``label``."""
    return _PLAIN_NAMES.get(label, label)


def _relabel_with_plain_name(method: MethodRuns) -> MethodRuns:
    name = get_plain_name(method.label)
    return MethodRuns([run._replace(label=name) for run in method.runs])


def _format(value: float | None, form: str, scale: float = 1, missing: str = MISSING_CELL) -> str:
    return missing if value is None else format(value * scale, form)
