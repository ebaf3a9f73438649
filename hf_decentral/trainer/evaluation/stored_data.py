"""Compare the samples that the workers have stored for an evaluation. Loaded on demand."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.job.balance.fingerprint import Fingerprints, compute_fingerprints, describe_differences
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine
from hf_decentral.sync.transport.places import Place
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import warn_once_per_terminal


def describe_samples(loader: object) -> Fingerprints:
    """Return the fingerprint of a loader's data set, in which random transforms do not count."""
    return compute_fingerprints({"the data to evaluate": getattr(loader, "dataset", None)}, ())


def are_known_equal(by_rank: Sequence[Fingerprints]) -> bool:
    """Return whether all workers have the same samples; False if a data set does not show them."""
    is_known = any(checksums for _, checksums in by_rank[0].values())
    return is_known and all(other == by_rank[0] for other in by_rank)


def warn_of_mixed_samples(by_rank: Sequence[Fingerprints], machines: Sequence[Place]) -> None:
    """Warn if workers that each evaluate a share have different samples."""
    if "data" in read_launch_info().allowed:
        return
    first = describe_ranks_by_machine([0], machines)
    for rank, other in enumerate(by_rank):
        for difference in describe_differences(
            by_rank[0], other, first, describe_ranks_by_machine([rank], machines)
        ):
            warn_once_per_terminal(
                f"evaluation: {difference}. Each worker reads its share from its own copy, so the results "
                "mix these. Copy the same files to all machines, sort their names, and seed every shuffle."
            )
            return
