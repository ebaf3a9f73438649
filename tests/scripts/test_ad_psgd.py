"""The example of asynchronous pairs trains."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import torch

from tests.processes import run

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "examples" / "ad_psgd.py"


def trained(worker: int) -> tuple[torch.Tensor, int]:
    return runpy.run_path(str(SCRIPT))["train"](100 + 50 * (worker % 2))


@pytest.mark.processes
def test_asynchronous_pairs_train_with_five_workers():
    results = run(5, trained)
    averages = [count for _, count in results]
    # One behind each step of an odd worker, and one after its last.
    assert averages[1::2] == [151, 151] and sum(averages[::2]) == 302
    for weight, _ in results:
        assert torch.allclose(weight, torch.ones(1, 8), atol=1e-3)
