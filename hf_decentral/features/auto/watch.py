"""Tell a lasting change of the link or of the computing from the noise of a run's steps."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import NamedTuple

from hf_decentral.features.auto.engine import Candidate
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.handlers.state import NEGLIGIBLE_SENDING_SECONDS
from hf_decentral.sync.transport.link_test import LinkBandwidth

_WINDOWS_PER_PROBE = 3
_CHANGED = 2  # two tests of one link differ by less, and so do the steps of a machine that drifts
_CHANGED_WAIT = 0.15  # of a step
_FASTER_PROBE = 2.5
_PROBE_SECONDS = 0.25
_SMALLEST_PROBE = 4096  # bytes

type Steps[Result] = Generator[None, None, Result]
"""A generator that yields once for each training step."""


class Step(NamedTuple):
    """The seconds of a step, and the part of them that it waited."""

    seconds: float
    waited: float


def wait_for_change(
    time_window: Callable[[int], Steps[tuple[Step, float]]],
    measure_link: Callable[[], LinkBandwidth],
    method: Candidate,
    link: LinkBandwidth,
    usual: Step,
    patience: int,
) -> Steps[tuple[LinkBandwidth, int]]:
    """Wait until ``patience`` windows of steps in a row show a change, and a test of the link confirms it.

    Args:
        time_window: sends a probe of so many bytes, and returns a window's step and the probe's bandwidth.
        link, usual: as they were when the method was chosen.

    Returns:
        The link as it is now, and how many windows have passed since the last one that showed no change.
    """
    chosen_compute = usual.seconds - usual.waited
    # A faster link does not show in steps whose traffic is hidden.
    may_hide = method.method != (ALLREDUCE, PLAIN) and not link.is_lower_bound
    tolerance = _CHANGED_WAIT
    probe_bytes = method.sent_bytes
    probe_limit = _FASTER_PROBE * link.bits_per_second
    windows = 0
    unusual = 0
    last_usual_window = 0
    while True:
        is_probed = may_hide and (unusual > 0 or windows % _WINDOWS_PER_PROBE == 0)
        most_bytes = link.bits_per_second / 8 * min(_PROBE_SECONDS, usual.seconds / 4)
        size = int(max(_SMALLEST_PROBE, min(probe_bytes, most_bytes)))
        step, probed = yield from time_window(size if is_probed else 0)
        windows += 1

        has_new_compute = _has_changed(step.seconds - step.waited, chosen_compute)
        wait_change = abs(step.waited - usual.waited)
        has_new_wait = wait_change > max(tolerance * usual.seconds, NEGLIGIBLE_SENDING_SECONDS)
        unusual = unusual + 1 if has_new_compute or has_new_wait or probed > probe_limit else 0
        if not unusual and (is_probed or not may_hide):
            last_usual_window = windows
        if unusual < patience:
            continue

        tested = measure_link()
        is_timed = not (tested.is_lower_bound and link.is_lower_bound)
        if has_new_compute or (is_timed and _has_changed(tested.bits_per_second, link.bits_per_second)):
            return tested, windows - last_usual_window

        # It was a false alarm, so the next one needs more.
        unusual = 0
        usual = step
        if has_new_wait:
            tolerance *= 1.5
        if probed > probe_limit and probe_bytes >= most_bytes:
            probe_limit = _CHANGED * probed
        elif probed > probe_limit:
            probe_bytes *= 8  # a traffic shaper lets a short message pass at once


def _has_changed(now: float, before: float) -> bool:
    return max(now, before) >= _CHANGED * min(now, before)
