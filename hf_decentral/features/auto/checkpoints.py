"""Record for which link and machines ``auto`` has chosen, and decide whether a resume keeps that choice."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from hf_decentral.job.checkpoint.folder import CHOSEN_FOR
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.state import CHANGED_LINK_RATIO, NEGLIGIBLE_SENDING_SECONDS, Choice, RunState


def describe_conditions(state: RunState) -> dict[str, Any]:
    """Return the entry :data:`CHOSEN_FOR` of a run that chooses."""
    return {
        "sending_seconds": state.choice_sending_seconds or state.sending_seconds,
        "workers_per_host": _count_workers_per_host(state),
        "by_method": state.began_under_auto,
        "figures": state.choice._asdict() if state.choice else {},
    }


def keeps_choice(state: RunState, manifest: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint's method is one that this run has chosen, for its link and its machines.

    The answer is the same on all workers, given the same manifest.
    """
    saved = manifest.get(CHOSEN_FOR)
    if state.has_other_launches:  # machines come and go, and one that joins takes the others' format
        return True
    if saved is None or (state.began_under_auto and not saved["by_method"]):
        return False
    if saved["workers_per_host"] not in (None, _count_workers_per_host(state)):
        return False
    before = saved["sending_seconds"]
    now = state.sending_seconds
    if not (before and now):
        return True
    is_faster = before > CHANGED_LINK_RATIO * now + NEGLIGIBLE_SENDING_SECONDS
    is_slower = now > CHANGED_LINK_RATIO * before + NEGLIGIBLE_SENDING_SECONDS
    # A stream fits its period to a slower link by itself, and to leave it would send all weights.
    return not is_faster and (not is_slower or is_stream(manifest.get("averaging", PLAIN)))


def restore_choice(state: RunState, manifest: Mapping[str, Any], averaging: str) -> None:
    """Give a run the figures of the choice that it keeps, which has led to ``averaging``."""
    saved = manifest.get(CHOSEN_FOR) or {}
    state.choice_sending_seconds = saved.get("sending_seconds", 0.0)
    method = {"topology": manifest.get("topology", ALLREDUCE), "averaging": averaging}
    state.choice = Choice(**saved.get("figures", {}) | method | {"is_from_checkpoint": True})


def _count_workers_per_host(state: RunState) -> list[int]:
    return list(Counter(state.machines.hosts).values())
