"""Balance a run's batches by speed: the set-up, and the loader for Accelerate loops."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, NoReturn, Protocol

import torch
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import PreTrainedModel

from hf_decentral.errors import DecentralizedError, ParameterError
from hf_decentral.features.balance.balancer import (
    BatchBalancer,
    TrainingScript,
    WeightedMicroBatch,
)
from hf_decentral.features.balance.device import uses_cuda_graphs
from hf_decentral.features.balance.heads import explain_unknown_loss
from hf_decentral.features.balance.losses import (
    LabelCounter,
    SplitRule,
    choose_split_rule,
    has_causal_lm_loss,
    make_label_counter,
)
from hf_decentral.features.balance.order import CannotBalanceError, iterate_in_chunks
from hf_decentral.features.balance.reader import GlobalBatch, GlobalBatchReader, join_rounds
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.speeds import assign_speeds_to_workers, parse_speeds
from hf_decentral.job.config.values import EQUAL, SPEED
from hf_decentral.plugin.backend import NodeBackend
from hf_decentral.plugin.global_batch import refuse_same_batch_in_loop
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.membership import Membership
from hf_decentral.trainer.heads import unwrap_to_head
from hf_decentral.utils.combinations import BALANCE, FALLS_BACK, SAME_BATCH, make_refusal
from hf_decentral.utils.files import get_docs_page_path
from hf_decentral.utils.log import warn_once_per_terminal
from hf_decentral.utils.patching import temporarily_set_attributes

_COLLECTIVES = ("wait_for_everyone", "save_state")
_CLIPPING = ("clip_grad_norm_", "clip_grad_value_")
_ASSUMED_MEAN = (
    "plugin.balance() takes the loop's loss for a mean over the labels other than -100, or over the samples "
    "if there are none. Any other loss gets a wrong gradient. Confirm with balance_loss=mean_over_labels, or "
    f"give count_labels= or balance_loss=other ({get_docs_page_path('rented/balance.md')})."
)


class Plugin(CheckpointablePlugin, Protocol):
    """What balancing uses of the DecentralizedPlugin, which imports this module."""

    settings: Settings
    backend: NodeBackend

    @property
    def lifecycle(self) -> RunLifecycle:
        """The object that starts and checks the run."""

    @property
    def gossips(self) -> bool:
        """Whether workers average parameters."""

    @property
    def processes(self) -> int:
        """The number of processes in this launch."""

    @property
    def workers(self) -> int:
        """The number of replicas of the model in this launch."""

    def shard(self, dataset: DataLoader[object]) -> DataLoader[object]:
        """Return this host's share of a loader."""


def create_batch_balancer(
    plugin: Plugin, loader: DataLoader[object], gather: Gather, script: TrainingScript, accumulation: int
) -> tuple[BatchBalancer, GlobalBatchReader]:
    """Return the balancer of a run whose models are prepared, and a reader of its loader. Collective.

    Raises:
        CannotBalanceError: the run must keep equal shares.
        SettingsError: fixed shares that fit neither the hosts nor the workers.
    """
    settings = plugin.settings
    accelerator = plugin.accelerator
    handler = plugin.handler
    check_run_can_balance_batches(plugin, list(handler.models), settings.same_batch)
    membership = Membership.from_settings(settings)
    if plugin.lifecycle.comparison is not None:
        plugin.lifecycle.comparison.compare_loaders(accelerator._dataloaders, gather)
    if handler.state.machines_have_different_data:
        raise CannotBalanceError("the machines have different data")
    processes = accelerator.num_processes
    hosts = membership.find_worker_hosts(handler, plugin.workers)
    worker = membership.number * processes + accelerator.process_index
    speeds = [0.0] * len(hosts)  # zeros are to be measured
    if settings.balance not in (SPEED, EQUAL):
        advice = "correct it, or give balance=speed to have the speeds measured"
        speeds = assign_speeds_to_workers("balance", parse_speeds("balance", settings.balance), hosts, advice)
    shards = count_processes_of_worker(plugin)
    hosts = [host for host in hosts for _ in range(shards)]  # each process of FSDP2 computes its own rows
    reader = GlobalBatchReader(loader, shards if settings.same_batch else len(hosts), gather)
    if len(set(gather(int(script.rule.limits.reduction)))) > 1:
        raise CannotBalanceError("the workers have different losses, or different values of balance_loss")
    if not settings.same_batch:
        _announce_split_rule(plugin, script.rule, accumulation, membership)
    elif settings.balance == EQUAL:
        speeds = [1.0] * len(hosts)
    if plugin.backend.sharding:
        speeds = [1.0] * len(hosts)
        script = script._replace(rule=SplitRule(script.rule.limits._replace(lockstep=True)))
        if settings.balance != EQUAL:
            plugin.handler.state.warn_of_equal_shares(FALLS_BACK[BALANCE]["sharding"])
    # Under gossip each replica would learn from samples of other lengths.
    if handler.replicas_differ or (settings.same_batch and settings.balance == EQUAL):
        script = script._replace(find_padding_rule=None)
    shares = handler.state.shares
    shares.is_balanced = True
    shares.worker_hosts = list(hosts)
    return BatchBalancer(accelerator, handler, gather, script, worker, speeds), reader


def check_run_can_balance_batches(plugin: Plugin, models: Sequence[nn.Module], same_batch: bool) -> None:
    """Raise CannotBalanceError if the run's sharding, topology or compilation needs equal shares."""
    settings = plugin.settings
    accelerator = plugin.accelerator
    if not plugin.backend.can_share_samples(same_batch):
        raise CannotBalanceError(FALLS_BACK[BALANCE]["sharding"])
    if Membership.from_settings(settings).can_change and plugin.gossips:
        raise CannotBalanceError(FALLS_BACK[BALANCE]["elastic gossip"])
    if settings.write_cluster is not None:
        raise CannotBalanceError(FALLS_BACK[BALANCE]["write_cluster"])
    modules = (module for model in models for module in model.modules())
    wrappers = [module for module in modules if isinstance(module, DistributedDataParallel)]
    # Before a model is wrapped, only the Accelerator's DDP options show static_graph.
    if any(getattr(holder, "static_graph", False) for holder in (accelerator.ddp_handler, *wrappers)):
        raise CannotBalanceError(FALLS_BACK[BALANCE]["static_graph"])
    if uses_cuda_graphs(accelerator, models):
        raise CannotBalanceError(FALLS_BACK[BALANCE]["CUDA graphs"])


def count_processes_of_worker(plugin: Plugin) -> int:
    """Return the number of processes that hold one replica of the model, each of which reads a batch."""
    return plugin.processes // plugin.workers


def warn_of_whole_micro_batches(rule: SplitRule) -> None:
    """Say why micro-batches are not split, and what would allow it."""
    advice = rule.advice and f" To split them, {rule.advice}."
    warn_once_per_terminal(
        f"balance: only whole micro-batches are shared out, because {rule.reason}.{advice}"
    )


def _announce_split_rule(plugin: Plugin, rule: SplitRule, accumulation: int, membership: Membership) -> None:
    """Say what limits the shares and what would allow more; raise CannotBalanceError if nothing can move."""
    if not rule.reason:
        return
    if accumulation > 1 and not rule.limits.lockstep:
        warn_of_whole_micro_batches(rule)
        return
    advice = ", or ".join(filter(None, ("give gradient_accumulation_steps of 2 or more", rule.advice)))
    reason = rule.reason if rule.limits.lockstep else f"{rule.reason}. To balance, {advice}"
    fall_back_unless_elastic(membership, reason)
    plugin.handler.state.warn_of_equal_shares(reason)


def fall_back_unless_elastic(membership: Membership, reason: str) -> None:
    """Raise CannotBalanceError, except where survivors must be able to take a lost host's rows."""
    if not membership.can_change:
        raise CannotBalanceError(reason)


def is_training_alone(plugin: Plugin) -> bool:
    """Return whether this process trains alone, also counting the other hosts of a lighthouse."""
    return bool(plugin.settings.has_one_worker(plugin.processes))


def fall_back_to_equal_batch_sizes(plugin: Plugin, reason: CannotBalanceError) -> None:
    """Record that the run reads its loader as DDP does, and tell the user why; ``same_batch`` cannot."""
    if plugin.settings.same_batch:
        raise make_same_batch_refusal(reason) from None
    plugin.handler.state.shares.is_balanced = False
    plugin.handler.state.warn_of_equal_shares(str(reason))


def make_same_batch_refusal(reason: CannotBalanceError) -> DecentralizedError:
    """Return the error for a run that was given ``same_batch``, but must keep equal shares."""
    given = f"{SAME_BATCH} was given, but {reason}"
    return make_refusal(SAME_BATCH, "what keeps equal shares, except FSDP2", given)


class BalancedLoader:
    """A loader whose micro-batches are this worker's share of each step; see ``plugin.balance``.

    Attributes:
        loader: the prepared loader, whose length and order it keeps.
    """

    def __init__(self, plugin: Plugin, loader: DataLoaderShard, count: LabelCounter | None = None) -> None:
        self._plugin = plugin
        self.loader = loader
        self._epoch = 0
        self._count = count
        self._started: tuple[BatchBalancer, GlobalBatchReader] | None = None
        self._is_equal = False

    def __len__(self) -> int:
        return len(self.loader)

    @property
    def dataset(self) -> Any:
        """The data set."""
        return self.loader.dataset

    def set_epoch(self, epoch: int) -> None:
        """Set the number of the next epoch, which seeds the shuffling."""
        self._epoch = epoch
        self.loader.set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        epoch = self._epoch
        self._epoch = self._epoch + 1
        accumulation = self._plugin.accelerator.gradient_accumulation_steps
        for step in self._iterate_epoch(epoch, 0, accumulation):
            yield from self._iterate_micro_batches(step)
        if self._is_equal:
            yield from self.loader

    def iterate_steps(self, skip: int, seed_epoch: Callable[[int], object]) -> Iterator[Iterator[Any]]:
        """Yield an iterator over each step's inputs, without end; or nothing if the shares stay equal.

        Args:
            skip: the micro-batches of each worker that earlier steps have read.
            seed_epoch: a function that seeds the shuffling of an epoch.
        """
        accumulation = self._plugin.accelerator.gradient_accumulation_steps
        for rounds in iterate_in_chunks(
            self._iterate_rounds(skip, seed_epoch, accumulation == 1), accumulation
        ):
            if len(rounds) == accumulation:  # fewer only if the shares have become equal
                batches = join_rounds(part.batches for part in rounds)
                yield self._iterate_micro_batches(GlobalBatch(batches, rounds[-1].loaded))

    def _iterate_rounds(
        self, skip: int, seed_epoch: Callable[[int], object], prefetch: bool
    ) -> Iterator[GlobalBatch]:
        """Yield one micro-batch for each worker at a time over all epochs, since a step may span two."""
        first, skip = divmod(skip, len(self))
        for epoch in count(first):
            seed_epoch(epoch)
            yield from self._iterate_epoch(epoch, skip * (epoch == first), 1, prefetch)
            if self._is_equal:
                return

    def _iterate_epoch(
        self, epoch: int, skip: int, accumulation: int, prefetch: bool = True
    ) -> Iterator[GlobalBatch]:
        plugin = self._plugin
        try:
            if not self._is_equal:
                self._started = self._started or self._create_batch_balancer()
                balancer, reader = self._started
                predict = balancer.list_ranges_to_load if prefetch else lambda sizes: []
                yield from reader.iterate_global_batches(epoch, skip, accumulation, predict)
        except CannotBalanceError as reason:
            self._is_equal = True
            fall_back_to_equal_batch_sizes(plugin, reason)

    def _iterate_micro_batches(self, step: GlobalBatch) -> Iterator[Any]:
        if self._started is None:
            return
        accelerator = self._plugin.accelerator
        (balancer, reader) = self._started
        for batch in balancer.iterate_batches(reader, step, self._plugin.handler.models):
            guard = _MicroBatchLoopChecker(self._plugin, batch)
            with temporarily_set_attributes(accelerator, **guard.make_accelerator_overrides()):
                yield send_to_device(batch.inputs, accelerator.device, non_blocking=True)
            guard.check()

    def _create_batch_balancer(self) -> tuple[BatchBalancer, GlobalBatchReader]:
        plugin = self._plugin
        models = self._plugin.handler.models
        # The call of plugin.balance declares a mean for the loop's own loss, but not for one of transformers.
        pretrained = [model for model in models if isinstance(unwrap_to_head(model)[-1], PreTrainedModel)]
        unknown = "" if self._count else next(filter(None, map(explain_unknown_loss, pretrained)), "")
        rule = choose_split_rule(
            models, plugin.settings.balance_loss, unknown or LossReduction.MEAN_OVER_LABELS
        )
        counted = next(filter(has_causal_lm_loss, models), next(iter(pretrained), nn.Module()))
        counter = self._count or make_label_counter(counted)
        script = TrainingScript(
            rule, counter, plugin.handler.state.warn_of_equal_shares, is_interruptible=False
        )
        accumulation = plugin.accelerator.gradient_accumulation_steps
        started = create_batch_balancer(plugin, self.loader, plugin.handler.gather, script, accumulation)
        if not (rule.reason or self._count or plugin.settings.balance_loss):
            warn_once_per_terminal(_ASSUMED_MEAN)
        return started


class _MicroBatchLoopChecker:
    """Checks that a loop treats one micro-batch as a part of a step, since workers get unequally many."""

    def __init__(self, plugin: Plugin, batch: WeightedMicroBatch) -> None:
        self._accelerator = plugin.accelerator
        self._optimizers = plugin.handler.optimizers
        self._batch = batch
        self._after_backward: list[object] | None = None

    def make_accelerator_overrides(self) -> dict[str, object]:
        """Return methods for the Accelerator that clip and communicate only at the end of a step."""
        accelerator = self._accelerator
        backward = self._accelerator.backward

        def record_backward(loss: Tensor, **kwargs: object) -> None:
            backward(loss, **kwargs)
            self._after_backward = self._snapshot_gradients_and_rates()

        def clip_at_end(clip: Callable[..., object]) -> Callable[..., object]:
            return lambda *args, **kw: clip(*args, **kw) if accelerator.sync_gradients else torch.zeros(())

        clips = {name: clip_at_end(getattr(accelerator, name)) for name in _CLIPPING}
        refused = {
            name: partial(_refuse_collective, name) for name in _COLLECTIVES if not self._batch.is_last
        }
        return {"backward": record_backward, **clips, **refused}

    def _snapshot_gradients_and_rates(self) -> list[object]:
        groups = [] if self._batch.is_last else [g for o in self._optimizers for g in o.param_groups]
        firsts = [p for group in groups for p in group["params"][:4]]
        rates = [group.get("lr") for group in groups]
        return rates + [(p._version, None if p.grad is None else p.grad._version) for p in firsts]

    def check(self) -> None:
        """Raise a ParameterError if the loop changed what only a whole step may."""
        if self._after_backward not in (None, self._snapshot_gradients_and_rates()):
            raise ParameterError(
                "gradients, weights or the learning rate changed between the micro-batches of a step",
                "with plugin.balance() workers get unequally many, and only the last one ends the step",
                "use the prepared optimizer and scheduler, or put that code under "
                "`if accelerator.sync_gradients:`",
            )


def _refuse_collective(name: str, *args: object, **kwargs: object) -> NoReturn:
    raise ParameterError(
        f"accelerator.{name}() was called between the micro-batches of a step",
        "with plugin.balance() workers get unequally many, so they would not call it equally often",
        "put that call under `if accelerator.sync_gradients:`",
    )


def make_speed_balanced_loader(
    plugin: Plugin, loader: DataLoader[object], count_labels: LabelCounter | None
) -> DataLoader[object] | BalancedLoader:
    """Prepare a loader if necessary, and wrap it unless the run has one worker or asks for equal shares."""
    settings = plugin.settings
    refuse_same_batch_in_loop(settings, plugin.processes)
    if isinstance(loader, DataLoader) and not getattr(loader, "_is_accelerate_prepared", False):
        loader = plugin.accelerator.prepare(plugin.shard(loader))
    if is_training_alone(plugin) or (settings.balance == EQUAL and settings.is_explicitly_set("balance")):
        return loader
    return BalancedLoader(plugin, loader, count_labels)
