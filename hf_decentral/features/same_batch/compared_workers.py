"""Under ``same_batch``, compare each worker's data and arguments with those of its machine's first worker.

The workers of a machine run one script on one disk, but may find other files there, or draw other numbers.
``features/comparison/machines.py`` compares the machines' first workers with each other.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from transformers import Trainer

from hf_decentral.errors import SettingsError
from hf_decentral.features.balance.order import iterate_in_chunks
from hf_decentral.features.comparison.differences import list_allowed_differences
from hf_decentral.features.comparison.fingerprint import (
    compute_fingerprints,
    compute_rows_checksum,
    describe_differences,
)
from hf_decentral.features.comparison.hyperparameters import describe_training
from hf_decentral.features.comparison.machines import MachineComparison
from hf_decentral.features.comparison.trainer import TRAINING_DATA, get_datasets_by_name
from hf_decentral.plugin.global_batch import get_batch_size
from hf_decentral.sync.replicas.configs import list_differences
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.files import get_docs_page_path
from hf_decentral.utils.log import warn_once_per_terminal
from hf_decentral.utils.seeding import iterate_with_own_seed

_LOADED_SAMPLES = 256
_MOST_SHOWN = 4
_ADVICE = (
    "A worker may have found a cache or a folder that another has just written, or have drawn other random "
    "numbers. Call set_seed() right before each shuffle or split, and choose what to train before writing "
    f"any file ({get_docs_page_path('rented/single_gpu_scripts.md')})"
)


def compare_workers_of_each_machine(trainer: PluginTrainer, loader: Any) -> None:
    """Refuse workers of one machine that would train differently, and warn of other differences. Collective.

    Raises:
        SettingsError: on all workers, unless the user has allowed the difference.
    """
    gather = trainer.plugin.handler.gather
    places = trainer.plugin.handler.state.machines.places
    pairs = [(places.index(place), rank) for rank, place in enumerate(places) if places.index(place) < rank]
    if not pairs:
        return
    comparison = cast(MachineComparison, trainer.plugin.lifecycle.comparison)
    described = gather((*_describe_worker(trainer, loader, comparison), list_allowed_differences()))
    data = [json.loads(text) for text, _, _ in described]
    arguments = [json.loads(text) for _, text, _ in described]
    allowed = {topic for _, _, topics in described for topic in topics}  # so that all workers decide alike
    found: list[str] = []
    refused: list[str] = []
    if "data" not in allowed:
        for first, rank in pairs:
            found += describe_differences(
                data[first], data[rank], f"worker {first}", f"worker {rank}"
            ).values()
    # A data set may store what no batch shows, such as a worker's statistics. So its samples decide.
    in_training = [text for text in found if text.startswith((TRAINING_DATA, "the tokenizer"))]
    if in_training and len(set(gather(_hash_loaded_samples(loader)))) > 1:
        refused += in_training
    if "arguments" not in allowed:
        for first, rank in pairs:
            for setting in list_differences(arguments[first], arguments[rank]):
                found.append(setting.describe(f"worker {first}", f"worker {rank}"))
                if comparison.changes_model(setting.label, "data" not in allowed):
                    refused.append(found[-1])
    if refused:
        raise SettingsError(
            f"under {SAME_BATCH}, {'; '.join(refused[:_MOST_SHOWN])}",
            "expected the same data and settings on all workers, since they share each step",
            _ADVICE,
        )
    if found:
        warn_once_per_terminal(
            f"The workers of a machine differ: {'; '.join(found[:_MOST_SHOWN])}. {_ADVICE}."
        )


def _describe_worker(trainer: PluginTrainer, loader: Any, comparison: MachineComparison) -> tuple[str, str]:
    """Return the fingerprints of this worker's data, and its hyperparameters, each as JSON."""
    stock = cast(Trainer, trainer)
    datasets = get_datasets_by_name(stock) | {
        TRAINING_DATA: getattr(loader, "dataset", None)
    }  # no unused columns
    fingerprints = compute_fingerprints(datasets, (stock.processing_class, stock.data_collator))
    describe = partial(describe_training, [trainer.model], [stock.optimizer], [stock.lr_scheduler])
    return json.dumps(fingerprints), comparison.encode_arguments(describe)


def _hash_loaded_samples(loader: Any) -> int | None:
    """Return a checksum of evenly spread training samples as the model gets them; None if that fails."""

    def hash_batches() -> Iterator[int]:
        yield (count := len(loader.dataset))
        indices = range(0, count, max(1, count // _LOADED_SAMPLES))
        for batch in iterate_in_chunks(indices, get_batch_size(loader) or 1):
            yield compute_rows_checksum(loader.collate_fn([copy.copy(loader.dataset[k]) for k in batch]))

    try:
        return compute_rows_checksum(list(iterate_with_own_seed(hash_batches(), 0)))
    except Exception:  # a data set may be any object, and the difference still gets its warning
        return None
