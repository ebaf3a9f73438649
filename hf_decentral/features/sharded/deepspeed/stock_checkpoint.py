"""Load a checkpoint of stock DeepSpeed, which is sharded over all processes, into one node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from hf_decentral.features.export.zero_format import ZeroReader, regroup_schedule
from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import (
    UnusableCheckpointError,
    make_run_mismatch_error,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.shards import ENGINE_KEY
from hf_decentral.job.checkpoint.snapshot import LOCAL_RANGE
from hf_decentral.optimizers import DECOUPLED
from hf_decentral.sync.replicas.parameters import get_full_shape


class StockCheckpoint:
    """The files of one tag. Opening and loading them is collective, and a process reads only its shards."""

    def __init__(self, folder: Path, model: Any, gather: Gather) -> None:
        self._folder = folder
        self._model = model
        self._gather = gather
        self._trained = {name: p for name, p in model.named_parameters() if hasattr(p, LOCAL_RANGE)}
        self._error = (
            f"DeepSpeed's checkpoint {folder} cannot be loaded",
            "expected all processes' files of the same job, with unquantized moments and no NVMe offload",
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
            weights = snapshot.ModelWeights.find(self._model)
            state = weights.select_local_state(self.reader.iter_frozen_weights(weights.get_local_state()))
            return state | {
                n: self.reader.read_master(n, getattr(p, LOCAL_RANGE)) for n, p in self._trained.items()
            }

        snapshot.load_weights_non_strict(self._model, run_on_all_ranks(self._gather, read, self._error))

    def load_optimizer(self, optimizer: Any, scheduler: Any = None) -> None:
        """Load the moments, the loss scale, and the engine's counters and schedule.

        Args:
            scheduler: a Trainer's. A loop loads its schedule itself, so its param groups must be as saved.
        """
        names = {p: name for name, p in self._trained.items()}
        groups = [
            {names[p]: getattr(p, LOCAL_RANGE) for p in group["params"]} for group in optimizer.param_groups
        ]

        def load() -> None:
            state = self.reader.read_optimizer(groups)
            sources = self.reader.match_groups(groups)
            if scheduler is not None:
                scheduler.load_state_dict(self._read_schedule(scheduler.state_dict(), sources))
                state[ENGINE_KEY]["scheduler"] = None  # if the engine has one, it is the Trainer's
            elif sources != list(range(len(self.reader.groups))):
                raise UnusableCheckpointError("its optimizer has other parameter groups than this job's")
            for saved, current in zip(state["param_groups"], optimizer.param_groups, strict=True):
                if DECOUPLED in current:  # DeepSpeed's own Adams do not save their kind of weight decay
                    saved.setdefault(DECOUPLED, current[DECOUPLED])
            optimizer.load_state_dict(state)

        run_on_all_ranks(self._gather, load, self._error)

    def _read_schedule(self, current: snapshot.State, sources: list[int]) -> snapshot.State:
        """Return the saved schedule for param groups that continue the saved groups ``sources``."""
        # The engine has the schedule if its config had the section "optimizer" or "scheduler".
        saved = self.reader.engine["lr_scheduler"]
        if saved is None:
            saved = torch.load(self._folder.with_name("scheduler.pt"), weights_only=True)
        # Other keys of torch's schedulers depend on its version.
        for key in current.keys() & {"last_epoch", "base_lrs", "last_batch_iteration"} - saved.keys():
            raise UnusableCheckpointError(f"its schedule lacks {key}, so it does not fit this job's")
        # A scheduler also counts the empty groups, which DeepSpeed has since removed.
        empty_groups = len(current.get("base_lrs", ())) - len(sources)
        return regroup_schedule(saved, sources + sources[-1:] * empty_groups)
