"""The published figures, against table 2 of the paper and the authors' scripts."""

import pytest

from hf_decentral.experiments import paper, report
from tests.experiments.test_report import gpt2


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
        paper.Figure(topology, optim, metric, mean, two_sigma / 2) in paper.PUBLISHED["translation"].figures
    )


@pytest.mark.parametrize(("steps", "metrics"), [(6, {"val_loss"}), (600_000, {"val_loss", "seconds"})])
def test_published_times_stand_only_beside_a_run_of_that_size(tmp_path, steps, metrics):
    shape = {"n_layer": 12, "n_embd": 768}
    folder = gpt2(tmp_path / "run", [3.0], topology="aer", optim="accumadamw", steps=steps, settings=shape)
    methods = report.load([folder]).methods
    assert {figure.metric for _, figure in paper.matching(methods)} == metrics
    assert "4 hosts with 4 A100" in paper.differences(methods[0].runs[0])[-1]
