"""A verdict says what its runs support, once, and alike in the terminal, the picture and the JSON."""

import io
import json
import re
from itertools import pairwise

import pytest
from rich.console import Console

from hf_decentral.tools.experiments import report
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.report import MethodComparison
from hf_decentral.tools.experiments.results import MethodRuns
from hf_decentral.utils import pictures
from tests.tools.experiments.loss_curves import ALONE, DDP, method
from tests.tools.experiments.run_folders import REFERENCES, translation
from tests.tools.text import small_wordnet

LINK = Conditions(link="10mbit")
HOOK = "the best stock choice here (DDP with the bf16 hook)"
WINNER = "; int4 wins, with 10 s (2.50 times as fast as DDP with the bf16 hook)"


def compare_equal_steps(conditions=LINK, loss=6.21, seconds=20, **shared):
    """DDP takes 30 seconds and its hook 25. Compression beats them all."""
    methods = [
        method(*DDP, **{"idle_seconds": 12} | shared),
        method("int4", [5.0], averaging="int4", **shared),
        method("aer", [7.0, loss], topology="aer", seconds=seconds, **shared),
        method("DDP bf16 hook", DDP[1], averaging="bf16", seconds=25, **shared),
        method(*ALONE, seconds=40),
    ]
    for each in methods:
        each.runs[0].summary["steps"] = 9
    return MethodComparison(methods, [], [], conditions)


def print_tables(comparison, brief=False):
    text = io.StringIO()
    comparison.print_tables(Console(file=text, width=200), brief)
    return text.getvalue()


@pytest.fixture
def draw(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(pictures, "save_figure", lambda figure, path: drawn.append(figure))
    return lambda comparison, brief=False: comparison.plot(tmp_path / "plot.png", brief) or drawn[-1]


def test_equal_steps_lead_with_the_fastest_stock_choice():
    verdict = compare_equal_steps().verdict
    assert verdict.sentences == [
        f"Gossip (aer) takes the same steps 1.25 times as fast as {HOOK}, with a level loss (+0.16 %)"
        + WINNER,
        "It takes 0.67 of DDP's time (20 s instead of 30 s), with a level loss (+0.16 %)",
        "DDP waits for the network for 40 % of its time; the planner predicts a wait of 39 % for GPT-2 124M "
        "on 2 A100s linked at 18 Gbit/s (0.18 s of compute a step)",
    ]
    assert verdict.speedup == 1.25


def test_equal_time_leads_with_the_stock_choice_that_got_furthest():
    def decide(losses):
        methods = [method(*each, max_seconds=30) for each in (DDP, ALONE, ("gossip", losses, 2, "aer"))]
        methods.append(method("DDP bf16 hook", [7.0, 6.2, 5.8], averaging="bf16", max_seconds=30))
        return MethodComparison(methods, [], []).verdict.sentences

    assert decide([6.2, 5.8, 5.0]) == [
        f"Gossip is 1.50 times as fast as {HOOK}: it reaches that run's final loss in 20 s instead of 30 s",
        "It is 3.00 times as fast as DDP: it reaches that run's final loss in 10 s instead of 30 s",
    ]
    assert decide([7.0, 6.2, 6.0])[0].startswith(f"Gossip shows no speedup over {HOOK}: it ends 3.4 % above")


@pytest.mark.parametrize(
    ("conditions", "disturbed"), [(LINK, 9), (Conditions(link="10mbit", computed_link="10mbit"), 0)]
)
def test_equal_time_without_a_speedup_still_leads_with_the_best_stock_choice(conditions, disturbed):
    shared = {"max_seconds": 30, "disturbed_seconds": disturbed}
    methods = [method(*each, **shared) for each in (DDP, ("gossip", [7.0, 6.2, 6.0], 2, "aer"))]
    methods.append(method("DDP bf16 hook", [7.0, 6.2, 5.8], averaging="bf16", **shared))
    finding = MethodComparison(methods, [], [], conditions).verdict.findings[0]
    assert finding.startswith("Gossip ends 3.4 % above") and "bf16 hook" in finding


@pytest.mark.parametrize(("loss", "end"), [(6.5, ", but with a 4.8 % higher loss"), (None, "not measured")])
def test_a_worse_loss_stands_beside_the_speed(loss, end):
    assert compare_equal_steps(loss=loss).verdict.findings[0].endswith(end + WINNER)


def test_faster_steps_with_a_higher_loss_do_not_win():
    comparison = compare_equal_steps()
    comparison.methods[1].runs[0].summary["val_loss"] = 6.5
    assert "int4" not in comparison.verdict.findings[0]


def test_other_steps_in_another_time_are_no_speedup():
    methods = [method(*DDP, steps=3), method("aer", [6.2, 5.0], topology="aer", steps=2)]
    verdict = MethodComparison(methods, [], []).verdict
    assert verdict.speedup is None and verdict.findings[0].endswith("with 2 steps instead of 3")


@pytest.mark.parametrize(
    ("conditions", "summary", "speedup", "caveat"),
    [
        (LINK, {"machines": 1}, 1.25, None),
        (Conditions(), {"machines": 2}, 1.25, None),
        (Conditions(), {"machines": 1}, None, "shared one machine"),
        (LINK, {"disturbed_seconds": 0.5}, 1.25, None),
        (LINK, {"disturbed_seconds": 5}, None, "for 50 % of the run of int4"),
        # Runs of earlier releases.
        (Conditions("x, 4 workers on the CPUs of one machine"), {"machines": None}, None, "one machine"),
        (Conditions("x, 16 workers on 4 hosts"), {"machines": None}, 1.25, None),
        (Conditions("x, 16 workers on 4 hosts"), {"machines": 1}, 1.25, None),
        (Conditions(), {"machines": None, "network_bytes": 0}, None, "shared one machine"),
        (Conditions(), {"machines": None}, 1.25, "do not record"),
    ],
)
def test_a_speedup_needs_a_link_and_idle_cores(conditions, summary, speedup, caveat):
    verdict = compare_equal_steps(conditions, **summary).verdict
    assert verdict.speedup == speedup
    assert [caveat in text for text in verdict.caveats] == [True] * bool(caveat)
    if speedup is None:
        assert verdict.findings == ["Gossip (aer) ends level with DDP (+0.16 % in loss)"]


@pytest.mark.parametrize("seconds", [20, 25])
def test_computed_times_can_show_a_gain_but_not_the_lack_of_one(seconds):
    conditions = Conditions(link="10mbit", computed_link="10mbit")
    verdict = compare_equal_steps(conditions, seconds=seconds, idle_seconds=None).verdict
    headline = verdict.findings[0]
    assert ("times as fast" in headline) == ("the times are computed" in headline) == (seconds == 20)
    assert verdict.findings[-1].startswith("DDP's transfers take 11 % of its time")
    (caveat,) = verdict.caveats
    assert "leaves out overlap" in caveat and "iproute2" in caveat


@pytest.mark.parametrize("brief", [False, True])
@pytest.mark.parametrize("mismatches", [[], ["a and b differ in data"]])
def test_terminal_picture_and_json_have_each_sentence_once(draw, brief, mismatches):
    comparison = compare_equal_steps(Conditions(link="10mbit", computed_link="10mbit"))
    comparison.mismatches, comparison.notes = mismatches, ["a seed is missing"]
    sentences = comparison.as_dict()["verdict"]
    assert len(sentences) == (3 if mismatches else 5)
    output, title = (
        print_tables(comparison, brief),
        " ".join(t.get_text() for t in draw(comparison, brief).texts),
    )
    assert output.strip().endswith("\n".join(f"{text}." for text in sentences))
    assert all(output.count(text) == 1 == " ".join(title.split()).count(text) for text in sentences)
    assert "All-Reduce" not in output and comparison.as_dict()["methods"][0]["label"] == "All-Reduce"


def test_the_json_names_its_reference_by_a_label_of_its_methods():
    content = compare_equal_steps().as_dict()
    assert content["compared_with"] == content["methods"][3]["label"] == "DDP bf16 hook"


def test_the_picture_has_two_wide_panels_and_covers_nothing(draw):
    figure = draw(compare_equal_steps(Conditions("somewhere", "10mbit", "10mbit")))
    figure.draw_without_rendering()
    assert figure.get_supxlabel() == "somewhere"
    assert [axes.get_position().width > 0.4 for axes in figure.axes] == [True, True]
    left, legend = figure.axes[0], figure.axes[0].get_legend()
    assert legend.get_texts()[0].get_text() == "DDP: 6.200 in 30 s"
    points = (left.transData.transform(line.get_xydata()) for line in left.lines[:5])
    assert not any(map(legend.get_window_extent().count_contains, points))
    boxes = [text.get_window_extent() for text in figure.texts if text.get_text() != "somewhere"]
    assert all(box.x1 < figure.bbox.x1 for box in boxes)
    assert all(low.y1 <= high.y0 for high, low in pairwise([*boxes, left.get_tightbbox()]))


def test_shared_settings_leave_the_table():
    output = print_tables(compare_equal_steps(lr=0.5))
    assert "│ workers" in output and "│ steps" not in output and "In common: steps 9." in output


def write_translations(tmp_path, references=REFERENCES, **errors):
    """Write a run for each method, with a share of wrong words."""
    small_wordnet.unpacked(tmp_path / "nltk_data")
    shared = {"machines": 2, "settings": {"wordnet": str(tmp_path / "nltk_data")}}
    return [
        translation(
            tmp_path / name,
            share,
            references,
            topology="aer" if name == "aer" else "allreduce",
            steps=0 if name == "untouched" else 9,
            meteor=1 - share,
            **shared,
        )
        for name, share in errors.items()
    ]


@pytest.mark.parametrize(
    ("errors", "direction", "warning"),
    [(0.19, "higher", ""), (0.4, "lower", ", but with a 16.7 % higher loss")],
)
def test_translation_with_one_seed_gets_one_reading_and_the_gain_of_fine_tuning(
    tmp_path, draw, errors, direction, warning
):
    comparison = report.load_comparison(write_translations(tmp_path, DDP=0.2, aer=errors, untouched=0.5))
    headline, _, scores, tuning = comparison.verdict.sentences
    ddp, gossip, untouched = (each["bleu"] for each in comparison.as_dict()["methods"])
    assert all(each["interval"][0] < each["mean"] < each["interval"][1] for each in (ddp, gossip, untouched))
    gap = abs(gossip["mean"] - ddp["mean"])
    assert headline.endswith(f"and scores {gap:.2f} BLEU {direction} than DDP with this seed{warning}")
    assert scores == (
        f"In the end, aer has BLEU {gossip['mean']:.2f} and METEOR {1 - errors:.4f}, "
        f"and DDP has BLEU {ddp['mean']:.2f} and METEOR 0.8000"
    )
    assert not re.search("level|interval|significant", " ".join(comparison.verdict.sentences))
    (p_value,) = comparison.as_dict()["methods"][1]["bleu_p_value"]
    assert (p_value < 0.05) == (direction == "lower")
    assert tuning.endswith(f"{ddp['mean'] - untouched['mean']:+.2f} BLEU and +0.3000 METEOR with DDP")
    assert print_tables(comparison).count("95 % interval") == 2
    (axes,) = [axes for axes in draw(comparison).axes if axes.get_title().startswith("BLEU")]
    assert list(axes.lines[1].get_xdata()) == gossip["interval"]
    assert [bar.get_width() for bar in axes.patches] == [each["mean"] for each in (ddp, gossip, untouched)]


def compare_scores(gossip_scores, validations=1, **shared):
    """DDP has a BLEU of 30 with each seed."""

    def join_seeds(label, scores, **summary):
        seeds = [
            method(label, [2.0] * validations, bleu=score, seed=seed, steps=9, **summary, **shared)
            for seed, score in enumerate(scores, 3)
        ]
        return MethodRuns([each.runs[0] for each in seeds])

    ddp = join_seeds("DDP", [30.0] * len(gossip_scores), optim="adam")
    gossip = join_seeds("aer", gossip_scores, optim="accumadam", topology="aer")
    return MethodComparison([ddp, gossip], [], [], Conditions("t5", "10mbit"))


@pytest.mark.parametrize(
    ("scores", "reading"),
    [
        ([30.7], "0.70 BLEU higher than DDP with this seed"),
        ([30.001], "the same BLEU as DDP with this seed"),
        ([29.0, 30.5], "0.25 BLEU lower than DDP on average (-1.00 to +0.50 over 2 seeds)"),
    ],
)
def test_a_headline_without_a_speedup_gives_the_gap_in_bleu(scores, reading):
    assert compare_scores(scores, disturbed_seconds=5).verdict.findings[0] == f"Gossip (aer) scores {reading}"


def test_the_picture_names_the_seeds_and_only_the_runs_of_our_variant(draw):
    assert draw(compare_scores([31], horizon="short")).get_supxlabel().splitlines() == [
        "t5; seed 3",
        "aer: our variant for short runs (horizon=short), not the paper's rule.",
    ]
    caption = draw(compare_scores([31, 32], horizon="windows")).get_supxlabel()
    assert caption.splitlines() == ["t5; seeds 3, 4", "Figures: means over the seeds."]


@pytest.mark.parametrize(("validations", "title"), [(1, "seconds of training"), (2, "loss over time")])
def test_a_single_validation_is_not_drawn_as_a_curve(draw, validations, title):
    figure = draw(compare_scores([31], validations))
    assert [axes.get_title() for axes in figure.axes] == ["BLEU", title]


@pytest.mark.parametrize("repeats", [False, True])
def test_models_that_learned_nothing_are_not_tested(tmp_path, repeats):
    """One line for every source can score well, if the references resemble each other."""
    folders = write_translations(tmp_path, DDP=0.1 if repeats else 0.9, aer=0.3 if repeats else 0.95)
    for folder in folders if repeats else ():
        line = (folder / "predictions.txt").read_text().splitlines()[0]
        (folder / "predictions.txt").write_text(f"{line}\n" * len(REFERENCES))
    comparison = report.load_comparison(folders)
    first = comparison.verdict.findings[0]
    assert (
        first.startswith("Neither model has learned to translate") and "BLEU" in first and "METEOR" in first
    )
    assert "significant" not in print_tables(comparison) and "p against" not in print_tables(comparison)


def test_one_model_that_learned_nothing_is_named_first(tmp_path):
    verdict = report.load_comparison(write_translations(tmp_path, DDP=0.1, aer=0.95)).verdict
    assert verdict.findings[0] == "aer has not learned to translate"


def test_samples_are_chosen_by_place_and_shown_literally(tmp_path):
    references = [f"[red]{k}[/bold] costs $5 or $x^$ :smile:" for k in range(20)]
    folders = write_translations(tmp_path, references, DDP=0, aer=0.5)
    assert [name for name, _ in report.load_comparison(folders).as_dict()["samples"][0]] == [
        *("reference", "DDP", "aer")  # earlier releases wrote no sources
    ]
    (folders[0] / "sources.txt").write_text("".join(f"source {k}\n" for k in range(20)))
    comparison = report.load_comparison(folders)
    samples = json.loads(json.dumps(comparison.as_dict()))["samples"]
    assert [dict(sample)["source"] for sample in samples] == ["source 5", "source 10", "source 15"]
    assert print_tables(comparison).count(references[5]) >= 2


def test_a_short_trial_in_which_gossip_loses_says_that_it_is_short():
    assert "looks worse in short trials" in " ".join(print_tables(compare_equal_steps(loss=7.0)).split())
    assert "short trials" not in print_tables(compare_equal_steps(loss=6.0))
