"""Compare the samples that the workers have stored for an evaluation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hf_decentral.features.comparison.differences import list_allowed_differences
from hf_decentral.features.comparison.fingerprint import (
    Fingerprints,
    are_shards,
    compute_fingerprints,
    describe_differences,
    hash_loaded_samples,
)
from hf_decentral.features.comparison.machines import is_dealt
from hf_decentral.features.evaluation.limits import MixedSamplesError
from hf_decentral.job.checkpoint.disks import Gather


def describe_samples(loader: object) -> Fingerprints:
    """Return the fingerprint of a loader's data set, in which random transforms do not count."""
    return compute_fingerprints({"the data to evaluate": getattr(loader, "dataset", None)}, ())


def are_known_equal(by_rank: Sequence[Fingerprints]) -> bool:
    """Return whether all workers have the same samples; False if a data set does not show them."""
    is_known = any(checksums for _, checksums in by_rank[0].values())
    return is_known and all(other == by_rank[0] for other in by_rank)


def check_shares_fit_together(loader: Any, by_rank: Sequence[Fingerprints], gather: Gather) -> None:
    """Check that the workers' shares of an evaluation add up to one data set. Collective.

    Raises:
        MixedSamplesError: on all workers, if they hold copies of the data that differ.
    """
    if not any(describe_differences(by_rank[0], other, "", "") for other in by_rank):
        return
    matters = is_dealt(loader) and "data" not in list_allowed_differences()
    matter_by_rank, samples = zip(
        *gather((matters, matters and hash_loaded_samples(loader.dataset))), strict=True
    )
    if not all(matter_by_rank):
        return
    for rank, other in enumerate(samples[1:], 1):
        if None in (samples[0], other) or not (other == samples[0] or are_shards(samples[0], other)):
            raise MixedSamplesError(
                f"the data to evaluate has other samples or another order on worker {rank} than on worker 0",
                "expected the same data on all machines, since each worker reads its share from its own copy",
                "copy the same files to all machines, sort their names, and seed every shuffle",
            )
