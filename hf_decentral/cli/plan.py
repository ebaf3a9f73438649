"""``hf-decentral plan``: predict what a job will choose on a cluster, and what it gains."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from textwrap import fill
from typing import TYPE_CHECKING

from rich import box
from rich.table import Table

from hf_decentral.job.planner.plan_settings import WARNING, PlanSettings
from hf_decentral.job.planner.units import format_number
from hf_decentral.utils import files

if TYPE_CHECKING:
    from hf_decentral.job.planner.measured import ClusterProfile
    from hf_decentral.job.planner.predict import Prediction
    from hf_decentral.job.planner.verdict import Verdict

WIDTH = 80  # characters per line


@dataclass(frozen=True)
class PlanCommand(PlanSettings):
    """Estimate which method `decentral_method: auto` will choose for a job, and what it gains.

    For a cluster that you have measured (`hf-decentral calibrate`):

    hf-decentral plan --cluster cluster.json --steps 600000

    For a cluster that you do not have yet, or have not measured:

    hf-decentral plan --model gpt2 --hosts 4 --workers-per-host 4 --link 25gbit --intra-link pcie
    --step-seconds 0.245

    For a LoRA job that takes one machine 9 s a step, shared with a second one over a cable line:

    hf-decentral plan --params 42M --rank 16 --step-seconds 9 --accumulation 4 --same-batch --hosts 2
    --link 200mbit --uplink 20mbit --round-trip 0.05

    The output begins with the run's choice, the lines to add, and their gain over the best stock choice: the
    fastest of one machine, DDP with or without bf16 gradients, and hybrid sharding. Below a gain of 3 %, it
    says "Change nothing". In the table, allreduce with a format is gradient compression, and the row gossip
    is `decentral_method: gossip`. A model that does not fit --gpu-memory is sharded. If --balance speed saves
    3 % or more, all rows assume it.

    Gossip needs more steps than All-Reduce for the same loss. For the paper's method, their number
    follows from --fine-tuning, and from the tokens per parameter that --steps and --step-tokens give.
    --prices replaces the built-in step ratios with custom ones. The most specific name wins: aer+int4, aer,
    gossip+int4, gossip.

    With --topology allreduce alone, the plan is for `decentral_method: compression`. With other names in
    --topology or --averaging, it recommends the best of those. It then passes over gossip that does not fit
    the GPUs, or whose workers drift more than 10 steps apart. Rows within 3 % of the fastest count as equal;
    of those it prefers All-Reduce, then the more exact format, then faster mixing.

    The rows of --json are described by help(hf_decentral.job.planner.Prediction). Its recommendation is the
    method for all machines, and speedup_over_stock is that method's gain over best_stock_choice.
    """

    def run(self) -> None:
        """Print the recommendation and the table, and write the requested files."""
        self.check()
        given, notes = self.load_cluster_profile()
        from hf_decentral.job.planner import plan_report, prices  # here, so that --help loads no numpy
        from hf_decentral.job.planner.adapters import find_rank
        from hf_decentral.job.planner.job import Job
        from hf_decentral.job.planner.launch_file import format_launch_command, format_launch_file
        from hf_decentral.job.planner.planning import plan
        from hf_decentral.job.planner.scaling import predict_scaling
        from hf_decentral.job.planner.verdict import ASSUMED_STEPS, Verdict, list_stock_choices

        measured = given if given.is_sharded else self._balance(given, notes)  # shards keep equal shares
        averagings = self.parse_list_flag("averaging")
        by_tokens = self.lengths and not given.is_sharded
        topologies = ["allreduce"] if by_tokens else self.parse_list_flag("topology")
        given_ratios = None if self.prices is None else prices.read_steps_to_loss_ratios(self.prices)
        make_plan = partial(
            plan,
            topologies=topologies,
            averagings=averagings,
            steps=self.steps or ASSUMED_STEPS,
            global_batch=self.global_batch,
            price=self.price,
            step_tokens=self.step_tokens,
            fine_tuning=self.fine_tuning,
            prices=given_ratios,
        )
        planned = make_plan(measured)
        if self.steps is None:  # the assumed length gives step ratios, but no hours or cost
            rows = [replace(row, hours=None, cost=None, hours_to_same_loss=None) for row in planned.rows]
            planned = replace(planned, rows=rows)
        job = replace(given, steps=self.steps or 0, is_fine_tuning=self.fine_tuning)
        verdict = Verdict(job, planned, list_stock_choices(job))
        compares = measured is not given and not self.lengths
        gain = [plan_report.describe_batch_balancing_gain(planned, make_plan(given))] if compares else []
        # These may raise, so compute them before anything is printed.
        launch = None if self.write is None else format_launch_file(measured, verdict.advice)
        points = [] if self.png is None else predict_scaling(measured, topologies, averagings)
        console = files.make_console()
        show = partial(console.print, markup=False, soft_wrap=True)
        warnings = [note for note in notes if note.startswith(WARNING)]
        notes = [note for note in notes if note not in warnings]
        head = [
            *(line for warning in warnings for line in (warning, "")),
            *verdict.describe(measured),
        ]
        show(
            _wrap_lines(
                [*head, "", plan_report.format_cluster_summary(measured if self.lengths else given), ""]
            )
        )
        # The user named them, or they decide the gain, as they do for an adapter.
        all_formats = bool(averagings or find_rank(measured))
        console.print(_build_table(verdict, all_formats, self.global_batch is not None), width=WIDTH)
        if any(row.is_ratio_assumed for row in plan_report.select_rows_to_print(planned, all_formats)):
            show("* assumed, not measured for such a job")
        as_planned = Job.from_profile(
            measured,
            steps=self.steps or ASSUMED_STEPS,
            step_tokens=self.step_tokens or 0.0,
            is_fine_tuning=self.fine_tuning,
            given_ratios=prices.validate_steps_to_loss_ratios(given_ratios or {}),
        )
        footnotes = plan_report.list_table_footnotes(
            planned, as_planned, [*gain, *notes], all_formats, verdict.is_worthwhile
        )
        show(_wrap_lines(["", *footnotes]))
        result = {
            "verdict": verdict.summarize(),
            "speedup_over_stock": verdict.speedup,
            "best_stock_choice": verdict.stock[0].name,
            "assumed_steps": None if self.steps else ASSUMED_STEPS,
            "rows": [asdict(row) for row in planned.rows],
            "recommendation": asdict(planned.recommendation),
            "gossip_break_even": planned.gossip_break_even,
            "speedup_over_one_machine": plan_report.predict_speedup_over_one_machine(given, planned),
        }
        files.write_json(self.json, result)
        if self.png is not None:
            plan_report.plot_scaling(measured, points, self.png)
        if self.write is not None and launch is not None:
            files.write_text(self.write, launch)
            show(format_launch_command(measured, self.write))

    def _balance(self, given: ClusterProfile, notes: list[str]) -> ClusterProfile:
        from hf_decentral.features.balance.planning import balance_by_tokens, balance_cluster_profile

        if (lengths := self.parse_lengths()) and self.global_batch:
            return balance_by_tokens(given, self.global_batch, self.accumulation or 1, lengths, notes)
        return balance_cluster_profile(given, self.global_batch, notes)


def _wrap_lines(lines: Sequence[str]) -> str:
    """Wrap each line to the width of the table, and join them."""
    return "\n".join(fill(line, WIDTH, break_long_words=False, break_on_hyphens=False) for line in lines)


def _format_row_name(row: Prediction) -> str:
    topology = "gossip" if row.topology == "auto" else row.topology  # as the setting `method` calls it
    return topology if row.codec == "plain" else f"{topology}+{row.codec}"


def _format_step_ratio(row: Prediction) -> str:
    mark = "*" if row.is_ratio_assumed else ""
    return f"x {row.steps_to_same_loss:.3g}{mark}"


def _build_table(verdict: Verdict, all_formats: bool, samples: bool) -> Table:
    """Return a row for each selected configuration; omit columns without values."""
    from hf_decentral.job.planner import plan_report

    plan = verdict.plan
    columns: dict[str, Callable[[Prediction], str | None]] = {
        "topology+averaging": _format_row_name,
        "ms a\nstep": lambda row: plan_report.format_milliseconds(row.step_seconds),
        "samples\nper s": lambda row: format_number(row.throughput) if samples else None,
        "steps to\nsame loss": _format_step_ratio,
        "hours": lambda row: (
            None if row.hours_to_same_loss is None else format_number(row.hours_to_same_loss)
        ),
        "cost": lambda row: None if row.cost is None else format_number(row.cost * row.steps_to_same_loss),
        "speedup over\nbest stock": lambda row: f"x {verdict.compute_speedup(row):.2f}",
    }
    rows = plan_report.select_rows_to_print(plan, all_formats)
    advice = plan.recommendation
    table = Table(box=box.SIMPLE, padding=(0, 1, 0, 0), show_edge=False)
    texts = [text for text in columns.values() if text(rows[0]) is not None]
    for heading, text in columns.items():
        if text in texts:
            name = text is texts[0]
            table.add_column(heading, justify="left" if name else "right", no_wrap=not name, overflow="fold")
    for row in rows:
        style = "bold" if (row.topology, row.codec) == (advice.topology, advice.codec) else None
        table.add_row(*(text(row) or "" for text in texts), style=style)
    return table
