"""``hf-decentral simulate``: compare algorithms with up to thousands of workers in one process."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from hf_decentral.cli.app import errors
from hf_decentral.errors import LaunchError
from hf_decentral.tools.simulator.sweep_settings import SweepSettings
from hf_decentral.utils import files


@dataclass(frozen=True)
class SimulateCommand(SweepSettings):
    """Compare algorithms on every combination of topology, number of workers, skew and seed.

    All workers of a run are simulated in this process, by the code that trains on real machines. The
    results are a table, plots in FOLDER (loss, consensus distance and accuracy over steps, over the bytes
    that a worker sends, and over virtual time if there is a clock) and, with --json, all curves as numbers.
    In the table a loss is the mean over the seeds with its standard deviation; other values are medians. In
    a plot the line is the median, and the band covers all seeds. If a run diverges, both show how many
    seeds are left, as "2 of 3".

    Two algorithms on three topologies, 3 seeds each:

    hf-decentral simulate --algorithms dadam,accumadam --topology ring,aer,complete --workers 8,64 --seeds 3

    All algorithms, with samples split at random and by label, in one panel each:

    hf-decentral simulate --problem mnist-mlp --algorithms all --workers 16 --seeds 3 --skew iid,0.1

    Loss over time on slow links, one worker twice as slow as the others:

    hf-decentral simulate --topology ring,complete --compute 'exponential(0.05, 0.05)' --link 200mbit
    --latency 0.0001 --slow-worker 3=2

    Finished runs are kept in FOLDER, and so is the state of a long one: after Ctrl-C, the same command with
    --resume continues. A combination that cannot run is listed with the reason and does not stop the
    others; if none could run, the exit code is 2.
    """

    def run(self) -> None:
        """Simulate every combination of the settings, then print the tables and write the plots."""
        self.check()
        if self.json is not None:
            files.check_writable(self.json)
        from hf_decentral.tools.simulator import plots, tables
        from hf_decentral.tools.simulator.sweep import SweepRunStore, run_sweep

        store = SweepRunStore(self.output_dir)
        for warning in self.list_ignored_flag_warnings():
            errors.print(warning, soft_wrap=True)
        try:
            runs, refused = run_sweep(self, store)
        except KeyboardInterrupt:
            stopped = f"interrupted; finished runs are in {self.output_dir}; continue with --resume"
            errors.print(stopped, soft_wrap=True)
            raise
        if self.json is not None:
            settings = {k: v for k, v in asdict(self).items() if k not in ("output_dir", "json", "resume")}
            files.write_json(
                self.json, files.to_jsonable({"runs": runs, "refused": refused, "settings": settings})
            )
        console = files.make_console()
        seeds = self.seed_list
        if runs:
            over = (
                f"mean of {len(seeds)} seeds ± standard deviation" if len(seeds) > 1 else f"seed {seeds[0]}"
            )
            title = f"{self.title}, {self.steps:,} steps, {over}"
            console.print(tables.build_results_table(runs, title, len(seeds)))
        if refused:
            console.print(tables.build_failures_table(refused))
        if not runs:
            raise LaunchError(
                f"no combination could run; {len(refused)} were refused",
                "expected at least one that can run; the table above gives the reason for each",
                "change the workers, the topology or the averaging method accordingly",
            )
        paths = plots.plot_runs(runs, self.output_dir, self.title, len(seeds))
        console.print(f"plots: {', '.join(map(str, paths))}", soft_wrap=True)
