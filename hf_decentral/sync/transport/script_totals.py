"""Count the collectives that a script and its libraries wait for between hosts."""

from dataclasses import dataclass


@dataclass
class CollectiveTotals:
    """This process's blocking collectives on the default group. NCCL's block no thread, and are left out."""

    count: int = 0
    seconds: float = 0.0
    dispatch_seconds: float = 0.0  # the part in which Accelerate has broadcast batches


script_collectives = CollectiveTotals()
