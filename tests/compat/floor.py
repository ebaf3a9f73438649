"""The arithmetic of earlier releases, with which their fixtures were trained."""

import math
import re
from contextlib import nullcontext
from unittest.mock import patch

from hf_decentral.optimizers import accum_rule
from hf_decentral.sync.gossip.stream.exchange import Stream


def is_since(release, minor):
    """Return whether a release, which is named by its folder of fixtures, is 0.MINOR.0 or a later one."""
    version = re.fullmatch(r"released_(\d+)\.(\d+)\.\d+", release)  # the earliest ones are named by a commit
    return bool(version) and (int(version[1]), int(version[2])) >= (0, minor)


def use_floor_of(release):
    """Return a context in which AccumAdam steps as in a release. Up to 0.7.0, its rule had no floor."""
    if is_since(release, 8):
        return nullcontext()
    return patch.object(accum_rule, "compute_moment_bound", lambda *_: math.inf)


def end_streams_as(release):
    """Up to 0.8.0, a stream applied its fragments in flight before it caught up at the end."""
    if is_since(release, 9):
        return nullcontext()
    make_preview = Stream._make_preview

    def apply_and_make_preview(stream, model):
        stream._in_flight.apply_all()
        model.edits.record_weights()
        make_preview(stream, model)

    return patch.object(Stream, "_make_preview", apply_and_make_preview)
