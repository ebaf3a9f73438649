"""``hf-decentral report``: compare finished runs in a table."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from pathlib import Path

from hf_decentral.job.config.options import option
from hf_decentral.tools.experiments.report import load_comparison
from hf_decentral.utils.files import make_console, write_json


@dataclass(frozen=True)
class ReportCommand:
    """Compare finished GPT-2 or translation runs with the first one: quality, time and bytes.

    Scores and losses are those of the final model, as mean and standard deviation over seeds. A loss is
    "level" with the baseline's within 0.5 %, or if the sign differs between seeds. Intervals and p come from
    a paired bootstrap over the sentences, which leaves out variation between seeds and proves no
    equality. Two models get no p if neither translates: BLEU is below 2, or half of the outputs are repeats.

    The verdict compares gossip with the best stock choice among the runs, and then with plain DDP. It also
    names any other method that wins. It states no speedup if the workers had no link between them, or if
    other processes held a worker's CPU core for over 10 % of a run.

    A step's time is the median over logging intervals. Times leave out validation and checkpoints, but
    include any gossip exchange that these wait for. Bytes are those between machines, as a mean over workers;
    for DDP, what a ring sends. Several folders of reproduce are joined into one report.

    The JSON has methods (mean, sd and values of each figure), runs, times (measured or computed), verdict,
    speedup, compared_with, samples, warnings and paper. similar_cluster gives the share of its time that DDP
    waits, and the link on which `hf-decentral plan` predicts that wait for GPT-2 124M on A100s.
    """

    folders: list[Path] = option(
        "Run folders, the baseline first; or folders of reproduce or demo.", MISSING, positional=True
    )
    png: Path | None = option("Plot the runs to this file.")
    json: Path | None = option("Write the result to this JSON file.")
    join: bool = option(
        "Take all finished runs in the folders, and average those of a method over seeds.", False
    )

    def run(self) -> None:
        """Read the finished runs' results, and print them side by side."""
        comparison = load_comparison(self.folders, self.join)
        comparison.print_tables(make_console())
        write_json(self.json, comparison.as_dict())
        if self.png is not None:
            comparison.plot(self.png)
