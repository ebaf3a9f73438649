"""Free the models and optimizers of earlier trainings, as in a loop of folds.

Hooks tie a model and its optimizer into a reference cycle, so they outlive the script's last reference.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable

from torch import nn

from hf_decentral.sync.gossip.registry import list_gossip_handles

# This is True if a training has ended since garbage was last collected.
_has_training_ended = False


def record_end_of_training() -> None:
    """Make the next :func:`free_earlier_trainings` collect garbage."""
    global _has_training_ended
    _has_training_ended = True


def free_earlier_trainings(models: Iterable[nn.Module]) -> None:
    """Collect garbage if a training has ended, so that ``destroy_unused_groups`` finds its groups unused.

    Args:
        models: the models of the new training.
    """
    global _has_training_ended
    if not _has_training_ended:
        return
    _has_training_ended = False

    # An earlier optimizer of these weights must survive on all processes, since it still has to average them.
    param_ids = {id(parameter) for model in models for parameter in model.parameters()}
    kept_handles = [handle for handle in list_gossip_handles() if handle.averages_any_of(param_ids)]
    gc.collect()
    del kept_handles
