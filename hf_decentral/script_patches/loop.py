"""The plugin that ``hf_decentral.run`` attaches to an Accelerate loop written for DDP.

Such a loop may call ``save_state`` on one process only, and keep a moving average that no Accelerator knows.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from torch.optim import Optimizer

from hf_decentral.job.checkpoint.folder import MANIFEST
from hf_decentral.plugin.followers import WeightCopyTracker
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.plugin.wrapping import call_with_replaced_method
from hf_decentral.script_patches.rendezvous import AllRanksCallDetector
from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.handlers.skipped_steps import GRACE_SECONDS, skipped_steps
from hf_decentral.sync.replicas.steps import is_read_for_distributed_checkpoint
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    call_class_method,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)


class UnmodifiedScriptPlugin(DecentralizedPlugin):
    """Lets a script for DDP save its state on one process, and averages its copies of the weights."""

    _attached = 0
    _rendezvous: AllRanksCallDetector | None = None

    def attach(self, accelerator: Accelerator, *args: Any, **kwargs: Any) -> DecentralizedPlugin:
        """Attach to an Accelerator, and wrap ``save_state`` so that one process may call it alone."""
        super().attach(accelerator, *args, **kwargs)
        self._weight_copies = WeightCopyTracker()
        self._hooked_optimizers = WeakSet[Optimizer]()
        install_wrappers(accelerator, self._load_state)
        if self.workers == 1 or self.backend.stock_sharding:
            return self
        if self.backend.has_full_weights:  # else these calls are collective in stock Accelerate too
            UnmodifiedScriptPlugin._attached += 1
            self._rendezvous = AllRanksCallDetector(f"loop {self._attached}", self._grace_seconds)
            self._rendezvous.track_collectives(accelerator, self.handler)
        if self.axis is None:
            install_wrappers(accelerator, self._save_state)
        return self

    @property
    def _grace_seconds(self) -> float:
        return min(GRACE_SECONDS, self.settings.comm_timeout / 4)

    @property
    def _total_optimizer_steps(self) -> int:
        return sum(handle.step for handle in self.handles)

    def average_parameters(self) -> None:
        """Average the replicas, and the script's copies of them. Collective."""
        if self._rendezvous is not None:
            self._rendezvous.record_collective()
        super().average_parameters()
        self._average_weight_copies()

    def _list_gossiping_models(self) -> list[nn.Module]:
        whole = self.workers > 1 and self.axis is None
        return list(filter(self.exchanges_parameters, self.accelerator._models)) if whole else []

    def search_for_weight_copies(self) -> None:
        """Search for copies of the weights, such as an EMA, after a model's first optimizer step, before the
        script updates them.
        """
        if not self.handler.replicas_differ:
            return
        for optimizer in self.handler.optimizers:
            if optimizer not in self._hooked_optimizers:
                self._hooked_optimizers.add(optimizer)
                optimizer.register_state_dict_post_hook(self._average_moments_for_distributed_checkpoint)
        for model in self.accelerator._models:
            if (
                not self._weight_copies.has_searched_for_copies(model)
                and self._total_optimizer_steps
                and model in self._list_gossiping_models()
            ):
                self._weight_copies.find_and_record_copies(model, self.accelerator._models)

    def _average_moments_for_distributed_checkpoint(
        self, optimizer: Optimizer, state: dict[str, Any]
    ) -> dict[str, Any] | None:
        """Return an optimizer's state with the workers' mean moments, if all of them make this call.

        torch.distributed.checkpoint takes the workers' tensors for equal, and saves each from any of them.
        """
        handle = find_gossip_handle(optimizer)
        if handle is None or handle.workers == 1 or not is_read_for_distributed_checkpoint():
            return None
        skipped_steps.catch_up("moments", self._grace_seconds)
        steps = self._total_optimizer_steps
        if self._rendezvous is not None and not self._rendezvous.do_all_ranks_reach_call("moments", steps):
            return None

        moments = {
            (key, name): value
            for key, entries in state.get("state", {}).items()
            for name, value in entries.items()
            if torch.is_tensor(value) and value.is_floating_point() and value.dim()
        }
        # A worker has no state for a parameter that it has never used.
        first, *others = self.gather(list(moments))
        shared = set(first).intersection(*others)
        mean = {key: dict(entries) for key, entries in state.get("state", {}).items()}
        for key, name in filter(shared.__contains__, first):
            mean[key][name] = moments[key, name].detach().clone()
            consensus.average_over_workers_(mean[key][name], handle.transport_for_unsliced_tensors)
        return state | {"state": mean} if shared else None

    def _average_weight_copies(self) -> None:
        for model in self._list_gossiping_models():
            transport = self.handles[0].transport_for_unsliced_tensors
            is_link_slow = self.handler.streams.lag_steps > 0
            self._weight_copies.average_copies(model, self.accelerator._models, transport, is_link_slow)

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "save_state")
    def _save_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        # The workers find each other's calls by their steps, so skipped ones get their turns first.
        skipped_steps.catch_up("state", self._grace_seconds)
        is_called_by_all = self._rendezvous is None or (
            dist.is_initialized()
            and self._rendezvous.do_all_ranks_reach_call("state", self._total_optimizer_steps)
        )
        if is_called_by_all:
            if not self.handler.streams.lag_steps:
                self._average_weight_copies()
            return original(*args, **kwargs)
        if not all(map(self.handler.keeps_replicas_equal, self.handler.optimizers)):
            warn_once(
                "Not all workers joined save_state(), so the checkpoint holds one worker's optimizer state, "
                "on that worker's disk only. Call it on all workers to resume exactly."
            )
        save = self._save_state_without_collectives
        return call_with_replaced_method(self.accelerator, "save_state", save, *args, **kwargs)

    def _save_state_without_collectives(self, *args: Any, **kwargs: Any) -> Any:
        accelerator = self.accelerator
        names = ("get_state_dict", "wait_for_everyone")
        unwrapped = {name: partial(call_class_method, accelerator, name) for name in names}
        with temporarily_set_attributes(accelerator, **unwrapped):
            folder = Accelerator.save_state(accelerator, *args, **kwargs)
        # An older checkpoint's manifest would describe files that were just replaced.
        (Path(folder) / MANIFEST).unlink(missing_ok=True)
        return folder

    @wraps_method(AcceleratorLayer.UNMODIFIED_SCRIPT, "load_state")
    def _load_state(self, original: Method, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        original(input_dir, *args, **kwargs)
        self._weight_copies.clear()
