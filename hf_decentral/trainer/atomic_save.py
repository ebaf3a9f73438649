"""Write a Trainer's checkpoint so that it is complete on every worker or on none."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch

from hf_decentral.checkpoint import replicas
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.checkpoint.folder import CheckpointWriter
from hf_decentral.checkpoint.workers import build_manifest
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer import saving
from hf_decentral.trainer.preemption import disable_model_save_and_push
from hf_decentral.trainer.upstream import TrainerMixin


class AtomicSaveMixin(TrainerMixin):
    """A Trainer mixin that adds every worker's own state to the stock checkpoint, and commits both."""

    plugin: DecentralizedPlugin
    model: Any
    args: Any
    _deferred_errors: list[Exception] | None = None  # a list only while a checkpoint is written
    # From the other mixins:
    _make_desync_detecting_gather: Callable[..., Gather]
    _use_averaged_weights: Callable[..., AbstractContextManager[None]]
    _get_checkpoint_folder: Callable[..., Path]
    _has_several_disks: Any
    _postponed: Any

    @contextmanager
    def _defer_errors(self) -> Iterator[None]:
        """While saving a checkpoint, record errors to raise later, so that no rank skips a collective."""
        try:
            yield
        except Exception as error:
            if self._deferred_errors is None:
                raise
            self._deferred_errors.append(error)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if not replicas.must_save_without_averaging(self.plugin.handler):  # else only the workers save them
            with self._defer_errors():
                super()._save_optimizer_and_scheduler(output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        with self._defer_errors():
            super()._save_rng_state(output_dir)

    def _save_atomically(self, save: Callable[..., None], model: Any, trial: Any) -> None:
        """Save a stock checkpoint of the averaged weights, plus every worker's own state. Collective.

        Raises:
            CheckpointError: on every worker, if one could not write; earlier checkpoints are kept.
        """
        gather, diverged = (
            self._make_desync_detecting_gather("a checkpoint"),
            self.plugin.find_diverged(self.model),
        )
        folder = self._get_checkpoint_folder(trial)
        # Delete no checkpoint before this one is complete.
        limit, self.args.save_total_limit = self.args.save_total_limit, None
        self._deferred_errors = []
        writing = CheckpointWriter(folder, self.args.process_index, gather, in_place=True)
        try:
            writing.begin_save()
            metadata: dict[str, Any] = {}
            if replicas.must_save_without_averaging(self.plugin.handler):
                writing.run_on_all_ranks(
                    lambda: self._write_unaveraged_checkpoint(partial(save, model, trial), writing, diverged)
                )
                metadata = replicas.gather_worker_file_checksums(
                    writing, self.plugin.handler, self.args.process_index
                )
                metadata["postponed"] = sorted(self._postponed)
            else:
                writing.run_on_all_ranks(
                    lambda: self._write_checkpoint(partial(save, model, trial), folder, diverged)
                )
            writing.commit(build_manifest(self.plugin, folder, gather) | metadata)
        finally:
            self._deferred_errors, self.args.save_total_limit = None, limit
        if writing.is_writer:
            saving.rotate_checkpoints(self._get_output_dir(trial), limit, self.state.best_model_checkpoint)

    def _write_checkpoint(
        self, save: Callable[[], None], folder: Path, local_tensors: Sequence[torch.Tensor]
    ) -> None:
        """Write the averaged model and this worker's state, with its own frozen tensors ``local_tensors``."""
        with self._use_averaged_weights("a checkpoint"):
            save()
        if getattr(self.args, "save_workers", True):
            saving.write_worker_state(
                self.plugin, folder, self.lr_scheduler, local_tensors, self._has_several_disks
            )
            if self.args.save_only_model:
                self._save_rng_state(str(folder))
        if self._deferred_errors:
            raise self._deferred_errors[0]

    def _write_unaveraged_checkpoint(
        self, save: Callable[[], None], writer: CheckpointWriter, local_tensors: Sequence[torch.Tensor]
    ) -> None:
        """Write this worker's own weights and state to a checkpoint, without averaging between workers."""
        with disable_model_save_and_push(self), self._defer_errors():
            save()
        saving.write_unaveraged_replica(self.plugin, writer, self.model, self.lr_scheduler, local_tensors)
        config = getattr(self.model, "config", None)
        if writer.is_writer and hasattr(config, "save_pretrained"):
            cast(Any, config).save_pretrained(writer.path)
        if self._deferred_errors:
            raise self._deferred_errors[0]
