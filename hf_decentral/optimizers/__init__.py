"""The optimizers that torch does not have, and the tables of optimizers and algorithms by name.

The main modules::

    accum_adam.py   AccumAdam and AccumAdamW (accum_rule.py, accum_kernel.py, accum_sliced.py)
    muon_adamw.py   Muon for matrices, with AdamW for the other parameters
    table.py        the optimizers by name
    algorithms.py   the published algorithms, each as an optimizer with its settings for gossip
"""

from collections.abc import Mapping
from typing import Any

ACCUMADAM_NAMES = ("accumadam", "accumadamw")
"""The values of ``--optim`` that turn a script's Adam or AdamW into AccumAdam."""
HORIZONS = ("windows", "steps")
"""What the betas of AccumAdam may count."""
LONG_RUN_STEPS = 10_000
"""The length from which windows are the better horizon. benchmarks/RESULTS.md has the runs."""
STEP_SCALE = "step_scale"
"""The key of a param group that shortens AccumAdam's steps. A group without it takes whole steps."""
DECOUPLED = "decoupled_weight_decay"
"""The key of a param group that gives Adam or AccumAdam the weight decay of AdamW."""


def describe_window(group: Mapping[str, Any]) -> str:
    """Return the window of an AccumAdam's param group, and the scale of its steps unless that is 1."""
    scale: float = group.get(STEP_SCALE, 1.0)
    return f"accum={group['accum']}" + f", {STEP_SCALE}={scale:.2g}" * (scale != 1)


def choose_horizon(declared_steps: int) -> str:
    """Return the horizon for betas that a script chose for Adam, given the run's length (0 if unknown).

    Adam's betas count steps. Windows lengthen their memory, which only a long run has the time to repay.
    """
    return "windows" if declared_steps >= LONG_RUN_STEPS else "steps"
