"""Local optimizers that torch does not have."""

HORIZONS = ("windows", "steps")
# A script chose its betas for Adam, where they count steps. Windows would lengthen their memory.
CONVERTED_HORIZON = "steps"
"""What the betas of AccumAdam may count."""
DECOUPLED = "decoupled_weight_decay"
"""The key of a param group that gives Adam or AccumAdam the weight decay of AdamW."""
