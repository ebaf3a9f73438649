"""The scripts, plans, launch files and bundled data of a release are still at their paths."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest

import hf_decentral
from hf_decentral.tools.text.corpus import TINY

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    "listing", sorted(ROOT.glob("tests/fixtures/released_*/paths.txt")), ids=lambda path: path.parent.name
)
def test_every_released_file_is_there(listing):
    names = listing.read_text().splitlines()
    assert names and not [name for name in names if not (ROOT / name).is_file()]


def test_a_copy_of_benchmark_remote_finds_the_bundled_text():
    text = Path(hf_decentral.__file__).parent / "text" / "tiny" / "text.txt"  # its line in 0.3.0
    assert text.read_bytes() == TINY.read_bytes()


def test_the_folder_of_the_bundled_text_does_not_hide_the_released_module():
    assert import_module("hf_decentral.text") is import_module("hf_decentral.tools.text")
