"""``hf-decentral simulate``: algorithms beside each other, with up to thousands of workers in one process."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from importlib.util import find_spec
from typing import Any

from hf_decentral import files
from hf_decentral.cli.app import errors
from hf_decentral.cli.simulation import Simulation
from hf_decentral.errors import LaunchError


@dataclass(frozen=True)
class Simulate(Simulation):
    """Compare algorithms: every one on every topology, for every number of workers, skew and seed.

    All workers of a run are simulated in this process, by the code that trains on real machines. The
    results are a table, plots in FOLDER (loss, consensus distance and accuracy over steps, over the bytes
    that a worker sends, and over virtual time if there is a clock) and, with --json, all curves as numbers.
    In the table a loss is the mean over the seeds with its standard deviation; other values are medians. In
    a plot the line is the median, and the band covers all seeds. If a run diverges, both show how many
    seeds are left, as "2 of 3".

    Two algorithms on three topologies, 3 seeds each:

    hf-decentral simulate --algorithms dadam,accumadam --topology ring,aer,complete --workers 8,64 --seeds 3

    All algorithms, with samples shared out at random and by label, a panel each:

    hf-decentral simulate --problem mnist-mlp --algorithms all --workers 16 --seeds 3 --skew iid,0.1

    Loss over time on slow links, one worker twice as slow as the others:

    hf-decentral simulate --topology ring,complete --compute 'exponential(0.05, 0.05)' --link 200mbit
    --latency 0.0001 --slow-worker 3=2

    Finished runs are kept in FOLDER, and so is the state of a long one: after Ctrl-C, the same command with
    --resume continues. A combination that cannot run is listed with the reason and does not stop the
    others; if none could run, the exit code is 2.
    """

    def run(self) -> None:
        """Make all runs of a simulation and show the results."""
        self.check()
        if self.json is not None:
            files.check_writable(self.json)
        from hf_decentral.cli.runs import Runner, Store

        store = Store(self.output_dir)
        for sentence in self.without_effect():
            errors.print(sentence, markup=False, soft_wrap=True)
        try:
            runs, refused = Runner(self, store).run()
        except KeyboardInterrupt:
            stopped = f"stopped; what has ended is kept in {self.output_dir}; --resume goes on from there"
            errors.print(stopped, markup=False, soft_wrap=True)
            raise
        if self.json is not None:
            settings = {k: v for k, v in asdict(self).items() if k not in ("output_dir", "json", "resume")}
            files.write_json(
                self.json, files.to_jsonable({"runs": runs, "refused": refused, "settings": settings})
            )
        self._show(runs, refused)
        if not runs:
            raise LaunchError(
                f"none of the runs could be made, {len(refused)} were refused",
                "expected one combination at least that can run; the table above says what each one lacks",
                "mend what it names: other workers, another topology, or a method that the algorithm takes",
            )

    def _show(self, runs: list[dict[str, Any]], refused: list[dict[str, Any]]) -> None:
        from hf_decentral.cli import curves

        page, seeds = files.make_console(), self.seed_numbers
        if runs:
            over = (
                f"mean of {len(seeds)} seeds ± standard deviation" if len(seeds) > 1 else f"seed {seeds[0]}"
            )
            page.print(curves.table(runs, f"{self.title}, {self.steps:,} steps, {over}", len(seeds)))
        if refused:
            page.print(curves.refusals(refused))
        if runs and find_spec("matplotlib"):
            pictures = curves.draw(runs, self.output_dir, self.title, len(seeds))
            page.print(f"plots: {', '.join(map(str, pictures))}", markup=False, soft_wrap=True)
        elif runs:  # the runs are what took the time: do not lose them for a picture
            page.print("no plots: pip install 'hf-decentral[report]' brings matplotlib", markup=False)
