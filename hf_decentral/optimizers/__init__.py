"""Local optimizers that torch does not have."""

HORIZONS = ("windows", "steps")
"""What the betas of AccumAdam may count."""
