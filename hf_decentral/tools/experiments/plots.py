"""Draw a comparison under its verdict: the validation loss, and the translation scores."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hf_decentral.optimizers import ACCUMADAM_NAMES, SHORT
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.tools.experiments.compare import format_duration
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, find_one_machine
from hf_decentral.tools.experiments.significance import METRICS
from hf_decentral.tools.experiments.tables import ROWS
from hf_decentral.tools.experiments.verdict import Verdict
from hf_decentral.utils import pictures

_MARGIN = 0.15  # inches


def plot_comparison(
    methods: Sequence[MethodRuns], path: Path, verdict: Verdict, conditions: Conditions, brief: bool = False
) -> None:
    """Plot each run's validation loss over time, beside its loss over tokens or its translation scores.

    Translation runs that were validated only once have no curve, so bars show their training time instead.

    Args:
        brief: plot only the loss over time.

    Raises:
        SettingsError: the file cannot be written.
    """
    colours = _choose_colours(methods)
    scores = [key for key in METRICS if any(method.mean(key) is not None for method in methods)]
    curves = {f"{key} curve": logged for key in scores if (logged := _find_logged_score(methods, key))}
    layout = [["seconds"] if brief else ["seconds", "tokens"]]
    size = (12.0, 4.8)
    if scores and len(curves) == len(scores):
        layout = [[key, f"{key} curve", "seconds"] for key in scores]
        size = (17.0, 4.8)
    elif scores and not _has_loss_curve(methods):
        layout = [[*scores, "duration"]]
        size = (12.0, 1.6 + 0.5 * len(methods))
    elif scores:
        layout = [[key, "seconds"] for key in scores]
    figure = pictures.create_figure(*size)
    axes = figure.subplot_mosaic(layout)
    time_label = "seconds of training"
    if conditions.computed_link:
        time_label += " (computed)"
    for name, panel in axes.items():
        if name in scores:
            _draw_scores(panel, name, methods, colours)
        elif name == "duration":
            durations = [method.mean("seconds") if method.runs[0].was_trained else None for method in methods]
            _draw_bars(panel, durations, ROWS["seconds"].format, methods, colours)
            panel.set(title=time_label)
        elif name in curves:  # as the paper's figure 7
            _draw_curves(panel, "seconds", curves[name], methods, colours)
            panel.set(title=ROWS[curves[name]].heading, xlabel=time_label)
        elif name == "tokens":
            _draw_curves(panel, "tokens", "val_loss", methods, colours)
            panel.set(title="loss over tokens", xlabel="tokens")
            panel.xaxis.set_major_formatter(_format_tokens)
        elif name == "seconds":
            _draw_loss_over_time(panel, methods, colours, verdict.reference, labels_ends=brief)
            panel.set(xlabel=time_label, title="" if brief else "loss over time")
    if "duration" in axes:  # the panels share their rows, so the first one names them for all
        for name in layout[0][1:]:
            axes[name].tick_params(labelleft=False)
    figure.supxlabel(_write_caption(methods, conditions.about), fontsize=9, color="0.3", parse_math=False)
    write_above(figure, verdict.findings, verdict.caveats)
    pictures.save_figure(figure, path)


def write_above(figure: Any, findings: Sequence[str], caveats: Sequence[str]) -> None:
    """Enlarge a figure for text above its panels: a title, the other findings, and the caveats in red."""
    width, height = figure.get_size_inches()
    blocks: list[tuple[Sequence[str], dict[str, Any]]] = [
        (findings[:1], {"fontsize": 13, "fontweight": "bold"}),
        (findings[1:], {"fontsize": 10.5}),
        (caveats, {"fontsize": 10.5, "color": "firebrick"}),
    ]
    texts = []
    inches = _MARGIN
    for sentences, style in blocks:
        em = style["fontsize"] / 72
        columns = int((width - 2 * _MARGIN) / (em * (0.62 if "fontweight" in style else 0.55)))
        # While lines are wrapped, a no-break space keeps a number with its unit.
        lines = [
            line for text in sentences for line in textwrap.wrap(f"{text}.".replace(" %", "\xa0%"), columns)
        ]
        if lines:
            texts.append(("\n".join(lines).replace("\xa0", " "), inches, style))
            inches += 1.3 * em * len(lines) + 0.05
    inches += _MARGIN / 2
    figure.set_figheight(height + inches)
    figure.get_layout_engine().set(rect=(0, 0, 1, height / (height + inches)))
    for text, top, style in texts:
        place = _MARGIN / width, 1 - top / (height + inches)
        figure.text(*place, text, verticalalignment="top", linespacing=1.3, parse_math=False, **style)


def _format_tokens(tokens: float, _place: int) -> str:
    size, unit = next((each for each in ((1e9, "B"), (1e6, "M"), (1e3, "k")) if tokens >= each[0]), (1, ""))
    return f"{tokens / size:g}{unit}"


def _write_caption(methods: Sequence[MethodRuns], about: str) -> str:
    """Return the lines below the panels: the setup, the seeds, and which runs do not follow the paper."""
    trained = [run for method in methods for run in method.runs if run.was_trained]
    setup = [about] if about else []
    parameters = methods[0].runs[0].get("parameters")
    if about and parameters:
        setup.append(f"{parameters:,} parameters")
    seeds = sorted({run.get("seed") for run in trained} - {None})
    if seeds:
        setup.append(f"{'seeds' if len(seeds) > 1 else 'seed'} {', '.join(map(str, seeds))}")
    lines = ["; ".join(setup)]
    if any(len(method.runs) > 1 for method in methods):
        shades = "Dark: the first seed. Faint: the other seeds. " if _has_loss_curve(methods) else ""
        lines.append(f"{shades}Figures: means over the seeds.")
    with_variant = dict.fromkeys(run.name for run in trained if _uses_our_variant(run))
    if with_variant:
        lines.append(
            f"{', '.join(with_variant)}: our variant for short runs (horizon={SHORT}), not the paper's rule."
        )
    return "\n".join(filter(None, lines))


def _uses_our_variant(run: FinishedRun) -> bool:
    # A recipe sets the horizon for all its runs, also for those whose optimizer has none.
    return run.get("horizon") == SHORT and str(run.get("optim")).lower() in ACCUMADAM_NAMES


def _has_loss_curve(methods: Sequence[MethodRuns]) -> bool:
    """Return whether any run was validated more than once."""
    runs = [run for method in methods for run in method.runs]
    return any(len(run.get_metric_curve("seconds", "val_loss")[0]) > 1 for run in runs)


def _choose_colours(methods: Sequence[MethodRuns]) -> list[str]:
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
    return [colours[name] for name in names]


def _draw_loss_over_time(
    axes: Any,
    methods: Sequence[MethodRuns],
    colours: Sequence[str],
    reference: MethodRuns | None,
    labels_ends: bool,
) -> None:
    """Draw the curves, and a dotted line at the reference's final loss.

    Args:
        labels_ends: name the curves at their ends, which takes too much room beside a second panel.
    """
    lines = _draw_curves(axes, "seconds", "val_loss", methods, colours)
    for method, colour in zip(methods, colours, strict=True):
        if method is reference and (target := method.mean("val_loss")) is not None:
            dotted = axes.axhline(target, color=colour, linewidth=1, linestyle=":")
            dotted.set_label(f"final loss of {method.label}")
            lines = [*lines, dotted]
    axes.set(ylabel="validation loss", xlim=(0, 1.02 * axes.get_xlim()[1]))
    if labels_ends:
        pictures.label_line_ends(axes, lines[: len(methods)], size=10)
        lines = lines[len(methods) :]
    if lines:
        # Labels are given, since matplotlib skips those that start with an underscore.
        legend = axes.legend(lines, [line.get_label() for line in lines], loc="best", fontsize=9)
        for text in legend.get_texts():
            text.set_parse_math(False)


def _draw_curves(
    axes: Any, x_metric: str, y_metric: str, methods: Sequence[MethodRuns], colours: Sequence[str]
) -> list[Any]:
    """Draw every run's curve, or a dashed level if it did not train; return each method's first line."""
    first_lines = []
    for method, colour in zip(methods, colours, strict=True):
        for number, run in enumerate(method.runs):
            style = {"label": _format_curve_label(method), "color": colour, "alpha": 0.4 if number else 1}
            if not run.was_trained and run.get(y_metric) is not None:
                line = axes.axhline(run.get(y_metric), linestyle="--", **style)
            else:
                logged = run if run.metrics else run._replace(metrics=[run.summary])
                (line,) = axes.plot(*logged.get_metric_curve(x_metric, y_metric), marker=".", **style)
            if number == 0:
                first_lines.append(line)
    return first_lines


def _format_curve_label(method_runs: MethodRuns) -> str:
    """Return a curve's label: the method with its final loss and time."""
    loss = method_runs.mean("val_loss")
    seconds = method_runs.mean("seconds")
    if loss is None:
        return method_runs.label
    time = f" in {format_duration(seconds)}" if seconds and method_runs.runs[0].was_trained else ""
    return f"{method_runs.label}: {loss:.3f}{time}"


def _find_logged_score(methods: Sequence[MethodRuns], metric: str) -> str | None:
    """Return the key under which the runs logged a score during training, preferably the paper's kind."""
    runs = [run for method in methods for run in method.runs if run.was_trained]
    if runs and all(run.get_metric_curve("seconds", f"tokenized_{metric}")[0] for run in runs):
        return f"tokenized_{metric}"
    return metric if any(run.get_metric_curve("seconds", metric)[0] for run in runs) else None


def _draw_scores(axes: Any, metric: str, methods: Sequence[MethodRuns], colours: Sequence[str]) -> None:
    """Draw each method's final score as a bar, with a whisker for its interval."""
    _draw_bars(axes, [method.mean(metric) for method in methods], ROWS[metric].format, methods, colours)
    title = ROWS[metric].heading
    for place, method in enumerate(methods):
        if metric in method.intervals:
            axes.plot(method.intervals[metric], (place, place), color="black", marker="|", linewidth=1)
            title = f"{ROWS[metric].heading}, with 95 % intervals"
    axes.set_title(title)


def _draw_bars(
    axes: Any,
    values: Sequence[float | None],
    number_format: str,
    methods: Sequence[MethodRuns],
    colours: Sequence[str],
) -> None:
    """Draw a row for each method, with a bar that starts at 0 and its value at the right edge."""
    for place, value in enumerate(values):
        if value is not None:
            axes.barh(place, value, height=0.6, color=colours[place], alpha=0.7)
            text = format(value, number_format)
            axes.text(0.98, place, text, transform=axes.get_yaxis_transform(), ha="right", va="center")
    axes.set_yticks(range(len(methods)), [method.label for method in methods], parse_math=False)
    axes.set(ylim=(len(methods) - 0.5, -0.5), xmargin=0.25)
