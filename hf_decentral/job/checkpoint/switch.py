"""Load a checkpoint into a run with another method or number of workers: convert its state, and say so."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from accelerate.optimizer import AcceleratedOptimizer
from torch.optim import Adam, Optimizer

from hf_decentral.job.checkpoint.folder import list_ranks_by_worker, read_manifest
from hf_decentral.job.checkpoint.random_states import was_saved_by_one_process
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin
from hf_decentral.job.config.strategy import ALLREDUCE, SyncStrategy
from hf_decentral.optimizers import conversion, describe_window
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.gossip.registry import STATE_KEY, find_gossip_handle
from hf_decentral.sync.replicas.parameters import get_script_optimizer
from hf_decentral.utils.log import print_notice_once


class Method(NamedTuple):
    """How a run synchronizes its workers. The default is plain DDP on an unknown number of them."""

    topology: str = ALLREDUCE
    workers: int = 0

    @classmethod
    def read(cls, folder: Path) -> Method:
        """Return the method of the run that saved a checkpoint."""
        manifest = read_manifest(folder)
        was_alone = was_saved_by_one_process(folder)
        return cls(manifest.get("topology", ALLREDUCE), len(list_ranks_by_worker(manifest)) or int(was_alone))

    @property
    def gossips(self) -> bool:
        """Whether the workers' weights and moments differ, at least in the first steps."""
        return self.topology != ALLREDUCE and self.workers > 1

    def count_batch_parts(self, step: int) -> int:
        """Return into how many parts the global batch is split, of which an optimizer sees only one."""
        switch_step = SyncStrategy.parse(self.topology, "").switch_step
        return self.workers if self.gossips and (switch_step is None or step < switch_step) else 1


class Switch(NamedTuple):
    """A change from the run that saved a checkpoint to the one that loads it, at the same global batch.

    Attributes:
        headroom: the clipping threshold over the saved run's gradient norm; below 1 if it clipped.
    """

    saved: Method
    current: Method
    headroom: float = math.inf

    @classmethod
    def read(cls, folder: Path, plugin: CheckpointablePlugin, headroom: float) -> Switch:
        """Return the change from a checkpoint to this run."""
        saved = Method.read(folder)
        current = Method(plugin.topology, plugin.handler.num_separate_workers)
        if plugin.handler.state.has_other_launches:  # this host does not know how many workers they have
            saved = saved._replace(workers=current.workers)
        return cls(saved, current, headroom)

    def compute_noise(self, step: int) -> float:
        """Return the variance of one step's gradient, as a multiple of that in the saved run."""
        growth = self.current.count_batch_parts(step) / self.saved.count_batch_parts(step)
        # Clipping caps the variance, in either run.
        return min(growth, self.headroom**2) / min(1, self.headroom**2)

    def convert(self, optimizer: Optimizer, state: State) -> State:
        """Return a saved state as ``optimizer`` needs it, and log any change. It is a pre-hook of loading."""
        if STATE_KEY in state and self.saved == Method() != self.current:
            # Gossip wrote it, though no manifest says so, as after a script has renamed the folder.
            return self._replace(saved=self.current).convert(optimizer, state)
        converted = self._convert_moments(optimizer, state)
        notes = []
        if converted is not state:
            notes.append(self._describe_conversion(state, converted))
        handle = find_gossip_handle(optimizer)
        rounds = state.get(STATE_KEY, {})
        if handle is not None and not rounds:
            converted = converted | {STATE_KEY: {}}
        elif handle is not None and not handle.can_continue_from(rounds):
            converted = converted | {STATE_KEY: {name: rounds.get(name, 0) for name in ("step", "skipped")}}
            notes.append(f"Averaging {rounds['averaging']} continues as {handle.plan.averaging}.")
        if notes or self.saved.gossips != self.current.gossips:
            before = _describe_method(self.saved, state)
            after = _describe_method(self.current, converted)
            if os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
                print_notice_once(" ".join([f"The checkpoint of {before} continues as {after}.", *notes]))
        return converted

    def _convert_moments(self, optimizer: Optimizer, state: State) -> State:
        optimizer = get_script_optimizer(optimizer)
        groups = optimizer.param_groups
        # torch reports another number of groups.
        if not isinstance(optimizer, Adam | AccumAdam) or len(groups) != len(state["param_groups"]):
            return state
        noise = self.compute_noise(state.get(STATE_KEY, {}).get("step", 0))
        has_new_noise = noise != 1 and state["state"] and conversion.is_convertible(state)
        if conversion.changes_kind(state, groups) or has_new_noise:
            return conversion.convert_state(state, groups, noise, in_place=True)
        return state

    def _describe_conversion(self, state: State, converted: State) -> str:
        if not state["state"]:
            return "It has no moments to convert."
        before, after = map(conversion.compute_mean_window, (state, converted))
        factor = self.compute_noise(state.get(STATE_KEY, {}).get("step", 0)) * before / after
        scaled = f", and the noise in the second moment is scaled by {factor:.3g}" if factor != 1 else ""
        return f"The moments are kept{scaled}."


def _describe_method(method: Method, state: State) -> str:
    """Return a phrase such as "gossip on 4 workers with AccumAdam (accum=4, horizon=steps)"."""
    text = f"gossip on {method.workers} workers"
    group = state.get("param_groups", [{}])[0]
    if not method.gossips:
        text = "All-Reduce" if method.topology == ALLREDUCE else f"topology {method.topology}"
    if "accum" in group:
        return f"{text} with AccumAdam ({describe_window(group)}, horizon={group['horizon']})"
    return f"{text} with Adam" if "amsgrad" in group else text


@contextmanager
def convert_loaded_states(optimizers: Sequence[Any], switch: Switch) -> Iterator[None]:
    """Return a context in which prepared optimizers convert what they load. An outer one takes precedence."""
    with ExitStack() as stack:
        for prepared in optimizers:
            optimizer = prepared.optimizer if isinstance(prepared, AcceleratedOptimizer) else prepared
            hooks = getattr(
                optimizer, "_optimizer_load_state_dict_pre_hooks", None
            )  # some wrappers have none
            if hooks is not None and not any(
                getattr(h, "__func__", None) is Switch.convert for h in hooks.values()
            ):
                stack.enter_context(optimizer.register_load_state_dict_pre_hook(switch.convert, prepend=True))
        yield
