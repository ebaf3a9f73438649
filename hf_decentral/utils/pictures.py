"""Create, colour, label and save matplotlib figures. matplotlib is imported with the first figure."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hf_decentral.errors import not_writable_error

GREY = "0.8"
"""The colour of unlabelled background lines."""

_PALETTE = tuple(f"C{number}" for number in range(10))
# The variants of `hf-decentral bench`, then algorithms of the simulator.
_FIXED_COLOURS = {
    "allreduce": "0.3", "ddp": "0.3", "allreduce+int4": "C0", "allreduce+int8": "C9", "alone": "deeppink",
    "ddp_bf16": "darkgoldenrod", "allreduce+bf16": "darkgoldenrod", "untouched": "C8",
    "allreduce+int2": "indigo", "allreduce+int1": "C6",
    "one_peer_exponential": "C1", "aer": "C2", "complete": "C3", "ring": "C4", "hierarchical": "C5",
    "stream": "green",
    "dpsgd": "C1", "gradient_tracking": "C2", "slowmo": "C3", "powergossip": "C4", "dadam": "C5",
    "accumadam": "C0",
}  # fmt: skip


def assign_colours(methods: Iterable[str]) -> dict[str, str]:
    """Return a plot colour for each training method's name; well-known methods have the same colour in all
    plots.
    """
    chosen: dict[str, str] = {}
    for method in sorted(dict.fromkeys(methods), key=lambda method: method not in _FIXED_COLOURS):
        own = _FIXED_COLOURS.get(method) or _FIXED_COLOURS.get(method.partition("+")[0], "C0")
        free = [colour for colour in (own, *_PALETTE) if colour not in chosen.values()]
        chosen[method] = free[0] if free else own
    return chosen


def create_figure(width: float, height: float) -> Any:
    """Return an empty figure of the given size in inches; it needs no display."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")


def label_line_ends(axes: Any, lines: Iterable[Any], size: float = 9) -> None:
    """Label each line to the right of the axes, as close as possible to the height where it ends.

    This replaces a legend, which would cover the curves. Call it after setting the axes' limits.
    """
    import numpy as np

    axes.get_xlim(), axes.get_ylim()  # matplotlib computes the limits lazily
    ends = []
    for line in lines:
        points = (axes.transData - axes.transAxes).transform(line.get_xydata())
        points = points[np.isfinite(points).all(1)]
        if len(points):
            ends.append((*np.clip(points[-1], 0, 1).tolist(), line))
    ends.sort(key=lambda end: end[1])
    gap = 1.3 * size / 72 / (axes.figure.get_figheight() * axes.get_position().height)
    heights: list[float] = []
    for _, height, _ in ends:
        heights.append(max(height, heights[-1] + gap) if heights else height)
    highest = 1.0
    for place in reversed(range(len(ends))):
        heights[place] = min(heights[place], highest)
        highest = heights[place] - gap
    for (x, y, line), height in zip(ends, heights, strict=True):
        style = {"color": line.get_color(), "fontsize": size, "verticalalignment": "center"}
        line.set(marker="o", markersize=3, markevery=[-1])  # marks where the leader line starts
        leader = {"arrowstyle": "-", "relpos": (0, 0.5), "color": line.get_color(), "linewidth": 0.5}
        leader["linestyle"] = ":"
        where = {"xycoords": "axes fraction", "xytext": (1.03, height), "textcoords": "axes fraction"}
        axes.annotate(line.get_label(), (x, y), arrowprops=leader, parse_math=False, **where, **style)


def save_figure(figure: Any, path: Path, kind: str | None = None) -> None:
    """Save a figure, creating its folder if needed.

    Args:
        figure: from :func:`create_figure`.
        path: the file.
        kind: the format; None: inferred from the file's extension.

    Raises:
        SettingsError: the file cannot be written.
    """
    from matplotlib.text import Text

    for text in figure.findobj(Text):
        # A name may hold dollar signs. Only the numbers of a logarithmic axis are meant as formulas.
        if "$" in text.get_text() and "\\mathdefault" not in text.get_text():
            text.set_parse_math(False)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=120, format=kind)
    except (OSError, ValueError) as error:
        raise not_writable_error(path, str(error)) from error
