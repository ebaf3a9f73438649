"""Tables and plots of a sweep: grouping, labels, colours and scales."""

from __future__ import annotations

import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.figure import Figure
from matplotlib.text import Text

from hf_decentral.errors import SettingsError
from hf_decentral.tools.simulator import plots
from hf_decentral.tools.simulator.tables import (
    RunsAcrossSeeds,
    build_failures_table,
    build_results_table,
    format_mean_std,
    group_runs_across_seeds,
)
from hf_decentral.utils import pictures


def run(algorithm: str = "dpsgd", topology: str = "ring", seed: int = 0, **more: Any) -> dict[str, Any]:
    """A run of three points whose loss halves at each, as ``SimulationResult.as_dict()`` has it."""
    losses = more.pop("losses", (4.0, 2.0, 1.0))
    sent = more.pop("sent", 1000.0)
    consensus = more.pop("consensus", None)  # left out, so that fewer pictures are drawn
    points = [
        {
            "step": 10 * number,
            "loss": loss,
            "accuracy": None,
            "consensus_distance": consensus,
            "sent_bytes": sent * number,
            "seconds": None,
        }
        for number, loss in enumerate(losses)
    ]
    shared = {
        "problem": "logistic",
        "workers": 4,
        "skew": None,
        "lr": 0.1,
        "step_seconds": 0.002,
        "skipped": 0,
    }
    last = {key: points[-1][key] for key in ("loss", "consensus_distance", "sent_bytes")}
    return {
        **shared,
        **last,
        "algorithm": algorithm,
        "topology": topology,
        "seed": seed,
        "points": points,
        **more,
    }


def shown(figures: list[Figure], runs: list[dict[str, Any]], folder: Path) -> dict[str, Figure]:
    """The figures by the names of their files."""
    figures.clear()
    seeds = len({run["seed"] for run in runs})
    names = [path.name for path in plots.plot_runs(runs, folder, "logistic, averaging int8", seeds)]
    return dict(zip(names, figures, strict=True))


@pytest.fixture
def figures(monkeypatch: pytest.MonkeyPatch) -> list[Figure]:
    """Every figure that would be written from now on: rendering one takes longer than all else."""
    results: list[Figure] = []
    monkeypatch.setattr(Figure, "savefig", lambda self, *args, **how: results.append(self))
    return results


def test_the_line_is_the_median_and_the_band_has_all_seeds(figures: list[Figure], tmp_path: Path):
    runs = [run(seed=seed, losses=(4.0, 2.0 + seed, 1.0 + 4 * seed), consensus=0.5) for seed in range(3)]
    result = shown(figures, runs, tmp_path)
    assert sorted(result) == [
        "consensus_bytes.png",
        "consensus_steps.png",
        "loss_bytes.png",
        "loss_steps.png",
    ]
    (axes,) = result["loss_steps.png"].axes
    (line,) = axes.lines
    assert line.get_xydata().tolist() == [[0, 4.0], [10, 3.0], [20, 5.0]]
    (band,) = axes.collections
    corners = band.get_paths()[0].vertices
    assert [float(corners[:, 1].min()), float(corners[:, 1].max())] == [1.0, 9.0]
    title = result["loss_steps.png"].get_suptitle()
    assert title.startswith("logistic, averaging int8, ring\n") and "median of 3 seeds" in title


def test_a_panel_for_each_skew_and_number_of_workers(figures: list[Figure], tmp_path: Path):
    runs = [run(skew=skew, workers=workers) for skew in (None, 0.1) for workers in (4, 8, 16)]
    axes = shown(figures, runs, tmp_path)["loss_bytes.png"].axes
    assert [ax.get_title() for ax in axes] == [
        f"{workers} workers, {shards} shards{skew}"
        for workers in (4, 8, 16)
        for shards, skew in (("random", ""), ("skewed", " (Dirichlet 0.1)"))
    ]
    assert all(len(ax.lines) == 1 for ax in axes)


def looks(axes: Any) -> list[tuple[str, str]]:
    return [(line.get_color(), str(line.get_linestyle())) for line in axes.lines]


def test_of_27_algorithms_six_are_reported_apart(figures: list[Figure], tmp_path: Path):
    names = [*(f"method{number}" for number in range(24)), "dpsgd", "slowmo", "accumadam"]
    runs = [run(name, skew=skew, losses=(4.0, 2.0, 1.0)) for name in names for skew in (None, 0.1)]
    figure = shown(figures, runs, tmp_path)["loss_bytes.png"]
    left, right = figure.axes
    assert looks(left) == looks(right)
    bright = [line for line in right.lines if line.get_color() != pictures.GREY]
    assert len(right.lines) == 27 and len({line.get_color() for line in bright}) == 6
    assert {line.get_label() for line in bright} == {*names[-3:], *names[:3]}
    assert "grey: 21 others" in figure.get_suptitle()
    # The labels stand beside the panels, inside the picture, and not upon each other.
    assert {text.get_text() for text in right.texts} == {line.get_label() for line in bright}
    figure.draw_without_rendering()
    boxes = [Text.get_window_extent(text) for text in right.texts]
    assert all(right.get_window_extent().x1 <= box.x0 and box.x1 <= figure.bbox.x1 for box in boxes)
    assert all(low.y1 <= high.y0 for low, high in pairwise(boxes))


@pytest.mark.parametrize(("algorithms", "topologies"), [(10, 1), (1, 10), (2, 5), (3, 3), (5, 2)])
def test_as_many_as_have_labels_are_reported_apart(algorithms: int, topologies: int):
    runs = [run(f"method{n}", f"graph{k}") for n in range(algorithms) for k in range(topologies)]
    styles = [
        repr(sorted(style.items()))
        for style in plots._assign_line_styles(group_runs_across_seeds(runs)).values()
    ]
    assert len(set(styles)) == len(styles) == algorithms * topologies


def test_a_colour_is_an_algorithm_and_a_dash_a_topology():
    groups = group_runs_across_seeds(
        [run(name, topology) for name in ("dpsgd", "dadam") for topology in ("ring", "aer")]
    )
    styles = plots._assign_line_styles(groups)
    assert styles["dpsgd, ring"]["color"] == styles["dpsgd, aer"]["color"] != styles["dadam, aer"]["color"]
    assert styles["dpsgd, aer"]["linestyle"] == styles["dadam, aer"]["linestyle"] != "-"


def test_the_topology_that_all_share_is_not_repeated():
    def common(*runs: tuple[str, str]) -> str | None:
        return plots.find_common_topology(group_runs_across_seeds([run(*item) for item in runs]))

    own = "every(4, complete)"
    assert common(("dpsgd", "ring")) == "ring"
    assert common(("dpsgd", "ring"), ("dadam", "ring"), ("local_sgd", own)) == "ring"
    assert common(("dpsgd", "ring"), ("dpsgd", "aer")) is None
    assert common(("dpsgd", "ring"), ("local_sgd", own)) is None


def test_a_run_that_diverges_leaves_the_picture(figures: list[Figure], tmp_path: Path):
    runs = [run("a"), run("b"), run("c", losses=(4.0, 1e9, 1e20))]
    (axes,) = shown(figures, runs, tmp_path)["loss_steps.png"].axes
    assert axes.get_ylim()[1] <= 2 * 4.0
    runs[2] = run("c", losses=(4.0, None, None))  # not finite: null in JSON
    (axes,) = shown(figures, runs, tmp_path)["loss_steps.png"].axes
    assert np.isnan(axes.lines[2].get_ydata()[1:].astype(float)).all()


def test_axes_are_logarithmic_where_values_are_far_apart(figures: list[Figure], tmp_path: Path):
    near = shown(figures, [run("a"), run("b", sent=2000.0)], tmp_path)["loss_bytes.png"].axes[0]
    assert (near.get_xscale(), near.get_yscale()) == ("linear", "linear")
    runs = [run("a", losses=(4.0, 0.1, 1e-3)), run("b", sent=1e6)]
    far = shown(figures, runs, tmp_path)["loss_bytes.png"].axes[0]
    assert (far.get_xscale(), far.get_yscale()) == ("log", "log")
    close = shown(figures, [run("a", losses=(4.0, 1.0, 0.3))], tmp_path)["loss_steps.png"]
    close.draw_without_rendering()
    assert [text.get_text() for text in close.axes[0].get_yticklabels()] == ["0.5", "1", "2", "5"]
    nothing = shown(figures, [run("a", sent=0.0)], tmp_path)["loss_bytes.png"].axes[0]
    assert nothing.get_xscale() == "linear"


def test_a_known_optimum_is_taken_from_the_loss(figures: list[Figure], tmp_path: Path):
    result = shown(figures, [run(optimum=1.0, losses=(4.0, 2.0, 1.5))], tmp_path)
    (axes,) = result["loss_steps.png"].axes
    assert axes.lines[0].get_ydata().tolist() == [3.0, 1.0, 0.5]
    assert "above the optimum" in axes.get_ylabel()


def test_a_picture_that_cannot_be_written(tmp_path: Path):
    (tmp_path / "file").write_text("")
    with pytest.raises(SettingsError, match="cannot be written"):
        plots.plot_runs([run()], tmp_path / "file", "logistic", 1)


def test_runs_are_put_together_by_all_but_the_seed():
    runs = [run(seed=0), run(seed=1), run(seed=0, lr=0.2), run("dadam"), run(seed=2)]
    assert [[item["seed"] for item in group.runs] for group in group_runs_across_seeds(runs)] == [
        [0, 1, 2],
        [0],
        [0],
    ]
    assert isinstance(group_runs_across_seeds(runs)[0], RunsAcrossSeeds)


def test_mean_and_spread_are_those_of_the_sample():
    assert format_mean_std([1.0, 2.0, 3.0]) == "2 ± 1"
    assert format_mean_std([1.25]) == "1.25"
    assert format_mean_std([]) == format_mean_std([None]) == "not finite"


def test_a_diverged_seed_is_reported_and_spoils_no_mean(figures: list[Figure], tmp_path: Path):
    lost = (4.0, None, None)  # not finite: null in JSON
    runs = [run(seed=0), run(seed=1, losses=(4.0, 2.0, 3.0)), run(seed=2, losses=lost)]
    runs += [run("dadam", seed=seed) for seed in (0, 2)]  # seed 1 ended with an error
    runs += [run("muon", seed=seed, losses=lost) for seed in range(3)]
    runs += [run("choco", seed=seed) for seed in range(3)]
    columns = {str(column.header): list(column.cells) for column in build_results_table(runs, "", 3).columns}
    assert columns["seeds"] == ["2 of 3", "2 of 3", "0 of 3", "3 of 3"]
    assert columns["loss"] == ["2 ± 1.4", "1 ± 0", "not finite", "1 ± 0"]
    assert "seeds" not in [column.header for column in build_results_table(runs[-3:], "", 3).columns]

    (axes,) = shown(figures, runs, tmp_path)["loss_steps.png"].axes
    assert axes.lines[0].get_ydata().tolist() == [4.0, 2.0, 2.0]
    assert axes.get_title().splitlines()[1:] == [
        "dpsgd: 2 of 3 seeds",
        "dadam: 2 of 3 seeds",
        "muon: 0 of 3 seeds",
    ]
    (axes,) = shown(figures, [*runs, run("d2")], tmp_path)["loss_steps.png"].axes
    assert axes.get_title().splitlines()[4:] == ["1 more with fewer seeds"]


def test_columns_appear_where_there_is_something_in_them():
    def headings(runs: list[dict[str, Any]]) -> list[str]:
        return [str(column.header) for column in build_results_table(runs, "", 1).columns]

    plain = headings([run()])
    assert not {"skew", "accuracy", "virtual s", "above optimum"} & set(plain)
    assert "skew" in headings([run(), run(skew=0.1)])
    assert "above optimum" in headings([run(optimum=0.5)])
    assert "skipped" in headings([run(), run(skipped=3)]) and "skipped" not in plain
    timed = run()
    timed["points"][-1].update(accuracy=0.5, seconds=3.0)
    assert {"accuracy", "virtual s"} <= set(headings([timed]))
    assert math.isclose(timed["points"][-1]["seconds"], 3.0)


def test_one_row_for_one_reason():
    def refused(algorithm: str, reason: str, seed: int | None = None) -> dict[str, Any]:
        shared = {"topology": "ring", "workers": 3, "skew": None, "lr": 0.1}
        return {**shared, "algorithm": algorithm, "seed": seed, "reason": reason}

    result = build_failures_table(
        [refused("a", "no.\n  Never."), refused("b", "no.\n  Never."), refused("c", "nan", 2)]
    )
    assert result.row_count == 2
    cells = [list(column.cells) for column in result.columns]
    assert cells[0] == ["a, b", "c"] and cells[4] == ["all", "2"] and cells[5] == ["no. Never.", "nan"]
