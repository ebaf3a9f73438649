"""Load a Trainer's checkpoint into ZeRO's buffers."""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from hf_decentral.features.export.zero_format import find_tag_folder
from hf_decentral.features.sharded.deepspeed.config import REPLACED_OPTIMIZER
from hf_decentral.features.sharded.deepspeed.engine_files import make_stock_checkpoint_error
from hf_decentral.features.sharded.deepspeed.stock_checkpoint import StockCheckpoint
from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES
from hf_decentral.job.checkpoint.folder import SHARDS, read_manifest, run_on_all_ranks
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.stock_files import StockFiles
from hf_decentral.job.checkpoint.torch_files import load_on_cpu
from hf_decentral.job.checkpoint.workers import describe_partly_loaded_checkpoint, list_saved_ranks
from hf_decentral.utils.log import warn_once

_OPTIMIZER, _SCHEDULER = OPTIMIZER_FILES[:2]


class ZeroFiles(StockFiles):
    """Loads stock DeepSpeed's files, or those of an unsharded Trainer, which the nodes write instead."""

    follows_edits = False
    has_master_weights = True

    @property
    def replaces_optimizer_files(self) -> bool:
        """Always, since DeepSpeed names its files by the rank inside a node."""
        return True

    def record_sharding_layout(self) -> None:
        """Note the names, and the settings by which stock DeepSpeed arranges its buffers."""
        models = self._describe_models()
        for model, engine in zip(models, self._accelerator._models, strict=True):
            if "optimizer" in model:
                model |= _describe_engine(engine)
                if model["replaced_optimizer"]:  # DeepSpeed's own has one group, in the model's order
                    trained = {name for names in model["groups"] for name in names}
                    model["stock_group"] = [key for key in model["keys"] if key in trained]
        self.layout = {"name": "ZeRO", "models": models}

    def gather_optimizer_state(self, state: State, is_receiver: bool) -> State:
        """Return an optimizer's state with full tensors for a receiver. Collective in the node."""
        return dict(self._accelerator._optimizers[0].optimizer.gather_state_dict(state, is_receiver))

    def _open_stock_files(self, folder: Path) -> StockCheckpoint | None:
        """Return stock DeepSpeed's files, if a checkpoint has them. Collective."""
        found = None if read_manifest(folder) else find_tag_folder(folder)
        if not (tag := max(self._handler.gather(found.name if found else ""))):
            return None
        engine = self._accelerator.deepspeed_engine_wrapped.engine
        return StockCheckpoint(folder / tag, engine.module, self._handler.gather)

    def needs_worker_files(self, has_several_disks: bool) -> bool:
        """Return True, since only those files have the master weights."""
        return True

    def can_send_checkpoint(self, manifest: dict[str, Any]) -> bool:
        """Return whether this package, and not stock DeepSpeed, wrote a checkpoint."""
        return bool(manifest)

    def check_checkpoint(self, folder: Path) -> None:
        """Refuse a checkpoint whose optimizer state is in another library's files. Collective."""
        manifest = read_manifest(folder)
        is_readable = (
            bool(list_saved_ranks(folder)) or (folder / _OPTIMIZER).is_file() or bool(find_tag_folder(folder))
        )
        has_only_weights = bool(manifest) and SHARDS not in manifest and not any(folder.glob("optimizer*"))
        if not all(self._handler.gather(is_readable or has_only_weights)):
            raise make_stock_checkpoint_error(folder)

    def load_model(
        self, folder: Path, model: Any, load_stock: Callable[[], None], has_several_disks: bool
    ) -> None:
        """Load a saved model or adapter into ZeRO's master weights. Collective."""
        if stock := self._open_stock_files(folder):
            stock.load_weights()
            return

        def load() -> None:
            if getattr(model, "peft_config", None):
                snapshot.load_weights_non_strict(model, _read_adapters(model, folder))
            else:
                snapshot.load_weights_strict(model, snapshot.read_weights_for(model, folder))

        run_on_all_ranks(self._handler.gather, load, describe_partly_loaded_checkpoint(folder))

    def get_saved_optimizer(self, optimizer: Any) -> Any:
        """Return the optimizer that has ZeRO's state by parameter."""
        return self._accelerator._optimizers[0]

    def load_optimizer(self, folder: Path, scheduler: Any, load_stock: Callable[[], None]) -> None:
        """Load this process's shard of an unsharded optimizer's state, and the schedule. Collective."""

        def load() -> None:
            for name, target in {_OPTIMIZER: self._accelerator._optimizers[0], _SCHEDULER: scheduler}.items():
                target.load_state_dict(load_on_cpu(folder / name))

        if stock := self._open_stock_files(folder):
            stock.load_optimizer(self._accelerator._optimizers[0], scheduler)
        elif all(self._handler.gather((folder / _OPTIMIZER).is_file() and (folder / _SCHEDULER).is_file())):
            run_on_all_ranks(self._handler.gather, load, describe_partly_loaded_checkpoint(folder))
        else:
            warn_once(
                f"{folder} lacks {_OPTIMIZER} or {_SCHEDULER}, so the moments and the schedule restart."
            )


def _describe_engine(engine: Any) -> State:
    scaler = engine.optimizer.loss_scaler
    return {
        "version": version("deepspeed"),
        "stage": int(engine.zero_optimization_stage()),
        "dtype": str(engine.get_data_types()[0]).removeprefix("torch."),
        "sub_group_size": engine.zero_sub_group_size(),
        "round_robin_gradients": engine.zero_round_robin_gradients(),
        "replaced_optimizer": engine.config.get(REPLACED_OPTIMIZER),
        "loss_scaler": [scaler.cur_scale, scaler.dynamic, engine.dynamic_loss_scale_args()],
    }


def _read_adapters(model: Any, folder: Path) -> State:
    """Let PEFT load the active adapters into gathered parameters, since only it knows their saved names."""
    import deepspeed
    from peft import set_peft_model_state_dict

    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    frozen = {name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
    adapters = model.active_adapters
    if callable(adapters):  # it is a method in Transformers, and a property in PEFT
        adapters = adapters()
    with deepspeed.zero.GatheredParameters(trained.values()):
        for adapter in adapters:
            source = folder / adapter if (folder / adapter).is_dir() else folder
            saved = load_file(source / "adapter_model.safetensors")
            # PEFT may add the frozen embeddings, which are not gathered.
            set_peft_model_state_dict(model, {n: t for n, t in saved.items() if n not in frozen}, adapter)
        return {name: p.detach().to("cpu", copy=True) for name, p in trained.items()}
