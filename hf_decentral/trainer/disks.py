"""Let a Trainer write its checkpoints once on every disk, whether or not the hosts share one."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from hf_decentral.checkpoint.disks import (
    elect_one_writer_per_disk,
    warn_if_disks_not_shared,
    write_files_atomically,
)
from hf_decentral.checkpoint.workers import has_identical_replicas
from hf_decentral.plugin import launch
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.saving import WORLD_SIZE_FILE, allow_save_pretrained_on_any_rank
from hf_decentral.trainer.upstream import TrainerMixin

logger = logging.getLogger(__name__)


class PerDiskSaveMixin(TrainerMixin):
    """A Trainer mixin that saves each checkpoint on every disk, for hosts without shared storage."""

    plugin: DecentralizedPlugin
    _writers: list[int] | None = None  # the first process of each disk; None leaves it to the stock Trainer
    _in_checkpoint = False

    def _find_checkpoint_writer_ranks(self) -> None:
        """Find the ranks that write to ``output_dir``, one for each disk. Collective."""
        plugin, folder = self.plugin, str(self.args.output_dir)
        if plugin.processes == 1:
            return
        writers = elect_one_writer_per_disk(Path(folder), self.args.process_index, plugin.handler.gather)
        supported = not (
            plugin.handler.uses_stock_all_reduce and launch.get_sharding_backend_name(self.accelerator)
        )
        self._writers = writers if supported else None
        if self.args.process_index == 0 and supported:
            warn_if_disks_not_shared(
                folder, len(writers), self.args.save_on_each_node, has_identical_replicas(plugin.handler)
            )
        elif self.args.process_index == 0 and len(writers) > 1:
            logger.warning(
                "The hosts do not share %r. %s writes its own checkpoints, which may not resume without a "
                "shared folder.",
                *(folder, launch.get_sharding_backend_name(self.accelerator)),
            )

    @property
    def _has_several_disks(self) -> bool:
        return len(self._writers or ()) > 1

    @property
    def _is_checkpoint_writer(self) -> bool:
        return self.args.process_index in (self._writers or [0])

    def _save_rng_state(self, output_dir: str) -> None:
        """Save the random state, and the number of processes if this disk's files do not show it."""
        super()._save_rng_state(output_dir)
        path = Path(output_dir, WORLD_SIZE_FILE)
        if self.args.should_save and self._has_several_disks and self.plugin.handler.uses_stock_all_reduce:
            path.write_text(f"{self.args.world_size}\n", encoding="utf-8")
        elif self.args.should_save:
            path.unlink(missing_ok=True)

    @contextmanager
    def _enable_saving_on_writer_ranks(self) -> Iterator[None]:
        """Make ``args.should_save`` true on the first process of each disk, and on no other."""
        args = self.args
        args_class: Any = type(args)
        if self._writers is None or args.should_save == (writes := args.process_index in self._writers):
            yield
            return
        # A property of the class, so that the pickled training_args.bin stays as the user wrote it.
        stock, defines_it = args_class.should_save, "should_save" in vars(args_class)
        args_class.should_save = property(lambda held: writes if held is args else stock.__get__(held))
        try:
            yield
        finally:
            del args_class.should_save
            if defines_it:
                args_class.should_save = stock

    def _save_on_each_disk(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run ``_save_checkpoint``, including a subclass's, with one writing rank per disk."""
        self._in_checkpoint = True
        try:
            with self._enable_saving_on_writer_ranks():
                save(*args, **kwargs)
        finally:
            self._in_checkpoint = False

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        """Finish training, deleting the checkpoints beyond ``save_total_limit=1`` on every host's disk."""
        with self._enable_saving_on_writer_ranks():
            return super()._finalize_training(*args, **kwargs)

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        """Save the model on every rank with ``args.should_save``, not only on the first host."""
        args = self.args
        if not args.should_save or (
            self.plugin.handler.uses_stock_all_reduce and launch.get_sharding_backend_name(self.accelerator)
        ):
            super()._save(output_dir, state_dict)
            return
        plain = self.accelerator.unwrap_model(self.model, keep_torch_compile=False)
        with ExitStack() as stack:
            stack.enter_context(allow_save_pretrained_on_any_rank(plain))
            if args.process_index > 0 and not self._in_checkpoint:
                # Other hosts may write to this folder too, and save_model() need not be collective.
                output_dir = str(
                    stack.enter_context(write_files_atomically(Path(output_dir or str(args.output_dir))))
                )
            if state_dict is None and not self.plugin.handler.uses_stock_all_reduce:
                state_dict = plain.state_dict()
            super()._save(output_dir, state_dict)
