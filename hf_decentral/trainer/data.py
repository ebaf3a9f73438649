"""Check and compare the workers' data, and find the global batch and the number of steps."""

from __future__ import annotations

import logging
import os
from typing import Any, cast

import torch
import torch.distributed as dist
from accelerate.data_loader import SeedableRandomSampler
from transformers import TrainerState
from transformers.trainer import Trainer
from transformers.trainer_utils import has_length

from hf_decentral import features
from hf_decentral.errors import DataError
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.plugin.global_batch import (
    BatchFactors,
    count_data_parallel_processes,
    describe_global_batch,
    get_batch_size,
)
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_overridden
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.launched import is_under_our_launcher

logger = logging.getLogger(__name__)


def check_has_samples_and_sync_output_dir(args: Any, data: Any, gather: Gather) -> None:
    """Check that every worker has training data, and agree on one ``output_dir``. Collective.

    Workers may start with different folders, for example if the name contains the current time. All then
    switch to worker 0's. A host uses its own first worker's folder instead if ``save_on_each_node`` is set,
    or if it cannot see worker 0's.
    """
    is_empty = has_length(data) and len(data) == 0
    gathered = gather((is_empty, args.output_dir))
    empty_ranks = [str(rank) for rank, (has_no_samples, _) in enumerate(gathered) if has_no_samples]
    if empty_ranks:
        who = f"workers {', '.join(empty_ranks)} of {len(gathered)}" if len(gathered) > 1 else "this run"
        raise DataError(
            f"train_dataset holds no samples ({who})",
            "at least one sample for each worker",
            "check what was loaded, and whether a filter has dropped everything",
        )
    if len(gathered) == 1:
        return

    folders = [folder for _, folder in gathered]
    # Worker 0 has created its folder by now, so a host that does not see that folder has another disk.
    uses_host_folder = args.save_on_each_node or not os.path.isdir(folders[0])
    leading_rank = args.process_index - args.local_process_index if uses_host_folder else 0
    folder = folders[leading_rank]
    if folder != args.output_dir:
        logger.debug("output_dir is %r; using %r of worker %d", args.output_dir, folder, leading_rank)
        args.output_dir = folder


def check_machines_train_alike(trainer: Trainer, loader: Any) -> None:
    """Compare the machines' data, tokenizers and hyperparameters, and make them shuffle alike. Collective.

    Raises:
        MismatchError: on all workers, if a difference would spoil the result.
    """
    plugin = cast(PluginTrainer, trainer).plugin
    if plugin.handler.state.machines.names_by_first_rank:
        # The sampler starts from `seed`, which may differ, and each worker takes its share of that order.
        batches = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
        sampler = getattr(batches, "sampler", None)
        seeds = plugin.handler.gather(getattr(sampler, "initial_seed", None))
        if isinstance(sampler, SeedableRandomSampler) and seeds[0] is not None:
            sampler.initial_seed = seeds[0]

    if plugin.lifecycle.comparison is not None:
        features.compare_trainers(trainer, loader, plugin.lifecycle.comparison)


def find_global_batch_factors(trainer: PluginTrainer, loader: object) -> BatchFactors | None:
    """Return the factors of a step's samples over all workers, unless a custom loader hides them."""
    plugin = trainer.plugin
    args = trainer.args
    # TRL's loaders do not count as custom: a batch of GRPOTrainer's loader holds the samples of several
    # steps, so its size would overstate the global batch.
    has_custom_loader = is_overridden(trainer, "get_train_dataloader", ("trl.",))
    batch_size = get_batch_size(loader) if has_custom_loader else trainer._train_batch_size
    if not batch_size:
        return None

    accumulation = args.gradient_accumulation_steps
    readers = trainer.get_total_train_batch_size(args) // (trainer._train_batch_size * accumulation)
    readers = count_data_parallel_processes(
        trainer.accelerator, plugin.settings, readers, plugin.settings.same_batch
    )
    return BatchFactors(batch_size, accumulation, readers)


def report_global_batch(trainer: PluginTrainer, loader: object) -> None:
    """Put the global batch into the startup message, if it is known."""
    factors = find_global_batch_factors(trainer, loader)
    if factors is None:
        return

    plugin = trainer.plugin
    accepts_same_batch = plugin.settings.same_batch
    # Under another launcher, the global batch is already that of the user's DDP job.
    if (
        not accepts_same_batch
        and is_under_our_launcher()
        and features.is_installed("same_batch")
        and not plugin.settings.has_one_worker(plugin.processes)
    ):
        accepts_same_batch = features.would_accept_same_batch(trainer, loader)
    batch = describe_global_batch(plugin.settings, factors, plugin.workers, accepts_same_batch)
    plugin.report.announce_batch(f"Global batch: {batch}.")


def average_token_count_over_worker_ranks(
    token_count: torch.Tensor, plugin: DecentralizedPlugin
) -> torch.Tensor:
    """Average a token count over a worker's processes. All of them must call it."""
    group = plugin.backend.get_worker_group()
    if group is None:
        return token_count
    total = token_count.to(plugin.accelerator.device, torch.float32, copy=True)
    dist.all_reduce(total, group=group)
    return total / dist.get_world_size(group)


def gather_and_compare_eval_data(trainer: PluginTrainer, loader: Any, value: object) -> list[Any]:
    """Return all workers' values, and check in the same message that their data has one size. Collective."""
    gather = trainer._make_desync_detecting_gather("evaluate() or predict()")
    sizes, values = zip(*gather((_describe_loader_size(loader), value)), strict=True)
    check_same_on_all_workers("the data to evaluate", list(sizes))
    return list(values)


def _describe_loader_size(loader: Any) -> str:
    if not has_length(loader):
        return "batches of unknown number"
    size = "1 batch" if len(loader) == 1 else f"{len(loader)} batches"
    if hasattr(loader, "total_dataset_length"):
        size += f" of {loader.total_dataset_length} samples"
    return size


def sync_step_counts_to_shortest_loader(gather: Gather, step_counts: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the epoch and step counts of the worker with the fewest batches, on all workers. Collective.

    The input and the result are tuples as ``Trainer.set_initial_training_values`` returns them: epochs, steps
    per epoch, examples, training samples, batch size, batches per epoch, total steps.
    """
    epochs, steps_per_epoch, examples, samples, batch_size, batches_per_epoch, max_steps = step_counts[:7]
    # The number of batches comes first, so that min() finds the shortest loader.
    gathered = gather((batches_per_epoch, epochs, steps_per_epoch, max_steps))
    batches = [counts[0] for counts in gathered]
    if min(batches) == 0:
        workers = [worker for worker, count in enumerate(batches) if count == 0]
        raise DataError(
            f"of {len(batches)} workers, {', '.join(map(str, workers))} found no batch to train on",
            "at least one batch for each worker",
            "give more data, or lower per_device_train_batch_size or the number of workers; "
            "dataloader_drop_last=True drops what does not fill a batch on every worker",
        )
    if min(gathered) == max(gathered):
        return step_counts

    batches_per_epoch, epochs, steps_per_epoch, max_steps = min(gathered)
    logger.warning("workers have %s batches; each epoch ends for all after %d", batches, batches_per_epoch)
    return (epochs, steps_per_epoch, examples, samples, batch_size, batches_per_epoch, max_steps)


def warn_if_epoch_length_changed(state: TrainerState, steps_per_epoch: int, has_max_steps: bool) -> None:
    """Warn if a resumed run has a different number of steps per epoch than its checkpoint had."""
    step = state.global_step
    epoch = state.epoch or 0
    if not state.is_local_process_zero or abs(epoch * steps_per_epoch - step) <= 1:
        return
    if has_max_steps:
        logger.warning(
            "The checkpoint reached epoch %.2f in %d steps, but the run continues as if at epoch %.2f, since "
            "the global batch or the data has changed. Give %s at a resume only if the saved run had it too, "
            "or had one worker.",
            epoch, step, step / steps_per_epoch, SAME_BATCH,
        )  # fmt: skip
    else:
        logger.warning(
            "The checkpoint reached epoch %.2f in %d steps, but an epoch now has %d steps. The run continues "
            "as if at epoch %.2f, with %d steps left. To keep its length, set --max_steps.",
            epoch, step, steps_per_epoch, step / steps_per_epoch, max(0, state.max_steps - step),
        )  # fmt: skip
