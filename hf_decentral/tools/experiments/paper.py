"""The published results of the paper, and how a run's setting differs from theirs.

The scores of translation are the paper's table 2, and its times are read off figure 7. Its settings are those
of WangZesen/accum-adam-nips2024 at commit 77e43c8. GPT-2's settings and hardware are those of
WangZesen/Decentralized-Training-Exp at commit 6817039.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hf_decentral.tools.experiments.catalog import get_optimizer_family
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns

SOURCE = "From Promise to Practice, arXiv 2410.11998"
_LANGUAGES = ("source_lang", "target_lang")
_SIZE_SETTINGS = ("n_layer", "n_embd", "steps")
_WINDOW = {"accum": 8, "horizon": "windows"}  # of AccumAdam, in all experiments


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
        method_settings: the hyperparameters that depend on the method, by the keys of ``_get_method_kind``.
        epochs: the length of a run, unless the settings give it in steps.
    """

    dataset: str
    settings: dict[str, Any]
    step_tokens: int
    caveat: str
    figures: tuple[PublishedResult, ...]
    method_settings: dict[str, dict[str, Any]]
    epochs: int | None = None


# Topology, optimizer, and the mean of 3 runs with its band of two standard deviations: BLEU, then METEOR.
_TABLE_2 = {
    "de": (
        ("allreduce", "adam", (27.79, 0.16), (0.5465, 0.0018)),
        ("aer", "adam", (27.58, 0.06), (0.5440, 0.0013)),
        ("complete", "adam", (27.60, 0.18), (0.5445, 0.0021)),
        ("aer", "accumadam", (27.71, 0.09), (0.5481, 0.0027)),
        ("complete", "accumadam", (27.80, 0.34), (0.5474, 0.0027)),
    ),
    "fr": (
        ("allreduce", "adam", (45.70, 0.30), (0.6676, 0.0017)),
        ("aer", "adam", (45.60, 0.12), (0.6664, 0.0014)),
        ("complete", "adam", (45.65, 0.22), (0.6670, 0.0017)),
        ("aer", "accumadam", (46.05, 0.03), (0.6715, 0.0029)),
        ("complete", "accumadam", (46.18, 0.20), (0.6704, 0.0017)),
    ),
}
# Where the curves of figure 7 end, to about 100 s: English-German on 4 hosts with 4 A40 each, at 25 Gbit/s.
_FIGURE_7 = (
    PublishedResult("allreduce", "adam", "seconds", 26_800),
    PublishedResult("aer", "accumadam", "seconds", 11_000),
    PublishedResult("complete", "accumadam", "seconds", 21_300),
)


def _describe_translation(language: str, size: str, epochs: int, dadam_lr: float) -> PublishedExperiment:
    """Return the paper's experiment from English into ``language``."""
    scores = tuple(
        PublishedResult(topology, optim, metric, bands[column][0], bands[column][1] / 2)
        for column, metric in enumerate(("bleu", "meteor"))
        for topology, optim, *bands in _TABLE_2[language]
    )
    times = _FIGURE_7 if language == "de" else ()
    note = (
        "the authors prepare WMT14 and initialize the model in their own way, so compare the gaps between "
        "methods, not the scores; their ± is shown as one standard deviation of 3 runs (they print two)"
    )
    if times:
        note += "; their times are read off figure 7, for 4 hosts with 4 A40 each at 25 Gbit/s"
    return PublishedExperiment(
        "wmt14",
        {"model": f"transformer {size}", "source_lang": "en", "target_lang": language}
        | {"workers": 16, "tf32": True},
        25_000,
        note,
        scores + times,
        {
            "allreduce": {"lr": 7e-4, "adam_beta1": 0.9, "adam_beta2": 0.98},
            "adam": {"lr": dadam_lr, "adam_beta1": 0.974, "adam_beta2": 0.999},
            "accumadam": {"lr": 7e-4, "adam_beta1": 0.9, "adam_beta2": 0.999, **_WINDOW},
        },
        epochs,
    )


PUBLISHED = {
    "gpt2": PublishedExperiment(
        "openwebtext",
        {"tokenizer": "gpt2", "n_layer": 12, "n_embd": 768, "block_size": 1024}
        | {"steps": 600_000, "workers": 16, "mixed_precision": "fp16", "average_every": 1000},
        480 * 1024,
        "the authors' scripts run on 4 hosts with 4 A100 each, use exact GELU, and under gossip clip each "
        "bucket of 100 MB alone",
        (
            PublishedResult("allreduce", "adamw", "val_loss", 2.8626),
            PublishedResult("aer", "accumadamw", "val_loss", 2.8561),
            PublishedResult("allreduce", "adamw", "seconds", 32.461 * 3600),
            PublishedResult("aer", "accumadamw", "seconds", 30.41 * 3600),
        ),
        {"allreduce": {"lr": 6e-4}, "accumadam": {"lr": 6e-4, **_WINDOW}},
    ),
    "translation": _describe_translation("de", "base", epochs=24, dadam_lr=4e-3),
    "translation-en-fr": _describe_translation("fr", "big", epochs=5, dadam_lr=2.5e-3),
}


def _find_published_experiment(run: FinishedRun) -> PublishedExperiment | None:
    """Return the paper's experiment on a run's task and language pair, if it has one."""
    if run.task != "translation":
        return PUBLISHED[run.task]
    pair = [re.split("[_-]", str(run.get(key)))[0] for key in _LANGUAGES]  # mBART's codes have a region
    return next((each for each in PUBLISHED.values() if [*map(each.settings.get, _LANGUAGES)] == pair), None)


def match_published_results(methods: Sequence[MethodRuns]) -> list[tuple[MethodRuns, PublishedResult]]:
    """Pair each published result with our method of the same languages, topology and optimizer, if any.

    Scores on other data say nothing about a run, so it must have the paper's data or follow its protocol.
    A published training time is included only if our run has the paper's model size and length.
    The published BLEU and METEOR are of tokenized text, so they stand beside such scores if a run has them.
    """
    workers = max(method.runs[0].get("workers") or 1 for method in methods)
    return [
        (method, figure._replace(metric=_choose_metric(method, figure.metric)))
        for published in PUBLISHED.values()
        for figure in published.figures
        for method in methods
        if (run := method.runs[0]).was_trained
        and _find_published_experiment(run) is published
        and (_has_published_data(run, published) or run.get("paper_protocol"))
        and (workers == 1 or run.get("workers") != 1)  # one machine is not the paper's All-Reduce
        and run.topology_and_averaging == figure.topology
        and get_optimizer_family(str(run.get("optim"))) == get_optimizer_family(figure.optim)
        and (figure.metric != "seconds" or _has_published_size(run, published))
    ]


def _choose_metric(method: MethodRuns, published: str) -> str:
    tokenized = f"tokenized_{published}"
    return published if method.mean(tokenized) is None else tokenized


def _has_published_data(run: FinishedRun, published: PublishedExperiment) -> bool:
    return published.dataset in _get_data_name(run).lower()


def _has_published_size(run: FinishedRun, published: PublishedExperiment) -> bool:
    """Return whether a run did the paper's amount of work, so that their times compare."""
    if published.epochs is None:
        return all(run.get(key) == published.settings[key] for key in _SIZE_SETTINGS)
    has_all_data = _has_published_data(run, published) and not run.get("max_samples")
    has_model = _get_setting(run, "model") == published.settings["model"]
    return has_all_data and has_model and _get_epochs(run) == published.epochs


def _get_data_name(run: FinishedRun) -> str:
    return str(run.get("dataset") or run.get("dataset_name") or run.get("train_file") or "the bundled sample")


def _get_setting(run: FinishedRun, key: str) -> Any:
    return run.get(key) or f"transformer {run.get('size')}" if key == "model" else run.get(key)


def _get_epochs(run: FinishedRun) -> float | None:
    """Return the epochs of a translation run, or None if its length was given in steps."""
    return None if (run.get("max_steps") or 0) > 0 else run.get("num_train_epochs")


def _get_method_kind(run: FinishedRun) -> str:
    """Return ``allreduce``, or under gossip the optimizer's base name."""
    return "allreduce" if run.get("topology") == "allreduce" else get_optimizer_family(str(run.get("optim")))


def _list_changed_settings(run: FinishedRun, settings: dict[str, Any]) -> list[str]:
    return [
        f"{key}: {_get_setting(run, key) or 'not set'} (paper: {theirs})"
        for key, theirs in settings.items()
        if str(_get_setting(run, key)).rpartition("/")[2] != str(theirs)  # a hub name may include its owner
    ]


def list_differences_from_paper(run: FinishedRun, others: Sequence[FinishedRun] = ()) -> list[str]:
    """List the ways in which a run's setup differs from the paper's.

    Args:
        others: runs of the other methods, whose optimizers' settings are compared too.
    """
    published = _find_published_experiment(run) or PUBLISHED[run.task]
    data = _get_data_name(run)
    found = [] if _has_published_data(run, published) else [f"data: {data} (paper: {published.dataset})"]
    found += _list_changed_settings(run, published.settings)
    for each in (run, *others):
        changes = _list_changed_settings(each, published.method_settings.get(_get_method_kind(each), {}))
        found += [
            change if each is run else f"{each.name}, {change}" for change in changes if each.was_trained
        ]
    if published.epochs and _get_epochs(run) != published.epochs:
        found.append(f"length: {run.get('steps')} steps (paper: {published.epochs} epochs)")
    if not run.get("paper_protocol"):
        found.append("paper_protocol: off (see the script's --help)")
    tokens = run.get("tokens") / max(1, run.get("steps"))
    if not math.isclose(tokens, published.step_tokens, rel_tol=0.02):
        found.append(f"tokens per step: {tokens:,.0f} (paper: {published.step_tokens:,})")
    return [*found, published.caveat]
