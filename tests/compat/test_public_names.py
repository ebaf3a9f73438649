"""What ``hf_decentral`` offers, and that importing it stays cheap."""

from __future__ import annotations

import re
import subprocess
import sys
from pkgutil import resolve_name

import pytest

import hf_decentral
from tests.sources import ROOT

NAMES = {
    "AccumAdam",
    "AccumAdamW",
    "QuantizedAllReduce",
    "DecentralizedError",
    "DecentralizedPlugin",
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
    "averaging",
    "decentralize",
    "gossip",
    "plan",
    "simulate",
    "topology",
    "use_local_weights",
}


def test_all_is_what_there_is():
    assert set(hf_decentral.__all__) == NAMES
    assert set(dir(hf_decentral)) >= NAMES


@pytest.mark.parametrize("name", sorted(NAMES))
def test_every_name_is_there_and_documented(name):
    assert getattr(hf_decentral, name).__doc__


def test_the_api_page_lists_current_names():
    page = (ROOT / "docs/reference/api.md").read_text()
    rows = re.findall(r"^- `(hf_decentral[\w.]*)`: (.*(?:\n  .*)*)", page, re.MULTILINE)
    listed = {f"{module}.{name}" for module, names in rows for name in re.findall(r"`(\w+)`", names)}
    assert listed >= {f"hf_decentral.{name}" for name in hf_decentral.__all__}
    assert all(resolve_name(name) is not None for name in listed)


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="gosip"):
        hf_decentral.gosip  # noqa: B018


@pytest.mark.processes
def test_importing_the_package_brings_no_framework():
    heavy = "[m for m in ('torch', 'transformers', 'datasets', 'accelerate') if m in sys.modules]"
    results = subprocess.run(
        [sys.executable, "-c", f"import sys, hf_decentral; print({heavy})"],
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
    )
    assert results.stdout.strip() == "[]"
