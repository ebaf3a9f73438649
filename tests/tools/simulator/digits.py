"""Where the MNIST digits are."""

from __future__ import annotations

from pathlib import Path

import pytest

DIGITS = Path(__file__).resolve().parents[4] / "shared" / "data" / "mnist" / "mnist10k.npz"
needs_digits = pytest.mark.needs("../shared/data/mnist/mnist10k.npz")
