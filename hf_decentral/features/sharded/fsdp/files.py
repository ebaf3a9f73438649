"""Write and load the files of FSDP1 and FSDP2, and refuse those of which a node would miss a part."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import is_peft_model, save_fsdp_model
from safetensors.torch import load_file
from torch import nn
from torch.distributed.checkpoint.state_dict_loader import load as load_shards
from torch.optim import AdamW

from hf_decentral.errors import CheckpointError
from hf_decentral.features.sharded.fsdp.conversion import merges_groups, was_fsdp1
from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.edits import FSDP_OPTIMIZER, OPTIMIZER_FILES, find_edited_files
from hf_decentral.job.checkpoint.folder import read_manifest, run_on_all_ranks
from hf_decentral.job.checkpoint.snapshot import State, shard_like_dtensor
from hf_decentral.job.checkpoint.stock_files import FSDP_MODEL, StockFiles, describe_restart_from_weights
from hf_decentral.job.checkpoint.torch_files import load_on_cpu
from hf_decentral.job.checkpoint.workers import describe_partly_loaded_checkpoint, has_differing_replicas
from hf_decentral.optimizers import DECOUPLED, PAPERS_RULE
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.optimizers.export_guard import is_placeholder
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import get_params, is_dtensor
from hf_decentral.utils.combinations import FSDP2, REFUSED
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import temporarily_set_attributes
from hf_decentral.utils.shard_reads import keep_state_dict_sharded

_OPTIONAL_KEYS = (DECOUPLED, *PAPERS_RULE)  # of AccumAdam's param groups
_INDEXED_GROUP_KEY = re.compile(rb"param_groups\.\d+\.(\w+)")
_MODEL_FILE = f"{FSDP_MODEL}.bin"
_FULL = "FULL_STATE_DICT"
_SHARDED = "SHARDED_STATE_DICT"


class FsdpFiles(StockFiles):
    """Loads FSDP's full or sharded state dicts."""

    optimizer_names = FSDP_OPTIMIZER, "optimizer_0/"
    follows_edits = False
    is_spread_over_nodes = True

    def __init__(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        super().__init__(accelerator, handler)
        self.reads_worker_files = accelerator.is_fsdp2

    @property
    def has_model_file(self) -> bool:
        """Whether the state dict is a full one."""
        return self._get_kind() != _SHARDED

    def _get_kind(self) -> str:
        return str(self._accelerator.state.fsdp_plugin.state_dict_type.name)

    def record_sharding_layout(self) -> None:
        """Note the stock job's version of FSDP, its kind of state dict, and the names."""
        if self._handler.config.mesh is not None:
            self.layout = {
                "name": "FSDP",
                "version": 1 if was_fsdp1(self._accelerator) else 2,
                "merges_groups": merges_groups(self._accelerator),
                "is_sharded": not self.has_model_file,
                "models": self._describe_models(),
            }

    @property
    def replaces_optimizer_files(self) -> bool:
        """Whether the nodes' moments differ. FSDP's files would repeat the first node's, or mix them."""
        return self._handler.replicas_differ

    def write_library_model(self, model: Any, folder: Path, is_needed: bool) -> None:
        """Write FSDP's copy of the weights, unless ``save_pretrained`` has written them all. Collective."""
        omits = any(
            getattr(model, name, None) for name in ("peft_config", "hf_quantizer", "_keys_to_ignore_on_save")
        )
        is_plain = getattr(getattr(type(model), "save_pretrained", None), "__module__", "").startswith(
            "transformers."
        )
        if omits or is_needed or not (is_plain and self.has_model_file):
            accelerator = self._accelerator
            save_fsdp_model(accelerator.state.fsdp_plugin, accelerator, model, str(folder), adapter_only=True)

    def gather_optimizer_state(self, state: State, is_receiver: bool) -> State:
        """Return an optimizer's ``state_dict()`` with full tensors for a receiver. Collective in the node."""
        entries = {
            index: snapshot.gather_tensors(dict(entry), is_receiver, snapshot.gather_tensor)
            for index, entry in state["state"].items()
        }
        return state | {"state": entries}

    def has_nonstock_weight_names(self, model: Any) -> bool:
        """Return whether FSDP2 saves an FSDP1 job's adapter, which FSDP1 expects under PEFT's names."""
        return was_fsdp1(self._accelerator) and is_peft_model(model) and self.has_model_file

    def lacks_library_model(self, folder: Path) -> bool:
        """Return whether only the model file has a checkpoint's weights."""
        is_alone = any(folder.glob("model*.safetensors")) and not any(folder.glob(f"{FSDP_MODEL}*"))
        return self.reads_worker_files and all(self._handler.gather(is_alone and bool(read_manifest(folder))))

    def needs_export(self, folder: Path) -> bool:
        """Return whether stock FSDP1 is to resume from sharded nodes. Collective."""
        return not self.reads_worker_files and all(
            self._handler.gather(is_placeholder(folder / FSDP_OPTIMIZER))
        )

    def check_checkpoint(self, folder: Path) -> None:
        """Refuse a stock checkpoint of which a node would miss a part. Collective."""
        if not self._handler.uses_stock_all_reduce:
            self._refuse_any(None if read_manifest(folder) else _find_obstacle(folder, self._get_kind()))
        elif self._handler.state.has_trainer:
            self._check_on_each_disk(folder, _MODEL_FILE)

    def _refuse_any(self, obstacle: tuple[str, str, str] | None) -> None:
        for given, expected, advice in filter(None, self._handler.gather(obstacle)):
            raise CheckpointError(given, expected, advice)

    def load_model(
        self, folder: Path, model: Any, load_stock: Callable[[], None], has_several_disks: bool
    ) -> None:
        """Load FSDP's files, or the full model if this disk lacks some of them. Collective."""
        lacks_files = has_several_disks or not any(folder.glob(f"{FSDP_MODEL}*"))
        if lacks_files and (weights := snapshot.read_weights_for(model, folder)):
            snapshot.load_weights_strict(model, weights)
            return
        if has_several_disks and not self.has_model_file:
            self._refuse_any(_find_obstacle(folder, _SHARDED))
        with keep_state_dict_sharded():
            if not (is_peft_model(model) and self._load_adapter(folder, model, lacks_files)):
                load_stock()

    def _load_adapter(self, folder: Path, model: Any, lacks_files: bool) -> bool:
        """Load an adapter that FSDP2's loader would miss, and return whether there was one. Collective."""
        from peft import set_peft_model_state_dict

        name = model.active_adapter
        path = (folder if name == "default" else folder / str(name)) / "adapter_model.safetensors"
        is_trusted = path.is_file() and bool(read_manifest(folder))  # stock FSDP1 may save an empty one
        is_on_each_disk = all(self._handler.gather(lacks_files and is_trusted))
        if not is_on_each_disk:
            self._check_on_each_disk(folder, _MODEL_FILE)
        if state := load_file(path) if is_on_each_disk else _read_fsdp1_adapter(folder, model):
            with model.register_load_state_dict_pre_hook(shard_loaded_weights):
                set_peft_model_state_dict(model, state, adapter_name=name)
        return bool(state)

    def load_optimizer(self, folder: Path, scheduler: Any, load_stock: Callable[[], None]) -> None:
        """Load the optimizer and the schedule, usually with FSDP's loader. Collective."""
        is_unsharded = bool(read_manifest(folder)) and all(
            (folder / n).is_file() for n in OPTIMIZER_FILES[:2]
        )
        if self.reads_worker_files and all(self._handler.gather(is_unsharded)):
            self._check_same_moments(folder)
            load = partial(self._load_unsharded_optimizer, folder, scheduler)
            run_on_all_ranks(self._handler.gather, load, describe_partly_loaded_checkpoint(folder))
        elif any(self._handler.gather(is_placeholder(folder / FSDP_OPTIMIZER))):
            warn_once(f"{folder} has lost its optimizer's state, so the moments and the schedule restart.")
        else:
            self._check_on_each_disk(folder, FSDP_OPTIMIZER)
            load_stock()

    def _check_same_moments(self, folder: Path) -> None:
        """Refuse to leave gossip with other moments on each disk, as replicas would diverge. Collective."""
        manifest = read_manifest(folder)
        name = OPTIMIZER_FILES[0]
        if self._handler.replicas_differ or not has_differing_replicas(manifest):
            return
        checksum = (manifest.get("crc32", {}) | find_edited_files(folder)).get(name)
        if len(set(self._handler.gather(checksum))) > 1:
            raise CheckpointError(
                f"each node has its own moments in {folder / name}",
                "All-Reduce needs the same on all",
                f"copy {name} from the first node to the others",
            )

    def _load_unsharded_optimizer(self, folder: Path, scheduler: Any) -> None:
        optimizer = self._accelerator._optimizers[0]
        state, schedule = (load_on_cpu(folder / name) for name in OPTIMIZER_FILES[:2])
        for index, p in enumerate(get_params(optimizer)):
            entry = state["state"].get(index, {})
            entry |= {
                k: snapshot.select_local_shard(p, x).clone() for k, x in entry.items() if torch.is_tensor(x)
            }
        optimizer.load_state_dict(state)
        scheduler.load_state_dict(schedule)

    def _check_on_each_disk(self, folder: Path, name: str) -> None:
        """Refuse a file that only some nodes have, since they would wait for the others. Collective."""
        if len(set(self._handler.gather((folder / name).is_file()))) > 1:
            raise CheckpointError(
                f"only some nodes have {folder / name}",
                "FSDP writes its files on the first node, and a Trainer looks for them on each",
                f"copy {_MODEL_FILE} and {FSDP_OPTIMIZER} from the first node to the others",
            )

    def adapt_optimizers(self, optimizers: Sequence[Any], folder: Path) -> AbstractContextManager[None]:
        """Return a context in which AccumAdam loads FSDP's files, also those of Adam. Collective."""
        if not self._handler.uses_stock_all_reduce:
            self._check_saved_groups(folder)
        return load_sharded_adam_states(optimizers, folder)

    def _check_saved_groups(self, folder: Path) -> None:
        """Refuse a stock optimizer whose groups FSDP1 has merged, as it would lose settings. Collective."""
        if not (optimizers := self._accelerator._optimizers):
            return
        is_reader = self._accelerator.is_main_process and not read_manifest(folder)
        saved = self._handler.gather(_read_group_sizes(folder) if is_reader else [])[0]
        sizes = [len(group["params"]) for group in optimizers[0].param_groups]
        if saved and list(map(bool, saved)) != list(map(bool, sizes)):
            raise CheckpointError(
                f"the optimizer in {folder} has groups of {saved} parameters, and this job's has {sizes}",
                "expected the same groups, which FSDP1 keeps only with fsdp_use_orig_params",
                describe_restart_from_weights(folder),
            )


def _find_obstacle(folder: Path, kind: str) -> tuple[str, str, str] | None:
    """Return the three parts of the error for this disk's copy, if there is one."""
    has_shards = (folder / f"{FSDP_MODEL}_0").is_dir()
    saved = _SHARDED if has_shards else _FULL if (folder / _MODEL_FILE).is_file() else ""
    expected = REFUSED[FSDP2]["an unsharded optimizer's checkpoint"].reason
    restart = describe_restart_from_weights(folder)
    if any(folder.glob("*/*_model_states.pt")) or any(folder.glob("*/*_optim_states.pt")):
        return f"{folder} was saved by DeepSpeed", expected, f"resume with DeepSpeed; or {restart}"
    if not saved and any((folder / name).is_file() for name in ("optimizer.pt", FSDP_OPTIMIZER)):
        return (
            f"{folder} has no full or sharded state dict of FSDP",
            expected,
            f"resume as it was saved; or {restart}",
        )
    if saved and saved != kind:
        advice = f"write `fsdp_state_dict_type: {saved}` under fsdp_config"
        return f"{folder} was saved as {saved}", f"this job reads {kind}", advice
    if has_shards and (missing := _list_missing_shards(folder)):
        advice = "copy the folder's files from every node to every other"
        return f"{folder} lacks {missing[0]} on a node", "each node loads the whole model", advice
    if saved and not _has_weights(folder, has_shards):
        advice = "start a new run; with some versions of PEFT, stock FSDP1 saves an empty adapter"
        return f"FSDP has written no weights to {folder}", "expected a model or an adapter", advice
    return None


def _has_weights(folder: Path, has_shards: bool) -> bool:
    if has_shards:
        return b".distcp" in (folder / f"{FSDP_MODEL}_0/.metadata").read_bytes()
    return bool(load_on_cpu(folder / _MODEL_FILE))


def _read_group_sizes(folder: Path) -> list[int]:
    if (index := folder / "optimizer_0/.metadata").is_file():
        count = len(set(re.findall(rb"param_groups\.(\d+)\.params", index.read_bytes())))
        names: State = {f"optimizer.param_groups.{number}.params": [] for number in range(count)}
        load_shards(names, checkpoint_id=index.parent, no_dist=True)
        return list(map(len, names.values()))
    if not (path := folder / FSDP_OPTIMIZER).is_file():
        return []
    return [len(group["params"]) for group in load_on_cpu(path)["param_groups"]]


def _list_missing_shards(folder: Path) -> list[str]:
    missing = []
    for sub in filter(Path.is_dir, (folder / f"{FSDP_MODEL}_0", folder / "optimizer_0")):
        index = sub / ".metadata"  # searched without unpickling
        names = re.findall(rb"__\d+_\d+\.distcp", index.read_bytes()) if index.is_file() else [b".metadata"]
        missing += [f"{sub.name}/{name}" for name in map(bytes.decode, names) if not (sub / name).is_file()]
    return missing


def _read_fsdp1_adapter(folder: Path, model: Any) -> State:
    """Return an adapter that FSDP1 has saved under PEFT's names, which FSDP2 would skip without a word."""
    path = folder / _MODEL_FILE
    if read_manifest(folder) or not path.is_file():
        return {}
    state: State = torch.load(path, "cpu", weights_only=True)
    has_own_names = state.keys() <= model.state_dict(keep_vars=True).keys()
    return {} if has_own_names or any(map(is_dtensor, state.values())) else state


def shard_loaded_weights(module: nn.Module, state: State, prefix: str, *_: Any) -> None:
    """Shard the full tensors that a sharded model is about to load. It is a pre-hook of loading."""
    if not prefix:  # else a parent has done so
        current: State = module.state_dict(destination={})
        state.update({name: shard_like_dtensor(current.get(name), value) for name, value in state.items()})


@contextmanager
def load_sharded_adam_states(optimizers: Sequence[Any], folder: Path) -> Iterator[None]:
    """Return a context in which each AccumAdam has the form of the FSDP files that it is to load.

    FSDP reads only the entries that the optimizer already has, and demands each of them.
    """
    with ExitStack() as stack:
        for index, prepared in enumerate(optimizers):
            optimizer = getattr(prepared, "optimizer", None)
            if not isinstance(optimizer, AccumAdam):
                continue
            is_fsdp2 = any(map(is_dtensor, get_params(optimizer)))
            saved = _read_group_keys(folder, index, is_fsdp2)
            for group, key in product(optimizer.param_groups, saved & PAPERS_RULE.keys()):
                group.setdefault(key, PAPERS_RULE[key])
            if "accum" in saved:
                stack.enter_context(_hide_unsaved_keys(optimizer, saved))
            elif "amsgrad" in saved and is_fsdp2:
                stack.enter_context(temporarily_set_attributes(prepared, optimizer=_make_stand_in(optimizer)))
        yield


@contextmanager
def _hide_unsaved_keys(optimizer: AccumAdam, saved: set[str]) -> Iterator[None]:
    """Return a context without the optional group keys that the files lack, so that the saved run decides."""
    unsaved = [key for key in _OPTIONAL_KEYS if key not in saved]
    hidden = [
        (group, key, group.pop(key)) for group in optimizer.param_groups for key in unsaved if key in group
    ]
    try:
        yield
    finally:
        for group, key, value in hidden:  # still in use only if no state was loaded
            group[key] = value


def _make_stand_in(optimizer: AccumAdam) -> AdamW:
    """Return an AdamW for the same parameters, which passes on the state that it loads."""
    groups = [
        {name: value for name, value in group.items() if name not in ("accum", "horizon", *PAPERS_RULE)}
        for group in optimizer.param_groups
    ]
    stand_in = AdamW(groups)
    for param in get_params(optimizer):
        if param.requires_grad:  # without a state, FSDP would take a step to create one
            moments = {name: torch.zeros_like(param) for name in ("exp_avg", "exp_avg_sq")}
            stand_in.state[param] = {"step": torch.tensor(0.0), **moments}
    stand_in.register_load_state_dict_post_hook(lambda loaded: optimizer.load_state_dict(loaded.state_dict()))
    return stand_in


def _read_group_keys(folder: Path, index: int, is_fsdp2: bool) -> set[str]:
    """Return the keys of the param groups in an optimizer's FSDP files; none if it loads a full state."""
    if (path := folder / f"optimizer_{index}" / ".metadata").is_file():
        return {key.decode() for key in _INDEXED_GROUP_KEY.findall(path.read_bytes())}  # without unpickling
    path = folder / (f"optimizer_{index}.bin" if index else FSDP_OPTIMIZER)
    if not is_fsdp2 or not path.is_file() or is_placeholder(path):
        return set()
    return set().union(*load_on_cpu(path)["param_groups"])
