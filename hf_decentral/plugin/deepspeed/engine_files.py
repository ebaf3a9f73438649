"""Make an engine's own checkpoints work for a script that calls ``save_checkpoint`` itself.

DeepSpeed names its files by the rank inside the node, so each node but the first writes to a subfolder.
All save the averaged weights, so ``zero_to_fp32.py`` finds the run's model in the top folder.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.stock_files import describe_restart
from hf_decentral.plugin.deepspeed.nodes import NodeGroups
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.utils.combinations import REFUSED, ZERO

_LAYOUT, _LATEST = "nodes.txt", "latest"


def make_stock_checkpoint_error(folder: Path) -> CheckpointError:
    """Return the error for a checkpoint whose optimizer state the nodes cannot read."""
    return CheckpointError(
        f"{folder} has no optimizer state for these nodes",
        REFUSED[ZERO]["a stock checkpoint"].reason,
        describe_restart(folder),
    )


class EngineFiles:
    """Replaces ``save_checkpoint`` and ``load_checkpoint`` of one engine."""

    def __init__(self, engine: Any, groups: NodeGroups, handler: SyncHandler) -> None:
        self._engine = engine
        self._handler = handler
        self._is_writer = groups.inside.rank() == 0
        self._subfolder = f"node{groups.between.rank()}" if groups.between.rank() else ""
        self._layout = f"{groups.between.size()} nodes of {groups.inside.size()} processes\n"
        self._save, engine.save_checkpoint = engine.save_checkpoint, self._save_by_node
        self._load, engine.load_checkpoint = engine.load_checkpoint, self._load_by_node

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
        if self._is_writer:
            (folder / _LAYOUT).write_text(self._layout, encoding="utf-8")
            if save_latest:
                (folder / _LATEST).write_text(tag, encoding="utf-8")
        self._handler.gather(None)  # the script may load it next
        return result

    def _load_by_node(self, load_dir: Any, *args: Any, **kwargs: Any) -> Any:
        folder = Path(load_dir, self._subfolder)
        fits = (folder / _LAYOUT).is_file() and (folder / _LAYOUT).read_text("utf-8") == self._layout
        all_fit, have_files = zip(*self._handler.gather((fits, any(folder.glob("*/*.pt")))), strict=True)
        if not all(all_fit) and (any(have_files) or args or kwargs.get("tag")):
            raise make_stock_checkpoint_error(Path(load_dir))
        for handle in self._handler.handles:
            handle.exchange.restore_local_weights()
            handle.discard_exchange()
        result = self._load(str(folder), *args, **kwargs)  # without files, DeepSpeed only warns
        if all(all_fit):
            self._handler.load_state_dict(())
            for handle in self._handler.handles:
                handle.load_state_dict({"step": self._engine.global_steps})
        return result
