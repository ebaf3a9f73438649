"""Say what a comparison of the smallest size shows, and which commands show more."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.experiment import Experiment
from hf_decentral.tools.experiments.headline import describe_gossip
from hf_decentral.tools.experiments.results import MethodRuns

# By task: why its losses say little, and the size whose losses say more.
_LIMITS = {
    "gpt2": (
        "this is only the start of a training, in which gossip usually lags behind",
        "gpt2 --size long --data YOUR_TEXT",
    ),
    "translation": (
        "the bundled pairs are too few to learn to translate, so BLEU is near 0 for any method",
        "translation --size small --data YOUR_PAIRS",
    ),
}


def explain_tiny_result(experiment: Experiment, methods: Sequence[MethodRuns]) -> list[str]:
    """Return the last lines of a tiny comparison of gossip; none for any other comparison."""
    if experiment.size != catalog.TINY or experiment.recipe or not describe_gossip(methods):
        return []
    limit, larger = _LIMITS[experiment.task]
    lines = [f"Loss: {limit}.", f"  For a fuller comparison, run: hf-decentral reproduce {larger}"]
    if experiment.link == "none" and experiment.hosts == 1:
        lines += [
            "Time: all workers ran on this machine, so there was no network wait for gossip to save.",
            "  For the speedup on a slow link, run: hf-decentral demo",
        ]
    return lines
