"""Local optimizers that torch does not have."""

ACCUMADAM_NAMES = ("accumadam", "accumadamw")
"""The values of ``--optim`` that turn a script's Adam or AdamW into AccumAdam."""
HORIZONS = ("windows", "steps")
"""What the betas of AccumAdam may count."""
LONG_RUN_STEPS = 10_000
"""The length from which windows are the better horizon. docs/algorithms/accumadam.md has the runs."""
DECOUPLED = "decoupled_weight_decay"
"""The key of a param group that gives Adam or AccumAdam the weight decay of AdamW."""


def choose_horizon(declared_steps: int) -> str:
    """Return the horizon for betas that a script chose for Adam, given the run's length (0 if unknown).

    Adam's betas count steps. Windows lengthen their memory, which only a long run has the time to repay.
    """
    return "windows" if declared_steps >= LONG_RUN_STEPS else "steps"
