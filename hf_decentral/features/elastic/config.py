"""The settings of fault-tolerant training, and the rule of who may train."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.utils.launched import FOLDER_VARIABLE
from hf_decentral.utils.network import JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT

# In the folder that the launcher shares with its workers.
RUN_STARTED_FILE = "run_started"
RUN_FINISHED_FILE = "run_finished"


@dataclass(frozen=True)
class ElasticConfig:
    """Settings of fault-tolerant training: the coordinator's (lighthouse's) address, this host's index, and
    timeouts.

    Attributes:
        lighthouse: the coordinator's address, ``HOST[:PORT]``.
        slot: this host's index, from 0, which selects its share of the data.
        slots: the number of hosts when none is missing.
        comm_timeout: seconds after which a silent host is dropped.
        join_timeout: seconds to wait for a majority of the hosts to join, or for a host that is compiling.
    """

    lighthouse: str
    slot: int
    slots: int
    comm_timeout: float = LIGHTHOUSE_COMM_TIMEOUT
    join_timeout: float = JOIN_TIMEOUT


def is_majority(slots: Collection[int], total: int) -> bool:
    """Return whether these slots may train without the rest: more than half, or the half with slot 0.

    Any two such sets share a slot, so two parts of a run never both train.
    """
    return 2 * len(slots) + (0 in slots) > total


def report_run_started() -> None:
    """Tell the launcher that training has begun, and no longer needs more than half of the machines."""
    if folder := os.environ.get(FOLDER_VARIABLE):
        Path(folder, RUN_STARTED_FILE).touch()


def has_run_finished() -> bool:
    """Return whether the launcher has seen the other machines finish."""
    folder = os.environ.get(FOLDER_VARIABLE)
    return bool(folder and Path(folder, RUN_FINISHED_FILE).exists())
