"""The scripts' flags that a resumed run takes from its start. Runs older than a flag had it off."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch.distributed as dist
from transformers.trainer_callback import ExportableState, TrainerCallback

from hf_decentral.transport import messages

logger = logging.getLogger(__name__)

# A checkpoint restores an optimizer's `fused`, but not how a gradient scaler must call that optimizer.
_NAMES = ("paper_protocol", "mixed_lengths", "fused")
_STATE_KEY = "KeptFlags"


def _get_flags(settings: object) -> dict[str, bool]:
    return {name: getattr(settings, name) for name in _NAMES if hasattr(settings, name)}


class KeptFlags(TrainerCallback, ExportableState):
    """A callback that records the flags in trainer_state.json, which every kind of checkpoint has."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add the flags to the Trainer's state."""
        vars(self).update(_get_flags(args))
        state.stateful_callbacks[_STATE_KEY] = self.state()  # an older checkpoint's state has no such entry

    def state(self) -> dict[str, Any]:
        """Return the flags in the form in which the Trainer saves a callback."""
        return {"args": {}, "attributes": _get_flags(self)}


def _read_flags(record: Path) -> Mapping[str, Any] | None:
    try:
        saved = dict(json.loads(record.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None  # resuming reports a missing or damaged file
    return dict((saved.get("stateful_callbacks") or {}).get(_STATE_KEY, {}).get("attributes", saved))


def restore_kept_flags(settings: object, record: Path | None) -> None:
    """Set the flags as a run's settings.json or trainer_state.json has them. Collective.

    Args:
        record: that file; None for a new run, or on a machine that has no checkpoint yet.
    """
    own, is_alone = _read_flags(record) if record else None, not dist.is_initialized()
    found = [flags for flags in ([own] if is_alone else messages.gather(own)) if flags is not None]
    if not found:
        return
    for name, asked in _get_flags(settings).items():
        saved = bool(found[0].get(name))
        setattr(settings, name, saved)
        if saved != asked and (is_alone or dist.get_rank() == 0):
            logger.warning("The run resumes with --%s %s, as it began.", name, str(saved).lower())
