"""Small released functions that the package itself no longer uses."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hf_decentral import cli
from hf_decentral.errors import CheckpointError, DecentralizedError, SettingsError, out_of_range_error
from hf_decentral.utils import files

if TYPE_CHECKING:
    from torch import Tensor


def benchmark() -> None:
    """Run ``hf-decentral bench`` with this process's arguments."""
    sys.argv.insert(1, "bench")
    cli.main()


def write_json(path: Path, result: Any) -> None:
    """Write a benchmark's result as JSON."""
    files.write_json(path, result)


def welcome_(x: Tensor, worker: int, givers: Sequence[int]) -> Tensor:
    """Initialize a joining worker in place: set its row of the stacked parameters ``x`` to the mean of the
    workers listed in ``givers``. If that list is empty, ``x`` is unchanged.
    """
    if givers:
        rows = x.detach()
        rows[worker] = rows[list(givers)].mean(0)
    return x


def rank_of(value: float) -> int:
    """Return the rank of a low-rank compression as an int; raise SettingsError if it is below 1."""
    if value < 1:
        raise out_of_range_error("rank", value, "1 or more", "4 is common")
    return int(value)


def sentence(given: str, expected: str, advice: str) -> str:
    """Return an error message made of what was given, what was expected, and advice on what to do."""
    return str(DecentralizedError(given, expected, advice))


def no_wordnet(looked: Sequence[str]) -> SettingsError:
    """Return the error to raise when the WordNet corpus, which the METEOR metric needs, is in none of the
    folders listed in ``looked``.
    """
    return SettingsError(
        f"METEOR needs WordNet, which is not in {', '.join(looked) or 'any folder'}",
        "expected corpora/wordnet or corpora/wordnet.zip in one of these",
        "run `python -m nltk.downloader wordnet`, or set NLTK_DATA to the folder nltk_data",
    )


def nothing_to_average() -> CheckpointError:
    """Return the error to raise when checkpoint averaging is given an empty list of checkpoints."""
    return CheckpointError(
        "no checkpoint was given to average",
        "expected at least one folder",
        "save some while training, with --save_steps and a --save_total_limit that keeps them",
    )
