"""Load a Trainer's model files and ``optimizer.pt`` into ZeRO's buffers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES
from hf_decentral.job.checkpoint.folder import SHARDS, read_manifest, run_on_all_ranks
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.stock_files import StockFiles
from hf_decentral.job.checkpoint.workers import describe_partly_loaded_checkpoint, list_saved_ranks
from hf_decentral.plugin.deepspeed.engine_files import make_stock_checkpoint_error
from hf_decentral.utils.log import warn_once

_OPTIMIZER, _SCHEDULER = OPTIMIZER_FILES[:2]


class ZeroFiles(StockFiles):
    """Loads an unsharded Trainer's files, which the nodes write in place of DeepSpeed's."""

    follows_edits = False

    def needs_worker_files(self, has_several_disks: bool) -> bool:
        """Return True, since only those files have the master weights."""
        return True

    def can_send(self, manifest: dict[str, Any]) -> bool:
        """Return whether this package, and not stock DeepSpeed, wrote a checkpoint."""
        return bool(manifest)

    def check_checkpoint(self, folder: Path) -> None:
        """Refuse a checkpoint whose optimizer state is in another library's files. Collective."""
        manifest = read_manifest(folder)
        is_readable = bool(list_saved_ranks(folder)) or (folder / _OPTIMIZER).is_file()
        has_only_weights = bool(manifest) and SHARDS not in manifest and not any(folder.glob("optimizer*"))
        if not all(self._handler.gather(is_readable or has_only_weights)):
            raise make_stock_checkpoint_error(folder)

    def load_model(
        self, folder: Path, model: Any, load_stock: Callable[[], None], has_several_disks: bool
    ) -> None:
        """Load a saved model or adapter into ZeRO's master weights. Collective."""

        def load() -> None:
            if getattr(model, "peft_config", None):
                snapshot.load_weights_non_strict(model, _read_adapters(model, folder))
            else:
                snapshot.load_weights_strict(model, _read_model(model, folder))

        run_on_all_ranks(self._handler.gather, load, describe_partly_loaded_checkpoint(folder))

    def get_saved_optimizer(self, optimizer: Any) -> Any:
        """Return the optimizer that has ZeRO's state by parameter."""
        return self._accelerator._optimizers[0]

    def load_optimizer(self, folder: Path, scheduler: Any, load_stock: Callable[[], None]) -> None:
        """Load this process's part of an unsharded optimizer's state, and the schedule. Collective."""

        def load() -> None:
            for name, target in {_OPTIMIZER: self._accelerator._optimizers[0], _SCHEDULER: scheduler}.items():
                target.load_state_dict(torch.load(folder / name, "cpu", weights_only=True, mmap=True))

        if all(self._handler.gather((folder / _OPTIMIZER).is_file() and (folder / _SCHEDULER).is_file())):
            run_on_all_ranks(self._handler.gather, load, describe_partly_loaded_checkpoint(folder))
        else:
            warn_once(
                f"{folder} lacks {_OPTIMIZER} or {_SCHEDULER}, so the moments and the schedule restart."
            )


def _read_model(model: Any, folder: Path) -> State:
    saved = snapshot.read_full_weights(folder)
    own = model.state_dict(keep_vars=True)
    if not saved.keys() <= own.keys():  # transformers saves many models in an older layout
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.integrations.deepspeed import _apply_weight_conversions_to_state_dict as convert

        mapping = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
        converted = convert(model, saved, mapping)
        parts = [converted] if isinstance(converted, dict) else converted  # by the version of transformers
        saved = {name: tensor for part in parts for name, tensor in part.items()}
    return saved


def _read_adapters(model: Any, folder: Path) -> State:
    """Let PEFT load the active adapters into gathered parameters, since only it knows their saved names."""
    import deepspeed
    from peft import set_peft_model_state_dict

    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    frozen = {name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
    adapters = model.active_adapters
    with deepspeed.zero.GatheredParameters(trained.values()):
        for adapter in adapters() if callable(adapters) else adapters:
            home = folder / adapter if (folder / adapter).is_dir() else folder
            saved = load_file(home / "adapter_model.safetensors")
            # PEFT may add the frozen embeddings, which are not gathered.
            set_peft_model_state_dict(model, {n: t for n, t in saved.items() if n not in frozen}, adapter)
        return {name: p.detach().to("cpu", copy=True) for name, p in trained.items()}
