"""The time left that the progress bars of an experiment show."""

import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from hf_decentral.tools.experiments.progress import ExperimentProgress


@pytest.mark.parametrize(
    ("runs", "elapsed", "remaining", "text"),
    [
        (3, 30, None, ""),
        (3, 30, 50, "about 4 min left"),
        (1, 30, 50, "about 1 min left"),
        (1, 30, 0, ""),
        (2, 3600, 7200, "about 5 h left"),
    ],
)
def test_the_time_left_counts_the_later_runs(runs, elapsed, remaining, text):
    progress = ExperimentProgress(Console(file=io.StringIO()), runs)
    assert progress.render(SimpleNamespace(elapsed=elapsed, time_remaining=remaining)).plain == text
