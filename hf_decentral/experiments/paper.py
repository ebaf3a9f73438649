"""The published results of the paper, and how a run's setting differs from theirs.

The scores of translation are the paper's table 2. Settings and hardware are those of the authors' repository,
WangZesen/Decentralized-Training-Exp at commit 6817039.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hf_decentral.experiments.results import FinishedRun, MethodRuns

SOURCE = "From Promise to Practice, arXiv 2410.11998"
_TRANSLATION_EPOCHS = 20
_SIZE_SETTINGS = ("n_layer", "n_embd", "steps")


class PublishedResult(NamedTuple):
    """A published result; ``metric`` is its key in summary.json, and ``sd`` one standard deviation."""

    topology: str
    optim: str
    metric: str
    mean: float
    sd: float | None = None


@dataclass(frozen=True)
class PublishedExperiment:
    """The setup and results of one experiment in the paper.

    Attributes:
        dataset: a substring that identifies the paper's dataset in a run's dataset name.
        settings: the paper's hyperparameters, keyed by this package's setting names.
        step_tokens: tokens per step over all workers.
        caveat: a note on the differences from the paper that the settings do not capture.
    """

    dataset: str
    settings: dict[str, Any]
    step_tokens: int
    caveat: str
    figures: tuple[PublishedResult, ...]


# Topology, optimizer, and the mean of 3 runs with its band of two standard deviations: BLEU, then METEOR.
_TABLE_2 = (
    ("allreduce", "adam", (27.79, 0.16), (0.5465, 0.0018)),
    ("aer", "adam", (27.58, 0.06), (0.5440, 0.0013)),
    ("complete", "adam", (27.60, 0.18), (0.5445, 0.0021)),
    ("aer", "accumadam", (27.71, 0.09), (0.5481, 0.0027)),
    ("complete", "accumadam", (27.80, 0.34), (0.5474, 0.0027)),
)

PUBLISHED = {
    "gpt2": PublishedExperiment(
        "openwebtext",
        {"tokenizer": "gpt2", "n_layer": 12, "n_embd": 768, "block_size": 1024}
        | {"steps": 600_000, "lr": 6e-4, "workers": 16, "mixed_precision": "fp16", "average_every": 1000},
        480 * 1024,
        "the authors' scripts run on 4 hosts with 4 A100 each, use exact GELU, and under gossip clip each "
        "bucket of 100 MB alone",
        (
            PublishedResult("allreduce", "adamw", "val_loss", 2.8626),
            PublishedResult("aer", "accumadamw", "val_loss", 2.8561),
            PublishedResult("allreduce", "adamw", "seconds", 32.461 * 3600),
            PublishedResult("aer", "accumadamw", "seconds", 30.41 * 3600),
        ),
    ),
    "translation": PublishedExperiment(
        "wmt14",
        {"model": "transformer base", "source_lang": "en", "target_lang": "de", "lr": 7e-4, "workers": 16},
        25_000,
        "the authors prepare WMT14 and initialize the model in their own way, so compare the gaps between "
        "methods, not the scores; their ± is shown as one standard deviation of 3 runs (they print two)",
        tuple(
            PublishedResult(topology, optim, metric, scores[column][0], scores[column][1] / 2)
            for column, metric in enumerate(("bleu", "meteor"))
            for topology, optim, *scores in _TABLE_2
        ),
    ),
}


def match_published_results(methods: Sequence[MethodRuns]) -> list[tuple[MethodRuns, PublishedResult]]:
    """Pair each result published in the paper with our method of the same topology and optimizer, if any.

    A published training time is included only if our run has the paper's model size and number of steps.
    The published BLEU is tokenized, so it stands beside that score if the run has it.
    """
    workers = max(method.runs[0].get("workers") or 1 for method in methods)
    return [
        (method, figure._replace(metric=_choose_metric(method, figure.metric)))
        for figure in PUBLISHED[methods[0].runs[0].task].figures
        for method in methods
        if (run := method.runs[0]).was_trained
        and (workers == 1 or run.get("workers") != 1)  # one machine is not the paper's All-Reduce
        and run.topology_and_averaging == figure.topology
        and _get_optimizer_family(str(run.get("optim"))) == _get_optimizer_family(figure.optim)
        and (figure.metric != "seconds" or _matches_paper_model_and_steps(run))
    ]


def _choose_metric(method: MethodRuns, published: str) -> str:
    return (
        "tokenized_bleu" if published == "bleu" and method.mean("tokenized_bleu") is not None else published
    )


def _matches_paper_model_and_steps(run: FinishedRun) -> bool:
    settings = PUBLISHED[run.task].settings
    return all(run.get(key) == settings.get(key) for key in _SIZE_SETTINGS)


def _get_optimizer_family(optim: str) -> str:
    """Return an optimizer's base name, such as ``adam`` for adam, adamw and adamw_torch."""
    return optim.partition("_")[0].removesuffix("w")


def list_differences_from_paper(run: FinishedRun) -> list[str]:
    """List the ways in which a run's setup differs from the paper's."""
    published = PUBLISHED[run.task]
    data = run.get("dataset") or run.get("dataset_name") or run.get("train_file") or "the bundled sample"
    found = [] if published.dataset in data.lower() else [f"data: {data} (paper: {published.dataset})"]
    for key, theirs in published.settings.items():
        ours = run.get(key)
        if key == "model":
            ours = ours or f"transformer {run.get('size')}"
        if str(ours).rpartition("/")[2] != str(theirs):  # a hub name may include its owner
            found.append(f"{key}: {ours or 'not set'} (paper: {theirs})")
    if run.task == "translation":
        epochs = run.get("num_train_epochs")
        if run.get("max_steps") > 0 or epochs != _TRANSLATION_EPOCHS:
            found.append(f"length: {run.get('steps')} steps (paper: {_TRANSLATION_EPOCHS} epochs)")
    if not run.get("paper_protocol"):
        found.append("paper_protocol: off (see the script's --help)")
    tokens = run.get("tokens") / max(1, run.get("steps"))
    if not math.isclose(tokens, published.step_tokens, rel_tol=0.02):
        found.append(f"tokens per step: {tokens:,.0f} (paper: {published.step_tokens:,})")
    return [*found, published.caveat]
