"""The published figures, against table 2 of the paper and the authors' scripts; METEOR without WordNet."""

import pytest

from hf_decentral.cli.reproduce import ReproduceCommand
from hf_decentral.experiments import paper, report
from hf_decentral.experiments.runner import ExperimentRunner
from tests.experiments.test_report import gpt2, translation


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
    shape = {"n_layer": 12, "n_embd": 768}
    folder = gpt2(tmp_path / "run", [3.0], topology="aer", optim="accumadamw", steps=steps, settings=shape)
    methods = report.load_comparison([folder]).methods
    assert {figure.metric for _, figure in paper.match_published_results(methods)} == metrics
    assert "4 hosts with 4 A100" in paper.list_differences_from_paper(methods[0].runs[0])[-1]


def test_missing_wordnet_is_reported_before_the_first_run(tmp_path, monkeypatch, capsys):
    def stop(*_):
        raise InterruptedError

    monkeypatch.setenv("NLTK_DATA", str(tmp_path))
    monkeypatch.setattr("nltk.data.path", [])
    monkeypatch.setattr(ExperimentRunner, "_launch_training_run", stop)
    with pytest.raises(InterruptedError):
        ReproduceCommand("translation", output_dir=tmp_path).run()
    assert capsys.readouterr().out.count("WordNet was not found") == 1


def test_the_note_on_missing_meteor_names_the_baseline_too(tmp_path):
    (note,) = report.load_comparison(
        [translation(tmp_path / name, 0.1) for name in ("baseline", "other")]
    ).notes
    assert "METEOR" in note and "baseline, other" in note
