"""Where the MNIST digits are."""

from __future__ import annotations

from pathlib import Path

DIGITS = Path(__file__).resolve().parents[4] / "shared" / "data" / "mnist" / "mnist10k.npz"
