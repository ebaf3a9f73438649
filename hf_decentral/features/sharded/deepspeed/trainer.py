"""Save and resume a Trainer whose nodes are workers under DeepSpeed.

The workers' files take the place of DeepSpeed's own, which would hold the same moments a second time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import transformers.trainer

from hf_decentral.job.checkpoint import snapshot
from hf_decentral.trainer.checkpoints.read.loader import CheckpointLoader
from hf_decentral.utils.patching import (
    Method,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

_LAYER = TrainerLayer.DEEPSPEED
_LIBRARIES = "transformers.", "trl.", "hf_decentral."


class ZeroTrainerPatches:
    """Patches one Trainer.

    Args:
        before_optimizer_step: what gossip does before the step, which DeepSpeed takes inside backward.
    """

    def __init__(self, trainer: Any, before_optimizer_step: Callable[[], None] | None) -> None:
        self._trainer = trainer
        self._before_optimizer_step = before_optimizer_step

    def install(self, loader: CheckpointLoader) -> None:
        """Wrap the methods that save and load weights; ``loader`` takes the place of DeepSpeed's loading."""
        self._loader = loader
        install_wrappers(self._trainer, self._prepare_for_training, self._training_step)
        install_wrappers(self._trainer, self._load_best_model, self._save_model)

    @wraps_method(_LAYER, "_prepare_for_training")
    def _prepare_for_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        with temporarily_set_attributes(transformers.trainer, deepspeed_load_checkpoint=self._load_weights):
            prepared = original(*args, **kwargs)
        for optimizer in self._trainer.plugin.handler.optimizers:
            optimizer.before_step = self._before_optimizer_step
        # If none of the script's code reads the weights, the look-ahead can spare a gather in each step.
        handler = self._trainer.plugin.handler
        callbacks = self._trainer.callback_handler.callbacks
        is_unread = all(type(x).__module__.startswith(_LIBRARIES) for x in (self._trainer, *callbacks))
        handler.look_ahead.keeps_offsets_between_steps = all(handler.gather(is_unread))
        return prepared

    @wraps_method(_LAYER, "training_step")
    def _training_step(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Let a step that gathers the parameters to generate rollouts have this node's."""
        for optimizer in self._trainer.plugin.handler.optimizers:
            optimizer.is_in_step = True
        return original(*args, **kwargs)

    @wraps_method(_LAYER, "_load_best_model")
    def _load_best_model(self, original: Method) -> None:
        with temporarily_set_attributes(transformers.trainer, deepspeed_load_checkpoint=self._load_weights):
            original()

    def _load_weights(self, engine: Any, checkpoint: str, **_: Any) -> None:
        """Load the weights as the Trainer does without DeepSpeed."""
        loader = self._loader
        loader.load_any_weights(partial(loader.load_model, engine.load_checkpoint), checkpoint, engine.module)

    @wraps_method(_LAYER, "save_model")
    def _save_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Save the weights as they are, since an outer layer has averaged them, and on any node."""
        trainer = self._trainer
        accelerator = self._trainer.accelerator
        adapter = self._gather_partitioned_adapter()
        save = trainer._save

        def save_on_any_node(output_dir: str | None = None, state_dict: Any = None) -> None:
            save(output_dir, state_dict=adapter if state_dict is None else state_dict)

        get_state_dict = partial(accelerator.get_state_dict, average=False)
        with (
            temporarily_set_attributes(accelerator, get_state_dict=get_state_dict),
            temporarily_set_attributes(trainer, _save=save_on_any_node),
        ):
            return original(*args, **kwargs)

    def _gather_partitioned_adapter(self) -> snapshot.State | None:
        """Return an adapter under ZeRO-3, which the Trainer would gather only on the world's first rank."""
        model = self._trainer.model
        params = model.named_parameters(remove_duplicate=False)
        names = {name for name, p in params if p.requires_grad and hasattr(p, "ds_tensor")}
        if not (names and getattr(model, "peft_config", None)):
            return None
        names |= dict(model.named_buffers()).keys()
        return snapshot.get_full_state_dict(model, self._trainer.args.should_save, names)
