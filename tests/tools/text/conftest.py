"""The cache of all tests, and real sentence pairs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest

from hf_decentral.tools.text import load_or_train_joint_bpe, load_pairs
from tests import warm

SHARED = Path(__file__).resolve().parents[4] / "shared" / "data"


def pytest_itemcollected(item: pytest.Item) -> None:
    if "real" in item.fixturenames:
        item.add_marker(pytest.mark.needs("../shared/data/en-de"))


@pytest.fixture(autouse=True, scope="session")
def own_caches() -> Iterator[None]:
    """What datasets read of the environment was read before the tests began.

    HF_HOME itself stays as it is: with another one, every later launch of this session would import anew.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(datasets.config, "HF_DATASETS_CACHE", Path(warm.HF_HOME) / "datasets")
        yield


@pytest.fixture(scope="session")
def real() -> dict[str, Path]:
    """Files of English-German pairs, by split."""
    names = {"train": "train", "validation": "valid", "test": "test"}
    return {split: SHARED / "en-de" / f"{name}.jsonl.gz" for split, name in names.items()}


@pytest.fixture(scope="session")
def tiny(own_caches: None) -> Any:
    """The pairs of the package, English to German."""
    return load_pairs("en", "de")


@pytest.fixture(scope="session")
def vocabulary(tiny: Any) -> Any:
    return load_or_train_joint_bpe(tiny["train"])
