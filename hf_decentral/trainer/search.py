"""Keep the workers together in an Optuna search, where transformers prunes and cleans up on worker 0 only."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from accelerate.utils import release_memory
from transformers.hyperparameter_search import default_hp_search_backend

from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.trainer.upstream import StockTrainer


class _SearchEnded(Exception):
    """Worker 0 has sent no further trial."""


def run_search(trainer: Any, search: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run ``hyperparameter_search``. Collective."""
    call = inspect.signature(StockTrainer.hyperparameter_search).bind(trainer, *args, **kwargs)
    call.apply_defaults()
    if (
        trainer.plugin.processes == 1
        or (call.arguments["backend"] or default_hp_search_backend()) != "optuna"
    ):
        return search(*args, **kwargs)
    train, trials = trainer.train, []

    def train_trial(*, trial: Any, **others: Any) -> Any:
        if trial is None:
            raise _SearchEnded
        trials.append(trial)
        with _share_trial(trainer):
            return train(trial=trial, **others)

    try:
        with temporarily_set_attributes(trainer, train=train_trial):
            best = search(*args, **kwargs)
    except _SearchEnded:
        trainer.hp_search_backend = None
        return None
    if len(trials) < call.arguments["n_trials"]:  # after a timeout or a whole grid, the others still wait
        dist.broadcast_object_list([None], src=0)
    return best


@contextmanager
def _share_trial(trainer: Any) -> Iterator[None]:
    """Run one trial's training in this context. If it is pruned, all stop first, and then worker 0 raises."""
    from optuna import TrialPruned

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
