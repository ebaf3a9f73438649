"""``hf-decentral algorithms``: list the algorithms that can be simulated and trained by name."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich import box
from rich.table import Table

from hf_decentral.cli.app import console
from hf_decentral.job.config.options import option
from hf_decentral.optimizers.algorithms import TABLE
from hf_decentral.utils.files import write_json

_JSON_FIELDS = ("summary", "source", "optimizer", "order", "averaging", "topology", "period", "delay", "lr")
_LEGEND = """
atc: adapt, then combine. The worker steps first, and then averages.
awc: adapt while combining. The exchange overlaps with the step's compute.
async: the workers share no global step.
TOPOLOGY: the topology that you choose."""


@dataclass(frozen=True)
class AlgorithmsCommand:
    """List the published algorithms that can be used by name, with the components of each."""

    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Print the table of algorithms."""
        table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, leading=1)
        table.add_column("name", no_wrap=True)
        table.add_column("description, source and components", overflow="fold")
        content: dict[str, dict[str, Any]] = {}
        for name, row in sorted(TABLE.items()):
            rounds = row.topology.format(topology="TOPOLOGY", period=row.period)
            delay = row.to_decentralize_kwargs("")["delay"]
            order = f"{row.order}, delay={delay}" if delay else row.order
            if row.alone:
                order = "async"
            lines = [
                row.summary,
                row.source,
                f"optimizer: {row.optimizer}   order: {order}",
                f"averaging: {row.averaging}   rounds: {rounds}",
            ]
            table.add_row(name, "\n".join(lines))
            content[name] = {part: getattr(row, part) for part in _JSON_FIELDS} | {
                "no_global_step": row.alone or None
            }
        console.print(table)
        console.out(_LEGEND, highlight=False)
        write_json(self.json, {"algorithms": content})
