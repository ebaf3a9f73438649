"""Give a Trainer the loader of one worker alone, whose steps ``features/balance/trainer.py`` shares out.

The arguments stay as the script gave them. So the Trainer itself arrives at one worker's steps, epochs,
schedule and position after a resume, however many workers there are.
"""

from __future__ import annotations

from collections.abc import Callable

from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    IterableDatasetShard,
)
from torch.utils.data import DataLoader
from transformers import TrainingArguments
from transformers.trainer_utils import has_length

from hf_decentral.errors import DecentralizedError
from hf_decentral.features.balance.known_loss import count_weights_outside_model, describe_loss
from hf_decentral.features.balance.losses import SplitRule
from hf_decentral.features.balance.order import CannotBalanceError
from hf_decentral.features.balance.plugin import (
    check_run_can_balance_batches,
    count_processes_of_worker,
    make_same_batch_refusal,
    warn_of_whole_micro_batches,
)
from hf_decentral.features.balance.reader import GlobalBatchReader
from hf_decentral.features.balance.shares import count_units
from hf_decentral.features.balance.trainer import BalancedTrainerPatches
from hf_decentral.features.same_batch.compared_workers import compare_workers_of_each_machine
from hf_decentral.plugin.global_batch import get_batch_size
from hf_decentral.plugin.membership import Membership
from hf_decentral.sync.allreduce.reducer.wrapper import name_feature_of_torch_reducer
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.combinations import ELASTIC, SAME_BATCH, make_refusal
from hf_decentral.utils.log import PREFIX, print_status, warn_once_per_terminal
from hf_decentral.utils.patching import (
    Overlay,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)


class SameBatchPatches(BalancedTrainerPatches):
    """Gives a Trainer the training loader and the count of samples of one worker, and shares each step."""

    def install(self) -> None:
        """Also wrap the methods that build the training loader and count a step's samples."""
        super().install()
        install_wrappers(
            self._trainer,
            self._get_train_dataloader,
            self._get_train_sampler,
            self._get_total_train_batch_size,
        )

    def _check_can_share_steps(self, loader: DataLoader[object]) -> None:
        compare_workers_of_each_machine(self._trainer, loader)
        if refusal := find_same_batch_refusal(self._trainer, loader):
            raise refusal

    def _warn_of_limits(self, loader: DataLoader[object], rule: SplitRule) -> None:
        warn_of_limits_to_sharing(self._trainer, loader, rule)

    def _warn_of_equal_passes(self, reason: str) -> None:
        super()._warn_of_equal_passes(reason)
        warn_of_communication(reason)

    @wraps_method(TrainerLayer.SAME_BATCH, "get_train_dataloader")
    def _get_train_dataloader(self, original: Callable[[], DataLoader[object]]) -> DataLoader[object]:
        """Return the script's loader, dealt only to the processes of one worker."""
        accelerator = self._trainer.accelerator
        processes = count_processes_of_worker(self._trainer.plugin)
        config = accelerator.dataloader_config
        # Without dispatching, an iterable dataset may be split by file. One process gets the same samples
        # either way.
        dispatches = None if processes == 1 else config.dispatch_batches
        with temporarily_set_attributes(config, dispatch_batches=dispatches):
            loader = original()
        for shard in (getattr(loader, "batch_sampler", None), getattr(loader, "dataset", None)):
            if isinstance(shard, BatchSamplerShard | IterableDatasetShard):
                shard.num_processes = processes
                shard.process_index = shard.process_index % processes
            if isinstance(shard, BatchSamplerShard) and processes == 1:
                shard.even_batches = False  # one process does not fill up its last batch
        if isinstance(loader, DataLoaderDispatcher) and has_length(loader):
            dispatcher: DataLoaderDispatcher = loader
            # It then divides its length by these processes, and not by all.
            dispatcher.state = Overlay(dispatcher.state, num_processes=processes)
        return loader

    @wraps_method(TrainerLayer.SAME_BATCH, "_get_train_sampler")
    def _get_train_sampler(self, original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Return the sampler of one worker; some arrange their rows by the arguments' ``world_size``."""
        arguments = self._trainer.args
        processes = count_processes_of_worker(self._trainer.plugin)
        index = arguments.process_index % processes
        alone = Overlay(arguments.distributed_state, num_processes=processes, process_index=index)
        with temporarily_set_attributes(arguments, distributed_state=alone):
            return original(*args, **kwargs)

    @wraps_method(TrainerLayer.SAME_BATCH, "get_total_train_batch_size")
    def _get_total_train_batch_size(
        self, original: Callable[[TrainingArguments], int], args: TrainingArguments
    ) -> int:
        return original(args) // self._trainer.plugin.workers


def would_accept_same_batch(trainer: PluginTrainer, loader: object) -> bool:
    """Return whether a run without ``same_batch`` knows of no cause to refuse it. Collective."""
    refusal = find_same_batch_refusal(trainer, loader)
    if trainer._deferred_metrics is not None:
        trainer._deferred_metrics.forget_training_plan()  # it was made before the optimizer and schedule
    return refusal is None


def find_same_batch_refusal(trainer: PluginTrainer, loader: object) -> DecentralizedError | None:
    """Return why a Trainer cannot keep one worker's batch, whatever its data is. Collective."""
    plugin = trainer.plugin
    args = trainer.args
    readers = plugin.processes * Membership.from_settings(plugin.settings).launches
    try:
        rule = describe_loss(trainer).rule
        check_run_can_balance_batches(plugin, [trainer.model], same_batch=True)
        _check_all_weights_are_averaged(trainer)
        GlobalBatchReader(
            loader,
            count_processes_of_worker(plugin) if plugin.settings.same_batch else readers,
            plugin.handler.gather,
        )
    except CannotBalanceError as reason:
        return make_same_batch_refusal(reason)
    size = get_batch_size(loader) or trainer._train_batch_size
    if sum(count_units([size] * args.gradient_accumulation_steps, rule.limits)) > 1:
        return None
    cause = f"that cannot be split, because {rule.reason}" if size > 1 else "of one sample"
    cure = f". To split it, {rule.advice}" if size > 1 and rule.advice else ""
    given = f"{SAME_BATCH} was given, and a step is one micro-batch {cause}{cure}"
    return make_refusal(SAME_BATCH, "a step of one indivisible micro-batch", given)


def _check_all_weights_are_averaged(trainer: PluginTrainer) -> None:
    """Raise CannotBalanceError for weights outside the model, where no synchronizer would average them."""
    plugin = trainer.plugin
    if plugin.handler.replicas_differ or not (count := count_weights_outside_model(trainer)):
        return
    obstacles = (
        trainer.plugin.backend.sharding,
        plugin.elastic and ELASTIC,
        name_feature_of_torch_reducer(trainer.model),
    )
    if obstacle := next(filter(None, obstacles), ""):
        raise CannotBalanceError(
            f"the optimizer has {count:,} parameters outside the model, which are not averaged with "
            f"{obstacle}. Make them part of the model"
        )


def warn_of_limits_to_sharing(trainer: PluginTrainer, loader: DataLoader[object], rule: SplitRule) -> None:
    """Warn of what limits the shares of a step."""
    plugin = trainer.plugin
    size = get_batch_size(loader) or trainer._train_batch_size
    accumulation = trainer.args.gradient_accumulation_steps
    parts = sum(count_units([size] * accumulation, rule.limits))
    workers = plugin.workers * Membership.from_settings(plugin.settings).launches
    if rule.limits.lockstep:
        warn_of_communication(rule.reason)
    elif rule.reason:
        warn_of_whole_micro_batches(rule)
    elif accumulation % workers and size > 1 and plugin.publishes and plugin.handler.state.spans_machines:
        print_status(
            f"{PREFIX} {workers} workers do not divide gradient_accumulation_steps={accumulation}, so they "
            "split micro-batches. Half of one may take more than half the time, so the reported speedup "
            "over one machine is an upper bound."
        )
    if parts < workers:
        warn_once_per_terminal(
            f"{SAME_BATCH}: a step has {parts} parts to share out, so {workers - parts} of the {workers} "
            "workers add nothing to it. Use fewer workers, or a larger batch."
        )


def warn_of_communication(reason: str) -> None:
    """Warn that the passes see the other workers, which one worker alone does not have."""
    warn_once_per_terminal(
        f"{SAME_BATCH}: {reason}. If that brings other workers' samples into the loss, it is not the loss of "
        "one worker alone. If it needs equally many samples on all workers, give dataloader_drop_last=True."
    )
