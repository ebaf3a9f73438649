"""Reports of run folders: seeds, translation scores, warnings, and names that look like markup."""

import json
import re
import subprocess
import sys

import pytest

from hf_decentral.cli.report import ReportCommand
from hf_decentral.errors import DataError, SettingsError
from hf_decentral.tools.experiments import paper, report, tables
from hf_decentral.tools.experiments.compare import TIME_TO_LOSS, describe_methods_vs_baseline
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.results import read_run
from hf_decentral.utils import pictures
from hf_decentral.utils.files import make_console
from tests.tools.experiments.run_folders import REFERENCES, gpt2, translation
from tests.tools.text import small_wordnet


def test_names_are_shown_literally(tmp_path, capsys):
    names = ["lr_$LR_$SEED", "gpt2[int4]", ":smile:"]
    ReportCommand([translation(tmp_path / name, 0.1) for name in names], png=tmp_path / "a.png").run()
    (heading,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("┃")]
    assert all(name in heading for name in names)
    assert (tmp_path / "a.png").stat().st_size > 5000


def test_json_survives_a_failed_plot(tmp_path):
    with pytest.raises(SettingsError, match="cannot be written"):
        ReportCommand(
            [gpt2(tmp_path / "a", [2.0])], png=tmp_path / "a.unknown", json=tmp_path / "a.json"
        ).run()
    assert json.loads((tmp_path / "a.json").read_text())["runs"][0]["val_loss"] == 2.0


def test_seeds_are_paired_and_a_miss_is_not_averaged_away(tmp_path):
    base = [gpt2(tmp_path / "a0", [6.0, 4.0]), gpt2(tmp_path / "a1", [6.0, 2.0])]
    ours = [gpt2(tmp_path / "b0", [5.0, 3.0]), gpt2(tmp_path / "b1", [5.0, 3.6])]
    comparison = report.compare_run_folders([("base", base), ("ours", ours)])
    assert tables.format_metric_cell(comparison.methods[0], "val_loss") == "3.0000 ± 1.4142"
    assert tables.format_metric_cell(comparison.methods[1], TIME_TO_LOSS) == "15.0 (1 of 2 seeds)"
    assert comparison.as_dict()["methods"][1][TIME_TO_LOSS] == {
        "mean": None,
        "sd": None,
        "values": [15, None],
    }
    assert describe_methods_vs_baseline(comparison.methods) == [
        "ours ends level with base (+10.00 % in loss; -25.0 to +80.0 % over 2 seeds) in the same time"
    ]


def test_a_gap_that_every_seed_shows_is_not_level(tmp_path):
    losses = {"base": (4.0, 5.0), "ours": (4.04, 5.05)}
    groups = [(name, [gpt2(tmp_path / str(x), [x]) for x in each]) for name, each in losses.items()]
    assert "ends 1.0 % above" in describe_methods_vs_baseline(report.compare_run_folders(groups).methods)[0]


@pytest.mark.parametrize(
    ("link", "expected"),
    [
        (
            "25mbit",
            "a's transfers take 80 % of its time; the planner predicts a wait of 80 % for GPT-2 124M on "
            "4 A100s linked at 7.3 Gbit/s (0.18 s of compute a step)",
        ),
        ("10gbit", "a's transfers take 0 % of its time"),
        ("none", None),
    ],
)
def test_the_link_is_related_to_a_real_cluster(tmp_path, link, expected):
    runs = {"a": "allreduce", "b": "aer"}
    groups = [(name, [gpt2(tmp_path / name, [2.0], topology=runs[name], workers=4)]) for name in runs]
    report.write_experiment_index(tmp_path, groups, Conditions(link=link), with_paper=False)
    assert report.load_comparison([tmp_path]).as_dict()["similar_cluster"] == expected
    assert report.load_comparison([tmp_path / "a", tmp_path / "b"]).as_dict()["similar_cluster"] == expected


def test_an_index_of_an_earlier_release_opens(tmp_path):
    gpt2(tmp_path / "a", [2.0])
    index = {
        "about": "",
        "computed_link": None,
        "with_paper": False,
        "methods": [{"label": "A", "runs": ["a"]}],
    }
    (tmp_path / report.INDEX).write_text(json.dumps(index))
    assert report.load_comparison([tmp_path]).as_dict()["methods"][0]["val_loss"]["mean"] == 2.0


def test_one_note_names_all_runs_without_meteor(tmp_path):
    (note,) = report.load_comparison([translation(tmp_path / name, 0.1) for name in "ab"]).notes
    assert note.startswith("METEOR is missing for a, b:")


def test_a_diverged_baseline_sets_no_target(tmp_path):
    comparison = report.load_comparison(
        [gpt2(tmp_path / "a", [6.0, float("nan")]), gpt2(tmp_path / "b", [5.0])]
    )
    assert "cannot be compared" in describe_methods_vs_baseline(comparison.methods)[0]
    json.dumps(comparison.as_dict(), allow_nan=False)


def test_computed_times_add_the_transfer_and_say_so(tmp_path, capsys):
    comparison = report.compare_run_folders([("a", [gpt2(tmp_path / "a", [6.0, 4.0])])], "200mbit")
    content = comparison.as_dict()
    (run,) = content["runs"]
    assert (run["measured_seconds"], run["seconds"], run[TIME_TO_LOSS], run["step_seconds"]) == (
        20,
        22,
        22,
        11,
    )
    assert content["times"] == "computed"
    comparison.print_tables(make_console())
    assert "milliseconds a step (computed)" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("part", "key"), [("tokenizer", "tokenizer"), ("data", "dataset"), ("model", "n_embd")]
)
def test_runs_that_differ_get_a_warning(tmp_path, part, key):
    first = gpt2(tmp_path / "first", [2.0], identity={part: "1"}, settings={key: "a"})
    moved = gpt2(tmp_path / "moved", [2.0], identity={part: "1"}, settings={key: "b"})
    edited = gpt2(tmp_path / "edited", [2.0], identity={part: "2"}, settings={key: "a"})
    released = gpt2(tmp_path / "released", [2.0], settings={key: "b"})
    assert report.load_comparison([first, moved, edited, released]).mismatches == [
        f"edited and first differ in {part} (2 against 1)",
        f"released and first differ in {part} ({key}=b against {key}=a)",
    ]


@pytest.mark.processes
def test_bleu_p_value_is_that_of_sacrebleus_command(tmp_path):
    folders = [translation(tmp_path / "a", 0.2), translation(tmp_path / "b", 0.21)]
    command = [sys.executable, "-m", "sacrebleu", folders[0] / "references.txt", "--paired-bs", "-f", "text"]
    output = subprocess.check_output([*command, "-i", *(f / "predictions.txt" for f in folders)], text=True)
    method = report.load_comparison(folders).methods[1]
    p = method.mean("bleu_p_value")
    assert p > 0.01 and f"p = {p:.4f}" in output
    low, high = method.intervals["bleu"]
    assert (high - low) / 2 == pytest.approx(float(re.findall(r"± ([\d.]+)\)", output)[-1]), abs=0.15)


def test_worse_translations_are_significant_and_equal_ones_are_not(tmp_path):
    small_wordnet.unpacked(tmp_path / "nltk_data")
    scored = {"meteor": 0.5, "settings": {"wordnet": str(tmp_path / "nltk_data")}}
    folders = [translation(tmp_path / str(k), errors, **scored) for k, errors in enumerate((0.1, 0.1, 0.5))]
    _, equal, worse = report.load_comparison(folders).methods
    for key in ("bleu_p_value", "meteor_p_value"):
        assert equal.mean(key) == 1
        assert worse.mean(key) == 1 / 1001


def test_noise_in_sentence_scores_is_not_significant(tmp_path):
    small_wordnet.unpacked(tmp_path / "nltk_data")
    scored = {"meteor": 0.5, "settings": {"wordnet": str(tmp_path / "nltk_data")}}
    folders = [translation(tmp_path / str(errors), errors, **scored) for errors in (0.2, 0.21)]
    assert 0.05 < report.load_comparison(folders).methods[1].mean("meteor_p_value") < 1


def test_other_test_sentences_are_not_paired(tmp_path):
    comparison = report.load_comparison(
        [translation(tmp_path / "a", 0), translation(tmp_path / "b", 0, REFERENCES[::-1])]
    )
    assert "scored sentences" in comparison.notes[0]
    assert comparison.methods[1].get_values_per_seed("bleu_p_value") == []


def test_published_figures_stand_only_beside_the_same_method(tmp_path):
    same = {"settings": {"n_layer": 12, "dataset": "openwebtext"}}
    folders = [
        gpt2(tmp_path / "same", [3.0], topology="aer", optim="accumadamw", **same),
        gpt2(tmp_path / "adam", [3.0], topology="aer", optim="adamw", **same),
        gpt2(tmp_path / "int4", [3.0], topology="allreduce", averaging="int4", optim="adamw", **same),
    ]
    assert {
        method.label for method, _ in paper.match_published_results(report.load_comparison(folders).methods)
    } == {"same"}
    differences = "\n".join(paper.list_differences_from_paper(read_run(folders[0])))
    assert "steps: 1 (paper: 600000)" in differences and "n_layer" not in differences


def write_job(folder, label, topology, seed, loss, about="two hosts"):
    """The output folder of a job that trained one method with one seed."""
    folder.mkdir()
    run = gpt2(folder / "run", [9.0, loss], topology=topology, settings={"seed": seed, "lr": 1e-3})
    report.write_experiment_index(folder, [(label, [run])], Conditions(about), with_paper=False)
    return folder


@pytest.mark.parametrize("as_run_folders", [False, True])
def test_separate_jobs_are_joined_by_method_and_paired_by_seed(tmp_path, as_run_folders):
    jobs = [("DDP", "allreduce", 1, 6.0), ("aer", "aer", 0, 3.6), ("DDP", "allreduce", 0, 4.0)]
    jobs.append(("aer", "aer", 1, 5.4))
    folders = [write_job(tmp_path / str(number), *job) for number, job in enumerate(jobs)]
    if as_run_folders:
        folders = [folder / "run" for folder in folders]
        assert len(report.load_comparison(folders).methods) == 4
    comparison = report.load_comparison(folders, join=as_run_folders)
    assert [method.get_values_per_seed("val_loss") for method in comparison.methods] == [[4, 6], [3.6, 5.4]]
    assert comparison.as_dict()["verdict"][0].endswith("with a 10.0 % lower loss")


def test_join_adds_a_folder_s_unlisted_runs_also_of_a_later_release(tmp_path):
    folder = write_job(tmp_path / "out", "DDP", "allreduce", 0, 4.0)
    gpt2(
        folder / "run-seed1", [6.0], topology="allreduce", settings={"seed": 1, "lr": 1e-3, "new_flag": False}
    )
    assert report.load_comparison([folder]).methods[0].get_values_per_seed("seed") == [0]
    (method,) = report.load_comparison([folder], join=True).methods
    assert (method.label, method.mean("val_loss")) == ("DDP", 5)


def test_a_method_that_lacks_a_seed_is_compared_on_the_seeds_it_has(tmp_path):
    jobs = [("DDP", "allreduce", 0, 1.0), ("DDP", "allreduce", 1, 7.0), ("aer", "aer", 1, 5.0)]
    comparison = report.load_comparison([write_job(tmp_path / str(n), *job) for n, job in enumerate(jobs)])
    assert comparison.methods[1].mean(TIME_TO_LOSS) == 15
    assert comparison.notes == ["aer has the seeds [1], and DDP has [0, 1]"]


@pytest.mark.parametrize(("seed", "about", "error"), [(0, "two hosts", "same run"), (1, "GPUs", "'GPUs'")])
def test_a_repeated_seed_or_another_setup_is_not_joined(tmp_path, seed, about, error):
    first = write_job(tmp_path / "a", "DDP", "allreduce", 0, 4.0)
    with pytest.raises(DataError, match=error):
        report.load_comparison([first, write_job(tmp_path / "b", "DDP", "allreduce", seed, 4.0, about)])


def test_the_table_counts_bytes_between_machines_if_the_runs_do(tmp_path, capsys):
    new, old = gpt2(tmp_path / "new", [2.0], network_bytes=7e6), gpt2(tmp_path / "old", [2.0])
    local = gpt2(tmp_path / "local", [2.0], network_bytes=0)

    def read_bytes(*folders):
        ReportCommand(list(folders)).run()
        lines = [line for line in capsys.readouterr().out.splitlines() if "MB" in line]
        return [[cell.strip() for cell in line.split("│")[1:-1]] for line in lines]

    between, sent = "MB to other machines, per worker", "MB sent by a worker"
    assert read_bytes(new, local) == [[between, "7.0", "0.0"]]
    assert read_bytes(new, old) == [[sent, "25.0", "25.0"], [between, "7.0", "–"]]
    assert read_bytes(local, old) == [[sent, "25.0", "25.0"]]


def test_steps_that_differ_between_seeds_are_listed_for_each_seed(tmp_path):
    folders = [gpt2(tmp_path / str(seed), [2.0] * steps, workers=2) for seed, steps in enumerate([2, 2, 3])]
    (method,) = report.compare_run_folders([("a", folders)]).methods
    assert [tables.format_metric_cell(method, key) for key in ("steps", "workers")] == ["2, 2, 3", "2"]


def test_long_runs_are_described_in_hours(tmp_path):
    folders = [gpt2(tmp_path / "a", [2.0], seconds=116_860), gpt2(tmp_path / "b", [2.0], seconds=109_476)]
    assert report.load_comparison(folders).as_dict()["verdict"][1].endswith("(30.4 h instead of 32.5 h)")


def test_scores_that_were_logged_during_training_are_plotted_over_time(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(pictures, "save_figure", lambda figure, path: drawn.append(figure))
    folder = translation(tmp_path / "a", 0.1)
    lines = [{"step": k, "seconds": 2.0 * k, "bleu": k, "tokenized_bleu": 10 * k} for k in (1, 2)]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    report.load_comparison([folder]).plot(tmp_path / "a.png")
    (axes,) = [axes for axes in drawn[0].axes if axes.get_title() == "tokenized BLEU"]
    assert axes.lines[0].get_xydata().tolist() == [[2, 10], [4, 20]]
