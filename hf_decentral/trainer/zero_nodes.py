"""Save and resume a Trainer whose nodes are workers under DeepSpeed.

The workers' files take the place of DeepSpeed's own, which would hold the same moments a second time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers.trainer
from transformers.trainer import OPTIMIZER_NAME

from hf_decentral.job.checkpoint import snapshot, switch, workers
from hf_decentral.job.checkpoint.clipping import read_headroom
from hf_decentral.job.checkpoint.edits import list_changed_state_files
from hf_decentral.job.checkpoint.folder import lacks_averaged_weights, run_on_all_ranks
from hf_decentral.plugin.deepspeed.engine_files import make_stock_checkpoint_error
from hf_decentral.plugin.deepspeed.model_files import load_model_files
from hf_decentral.trainer.checkpoints import saving
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, install_wrappers, wraps_method
from hf_decentral.utils.patching import temporarily_set_attributes

_LAYER = TrainerLayer.DEEPSPEED


class ZeroTrainerPatches:
    """Patches one Trainer.

    Args:
        prepare_update: what gossip does before an optimizer's step, which DeepSpeed takes inside backward.
    """

    def __init__(self, trainer: Any, prepare_update: Callable[[], None]) -> None:
        self._trainer = trainer
        self._prepare_update = prepare_update
        install_wrappers(trainer, self._prepare_for_training, self._load_best_model, self._load_optimizer)
        install_wrappers(trainer, self._save_model, self._save_scheduler)

    @wraps_method(_LAYER, "_prepare_for_training")
    def _prepare_for_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        load = partial(self._load_weights, is_resume=True)
        with temporarily_set_attributes(transformers.trainer, deepspeed_load_checkpoint=load):
            prepared = original(*args, **kwargs)
        for handle in self._trainer.plugin.handles:
            handle.optimizer.before_step = self._prepare_update
        return prepared

    @wraps_method(_LAYER, "_load_best_model")
    def _load_best_model(self, original: Method) -> None:
        load = partial(self._load_weights, is_resume=False)
        with temporarily_set_attributes(transformers.trainer, deepspeed_load_checkpoint=load):
            original()

    def _load_weights(self, engine: Any, checkpoint: str, is_resume: bool, **_: Any) -> None:
        plugin, folder = self._trainer.plugin, Path(checkpoint)
        has_state = bool(workers.list_saved_ranks(folder)) or (folder / OPTIMIZER_NAME).is_file()
        if is_resume and not all(plugin.handler.gather(has_state)):
            raise make_stock_checkpoint_error(folder)
        if lacks_averaged_weights(folder):
            saving.load_unaveraged_checkpoint(plugin, folder, engine, is_resume)
        else:
            self._load_on_all_ranks(folder, partial(load_model_files, engine.module, folder))

    def _load_on_all_ranks(self, folder: Path, load: Callable[[], None]) -> None:
        gather = self._trainer.plugin.handler.gather
        run_on_all_ranks(gather, load, workers.describe_partly_loaded_checkpoint(folder))

    @wraps_method(_LAYER, "_load_optimizer_and_scheduler")
    def _load_optimizer(self, original: Method, checkpoint: str | None) -> None:
        """Run a subclass's method too; ours calls the loader, which knows no ZeRO."""
        with temporarily_set_attributes(self._trainer._decentral_loader, load_optimizer=self._load_state):
            original(checkpoint)

    def _load_state(self, _: Method, checkpoint: str) -> None:
        """Load the workers' states, or else an unsharded optimizer's. Collective."""
        trainer, plugin, folder = self._trainer, self._trainer.plugin, Path(checkpoint)
        headroom = plugin.handler.gather(read_headroom(folder, trainer.args.max_grad_norm))[0]
        change = switch.Switch.read(folder, plugin, headroom)
        with switch.convert_loaded_states(trainer.accelerator._optimizers, change):
            if not all(plugin.handler.gather(bool(workers.list_saved_ranks(folder)))):
                self._load_on_all_ranks(folder, partial(self._load_unsharded_state, folder))
                return
            if trainer.args.process_index == 0 and (changed := list_changed_state_files(folder)):
                warn_once(
                    f"The changes to {', '.join(changed)} in {folder} may have no effect, since the nodes "
                    "resume from their own files. To start from the weights, use from_pretrained()."
                )
            saving.load_worker_states(plugin, folder, trainer.lr_scheduler)

    def _load_unsharded_state(self, folder: Path) -> None:
        read = partial(torch.load, map_location="cpu", weights_only=True, mmap=True)
        self._trainer.accelerator._optimizers[0].load_state_dict(read(folder / OPTIMIZER_NAME))
        self._trainer.lr_scheduler.load_state_dict(read(folder / transformers.trainer.SCHEDULER_NAME))

    @wraps_method(_LAYER, "_save_optimizer_and_scheduler")
    def _save_scheduler(self, original: Method, output_dir: str) -> None:
        if not self._trainer._decentral_checkpoints.is_saving:  # then no workers' files follow
            original(output_dir)
            return
        with temporarily_set_attributes(self._trainer.model_wrapped, save_checkpoint=lambda *_, **__: True):
            original(output_dir)

    @wraps_method(_LAYER, "save_model")
    def _save_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Save the weights as they are, since an outer layer has averaged them, and on any node."""
        trainer, accelerator = self._trainer, self._trainer.accelerator
        adapter, save = self._gather_partitioned_adapter(), trainer._save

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
