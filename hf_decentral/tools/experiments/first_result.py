"""Point from a comparison of the smallest size to the one that shows the paper's result."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.experiment import Experiment
from hf_decentral.tools.experiments.results import MethodRuns
from hf_decentral.tools.experiments.verdict import uses_gossip

# By task: what the tiny size lacks. The verdict has the caveats that the runs themselves show.
_ADVICE = {
    "gpt2": "Gossip usually lags in so short a training. For a longer one, on a slow link",
    "translation": "To fine-tune a pretrained model instead, on a slow link",
}


def explain_tiny_result(experiment: Experiment, methods: Sequence[MethodRuns]) -> list[str]:
    """Return the last lines of a tiny comparison of gossip; none for any other comparison."""
    if experiment.size != catalog.TINY or experiment.recipe or not any(map(uses_gossip, methods[1:])):
        return []
    return [f"{_ADVICE[experiment.task]}, run:", f"  hf-decentral reproduce {experiment.task} --size quick"]
