"""Titles and last lines compare gossip with All-Reduce, also where compression wins."""

import pytest
from rich.console import Console

from hf_decentral.tools.experiments.compare import add_time_to_baseline_loss
from hf_decentral.tools.experiments.headline import describe_gossip
from hf_decentral.tools.experiments.report import MethodComparison
from hf_decentral.utils import pictures
from tests.tools.experiments.loss_curves import ALONE, DDP, method

AFTER_EQUAL_STEPS = (
    "Gossip (aer) ends 6.5 % below All-Reduce's loss in 20 s instead of 30 s, 1.50 times as fast.\n"
    "It ends 3.3 % below one machine's loss in 20 s instead of 30 s, 1.50 times as fast"
)
BY_TIME = (
    "Gossip (aer) reached {}'s final loss in 10 s instead of 30 s, 3.00 times as fast.\n"
    "It reached one machine's final loss in 15 s instead of 30 s, 2.00 times as fast"
)


@pytest.mark.parametrize(
    ("brief", "seconds", "expected"),
    [
        (False, None, AFTER_EQUAL_STEPS),
        (False, 30, BY_TIME.format("All-Reduce")),
        (True, None, BY_TIME.format("DDP")),
    ],
)
def test_gossip_leads_although_compression_wins(tmp_path, monkeypatch, capsys, brief, seconds, expected):
    drawn = []
    monkeypatch.setattr(pictures, "save_figure", lambda figure, path: drawn.append(figure))
    methods = [method(*each, max_seconds=seconds) for each in (DDP, ALONE, ("aer", [6.2, 5.8], 2, "aer"))]
    methods.insert(1, method("int4", [5.0], averaging="int4"))
    add_time_to_baseline_loss(methods)
    comparison = MethodComparison(methods, [], [], with_paper=not brief)
    comparison.print_tables(Console(width=200), brief)
    comparison.plot(tmp_path / "plot.png", brief)
    output = capsys.readouterr().out
    assert output.endswith(f"{expected}.\n") and drawn[0].get_suptitle() == expected
    assert "int4" in output and any("int4" in text.get_text() for text in drawn[0].axes[0].texts)


@pytest.mark.parametrize("by_time", [False, True])
@pytest.mark.parametrize(("loss", "end"), [(6.5, "; its steps are 1.50 times as fast"), (None, "measured")])
def test_a_worse_loss_is_not_called_a_speedup(by_time, loss, end):
    (line,) = describe_gossip([method(*DDP), method("aer", [7.0, loss], topology="aer")], by_time)
    assert line.endswith(end)


@pytest.mark.parametrize(("p", "word"), [(0.3, "not significant"), (0.01, "significant")])
def test_translation_gets_a_sentence_on_bleu(p, word):
    methods = [method(*DDP, bleu=27.0), method("aer", [6.2], topology="aer", bleu=26.5, bleu_p_value=p)]
    assert (
        describe_gossip(methods)[-1]
        == f"Its BLEU is 26.50 against All-Reduce's 27.00; the difference is {word}"
    )
