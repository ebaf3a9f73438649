"""Keep the workers together in an Optuna search, where transformers prunes and cleans up on worker 0 only."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from accelerate.utils import release_memory
from transformers.hyperparameter_search import default_hp_search_backend
from transformers.trainer_utils import default_hp_space_optuna

from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import StockTrainer
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)


def run_search(trainer: PluginTrainer, search: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run ``hyperparameter_search``. Collective.

    Under ``same_batch`` all workers return the best run. Otherwise only worker 0 does, as under DDP.
    """
    call = inspect.signature(StockTrainer.hyperparameter_search).bind(trainer, *args, **kwargs)
    call.apply_defaults()
    backend = call.arguments["backend"] or default_hp_search_backend()
    if backend == "ray":  # it pickles the Trainer, and gives each trial a process
        return search(*args, **kwargs)
    train = partial(_free_last_trial_and_train, trainer, trainer.train)
    if trainer.plugin.processes == 1 or backend != "optuna":
        with temporarily_set_attributes(trainer, train=train):
            return search(*args, **kwargs)
    announced = set()
    space = call.arguments["hp_space"] or default_hp_space_optuna

    def gather(has_trial: bool) -> Any:
        return trainer.plugin.handler.gather(has_trial)  # each trial has a new plugin

    def train_trial(**arguments: Any) -> Any:
        with _share_trial(trainer):
            return train(**arguments)

    def announce_and_draw(trial: Any) -> Any:
        values = space(trial)
        if trial.number not in announced:
            announced.add(trial.number)
            gather(True)
        return values

    # Only worker 0 knows when a timeout or a whole grid ends the search, so it announces each trial.
    with temporarily_set_attributes(trainer, train=train_trial):
        if trainer.args.process_index > 0:
            call.arguments["n_trials"] = 1
            while gather(False)[0]:
                search(*call.args[1:], **call.kwargs)
            return _share_result(trainer, None)
        call.arguments["hp_space"] = announce_and_draw
        best = search(*call.args[1:], **call.kwargs)
    trainer.hp_space = space
    gather(False)
    return _share_result(trainer, best)


def _free_last_trial_and_train(trainer: PluginTrainer, train: Callable[..., Any], /, **arguments: Any) -> Any:
    """Train a trial without the last one's model and optimizer. Collective.

    ``train()`` replaces their Accelerator, but its frame refers to the former plugin until it returns.
    """
    trainer.plugin.handler.close()
    trainer.accelerator.free_memory()
    trainer.plugin.handler.ddp.release()
    # The Trainer would replace these only after it has collected garbage.
    trainer.callback_handler.model = None
    trainer.callback_handler.optimizer = None
    trainer.callback_handler.lr_scheduler = None
    return train(**arguments)


def _share_result(trainer: PluginTrainer, best: Any) -> Any:
    return trainer.plugin.handler.gather(best)[0] if trainer.plugin.settings.same_batch else best


@contextmanager
def _share_trial(trainer: PluginTrainer) -> Iterator[None]:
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
    install_wrappers(trainer.accelerator, partial(_clear_after_trial, trainer))  # each trial has its own
    if pruned:
        raise pruned[0]


@wraps_method(AcceleratorLayer.SEARCH, "clear")
def _clear_after_trial(trainer: PluginTrainer, original: Method, *objects: Any) -> Any:
    # The original is collective under gossip. The next trial frees the model on all workers.
    return release_memory(*objects) if trainer.hp_search_backend else original(*objects)
