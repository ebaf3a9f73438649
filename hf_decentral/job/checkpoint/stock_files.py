"""Read and write the checkpoint files that a job without this package has too: the *stock* files.

FSDP and DeepSpeed have subclasses, since their files differ.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator

from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.folder import LAYOUT, SHARDS, read_manifest
from hf_decentral.job.checkpoint.model_saves import SHARDING
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.shard_reads import read_local_state

FSDP_MODEL = "pytorch_model_fsdp"


class StockFiles:
    """Loads the files of an unsharded model. An argument ``load_stock`` runs the stock Trainer's loader.

    Attributes:
        optimizer_names: how the paths of a Trainer's optimizer files begin.
        reads_worker_files: whether the run can load the workers' files instead.
        follows_edits: whether edited stock files can replace the workers' files that this library writes.
        is_spread_over_nodes: whether each node writes only some of the files.
        has_master_weights: whether the optimizer keeps float32 weights and moments for any model.
        layout: the library's settings and names, as of the last :meth:`record_sharding_layout`.
    """

    _handler = CurrentHandler()

    optimizer_names: tuple[str, ...] = ("optimizer.pt",)
    reads_worker_files = True
    follows_edits = True
    is_spread_over_nodes = False
    has_master_weights = False

    def __init__(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        self._accelerator = accelerator
        self._handler = handler
        self.layout: State = {}

    def record_sharding_layout(self) -> None:
        """Note what an export needs to write a sharding library's files."""

    def _describe_models(self) -> list[State]:
        """Return each model's keys with the first key of the same tensor, and its optimizer's groups."""
        models = []
        for model in snapshot.get_models(self._accelerator):
            state = {k: x for k, x in read_local_state(model, keep_vars=True).items() if torch.is_tensor(x)}
            names = {x: key for key, x in reversed(state.items())}
            entry: State = {"keys": {key: names[x] for key, x in state.items()}}
            entry["buffers"] = [key for key, x in state.items() if not isinstance(x, torch.nn.Parameter)]
            entry["frozen"] = [key for x, key in names.items() if not x.requires_grad]
            for number, optimizer in enumerate(self._accelerator._optimizers):
                if all(p in names for p in get_params(optimizer)):
                    groups = [[names[p] for p in group["params"]] for group in optimizer.param_groups]
                    entry |= {"optimizer": number, "groups": groups}
            models.append(entry)
        return models

    @property
    def replaces_optimizer_files(self) -> bool:
        """Whether the workers' files or ``optimizer.pt`` take the place of a sharding library's."""
        return False

    def write_library_model(self, model: Any, folder: Path, is_needed: bool) -> None:
        """Write the library's copy of a Trainer's model, unless a resume can do without. Collective.

        Args:
            is_needed: write it anyway, as for a script that saves or loads the model in its own way.
        """

    def gather_optimizer_state(self, state: State, is_receiver: bool) -> State:
        """Return an optimizer's ``state_dict()`` with full tensors for a receiver. Collective in the node."""
        return state

    def has_nonstock_weight_names(self, model: Any) -> bool:
        """Return whether the stock job would silently skip the weights in the library's files."""
        return False

    def lacks_library_model(self, folder: Path) -> bool:
        """Return whether the stock Trainer's loader would look for a file that a checkpoint leaves out."""
        return False

    def needs_export(self, folder: Path) -> bool:
        """Return whether this run can load a checkpoint only after an export."""
        return False

    @property
    def has_model_file(self) -> bool:
        """Whether a save writes a model for ``from_pretrained``."""
        return True

    def needs_worker_files(self, has_several_disks: bool) -> bool:
        """Return whether the stock files alone do not resume this run exactly."""
        return self._handler.replicas_differ or (has_several_disks and self.is_spread_over_nodes)

    def can_send_checkpoint(self, manifest: dict[str, Any]) -> bool:
        """Return whether another machine may get a checkpoint. Sharding libraries unpickle their files."""
        return self._accelerator.distributed_type not in SHARDING or SHARDS in manifest

    def check_checkpoint(self, folder: Path) -> None:
        """Refuse a checkpoint of which the run would miss a part. Collective."""

    def load_model(
        self, folder: Path, model: Any, load_stock: Callable[[], None], has_several_disks: bool
    ) -> None:
        """Load a Trainer's model or adapter. Collective."""
        has_fsdp_files = any(folder.glob(f"{FSDP_MODEL}*"))
        weights = snapshot.read_weights_for(model, folder) if has_fsdp_files else {}
        if weights:
            # Without FSDP, the stock Trainer refuses a folder that has FSDP's files.
            snapshot.load_weights_strict(model, weights)
        else:
            load_stock()

    def get_saved_optimizer(self, optimizer: Any) -> Any:
        """Return the object that saves and loads the state of a Trainer's optimizer."""
        return optimizer

    def adapt_optimizers(self, optimizers: Sequence[Any], folder: Path) -> AbstractContextManager[None]:
        """Return a context in which the stock loader can fill these optimizers. Collective."""
        return nullcontext()

    def load_optimizer(self, folder: Path, scheduler: Any, load_stock: Callable[[], None]) -> None:
        """Load a Trainer's optimizer and schedule, or neither if a file is missing. Collective."""
        load_stock()


class ForeignFiles(StockFiles):
    """Leaves the loading to a library that shards one model over all processes."""

    reads_worker_files = False

    def needs_export(self, folder: Path) -> bool:
        """Return whether stock DeepSpeed is to resume from nodes under ZeRO. Collective."""
        return all(self._handler.gather(read_manifest(folder).get(LAYOUT, {}).get("name") == "ZeRO"))


def describe_restart_from_weights(folder: Path) -> str:
    """Return the way to start a new run from a checkpoint's weights."""
    shards = folder / f"{FSDP_MODEL}_0"
    path = folder / f"{FSDP_MODEL}.bin"
    command = f'`from_pretrained("{folder}")`'
    if (folder / "adapter_config.json").is_file():
        command = f'`PeftModel.from_pretrained(model, "{folder}", is_trainable=True)`'
    elif (folder / "zero_to_fp32.py").is_file() and not any(folder.glob("model*.safetensors")):
        command = (
            f"`python {folder}/zero_to_fp32.py {folder} {folder} --safe_serialization` and then {command}"
        )
    elif shards.is_dir():
        command = (
            f"`accelerate merge-weights {shards} {folder}`, the model's config.json there, and then {command}"
        )
    elif path.is_file() and not (folder / "config.json").is_file():
        command = f'`model.load_state_dict(torch.load("{path}"))`'
    return f"start a new run from its weights, with {command}"
