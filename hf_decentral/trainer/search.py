"""Keep the workers together in an Optuna search, where transformers prunes and cleans up on worker 0 only."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.utils import release_memory
from optuna import TrialPruned

from hf_decentral.patching import temporarily_set_attributes


@contextmanager
def share_trial(trainer: Any) -> Iterator[None]:
    """Run one trial's training in this context. If it is pruned, all stop first, and then worker 0 raises."""
    stock_report = trainer._report_to_hp_search
    pruned: list[TrialPruned] = []

    def report(*args: Any, **kwargs: Any) -> None:
        try:
            # The usual end of training follows, with this event.
            with temporarily_set_attributes(trainer.callback_handler, on_train_end=lambda *_: None):
                stock_report(*args, **kwargs)
        except TrialPruned as error:
            pruned.append(error)
        if any(trainer.plugin.handler.gather(bool(pruned))):
            trainer.control.should_training_stop = True

    with temporarily_set_attributes(trainer, _report_to_hp_search=report):
        yield
    accelerator = trainer.accelerator  # the trial's own

    def clear(*objects: Any) -> Any:
        # free_memory() is collective under gossip. The next trial frees the model on all workers.
        return release_memory(*objects) if trainer.hp_search_backend else accelerator.free_memory(*objects)

    accelerator.clear = clear
    if pruned:
        raise pruned[0]
