"""The plugin's methods for a loop's data, steps and checkpoints. A Trainer loads none of their modules."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from torch.utils.data import DataLoader

from hf_decentral import features
from hf_decentral.plugin.membership import Membership
from hf_decentral.plugin.wrapping import call_with_replaced_method, refuse_patched_checkpoint_methods
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import AcceleratorLayer, Method, wraps_method

if TYPE_CHECKING:
    from hf_decentral.features.balance.plugin import Plugin as BalancingPlugin

    class Plugin(BalancingPlugin, Protocol):
        """What these methods use of the DecentralizedPlugin, which imports this module."""

        _shard_was_called: bool

        def steps(self, total: int, start: int | None, same: Mapping[str, object] | None) -> Iterator[int]:
            """Yield the number of each optimizer step."""

        def average_parameters(self) -> None:
            """Give all workers their mean."""


class TrainingLoopHelpersMixin:
    """Shards and balances a loop's data, counts its steps, and saves its state."""

    _shard_was_called = False

    def shard(self: Plugin, dataset: Any) -> Any:
        """Return this host's share of a DataLoader or data set in an elastic run; otherwise all of it.

        Prefer to pass a DataLoader that is not yet prepared: it then yields the same batches as under DDP.
        """
        run = self.settings
        self._shard_was_called = True
        launches, number, _ = Membership.from_settings(run)
        if launches == 1:
            return dataset
        from hf_decentral.plugin.dealing import shard_dataset, shard_loader

        if isinstance(dataset, DataLoader):
            return shard_loader(dataset, self.accelerator, run, self.progress.seeds)
        return shard_dataset(dataset, number, launches)

    def balance(self: Plugin, loader: Any, count_labels: Callable[[Any], float] | None = None) -> Any:
        """Return a prepared loader that gives fast workers more of each step's samples.

        The guide is docs/rented/balance.md.

        Workers then get unequally many micro-batches, and ``accelerator.sync_gradients`` marks the last of
        a step. ``accelerator.backward`` weights each loss, which must be a mean over the batch's labels.

        Args:
            count_labels: a function that returns the number by which a batch's loss is divided. By default
                that is its ``labels`` other than -100, or its samples if it has none.
        """
        return features.make_speed_balanced_loader(self, loader, count_labels)

    def steps(
        self: Plugin, total: int, start: int | None = None, same: Mapping[str, object] | None = None
    ) -> Iterator[int]:
        """Yield the number of each optimizer step; after the last one, average all workers' weights.

        In a fault-tolerant (lighthouse) run, this host first joins the others and starts at their step. It
        copies their state of all prepared objects except loaders, and of objects registered for
        checkpointing.

        Args:
            total: the number of steps of the whole run.
            start: the first step; by default that of the checkpoint that ``load_state`` has read, or 0.
            same: named values that a fault-tolerant run checks to be equal on all hosts.

        Raises:
            LeftBehind: here or in the loop's body, if this host was dropped. A new loop joins again.
        """
        from hf_decentral.plugin.loop import collect_stateful_objects

        start = self.progress.resolve_start_step(start, total, self.accelerator.is_main_process)
        if not self.accelerator.sync_gradients:  # an earlier loop ended between the micro-batches of a step
            self.accelerator.step = 0
        objects = collect_stateful_objects(self.accelerator, self.progress.seeds)
        self.handler.state.planned_steps = total
        steps = self.handler.iterate_steps(start, total, objects, same or {})
        yield from self.progress.iter_and_count_steps(
            steps, [held.optimizer for held in self.accelerator._optimizers]
        )
        self.average_parameters()

    def batches(
        self: Plugin,
        loader: Any,
        total: int,
        start: int | None = None,
        same: Mapping[str, object] | None = None,
    ) -> Iterator[tuple[int, Any]]:
        """Yield ``(step, micro-batches)`` for each of :meth:`steps`, repeating the loader as needed.

        The micro-batches are a list, or an iterator if the loader comes from :meth:`balance`.
        """
        from hf_decentral.plugin.loop import iterate_step_batches

        if Membership.from_settings(self.settings).launches > 1 and not self._shard_was_called:
            warn_once("plugin.shard(loader) was not called, so all machines may read the same samples.")
        steps = self.steps(total, start, same)
        return iterate_step_batches(loader, steps, self.accelerator, self.progress.seeds)

    @wraps_method(AcceleratorLayer.PLUGIN, "save_state")
    def _save_loop_state(self: Plugin, original: Method, *args: Any, **kwargs: Any) -> Any:
        from hf_decentral.job.checkpoint.state import save_state

        def save(*args: Any, **kwargs: Any) -> Any:
            with self.handler.tally.time_part("checkpoints"), use_local_weights():
                return save_state(self, *args, **kwargs)

        refuse_patched_checkpoint_methods(self.accelerator)
        return call_with_replaced_method(self.accelerator, "save_state", save, *args, **kwargs)

    @wraps_method(AcceleratorLayer.PLUGIN, "load_state")
    def _load_loop_state(self: Plugin, original: Method, *args: Any, **kwargs: Any) -> Any:
        from hf_decentral.job.checkpoint.state import load_state

        refuse_patched_checkpoint_methods(self.accelerator)
        load = partial(load_state, self)
        with use_local_weights():
            return call_with_replaced_method(self.accelerator, "load_state", load, *args, **kwargs)

    @wraps_method(AcceleratorLayer.PLUGIN, "save_state")
    def _save_stock_sharded_state(self: Plugin, original: Method, *args: Any, **kwargs: Any) -> Any:
        return features.save_sharded_state(self, original, *args, **kwargs)

    @wraps_method(AcceleratorLayer.PLUGIN, "load_state")
    def _load_stock_sharded_state(self: Plugin, original: Method, *args: Any, **kwargs: Any) -> None:
        features.load_sharded_state(self, original, *args, **kwargs)
