"""The published figures, against table 2 of the paper and the authors' scripts; METEOR without WordNet."""

import pytest

from hf_decentral.cli.reproduce import ReproduceCommand
from hf_decentral.tools.experiments import paper, report
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns
from hf_decentral.tools.experiments.runner import ExperimentRunner
from hf_decentral.tools.text.metrics import describe_missing_wordnet
from tests.tools.experiments.run_folders import gpt2, translation
from tests.tools.text import small_wordnet


@pytest.mark.parametrize(
    ("topology", "optim", "metric", "mean", "two_sigma"),
    [
        ("allreduce", "adam", "bleu", 27.79, 0.16),
        ("allreduce", "adam", "meteor", 0.5465, 0.0018),
        ("aer", "accumadam", "meteor", 0.5481, 0.0027),
        ("complete", "accumadam", "meteor", 0.5474, 0.0027),
    ],
)
def test_published_bands_are_two_standard_deviations(topology, optim, metric, mean, two_sigma):
    assert (
        paper.PublishedResult(topology, optim, metric, mean, two_sigma / 2)
        in paper.PUBLISHED["translation"].figures
    )


@pytest.mark.parametrize(("steps", "metrics"), [(6, {"val_loss"}), (600_000, {"val_loss", "seconds"})])
def test_published_times_stand_only_beside_a_run_of_that_size(tmp_path, steps, metrics):
    shape = {"n_layer": 12, "n_embd": 768, "dataset": "openwebtext"}
    folder = gpt2(tmp_path / "run", [3.0], topology="aer", optim="accumadamw", steps=steps, settings=shape)
    methods = report.load_comparison([folder]).methods
    assert {figure.metric for _, figure in paper.match_published_results(methods)} == metrics
    assert "4 hosts with 4 A100" in paper.list_differences_from_paper(methods[0].runs[0])[-1]


def test_missing_wordnet_is_reported_before_the_first_run(tmp_path, monkeypatch, capsys):
    def stop(*_):
        raise InterruptedError

    monkeypatch.setenv("NLTK_DATA", str(tmp_path))
    monkeypatch.setattr("nltk.data.path", [str(tmp_path)])  # with an empty list, nltk adds ~/nltk_data
    monkeypatch.setattr(ExperimentRunner, "_launch_training_run", stop)
    with pytest.raises(InterruptedError):
        ReproduceCommand("translation", output_dir=tmp_path).run()
    assert capsys.readouterr().out.count("WordNet was not found") == 1


def test_a_dry_run_names_a_missing_wordnet_and_downloads_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("NLTK_DATA", str(tmp_path))
    monkeypatch.setattr("nltk.data.path", [str(tmp_path)])
    command = ReproduceCommand("translation", output_dir=tmp_path / "runs", dry_run=True)
    command.run()
    assert capsys.readouterr().out.count("WordNet is not here") == 1
    assert not any(tmp_path.iterdir())

    small_wordnet.unpacked(tmp_path)
    command.run()
    assert "WordNet" not in capsys.readouterr().out


def test_a_named_folder_without_wordnet_would_stop_the_runs(tmp_path):
    assert describe_missing_wordnet(tmp_path) == (
        f"The runs would fail here: there is no readable WordNet in {str(tmp_path)!r}."
    )
    small_wordnet.unpacked(tmp_path)
    assert describe_missing_wordnet(tmp_path) is None


def test_the_note_on_missing_meteor_names_the_baseline_too(tmp_path):
    (note,) = report.load_comparison(
        [translation(tmp_path / name, 0.1) for name in ("baseline", "other")]
    ).notes
    assert "METEOR" in note and "baseline, other" in note


def make_method(label="aer", lr=7e-4, **changes):
    """Return a method whose one run has the settings of the paper's English-German run."""
    summary = {"topology": "aer", "optim": "accumadam", "steps": 9, "tokens": 9, "size": "base"}
    summary |= {"source_lang": "en", "target_lang": "de", "dataset_name": "wmt/wmt14", "num_train_epochs": 24}
    return MethodRuns([FinishedRun(label, summary | changes | {"settings": {"learning_rate": lr}}, [])])


@pytest.mark.parametrize(
    ("changes", "figures"),
    [
        ({}, {"bleu": 27.71, "meteor": 0.5481, "seconds": 11_000}),
        ({"max_steps": 9}, {"bleu": 27.71, "meteor": 0.5481}),
        ({"max_samples": 9}, {"bleu": 27.71, "meteor": 0.5481}),
        ({"size": "tiny", "tokenized_meteor": 0.1}, {"bleu": 27.71, "tokenized_meteor": 0.5481}),
        ({"target_lang": "fr"}, {"bleu": 46.05, "meteor": 0.6715}),
        ({"source_lang": "en_XX", "target_lang": "fr_XX"}, {"bleu": 46.05, "meteor": 0.6715}),
        ({"source_lang": "de", "target_lang": "en"}, {}),
        ({"source_lang": "fr"}, {}),
        ({"target_lang": "ro"}, {}),
        ({"dataset_name": "my/pairs", "model": "google-t5/t5-small"}, {}),
        ({"dataset_name": None, "size": "tiny"}, {}),
        ({"dataset_name": "my/copy", "paper_protocol": True}, {"bleu": 27.71, "meteor": 0.5481}),
    ],
)
def test_published_figures_are_of_the_run_s_languages_data_and_size(changes, figures):
    matches = paper.match_published_results([make_method(**changes)])
    assert {figure.metric: figure.mean for _, figure in matches} == figures


def test_each_method_s_learning_rate_is_compared_with_its_published_one():
    methods = (
        make_method(topology="allreduce", optim="adam"),
        make_method("tuned", lr=1e-3),
        make_method("dadam", optim="adamw"),
        make_method("published", optim="adamw", lr=4e-3),
    )
    baseline, *others = (method.runs[0] for method in methods)
    assert [text for text in paper.list_differences_from_paper(baseline, others) if "lr:" in text] == [
        "tuned, lr: 0.001 (paper: 0.0007)",
        "dadam, lr: 0.0007 (paper: 0.004)",
    ]
