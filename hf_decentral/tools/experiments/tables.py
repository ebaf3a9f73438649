"""The tables of a comparison. Every cell is a `Text`, so that names are never read as markup."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from rich.table import Table
from rich.text import Text

from hf_decentral.tools.experiments import paper
from hf_decentral.tools.experiments.compare import (
    TIME_TO_LOSS,
    TIME_TO_ONE_MACHINE_LOSS,
    compute_loss_gap,
    is_loss_tied_with_baseline,
)
from hf_decentral.tools.experiments.results import MethodRuns
from hf_decentral.tools.experiments.significance import RESAMPLES, SIGNIFICANT

MISSING_CELL = "–"


class TableRowFormat(NamedTuple):
    """The display of one table row: its heading, number format and scale, and whether seeds are averaged."""

    heading: str
    format: str = ""
    averaged: bool = False
    scale: float = 1


ROWS = {
    "bleu": TableRowFormat("BLEU", ".2f", averaged=True),
    "bleu_p_value": TableRowFormat("  p against the baseline", ".3f"),
    "tokenized_bleu": TableRowFormat("tokenized BLEU", ".2f", averaged=True),
    "meteor": TableRowFormat("METEOR", ".4f", averaged=True),
    "meteor_p_value": TableRowFormat("  p against the baseline", ".3f"),
    "tokenized_meteor": TableRowFormat("tokenized METEOR", ".4f", averaged=True),
    TIME_TO_LOSS: TableRowFormat("seconds to the baseline's loss", ",.1f", averaged=True),
    TIME_TO_ONE_MACHINE_LOSS: TableRowFormat("seconds to one machine's loss", ",.1f", averaged=True),
    "val_loss": TableRowFormat("validation loss", ".4f", averaged=True),
    "seconds": TableRowFormat("seconds of training", ",.1f", averaged=True),
    "step_seconds": TableRowFormat("milliseconds a step", ",.1f", averaged=True, scale=1e3),
    "sent_bytes": TableRowFormat("MB sent by a worker", ",.1f", averaged=True, scale=1e-6),
    "network_bytes": TableRowFormat("MB to other machines, per worker", ",.1f", averaged=True, scale=1e-6),
    "waited_seconds": TableRowFormat("seconds waited for others", ",.1f", averaged=True),
    "idle_seconds": TableRowFormat("seconds waited for others", ",.1f", averaged=True),
    "consensus_distance": TableRowFormat("consensus distance", ".3g", averaged=True),
    "topology": TableRowFormat("topology"),
    "averaging": TableRowFormat("averaging"),
    "optim": TableRowFormat("optimizer"),
    "lr": TableRowFormat("learning rate", "g"),
    "embedding_scale": TableRowFormat("embedding scale", "g"),
    "workers": TableRowFormat("workers"),
    "steps": TableRowFormat("steps", ","),
    "tokens": TableRowFormat("tokens", ",.0f", averaged=True),
    "seed": TableRowFormat("seed"),
}
_WITHOUT_TRAINING = (
    "bleu",
    "bleu_p_value",
    "tokenized_bleu",
    "meteor",
    "meteor_p_value",
    "tokenized_meteor",
    "val_loss",
    "steps",
)
_TIMES_TO_LOSS = (TIME_TO_LOSS, TIME_TO_ONE_MACHINE_LOSS)
_SETTINGS = ("topology", "averaging", "optim", "lr", "embedding_scale", "workers", "steps", "tokens", "seed")
_TIMES = ("seconds", "step_seconds", *_TIMES_TO_LOSS)


def format_metric_cell(method_runs: MethodRuns, metric: str) -> str:
    """Format a method's ``metric`` as a table cell: mean ± standard deviation if its seeds differ."""
    row = ROWS[metric]
    values = method_runs.get_values_per_seed(metric)
    first = method_runs.runs[0]
    if not values or (not first.was_trained and metric not in _WITHOUT_TRAINING):
        return MISSING_CELL
    if not row.averaged:
        shown = values if metric.endswith("p_value") or len(set(values)) > 1 else values[:1]
        return ", ".join(format(value, row.format) for value in shown)
    text = _format_mean_and_sd(
        row, statistics.fmean(values), statistics.stdev(values) if len(values) > 1 else None
    )
    return (
        text
        if len(values) == len(method_runs.runs)
        else f"{text} ({len(values)} of {len(method_runs.runs)} seeds)"
    )


def _format_mean_and_sd(row_format: TableRowFormat, mean: float, sd: float | None) -> str:
    values = (mean, sd) if sd else (mean,)
    return " ± ".join(format(value * row_format.scale, row_format.format) for value in values)


def _format_interval(method_runs: MethodRuns, metric: str) -> str:
    bounds = method_runs.intervals.get(metric, ())
    return " to ".join(format(bound, ROWS[metric].format) for bound in bounds) or MISSING_CELL


def _format_heading(key: str, estimated_times: bool) -> str:
    return ROWS[key].heading + (" (computed)" if estimated_times and key in _TIMES else "")


def build_table(
    headings: Sequence[str], rows: Sequence[Sequence[str]], title: str = "", caption: str = ""
) -> Table:
    """Return a table whose first column names the rows."""
    result = Table(
        header_style="bold",
        title=Text(title, "table.title"),
        caption=Text(caption, "table.caption"),
        caption_justify="left",
    )
    for number, heading in enumerate(headings):
        result.add_column(Text(heading), justify="right" if number else "left", overflow="fold")
    for row in rows:
        result.add_row(*map(Text, row))
    return result


def build_comparison_table(methods: Sequence[MethodRuns], estimated_times: bool = False) -> Table:
    """Return a table of results with one column per training method.

    Settings that all methods share stand below it. ``estimated_times`` labels the times as estimated from the
    bytes sent, rather than measured.
    """
    trained = [method for method in methods if method.runs[0].was_trained]
    rows = []
    shared = []
    hidden = _list_hidden_rows(methods)
    for key in ROWS:
        cells = [format_metric_cell(method, key) for method in methods]
        if key in hidden or set(cells) == {MISSING_CELL}:
            continue
        if key in _SETTINGS and len({format_metric_cell(method, key) for method in trained}) == 1:
            shared.append(f"{ROWS[key].heading} {format_metric_cell(trained[0], key)}")
            continue
        rows.append([_format_heading(key, estimated_times), *cells])
        if any(key in method.intervals for method in methods):
            rows.append(["  95 % interval", *(_format_interval(method, key) for method in methods)])
        if key == "val_loss" and len(methods) > 1:
            gaps = [_format_loss_gap(each, methods[0]) for each in methods[1:]]
            rows.append(["  against the baseline", "", *gaps])
    caption = [f"In common: {'; '.join(shared)}."] if shared else []
    if any(method.intervals for method in methods):
        caption.append(f"Intervals: {RESAMPLES:,} bootstrap resamples of the sentences, not of seeds.")
    if any(method.get_values_per_seed("bleu_p_value") for method in methods):
        caption.append(f"p: paired bootstrap for each seed; below {SIGNIFICANT} is significant.")
    return build_table(["", *(method.label for method in methods)], rows, caption="\n".join(caption))


def _list_hidden_rows(methods: Sequence[MethodRuns]) -> list[str]:
    """Return the results that are only in the JSON."""
    runs = [run for method in methods for run in method.runs]
    hidden = ["consensus_distance"]
    # On CPUs the idle time is known for every method, whereas torch's DDP does not measure its wait.
    has_idle_times = all(run.get("idle_seconds") is not None for run in runs if run.was_trained)
    hidden.append("waited_seconds" if has_idle_times else "idle_seconds")
    # After equal steps, a method as good as the baseline misses its loss every other time.
    if not all(run.get("max_seconds") for run in runs):
        hidden += _TIMES_TO_LOSS
    # sent_bytes includes traffic inside a machine. It is all that runs of 0.2.0, or on one machine, have.
    between_machines = [run.get("network_bytes") for run in runs if run.was_trained]
    if not any(between_machines):
        hidden.append("network_bytes")
    elif None not in between_machines:
        hidden.append("sent_bytes")
    return hidden


def _format_loss_gap(method_runs: MethodRuns, baseline: MethodRuns) -> str:
    gap = compute_loss_gap(method_runs, baseline)
    if gap is None:
        return MISSING_CELL
    return "level" if is_loss_tied_with_baseline(method_runs, baseline) else f"{100 * gap:+.1f} %"


def build_samples_table(samples: Sequence[Sequence[tuple[str, str]]]) -> Table:
    """Return a table with a section for each sample sentence."""
    table = Table(title=Text("Sample translations", "table.title"), show_header=False)
    table.add_column()
    table.add_column(overflow="fold")
    for sample in samples:
        for name, text in sample:
            table.add_row(Text(name), Text(text))
        table.add_section()
    return table


def build_paper_comparison_table(methods: Sequence[MethodRuns], estimated_times: bool = False) -> Table:
    """Return a table of our results next to the published ones."""
    rows = [
        [
            f"{_format_heading(figure.metric, estimated_times)}, {method.label}",
            format_metric_cell(method, figure.metric),
            _format_mean_and_sd(ROWS[figure.metric], figure.mean, figure.sd),
        ]
        for method, figure in paper.match_published_results(methods)
    ]
    return build_table(["", "here", "paper*"], rows)
