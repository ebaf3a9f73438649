"""Pass each process's totals to rank 0 through the launcher's store, so that no collective is needed."""

from __future__ import annotations

import json
import logging
import time
from dataclasses import asdict

from torch._C._distributed_c10d import Store

from hf_decentral.sync.handlers.tally import TrainingTotals

logger = logging.getLogger(__name__)
_PATIENCE_SECONDS = 5.0


def publish_totals(store: Store, prefix: str, rank: int, totals: TrainingTotals) -> None:
    """Write one process's totals to the store."""
    store.set(f"{prefix}/{rank}", json.dumps(asdict(totals)))


def read_totals_of_other_ranks(
    store: Store, prefix: str, num_processes: int, wait: bool
) -> dict[int, TrainingTotals]:
    """Return the totals that the ranks above 0 have published. With ``wait``, they get a few seconds."""
    keys = {rank: f"{prefix}/{rank}" for rank in range(1, num_processes)}
    deadline = time.monotonic() + (_PATIENCE_SECONDS if wait else 0.0)
    while not store.check(list(keys.values())) and time.monotonic() < deadline:
        time.sleep(0.01)
    published = {rank: key for rank, key in keys.items() if store.check([key])}
    return {rank: TrainingTotals(**json.loads(store.get(key))) for rank, key in published.items()}


def warn_if_step_counts_differ(totals_by_rank: dict[int, TrainingTotals]) -> None:
    """Warn if All-Reduce processes took different numbers of optimizer steps, so their weights differ."""
    steps = totals_by_rank[0].steps
    others = [
        f"process {rank} took {totals.steps}"
        for rank, totals in totals_by_rank.items()
        if totals.steps != steps
    ]
    if others:
        logger.warning(
            "Process 0 took %d optimizer steps, but %s. Outside join_uneven_inputs, their weights then "
            "differ. Let all workers skip a step together.",
            steps,
            ", ".join(others),
        )
