"""The demo's short table, its sentence and its plot."""

import pytest
from matplotlib.colors import to_rgb

from hf_decentral.tools.experiments import report
from hf_decentral.tools.experiments.brief import BriefComparison
from hf_decentral.tools.experiments.compare import add_time_to_baseline_loss
from hf_decentral.utils import pictures
from tests.tools.experiments.loss_curves import ALONE, DDP, method


def compare(*methods):
    add_time_to_baseline_loss(methods)
    return BriefComparison(methods)


def test_methods_are_compared_with_one_machine():
    brief = compare(method(*DDP), method("All-Reduce in 4 bits", [6.5, 5.5, 5.0]), method(*ALONE))
    columns = [[cell.plain for cell in column.cells] for column in brief.build_table(False).columns]
    assert list(zip(*columns, strict=True)) == [
        ("one machine", "30.0", "1.00", "6.000", "0"),
        ("DDP", "not reached", "–", "6.200", "4"),
        ("4-bit compression", "15.0", "2.00", "5.000", "4"),
    ]
    assert brief.describe_result() == (
        "On 2 machines, 4-bit compression reached one machine's final loss in 15 s instead of 30 s, "
        "2.00 times as fast"
    )


def test_it_says_so_if_one_machine_wins():
    assert compare(method(*DDP), method(*ALONE)).describe_result().startswith("No method reached one machine")


def test_without_one_machine_the_baseline_sets_the_loss():
    brief = compare(method(*DDP), method("other", [6.2, 6.0, 5.0]))
    assert "reached DDP's final loss in 10 s instead of 30 s" in brief.describe_result()


@pytest.mark.parametrize("losses", [[7.0, 6.0], [7.0, None]])
def test_a_single_or_diverged_reference_gives_no_speedup(losses):
    others = [method(*DDP)] if losses[-1] is None else []
    assert "nothing to compare" in compare(*others, method("one machine", losses, 1)).describe_result()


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
