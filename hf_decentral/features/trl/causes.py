"""Tell the user why TRL's metrics cost more exchanges than they need to, and what avoids that."""

from __future__ import annotations

import os
from collections.abc import Iterable

from hf_decentral.features.trl.readers import Reader
from hf_decentral.features.trl.table import TESTED_VERSIONS
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.utils.files import get_docs_page_path
from hf_decentral.utils.log import warn_once

TENSOR_PARALLELISM = "they are not deferred under tensor parallelism. Keep all workers on a fast link"


def explain_version(versions: Iterable[str]) -> str:
    """Return the cause and the cure for the untested versions of TRL that the workers have."""
    tested = [version.rstrip(".") for version in TESTED_VERSIONS]
    return (
        f"this run has TRL {' and '.join(sorted(set(versions)))}, and only {' and '.join(tested)} are "
        f"supported. Install 'trl=={tested[-1]}.*' on every machine"
    )


def explain_override(method: str) -> str:
    """Return the cause and the cure for a replaced method that gathers, or that calls the one that does."""
    return (
        f"the script has its own {method}. If that uses neither _metrics nor _total_train_tokens, "
        "trainer.reads_trl_metrics = False avoids this in balanced training. Or move its code to a callback"
    )


def explain_unknown_class(trainer: object) -> str:
    """Return the cause and the cure for a class that the table lacks."""
    return (
        f"{type(trainer).__name__} does not derive from TRL's SFT, DPO, KTO, reward or GRPO trainer; nor do "
        "copies of these, such as Unsloth's. Use one of the five, or fewer and larger micro-batches"
    )


def explain_reader(reader: Reader) -> str:
    """Return the cause and the cure for code that may read the metrics."""
    return (
        f"{reader.name} may read TRL's metrics. If the script reads neither _metrics nor "
        "_total_train_tokens there or elsewhere between log lines, set trainer.reads_trl_metrics = False"
    )


def warn_of_cost(plugin: DecentralizedPlugin, cost: str, cause: str) -> None:
    """Warn once, on the first worker, unless all workers share a machine, where exchanges cost little."""
    processes = plugin.processes
    hosts = plugin.handler.config.hosts
    spans_hosts = len(set(hosts)) > 1 if hosts else int(os.getenv("LOCAL_WORLD_SIZE", processes)) < processes
    if spans_hosts and plugin.accelerator.process_index == 0:
        warn_once(f"{cost}, because {cause} ({get_docs_page_path('guides/your_script.md#trl')}).")
