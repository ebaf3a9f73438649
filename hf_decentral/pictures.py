"""Pictures: a figure without a screen, its colours and labels, and its file. matplotlib is imported when the
first is made.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hf_decentral.errors import SettingsError, not_writable

GREY = "0.8"
"""Of lines that are there to compare with, and have no label."""

_PALETTE = tuple(f"C{number}" for number in range(10))
# Ways to stay together as `hf-decentral bench` names them, then algorithms of the simulator.
_COLOURS = {
    "allreduce": "0.3", "ddp": "0.3", "allreduce+int4": "C0", "allreduce+int8": "C9", "ddp_bf16": "0.6",
    "allreduce+bf16": "0.6", "untouched": "C8", "allreduce+int2": "indigo", "allreduce+int1": "C6",
    "one_peer_exponential": "C1", "aer": "C2", "complete": "C3", "ring": "C4", "hierarchical": "C5",
    "dpsgd": "C1", "gradient_tracking": "C2", "slowmo": "C3", "powergossip": "C4", "dadam": "C5",
    "accumadam": "C0",
}  # fmt: skip


def colours(methods: Iterable[str]) -> dict[str, str]:
    """A colour for each method: the well-known ones, which come first, have the same one in all pictures."""
    chosen: dict[str, str] = {}
    for method in sorted(dict.fromkeys(methods), key=lambda method: method not in _COLOURS):
        own = _COLOURS.get(method) or _COLOURS.get(method.partition("+")[0], "C0")
        free = [colour for colour in (own, *_PALETTE) if colour not in chosen.values()]
        chosen[method] = free[0] if free else own
    return chosen


def figure(width: float, height: float) -> Any:
    """An empty figure of so many inches.

    Raises:
        SettingsError: matplotlib is not installed.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise SettingsError(
            "matplotlib is not installed",
            "plots are drawn with it",
            "pip install 'hf-decentral[report]', or leave the plot out",
        ) from error
    return Figure(figsize=(width, height), layout="constrained")


def label_ends(axes: Any, lines: Iterable[Any], size: float = 9) -> None:
    """Write the label of each line beside the axes, at the height where it ends, or as near as there is room.

    This takes the place of a legend, which would cover something. Call it when the axes have their limits.
    """
    import numpy as np

    axes.get_xlim(), axes.get_ylim()  # matplotlib finds the limits when somebody asks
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
        look = {"color": line.get_color(), "fontsize": size, "verticalalignment": "center"}
        line.set(marker="o", markersize=3, markevery=[-1])  # there the curve ends, and a thread begins
        thread = {"arrowstyle": "-", "relpos": (0, 0.5), "color": line.get_color(), "linewidth": 0.5}
        thread["linestyle"] = ":"
        where = {"xycoords": "axes fraction", "xytext": (1.03, height), "textcoords": "axes fraction"}
        axes.annotate(line.get_label(), (x, y), arrowprops=thread, parse_math=False, **where, **look)


def save(figure: Any, path: Path, kind: str | None = None) -> None:
    """Write a figure, and make its folder if needed.

    Args:
        figure: of :func:`figure`.
        path: the file.
        kind: the format; None: as the ending of the file says.

    Raises:
        SettingsError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=120, format=kind)
    except (OSError, ValueError) as error:
        raise not_writable(path, str(error)) from error
