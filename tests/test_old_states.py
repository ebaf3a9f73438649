"""Released checkpoints of quantized All-Reduce and of FSDP2 are loaded completely."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from torch.utils._pytree import tree_leaves

from tests.fixtures.write_states import CASES, train
from tests.processes import run

ARCHIVES = sorted(path for path in Path(__file__).parent.glob("fixtures/released_*/*") if path.stem in CASES)


@pytest.mark.processes
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_weights_optimizer_state_and_residuals_are_loaded(archive, tmp_path):
    name = archive.stem
    shutil.unpack_archive(archive, tmp_path)
    states = run(CASES[name][0], train, name, str(tmp_path), True)
    for (loaded, later), saved in zip(states, torch.load(tmp_path / "expected.pt"), strict=True):
        # More than the biases have entries: the residuals of a matrix are at stake.
        assert max(torch.as_tensor(x).count_nonzero() for x in tree_leaves(saved["residuals"])) > 100
        assert len(saved["optimizer"]) == len(saved["weights"]) == 4
        torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
        if "adafactor" in name:  # a new run would not look ahead
            assert all(own["look_ahead_offset"].any() for own in later["optimizer"].values())
        # The next step depends on the quantizer, so only its size is checked; the learning rate is 0.01.
        for before, after in zip(loaded["weights"], later["weights"], strict=True):
            assert 0 < (after - before).abs().max() < 0.05
