"""The optimizers that torch does not have, and the tables of optimizers and algorithms by name.

The main modules::

    accum_adam.py     AccumAdam and AccumAdamW
    accum_formula.py  their step as a formula; the other accum_*.py files make it fast
    muon_adamw.py     Muon for matrices, with AdamW for the other parameters
    table.py          the optimizers by name
    algorithms.py     the published algorithms, each as an optimizer with its settings for gossip
"""

from collections.abc import Mapping
from typing import Any

ACCUMADAM_NAMES = ("accumadam", "accumadamw")
"""The values of ``--optim`` that turn a script's Adam or AdamW into AccumAdam."""
SHORT = "short"
"""The horizon of our variant, in which only the second moment has a window. Only the classes have another
as their default."""
HORIZONS = ("windows", "steps", SHORT)
"""AccumAdam's rules: the paper's with betas that count windows or steps, and our variant."""
STEP_SCALE = "step_scale"
"""The key of a param group that shortens AccumAdam's steps. A group without it takes unscaled steps."""
ACCUM_WARMUP = "accum_warmup"
"""The key of a param group that says how many first steps use a window of 1. Its default is 0."""
# The default warm-up lasts at most this many steps, and at most this fraction of the run.
_MAX_WARMUP_STEPS = 16
_MAX_WARMUP_FRACTION = 1 / 8
USUAL_WINDOW = 4
"""The default of ``accum``, except for our variant on many workers."""
_MAX_DEFAULT_WINDOW = 16  # Longer windows were not measured.
_MIN_WINDOWS_PER_RUN = 8
_LARGE_BATCH_SAMPLES = 64  # The condition `large` of benchmarks/step_ratios.py has this batch size.
PAPERS_RULE = {STEP_SCALE: 1.0, ACCUM_WARMUP: 0}
"""The defaults of these two keys of a param group, with which AccumAdam follows the paper."""
DECOUPLED = "decoupled_weight_decay"
"""The key of a param group that gives Adam or AccumAdam the weight decay of AdamW."""


def choose_short_window(workers: int, steps: int) -> int:
    """Return the default of ``accum`` under the horizon "short", for a run of so many steps (0 if unknown).

    One of n workers has n times the noise variance of All-Reduce's gradient, and a window divides that by its
    length. So with a window of n, the steps are as long as those for which the learning rate was chosen.
    """
    longest = min(_MAX_DEFAULT_WINDOW, steps // _MIN_WINDOWS_PER_RUN) if steps > 0 else _MAX_DEFAULT_WINDOW
    return max(USUAL_WINDOW, min(workers, longest))


def choose_warmup(accum: int, steps: int, global_batch: int) -> int:
    """Return the default of ``accum_warmup`` for a fine-tune with so many steps, and samples in a step.

    A fine-tune's first gradients are its largest. Windows reduce their share of the second moment, which
    lengthens a short run's steps until its end. That helps small batches, and harms large ones.
    In pre-training a warm-up cost steps.
    """
    warmup = (
        min(_MAX_WARMUP_STEPS, int(_MAX_WARMUP_FRACTION * steps))
        if global_batch >= _LARGE_BATCH_SAMPLES
        else 0
    )
    return warmup - warmup % accum


def describe_window(group: Mapping[str, Any]) -> str:
    """Return the window of an AccumAdam's param group, its warm-up, and the scale of its steps."""
    text = f"accum={group['accum']}"
    if group.get(ACCUM_WARMUP):
        text += f" after at most {group[ACCUM_WARMUP]} steps without a window"
    scale: float = group.get(STEP_SCALE, 1.0)
    if scale != 1:
        text += f", {STEP_SCALE}={scale:.2g}"
    return text


def do_betas_count_windows(group: Mapping[str, Any]) -> bool:
    """Return whether an AccumAdam's param group averages its moments over more steps than Adam does."""
    return bool(group["horizon"] == "windows" and group["accum"] > 1)


def describe_horizon(group: Mapping[str, Any]) -> str:
    """Return what the betas of an AccumAdam's param group count: ``"steps"``, or windows of how many."""
    return f"windows of {group['accum']} steps" if do_betas_count_windows(group) else "steps"


def describe_rule(group: Mapping[str, Any]) -> str:
    """Return a phrase for the rule that an AccumAdam's param group follows."""
    if group["horizon"] == SHORT:
        return "horizon=short (our variant; horizon=windows is the paper's rule)"
    return f"its betas count {describe_horizon(group)}"
