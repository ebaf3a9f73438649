"""Give a Trainer's model the right weights: the workers' average to evaluate and save, its own to train."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.lockstep import make_desync_detecting_gather
from hf_decentral.utils.patching import Method, TrainerLayer, install_wrappers, wraps_method

_MODEL_SAVE = "save_model()"
_EVALUATION = "evaluate() or predict()"


@contextmanager
def use_averaged_weights(
    trainer: PluginTrainer, checkpoints: TrainerCheckpoints, operation: str
) -> Iterator[None]:
    """Give the model the workers' average weights in this context. Collective unless already equal."""
    # Between steps the weights may hold a look-ahead offset, which evaluation must not see. save_model()
    # leaves it in place, since one worker may make that call alone.
    if operation != _MODEL_SAVE:
        trainer.plugin.handler.look_ahead.remove_offsets(trainer.model)
    with (
        _swap_in_mean(trainer, operation),
        trainer.plugin.handler.look_ahead.mark_evaluation(),
        trainer.plugin.translate_errors(),
        checkpoints.defer_errors(),
    ):
        yield


def _swap_in_mean(trainer: PluginTrainer, operation: str) -> AbstractContextManager[object]:
    plugin = trainer.plugin
    one_model = plugin.handler.one_model
    if one_model is None or one_model.is_inside_averaged or not plugin.exchanges_parameters(trainer.model):
        return nullcontext()
    if one_model.is_equal and not plugin.backend.has_full_weights:
        plugin.average_parameters()  # no process can tell by itself whether the script has written shards
        return nullcontext()
    may_be_alone = operation == _MODEL_SAVE or (operation == _EVALUATION and one_model.is_equal)
    if may_be_alone and plugin.backend.has_full_weights:
        one_model.read()
        return nullcontext()
    # All workers make this call, so it can use training's faster connections.
    make_desync_detecting_gather(plugin, operation)(None)
    return plugin.averaged(trainer.model)


def install_for_evaluation_and_saving(trainer: PluginTrainer) -> None:
    """Make ``evaluate``, ``predict`` and ``save_model`` use the workers' average weights."""
    for wrapper in (_evaluate_averaged_weights, _save_averaged_weights, _set_optimizer_eval_mode):
        install_wrappers(trainer, partial(wrapper, trainer))


def install_for_training(trainer: PluginTrainer) -> None:
    """Make ``training_step`` use this worker's weights, extrapolated if the gradient format needs it."""
    install_wrappers(trainer, partial(_train_at_own_weights, trainer))


@wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "evaluate", "predict")
def _evaluate_averaged_weights(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    with trainer._use_averaged_weights(_EVALUATION):
        return original(*args, **kwargs)


@wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "save_model")
def _save_averaged_weights(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    with trainer._use_averaged_weights(_MODEL_SAVE):
        return original(*args, **kwargs)


@wraps_method(TrainerLayer.OPTIMIZER_MODE, "evaluate", "predict")
def _set_optimizer_eval_mode(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    """Switch a schedule-free optimizer to its evaluation weights, and evaluate."""
    set_eval_mode = getattr(trainer.optimizer, "eval", None)
    if callable(set_eval_mode):
        set_eval_mode()
    return original(*args, **kwargs)


@wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "training_step")
def _train_at_own_weights(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    # A hook of the model's forward() would not suffice, since a custom compute_loss() may bypass it.
    handler = trainer.plugin.handler
    if handler.reduces_gradients:
        handler.look_ahead.apply_offsets(trainer.model)
    with nullcontext() if handler.one_model is None else handler.one_model.pause():
        return original(*args, **kwargs)
