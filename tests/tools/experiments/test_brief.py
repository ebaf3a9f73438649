"""The demo's short table and its plot."""

from itertools import pairwise

import pytest
from matplotlib.colors import to_rgb
from matplotlib.text import Text

from hf_decentral.tools.experiments import report
from hf_decentral.tools.experiments.compare import add_time_to_baseline_loss
from hf_decentral.tools.experiments.report import build_brief_table
from hf_decentral.utils import pictures
from tests.tools.experiments.loss_curves import ALONE, DDP, method

INT4 = ("All-Reduce in 4 bits", [6.5, 5.5, 5.0])


def compare(*others, **shared):
    methods = [method(*DDP, max_seconds=30, **shared), *others, method(*ALONE, max_seconds=30)]
    return report.MethodComparison(methods, [], [])


def read_table(comparison):
    columns = build_brief_table(comparison.methods, comparison.verdict, False).columns
    cells = ([cell.plain for cell in (column.header, *column.cells)] for column in columns)
    return list(zip(*cells, strict=True))


def test_methods_are_compared_with_the_best_stock_choice():
    comparison = compare(method(*INT4, averaging="int4", max_seconds=30))
    assert read_table(comparison) == [
        ("", "seconds to loss 6.000", "speedup", "final loss", "MB sent"),
        ("one machine", "30.0", "1.00", "6.000", "0"),
        ("DDP", "not reached", "–", "6.200", "4"),
        ("4-bit compression", "15.0", "2.00", "5.000", "4"),
    ]
    assert comparison.verdict.findings[0] == (
        "4-bit compression is 2.00 times as fast as the best stock choice here (one machine): it reaches "
        "that run's final loss in 15 s instead of 30 s"
    )
    hook = method("DDP bf16 hook", [7.0, 6.0, 5.5], averaging="bf16", max_seconds=30)
    table = read_table(compare(hook, method(*INT4, averaging="int4", max_seconds=30)))
    assert [row[2] for row in table[1:]] == ["–", "–", "1.00", "1.50"]


@pytest.mark.parametrize(
    ("losses", "disturbed", "end"),
    [
        ([7.0, 6.0, 5.5], 0, "30 s; 4-bit compression wins, with 15 s (2.00 times as fast as one machine)"),
        ([7.0, 6.5, 6.1], 0, "time; 4-bit compression wins, with 15 s (2.00 times as fast as one machine)"),
        ([6.0, 5.0, 4.0], 0, "in 10 s instead of 30 s"),
        ([7.0, 6.0, 5.5], 9, "of one machine; 4-bit compression ends at the lowest loss"),
        ([6.0, 5.0, 4.0], 9, "below the loss of one machine"),
    ],
)
def test_the_headline_names_the_winner_beside_gossip(losses, disturbed, end):
    int4 = method(*INT4, averaging="int4", max_seconds=30)
    gossip = method("gossip", losses, topology="aer", max_seconds=30)
    headline = compare(int4, gossip, disturbed_seconds=disturbed).verdict.findings[0]
    assert headline.startswith("Gossip") and headline.endswith(end)


def test_it_says_so_if_one_machine_wins():
    assert compare().verdict.sentences == ["DDP ends 3.3 % above the loss of one machine in the same time"]


def test_disturbed_runs_get_no_speedups():
    table = read_table(compare(method(*INT4, averaging="int4", max_seconds=30), disturbed_seconds=9))
    assert [row[2] for row in table[1:]] == ["–"] * 3


def test_every_line_has_its_own_colour_and_only_one_is_grey(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(pictures, "save_figure", lambda figure, path: drawn.append(figure))
    methods = [method(*DDP), method(*ALONE), method("gossip", [7.0, 5.0], topology="aer")]
    methods += [method(name, [7.0, 5.0], averaging=name) for name in ("bf16", "int4")]
    add_time_to_baseline_loss(methods)
    report.MethodComparison(methods, [], []).plot(tmp_path / "demo.png", brief=True)
    (axes,) = drawn[0].axes
    colours = {to_rgb(line.get_color()) for line in axes.lines}
    assert len(colours) == 5
    assert sum(len(set(colour)) == 1 for colour in colours) == 1
    drawn[0].draw_without_rendering()
    boxes = [Text.get_window_extent(text) for text in axes.texts]  # from below, without the leader lines
    assert len(boxes) == 5 and all(box.x0 > axes.get_window_extent().x1 for box in boxes)
    assert all(low.y1 <= high.y0 for low, high in pairwise(boxes))
