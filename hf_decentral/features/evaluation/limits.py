"""Tell from a Trainer's classes and arguments when and where its evaluation batches may be computed."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import torch
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from torch import Tensor, nn

from hf_decentral.errors import MismatchError
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum, list_plain_tensors
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import find_custom_callback, find_custom_layer, join_models
from hf_decentral.trainer.upstream import is_method_defined_in
from hf_decentral.utils.log import print_notice_once_per_terminal

_LABEL_METHODS = ("prediction_step", "_prepare_inputs", "_get_num_items_in_batch")
_PASS_METHODS = (*_LABEL_METHODS, "compute_loss")
_SAMPLED_ELEMENTS = 16
_WEIGHT_TOLERANCE = 1e-3  # Replicas on different hardware differ by rounding.
KEEPS_RESULTS = "This keeps DDP's results, but the slowest worker sets the time"
_SPECIAL_GENERATION = "generate() samples, waits for other workers, or is given objects"
_BATCH_NORM = "each worker's BatchNorm has its own running statistics"
_SHRINK_LOGITS = "If sending logits is slow, shrink them with preprocess_logits_for_metrics"


class Freedom(IntEnum):
    """How far an evaluation may depart from the stock order; each level includes those before."""

    NONE = 0  # Workers gather after each batch, as in the stock loop.
    AHEAD = 1  # Workers compute their own batches early, in the same order, so that collectives still match.
    ANYWHERE = 2  # Any worker may compute a batch, whose result depends only on its inputs and the weights.


class Limit(NamedTuple):
    """How far an evaluation may be reordered. ``reason`` says why not further, and what the user can do."""

    freedom: Freedom
    reason: str = ""

    def announce(self) -> None:
        """Tell the user once what an evaluation between machines does without."""
        if self.reason:
            is_stock = self.freedom is Freedom.NONE
            effect = "workers exchange each batch's results" if is_stock else "batches stay on their worker"
            print_notice_once_per_terminal(f"evaluation: {effect}, because {self.reason}.")


def leaves_labels_unchanged(trainer: PluginTrainer) -> bool:
    """Return whether ``prediction_step`` works on the labels as the loader yields them."""
    return all(is_method_defined_in(trainer, name, ("trl.",)) for name in _LABEL_METHODS)


def find_evaluation_limit(trainer: PluginTrainer, loader: object, is_local_trl: bool) -> Limit:
    """Return what is safe on this worker; ``is_local_trl`` says that TRL's methods call no collective."""
    if not isinstance(loader, DataLoaderShard | DataLoaderDispatcher):
        return Limit(Freedom.NONE, "Accelerate has not prepared its loader. Use get_eval_dataloader()")
    if trainer.args.eval_use_gather_object:
        return Limit(Freedom.NONE, "eval_use_gather_object is set. Leave it out if all results are tensors")

    custom = _find_custom_code(trainer)
    is_stock = all(is_method_defined_in(trainer, name, ()) for name in _PASS_METHODS)
    if custom or not (is_stock or is_local_trl):
        # Unknown code may leave something behind in each step, for the script to read right after it.
        callback = find_custom_callback(trainer, "on_prediction_step")
        if callback and not custom:
            return Limit(Freedom.NONE)  # trl/causes.py warns of a callback that may read TRL's metrics.
        if callback or trainer.args.batch_eval_metrics:
            reader = callback or "batch_eval_metrics"
            cause = f"{reader} may read what {custom or 'TRL'} leaves behind"
            return Limit(Freedom.NONE, f"{cause}. Leave it out to save those round trips")
        if not custom:
            return Limit(Freedom.AHEAD)  # trl/causes.py tells the user how to avoid TRL's gathers.
        return Limit(Freedom.AHEAD, f"{custom} may keep state or need other workers. {_SHRINK_LOGITS}")

    # The script's function may keep state, so it gets only its worker's batches.
    if trainer.preprocess_logits_for_metrics is not None:
        return Limit(Freedom.AHEAD, f"preprocess_logits_for_metrics may keep state. {KEEPS_RESULTS}")
    if _has_special_generation(trainer):
        return Limit(Freedom.AHEAD, f"{_SPECIAL_GENERATION}. {KEEPS_RESULTS}")
    return Limit(Freedom.ANYWHERE)


def explain_side_effects(trainer: PluginTrainer, is_declared_stateless: bool) -> str:
    """Return why a worker must run every pass to end as a single process does, or an empty string."""
    config = getattr(trainer.accelerator, "parallelism_config", None)
    if config is not None and config.non_data_parallel_size > 1:
        return "several processes compute each pass together"
    if is_declared_stateless:
        return ""
    custom = _find_custom_code(trainer)
    if custom:
        return f"{custom} may keep state. If it does not, set trainer.has_stateless_evaluation = True"
    is_stock = all(is_method_defined_in(trainer, name, ()) for name in _PASS_METHODS)
    metrics = trainer._deferred_metrics
    if not (is_stock or (metrics is not None and metrics.is_unchanged("prediction_step"))):
        return f"{type(trainer).__name__} may keep metrics of each batch"
    return _SPECIAL_GENERATION if _has_special_generation(trainer) else ""


def _find_custom_code(trainer: PluginTrainer) -> str:
    """Return the first part of a pass that no library defines, or an empty string."""
    for name in _PASS_METHODS:
        if not is_method_defined_in(trainer, name, ("trl.",)):
            return f"the trainer's {name}()"
    return "compute_loss_func" if trainer.compute_loss_func else find_custom_layer(join_models(trainer))


def _has_special_generation(trainer: PluginTrainer) -> bool:
    """Return whether ``generate()`` samples, waits for other workers, or is given the script's objects."""
    if not getattr(trainer.args, "predict_with_generate", False):
        return False
    given = getattr(trainer, "_gen_kwargs", {})
    config = getattr(trainer.model, "generation_config", None)
    samples = given.get("do_sample", getattr(config, "do_sample", True))
    is_plain = all(isinstance(value, int | float | str | None) for value in given.values())
    return bool(samples or given.get("synced_gpus") or not is_plain)


class Replica(NamedTuple):
    """What tells the workers' models apart.

    Attributes:
        weights: a few sums, which differ for an unseeded head before training.
        statistics: checksums of BatchNorm's running statistics, which each worker updates from its own rows.
    """

    weights: Tensor
    statistics: list[int]


def describe_replica(trainer: PluginTrainer) -> Replica:
    """Return what to compare with the other workers before batches move."""
    # The shards of a sharded model always differ, so an empty module stands in for it.
    model = nn.Module() if trainer.plugin.backend.sharding else join_models(trainer)
    norms = [layer for layer in model.modules() if getattr(layer, "track_running_stats", False)]
    statistics = [buffer for layer in norms for buffer in layer.buffers() if buffer.is_floating_point()]
    return Replica(_sum_first_weights(model), [compute_tensor_checksum(buffer) for buffer in statistics])


def compare_replicas(replicas: Sequence[Replica]) -> Limit:
    """Return whether every worker's model gives the same result for a batch."""
    cause = explain_different_replicas(replicas)
    if not cause:
        return Limit(Freedom.ANYWHERE)
    return Limit(Freedom.AHEAD, f"{cause}. {KEEPS_RESULTS}" if cause == _BATCH_NORM else cause)


def explain_different_replicas(replicas: Sequence[Replica]) -> str:
    """Return how the workers' models differ, or an empty string."""
    first = replicas[0]
    if any(replica.statistics != first.statistics for replica in replicas):
        return _BATCH_NORM
    if not all((other.weights - first.weights).abs().max() < _WEIGHT_TOLERANCE for other in replicas):
        return "the workers' weights differ. Call set_seed() before building the model"
    return ""


def _sum_first_weights(model: nn.Module) -> Tensor:
    total = torch.zeros(_SAMPLED_ELEMENTS, dtype=torch.float64, device="cpu")
    for tensor in (*model.parameters(), *model.buffers()):
        for plain in list_plain_tensors(tensor):
            if plain.is_floating_point() and not plain.is_meta:
                first = plain.flatten()[:_SAMPLED_ELEMENTS].cpu().double()
                total[: len(first)] += first.clamp(-1e6, 1e6)  # A mask may hold infinities.
    return total


class MixedSamplesError(MismatchError):
    """The workers would evaluate shares of copies that differ, and so repeat some samples and omit others."""
