"""Load a checkpoint of stock DeepSpeed, which is sharded over all processes, into one node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.convert.zero_format import ZeroReader
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import make_run_mismatch_error, run_on_all_ranks
from hf_decentral.job.checkpoint.snapshot import LOCAL_RANGE
from hf_decentral.sync.replicas.parameters import get_full_shape


class StockCheckpoint:
    """The files of one tag. Opening and loading them is collective, and a process reads only its shards."""

    def __init__(self, folder: Path, model: Any, gather: Gather) -> None:
        self._folder, self._model, self._gather = folder, model, gather
        self._trained = {name: p for name, p in model.named_parameters() if hasattr(p, LOCAL_RANGE)}
        self._error = (
            f"DeepSpeed's checkpoint {folder} cannot be loaded",
            "expected all processes' files of the same job, with unquantized moments",
            "copy the folder's files from every node to every other, or start a new run from its weights",
        )
        self.reader = run_on_all_ranks(gather, self._open, self._error)

    def _open(self) -> ZeroReader:
        reader = ZeroReader(self._folder)
        shapes = {name: get_full_shape(p) for name, p in self._trained.items()}
        for name in (*shapes, *reader.shapes):
            saved, present = (
                str(list(side[name])) if name in side else "not trained" for side in (reader.shapes, shapes)
            )
            if saved != present:
                raise make_run_mismatch_error(name, saved, present)
        return reader

    def load_weights(self) -> None:
        """Load the master weights, the frozen parameters and the buffers."""

        def read() -> snapshot.State:
            state = snapshot.ModelWeights.find(self._model).select_local_state(
                self.reader.iter_frozen_weights()
            )
            return state | {
                n: self.reader.read_master(n, getattr(p, LOCAL_RANGE)) for n, p in self._trained.items()
            }

        snapshot.load_weights_non_strict(self._model, run_on_all_ranks(self._gather, read, self._error))

    def load_optimizer(self, optimizer: Any) -> None:
        """Load the moments, the loss scale, and the engine's counters and schedule."""
        names = {p: name for name, p in self._trained.items()}
        groups = [
            {names[p]: getattr(p, LOCAL_RANGE) for p in group["params"]} for group in optimizer.param_groups
        ]
        run_on_all_ranks(
            self._gather, lambda: optimizer.load_state_dict(self.reader.read_optimizer(groups)), self._error
        )
