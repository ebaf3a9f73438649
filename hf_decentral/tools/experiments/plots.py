"""Plot a comparison: validation loss over time, next to loss over tokens or the translation scores."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.tools.experiments.compare import (
    describe_methods_vs_baseline,
    format_duration,
    get_final_validation_loss,
)
from hf_decentral.tools.experiments.headline import describe_gossip
from hf_decentral.tools.experiments.results import (
    FinishedRun,
    MethodRuns,
    find_one_machine,
    wrap_as_method_runs,
)
from hf_decentral.tools.experiments.tables import ROWS, format_metric_cell
from hf_decentral.utils import pictures

Style = dict[str, str]


def plot_comparison(
    runs: Sequence[FinishedRun | MethodRuns], path: Path, setup_text: str = "", estimated_times: bool = False
) -> None:
    """Plot the validation loss curves of compared runs, one per seed, and title the plot with gossip's
    result or, without gossip, the best method's.

    Args:
        runs: runs that were passed through
            :func:`hf_decentral.tools.experiments.compare.add_time_to_baseline_loss`.
        path: the image file to write.
        setup_text: the shared setup, shown as a caption.
        estimated_times: whether to label the times as estimated from the bytes sent, rather than measured.

    Raises:
        SettingsError: matplotlib is not installed, or the file cannot be written.
    """
    methods = wrap_as_method_runs(runs)
    styles = _choose_line_styles(methods)
    scores = [key for key in ("bleu", "meteor") if any(method.get_values_per_seed(key) for method in methods)]
    figure = pictures.create_figure(12, 5.6 if scores else 5.2)
    axes = figure.subplot_mosaic([["seconds", key] for key in scores or ["tokens"]], width_ratios=(2, 1))
    _draw_loss_over_time(axes["seconds"], methods, styles, estimated_times)
    for key in scores:
        if not _draw_score_curves(axes[key], key, methods, styles):
            _draw_translation_score_bars(axes[key], key, methods, styles)
    if not scores:
        _draw_loss_curves(axes["tokens"], "tokens", methods, styles)
        axes["seconds"].set(title="loss over time")
        axes["tokens"].set(xlabel="tokens", title="loss per token")
        axes["tokens"].ticklabel_format(axis="x", style="sci", scilimits=(0, 5))
    sentences = describe_gossip(methods) or describe_methods_vs_baseline(methods)[:1]
    _save_with_titles(figure, path, ".\n".join(sentences), setup_text)


def plot_loss_over_time(
    methods: Sequence[MethodRuns], path: Path, title: str, setup_text: str, estimated_times: bool
) -> None:
    """Plot only the validation loss over time, with a dotted line at the first method's final loss."""
    figure = pictures.create_figure(12, 5.2)
    _draw_loss_over_time(figure.subplots(), methods, _choose_line_styles(methods), estimated_times)
    _save_with_titles(figure, path, title, setup_text)


def _save_with_titles(figure: Any, path: Path, title: str, caption: str) -> None:
    lines = (textwrap.fill(line, 120) for line in title.splitlines())
    figure.suptitle("\n".join(lines), fontweight="bold", parse_math=False)
    figure.supxlabel(caption, fontsize=10, color="0.3", parse_math=False)
    pictures.save_figure(figure, path)


def _choose_line_styles(methods: Sequence[MethodRuns]) -> list[Style]:
    """Return a different colour for each method; well-known methods have the same one in all plots."""
    one_machine = find_one_machine(methods)
    names: list[str] = []
    for number, method in enumerate(methods):
        name = method.runs[0].topology_and_averaging if method.runs[0].was_trained else "untouched"
        if method is one_machine:
            name = "alone"
        elif is_stream(name.partition("+")[2]):  # its period differs from run to run
            name = "stream"
        names.append(f"{name}+{number}" if name in names else name)
    colours = pictures.assign_colours(names)
    return [{"color": colours[name]} for name in names]


def _draw_loss_over_time(
    axes: Any, methods: Sequence[MethodRuns], styles: Sequence[Style], estimated_times: bool
) -> None:
    lines = _draw_loss_curves(axes, "seconds", methods, styles)
    for run in methods[0].runs:
        if (target := get_final_validation_loss(run)) is not None:
            axes.axhline(target, color=styles[0]["color"], linewidth=0.8, linestyle=":")
    xlabel = "seconds of training" + (" (computed)" if estimated_times else "")
    axes.set(xlabel=xlabel, ylabel="validation loss", xlim=(0, 1.04 * axes.get_xlim()[1]))
    pictures.label_line_ends(axes, lines, size=10)


def _draw_loss_curves(
    axes: Any, x_metric: str, methods: Sequence[MethodRuns], styles: Sequence[Style]
) -> list[Any]:
    """Draw every run's validation loss; return the line of each method's first seed."""
    first_lines = []
    for method, style in zip(methods, styles, strict=True):
        for number, run in enumerate(method.runs):
            logged = run if run.metrics else run._replace(metrics=[run.summary])
            points = logged.get_metric_curve(x_metric, "val_loss")
            (line,) = axes.plot(
                *points, marker=".", label=_format_curve_label(method), alpha=0.4 if number else 1, **style
            )
            if number == 0:
                first_lines.append(line)
    return first_lines


def _format_curve_label(method_runs: MethodRuns) -> str:
    """Return a curve's label: the method with its final loss and time."""
    loss, seconds = method_runs.mean("val_loss"), method_runs.mean("seconds")
    if loss is None or not seconds or not method_runs.runs[0].was_trained:
        return method_runs.label
    return f"{method_runs.label}: {loss:.3f} in {format_duration(seconds)}"


def _draw_score_curves(
    axes: Any, metric: str, methods: Sequence[MethodRuns], styles: Sequence[Style]
) -> bool:
    """Draw a translation score over time, as the paper's figure 7 does; return whether any run logged it."""
    runs = [run for method in methods for run in method.runs]
    tokenized = f"tokenized_{metric}"
    if all(run.get_metric_curve("seconds", tokenized)[0] for run in runs):
        metric = tokenized  # the paper's kind of score
    if not any(run.get_metric_curve("seconds", metric)[0] for run in runs):
        return False
    for method, style in zip(methods, styles, strict=True):
        for number, run in enumerate(method.runs):
            axes.plot(
                *run.get_metric_curve("seconds", metric), marker=".", alpha=0.4 if number else 1, **style
            )
    axes.set(title=ROWS[metric].heading, xlabel="seconds of training")
    return True


def _draw_translation_score_bars(
    axes: Any, metric: str, methods: Sequence[MethodRuns], styles: Sequence[Style]
) -> None:
    """Draw one bar per method for a translation score."""
    for place, (method, style) in enumerate(zip(methods, styles, strict=True)):
        bar = axes.barh(place, method.mean(metric) or 0, xerr=method.std(metric), color=style["color"])
        axes.bar_label(bar, [format_metric_cell(method, metric)], padding=3, fontsize=8)
    axes.set_yticks(range(len(methods)), [method.label for method in methods], fontsize=9, parse_math=False)
    axes.invert_yaxis()
    axes.set(title=ROWS[metric].heading, xlim=(0, 1.5 * axes.get_xlim()[1]))
