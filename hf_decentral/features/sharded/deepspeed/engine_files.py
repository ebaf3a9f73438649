"""Make an engine's own checkpoints work for a script that calls ``save_checkpoint`` itself.

DeepSpeed names its files by the rank inside the node, so each node but the first writes to a subfolder.
All save the averaged weights, so ``zero_to_fp32.py`` finds the run's model in the top folder. A further
file of each process has what those lack: a stream's local weights and state, or the gradients' residuals.
"""

from __future__ import annotations

from inspect import signature
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from hf_decentral.errors import CheckpointError
from hf_decentral.features.export.zero_format import COUNTERS, LATEST, find_tag_folder
from hf_decentral.features.sharded.deepspeed.nodes import NodeGroups
from hf_decentral.features.sharded.deepspeed.stock_checkpoint import StockCheckpoint
from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.shards import read_state
from hf_decentral.job.checkpoint.stock_files import describe_restart_from_weights
from hf_decentral.job.checkpoint.switch import Method, Switch, convert_loaded_states
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.utils.combinations import REFUSED, ZERO

_LAYOUT = "nodes.txt"
_SETTINGS = "topology", "averaging", "bucket_mb", "delay"  # in gossip's state


def make_stock_checkpoint_error(folder: Path) -> CheckpointError:
    """Return the error for a checkpoint whose optimizer state the nodes cannot read."""
    return CheckpointError(
        f"{folder} has no optimizer state for these nodes",
        REFUSED[ZERO]["another library's checkpoint"].reason,
        describe_restart_from_weights(folder),
    )


class EngineFiles:
    """Replaces the methods with which one engine saves and loads.

    Attributes:
        optimizer: the engine's ``ZeroOptimizer``, if it trains.
    """

    _handler = CurrentHandler()

    def __init__(self, engine: Any, groups: NodeGroups, handler: SyncHandler) -> None:
        self._engine = engine
        self._handler = handler
        self._between = groups.between
        self.optimizer: Any = None
        self._local_name = f"decentral_process_{groups.inside.rank()}.pt"
        self._is_writer = groups.inside.rank() == 0
        self._subfolder = f"node{groups.between.rank()}" if groups.between.rank() else ""
        self._layout = f"{groups.between.size()} nodes of {groups.inside.size()} processes\n"
        self._save = engine.save_checkpoint
        engine.save_checkpoint = self._save_by_node
        self._load = engine.load_checkpoint
        engine.load_checkpoint = self._load_by_node
        self._gather = engine._zero3_consolidated_16bit_state_dict
        engine._zero3_consolidated_16bit_state_dict = self._gather_mean

    def _gather_mean(self, *args: Any, **kwargs: Any) -> Any:
        """Return the trained weights that ZeRO-3's ``save_16bit_model()`` writes. Collective."""
        self._handler.look_ahead.remove_offsets(self._engine)
        with self._handler.averaged(self._engine):
            state = self._gather(*args, **kwargs)
            # On a CPU, a node of one process returns its stored weights, which are about to be restored.
            return snapshot.clone_state_dict(state) if self._engine.device.type == "cpu" else state

    def _save_by_node(
        self,
        save_dir: Any,
        tag: Any = None,
        client_state: Any = None,
        save_latest: bool = True,
        **kwargs: Any,
    ) -> Any:
        folder = Path(save_dir, self._subfolder)
        tag = f"global_step{self._engine.global_steps}" if tag is None else str(tag)
        # DeepSpeed makes the folder, and names the latest, only on the world's first rank.
        (folder / tag).mkdir(parents=True, exist_ok=True)
        with self._handler.averaged(self._engine):
            result = self._save(str(folder), tag, client_state or {}, save_latest, **kwargs)
        with use_local_weights():
            torch.save(self._collect_local_state(), folder / tag / self._local_name)
        if self._is_writer:
            (folder / _LAYOUT).write_text(self._layout, encoding="utf-8")
            if save_latest:
                (folder / LATEST).write_text(tag, encoding="utf-8")
        self._handler.gather(None)  # the script may load it next
        return result

    def _find_gossip(self) -> Any:
        return next((handle for handle in self._handler.handles if handle.optimizer is self.optimizer), None)

    def _collect_local_state(self) -> snapshot.State:
        if (handle := self._find_gossip()) is None or handle.stream is None:
            return {"residuals": self._handler.state_dict()}
        model = self._engine.module
        frozen = snapshot.list_frozen_parameter_keys(model)
        weights = snapshot.ModelWeights.find(model).get_local_state()
        return {
            "weights": {n: x for n, x in weights.items() if n not in frozen},
            "gossip": handle.state_dict(),
        }

    def _load_local_state(self, path: Path) -> None:
        """Restore this process's own state. Older checkpoints have none. Collective."""
        if not all(self._handler.gather(path.is_file())):
            return
        state = read_state(path, mmap=True)
        handle = self._find_gossip()
        self._handler.load_state_dict(state.get("residuals", ()))
        if "gossip" in state and self._handler.reduces_gradients:  # as method=auto does in its first steps
            self._average_moments()
        if handle is not None and "gossip" in state:
            snapshot.load_weights_non_strict(self._engine.module, state["weights"])
            # Under another method, as before auto has chosen, gossip begins again from these weights.
            if all(
                state["gossip"][key] == value
                for key, value in handle.state_dict().items()
                if key in _SETTINGS
            ):
                handle.load_state_dict(state["gossip"])

    def _average_moments(self) -> None:
        """Give all nodes the mean of their moments, since All-Reduce needs equal ones. Collective."""
        entries = self.optimizer.flat_optimizer.state.values()
        for moment in (value for entry in entries for value in entry.values() if torch.is_tensor(value)):
            if moment.dim() and moment.is_floating_point():
                dist.all_reduce(moment, group=self._between)
                moment.div_(self._between.size())

    def _load_stock(self, folder: Path, given: dict[str, Any]) -> tuple[str, Any]:
        stock = StockCheckpoint(folder, self._engine.module, self._handler.gather)
        handle = self._find_gossip()
        stock.load_weights()
        saved = stock.reader.engine
        if not given.get("load_lr_scheduler_states", True):
            saved["lr_scheduler"] = None
        if not given.get("load_module_only"):
            vars(self._engine).update({name: saved[name] for name in COUNTERS})
            if saved["lr_scheduler"] and self._engine.lr_scheduler:
                self._engine.lr_scheduler.load_state_dict(saved["lr_scheduler"])
        if _loads_optimizer(given):
            current = (
                Method(handle.plan.topology.name, self._handler.num_separate_workers) if handle else Method()
            )
            with convert_loaded_states([self.optimizer], Switch(Method(), current)):
                stock.load_optimizer(self.optimizer)
        self._handler.load_state_dict(())
        return str(folder), {key: x for key, x in stock.reader.engine.items() if key != "module"}

    def _load_by_node(self, load_dir: Any, *args: Any, **kwargs: Any) -> Any:
        given = signature(self._load).bind(load_dir, *args, **kwargs).arguments
        for handle in self._handler.handles:
            handle.restore_local_weights()
            handle.discard_exchange()
        stock = (
            None if Path(load_dir, _LAYOUT).exists() else find_tag_folder(Path(load_dir), given.get("tag"))
        )
        if tag := max(self._handler.gather(stock.name if stock else "")):
            return self._load_stock(Path(load_dir, tag), given)
        folder = Path(load_dir, self._subfolder)
        fits = (folder / _LAYOUT).is_file() and (folder / _LAYOUT).read_text("utf-8") == self._layout
        all_fit, have_files = zip(*self._handler.gather((fits, any(folder.glob("*/*.pt")))), strict=True)
        if not all(all_fit) and (any(have_files) or args or kwargs.get("tag")):
            raise make_stock_checkpoint_error(Path(load_dir))
        result = self._load(str(folder), *args, **kwargs)  # without files, DeepSpeed only warns
        if all(all_fit):
            self._handler.load_state_dict(())
            for handle in self._handler.handles:
                handle.load_state_dict({"step": self._engine.global_steps})
            if _loads_optimizer(given) and result[0]:
                self._load_local_state(Path(result[0]).with_name(self._local_name))
        return result


def _loads_optimizer(arguments: dict[str, Any]) -> bool:
    return bool(arguments.get("load_optimizer_states", True)) and not arguments.get("load_module_only")
