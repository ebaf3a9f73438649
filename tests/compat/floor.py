"""The fixtures up to 0.7.0 were trained without the floor in AccumAdam's rule for short runs."""

import math
import re
from contextlib import nullcontext
from unittest.mock import patch

from hf_decentral.optimizers import accum_rule


def use_floor_of(release):
    """Return a context in which AccumAdam steps as in a release, which is named by its folder of fixtures."""
    version = re.fullmatch(r"released_(\d+)\.(\d+)\.\d+", release)  # the earliest ones are named by a commit
    if version and (int(version[1]), int(version[2])) >= (0, 8):
        return nullcontext()
    return patch.object(accum_rule, "compute_moment_bound", lambda *_: math.inf)
