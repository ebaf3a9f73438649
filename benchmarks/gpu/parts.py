"""What the parts of ``make gpu`` share: their options, their results, and their emulated nodes."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.tools.bench.gpu_nodes import make_node_environment
from hf_decentral.tools.bench.namespaces import NamespaceHosts

ROOT = Path(__file__).resolve().parents[2]
UNSHAPED = "400gbit"  # far more than a machine's own TCP reaches


@dataclass(frozen=True)
class Part:
    """The options of one part. ``folder`` is for its logs and models; ``deadline`` is monotonic."""

    folder: Path
    deadline: float
    is_small: bool
    only: re.Pattern[str]
    text: Path | None
    seed: int
    left_out: list[str] = field(default_factory=list)

    def includes(self, run_name: str) -> bool:
        is_included = bool(self.only.search(run_name))
        if not is_included:
            self.left_out.append(run_name)
        return is_included

    def get_seconds_left(self) -> float:
        return max(0.0, self.deadline - time.monotonic())


class Result(NamedTuple):
    """One row of a part's results. ``output`` has the end of a failed run's logs."""

    name: str
    figures: Mapping[str, Any]
    status: str = "ok"
    output: str = ""

    @property
    def has_failed(self) -> bool:
        return self.status != "ok" and not self.status.startswith("not run")

    def describe(self) -> str:
        figures = ", ".join(f"{name} {format_figure(value)}" for name, value in self.figures.items())
        return f"{self.name}: {self.status}; {figures}" if figures else f"{self.name}: {self.status}"


def format_figure(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}"
    return "-" if value is None else str(value)


def format_tables(results: Sequence[Result]) -> str:
    """Return a Markdown table for each set of figures that the results have."""
    tables: dict[tuple[str, ...], list[list[str]]] = {}
    for result in results:
        row = [f"`{result.name}`", *map(format_figure, result.figures.values()), result.status]
        tables.setdefault(tuple(result.figures), []).append(row)
    blocks = []
    for columns, rows in tables.items():
        heading = ["run", *columns, "status"]
        blocks.append("\n".join(f"| {' | '.join(row)} |" for row in (heading, ["---"] * len(heading), *rows)))
    return "\n\n".join(blocks)


def make_environment(hosts: NamespaceHosts, node: int) -> dict[str, str]:
    """Return the environment of an emulated node, in which the benchmarks can be imported."""
    return {
        **make_node_environment(node),
        **hosts.get_nccl_variables(node),
        "GLOO_SOCKET_IFNAME": hosts.rendezvous_env_vars["GLOO_SOCKET_IFNAME"],
        "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT)))),
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # torch warns at each connection that a namespace has no name service
    }
