"""Write a Trainer's checkpoints, whatever a subclass or script makes of ``_save_checkpoint``.

``TrainerCheckpoints.save`` runs the stages in order. The Trainer's own save runs inside
``_write_checkpoint_files``, and calls back into this module for the model, the optimizer and the random
state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import disks, missing, replicas, workers
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES
from hf_decentral.job.checkpoint.file_sums import start_flush
from hf_decentral.job.checkpoint.folder import TRAINER_STATE
from hf_decentral.job.checkpoint.model_saves import (
    allow_save_pretrained_on_any_rank,
    model_saver,
    suspend_model_saver,
)
from hf_decentral.job.checkpoint.position import ScriptPosition
from hf_decentral.job.checkpoint.random_states import NUMBERED, WORLD_SIZE_FILE
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.checkpoints.write.disk_space import check_disk_space, rotate_checkpoints
from hf_decentral.trainer.checkpoints.write.training_state import (
    TrainingStateFiles,
    guard_against_stock_resume,
    record_horizon,
    would_stock_trainer_misread_state,
)
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_method_defined_in, is_overridden
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import Method, TrainerLayer, temporarily_set_attributes, wraps_method
from hf_decentral.utils.shard_reads import keep_state_dict_sharded

logger = logging.getLogger(__name__)


class SaveReason(Enum):
    """Why a checkpoint is saved."""

    # The Trainer's schedule, a callback or the script itself asks for the save.
    SCHEDULE = auto()
    # A stop signal, such as SIGTERM, has arrived.
    SIGNAL = auto()
    # Too few hosts of an elastic run are left to continue.
    LOST_MAJORITY = auto()
    # A resumed run makes up for a scheduled save that a signal had postponed.
    POSTPONED = auto()

    @property
    def is_scheduled(self) -> bool:
        """Whether an undisturbed run would save too."""
        return self in (SaveReason.SCHEDULE, SaveReason.POSTPONED)


class SaveOutcome(NamedTuple):
    """What a call of ``_save_checkpoint`` has done. A subclass may skip the save, or rename its folder."""

    has_files: bool
    # A folder can have files but lack trainer_state.json. It then cannot be resumed.
    has_trainer_state: bool
    has_called_stock_save: bool
    is_folder_moved: bool


@dataclass
class SaveInProgress:
    """The state of one save, from its beginning to the rotation.

    Attributes:
        has_custom_save: whether a subclass's or script's code runs around the stock save.
        user_arguments: the user's values of the training arguments that the save overrides.
        errors: the errors to raise after the collectives; None while errors are not deferred.
        has_called_save_model: whether this rank has called ``save_model``, which may be collective.
    """

    reason: SaveReason
    trial: Any
    has_custom_save: bool
    writer: CheckpointWriter
    gather: disks.Gather
    state_files: TrainingStateFiles
    user_arguments: dict[str, Any]
    errors: list[Exception] | None = None
    has_called_save_model: bool = False
    has_called_stock_save: bool = False


class TrainerCheckpoints:
    """Writes the checkpoints of one Trainer.

    A method with an argument ``original`` stands in for that method of the Trainer.

    Attributes:
        spans_all_hosts: False in elastic training, where each host is launched separately.
        stock_files: the names of the stock Trainer's files for the model and the optimizer.
    """

    def __init__(self, trainer: PluginTrainer) -> None:
        self._trainer = trainer
        # These ranks, the first on each disk, write the files that all workers share, such as the model. If
        # this is None, the Trainer's args.should_save decides which ranks write.
        self._writer_ranks: list[int] | None = None
        self._num_disks = 1
        # save_total_limit deletes the oldest checkpoints, so this lists the current train()'s in the order of
        # saving.
        self._saved_folders: list[Path] = []
        self._current_save: SaveInProgress | None = None
        self._has_written_model = False
        self._has_warned_of_missing_files = False
        self.spans_all_hosts = True
        self.stock_files = {TRAINER_STATE, *OPTIMIZER_FILES}

    def reset_saves_and_elect_writers(self) -> None:
        """Forget the saves of an earlier ``train()``, and choose each disk's writer rank. Collective."""
        self._saved_folders = []
        if self._trainer.plugin.processes == 1:
            return

        args = self._trainer.args
        handler = self._trainer.plugin.handler
        folder = str(args.output_dir)
        library = self._get_library_that_writes_shards()
        writers = disks.elect_one_writer_per_disk(Path(folder), args.process_index, handler.gather)
        self._writer_ranks = None if library else writers
        self._num_disks = len(writers)
        model_saver.shares_disk = not self.is_writer

        if args.process_index == 0 and not library:
            is_one_disk_enough = workers.has_identical_replicas(handler)
            # The model is None between the trials of a hyperparameter search.
            model = self._trainer.model
            saves_on_each_host = (
                args.save_on_each_node or model is None or model_saver.can_take_over_save(model, folder)
            )
            saves_model = self._trainer.plugin.stock_files.has_model_file
            disks.warn_if_disks_not_shared(
                folder, len(writers), saves_on_each_host, is_one_disk_enough, saves_model
            )
        elif args.process_index == 0 and len(writers) > 1:
            logger.warning(
                "The machines do not share %r. %s writes its own checkpoints, which may not resume without a "
                "shared folder.",
                folder,
                library,
            )

    def record_layout_and_check_disk_space(self) -> None:
        """Record the sharding layout, which a save after a machine failure needs, and check the disk space.

        Call it once the optimizer exists. Collective.
        """
        self._trainer.plugin.stock_files.record_sharding_layout()
        is_spread = self._get_library_that_writes_shards() is not None
        check_disk_space(self._trainer, self._num_disks, self.is_writer, is_spread)

    @property
    def is_saving(self) -> bool:
        """Whether all ranks are inside a save."""
        return self._current_save is not None

    @property
    def has_only_stock_files(self) -> bool:
        """Whether this run's checkpoints hold only the stock Trainer's files."""
        return self.spans_all_hosts and self._trainer._is_plain_ddp

    @property
    def is_writer(self) -> bool:
        """Whether this rank writes the shared files on its disk."""
        return self._trainer.args.process_index in (self._writer_ranks or [0])

    @property
    def has_several_disks(self) -> bool:
        """Whether more than one rank writes the shared files."""
        return len(self._writer_ranks or ()) > 1

    @property
    def is_copied_to_each_disk(self) -> bool:
        """Whether several disks each get all the shared files."""
        return self.has_several_disks and not self._trainer.plugin.stock_files.is_spread_over_nodes

    def get_current_step_folder(self, trial: Any) -> Path:
        """Return the checkpoint folder of the current step."""
        directory = CheckpointDir(self._trainer._get_output_dir(trial), TRAINER_PREFIX)
        return directory.get_checkpoint_path(self._trainer.state.global_step)

    def _get_library_that_writes_shards(self) -> str | None:
        """Return the name of the sharding library that writes this run's checkpoints by itself, if any."""
        uses_stock_all_reduce = self._trainer.plugin.handler.uses_stock_all_reduce
        return self._trainer.plugin.backend.sharding if uses_stock_all_reduce else None

    # ---- the stages of a save ----

    def save(
        self,
        reason: SaveReason,
        folder: Path,
        trial: Any,
        position: ScriptPosition,
        postponed_flags: frozenset[str],
        save_checkpoint: Callable[[], None],
    ) -> SaveOutcome:
        """Write and commit the checkpoint ``folder``, delete old ones, and upload it. Collective.

        Args:
            postponed_flags: those of TrainerControl, such as ``should_evaluate``, that a resume must serve.
        """
        trainer = self._trainer
        args = self._trainer.args
        gather = trainer._make_desync_detecting_gather("a checkpoint")
        writer = CheckpointWriter(
            folder, args.process_index, gather, in_place=True, is_stock=self.has_only_stock_files
        )
        has_custom_save = not is_method_defined_in(trainer, "_save_checkpoint", ())
        state_files = TrainingStateFiles(trainer, writer)
        user_arguments = {"save_only_model": args.save_only_model, "save_total_limit": args.save_total_limit}
        save = SaveInProgress(reason, trial, has_custom_save, writer, gather, state_files, user_arguments)

        folders_to_upload = list[str]()
        with (
            self._override_trainer_settings_for_save(reason, position),
            suspend_model_saver(),
            temporarily_set_attributes(trainer, _push_from_checkpoint=folders_to_upload.append),
            temporarily_set_attributes(self, _current_save=save),
        ):
            writer.elect_writers_and_create_folder()
            with writer.wait_for_slow_disks_without_timeout(trainer.plugin.processes):
                outcome = self._write_checkpoint_files(save, save_checkpoint)
                if outcome.has_files:
                    writer.commit(self._build_manifest(save, outcome, postponed_flags))
                elif writer.is_writer:
                    writer.roll_back()
                self._delete_old_checkpoints(save, outcome)

        # The upload to the Hub comes last. During the save, output_dir holds the backup of any overwritten
        # checkpoint, which must not be uploaded.
        for uploaded in folders_to_upload:
            trainer._push_from_checkpoint(uploaded)
        return outcome

    def _write_checkpoint_files(
        self, save: SaveInProgress, save_checkpoint: Callable[[], None]
    ) -> SaveOutcome:
        """Call a ``_save_checkpoint``, and then write each worker's state if it has its own. Collective.

        Raises:
            CheckpointError: on every rank, if one could not write; earlier checkpoints are kept. In a stock
                save, that rank raises its own error.
        """
        trainer = self._trainer
        writer = save.writer
        errors = list[Exception]()

        # When FSDP or DeepSpeed writes the checkpoint, errors are raised at once. The other ranks may wait in
        # that library's collectives, and would never reach a gather of the errors.
        if self._get_library_that_writes_shards():
            earlier_folders = self._call_save_checkpoint_on_each_disk(save, save_checkpoint)
            self._run_stock_save_if_override_skipped(save)
            return self._gather_outcome(save, earlier_folders)

        # Frozen tensors that differ between the workers must go into each worker's own file.
        local_tensors = [] if self.has_only_stock_files else trainer.plugin.find_diverged(trainer.model)
        has_averaged_model = not replicas.must_save_without_averaging(trainer.plugin.handler)
        with temporarily_set_attributes(save, errors=errors), use_local_weights(), ExitStack() as stack:
            if not (has_averaged_model and save.state_files.defers_optimizer_file):
                stack.enter_context(trainer.plugin.handler.checkpoints.gather_moments())
            model_context: AbstractContextManager[object]
            if has_averaged_model:
                model_context = trainer._use_averaged_weights("a checkpoint")
            else:
                model_context = self._disable_model_save_and_upload(save)
            with model_context:
                earlier_folders = self._call_save_checkpoint_on_each_disk(save, save_checkpoint)
                if not errors or save.has_called_save_model:
                    self._run_stock_save_if_override_skipped(save)

            # A rank that failed before save_model() raises alone. It cannot report its error in a gather,
            # since the other ranks may be waiting for it in save_model().
            if errors and not save.has_called_save_model:
                with suppress(OSError):
                    if writer.is_writer:
                        writer.roll_back()
                raise errors[0]

            has_worker_files = not self.has_only_stock_files
            writes_early = has_worker_files and save.state_files.writes_worker_files_early
            if writes_early:
                with self.defer_errors():
                    self._write_worker_state(save, local_tensors, has_averaged_model)
            outcome = self._gather_outcome(save, earlier_folders)
            if outcome.is_folder_moved:
                writer.omit_manifest_from_commit()
            elif outcome.has_files and has_worker_files and not writes_early:
                with self.defer_errors():
                    self._write_worker_state(save, local_tensors, has_averaged_model)

        self._gather_checksums_and_raise_errors(writer, errors)
        return outcome

    def _delete_old_checkpoints(self, save: SaveInProgress, outcome: SaveOutcome) -> None:
        """Apply ``save_total_limit`` to each disk, once the new checkpoint is complete on all. Collective."""
        trainer = self._trainer
        folder = save.writer.target
        # The stock Trainer deletes old checkpoints inside _save_checkpoint. So if a subclass has skipped that
        # method, none are deleted here either.
        if outcome.has_files and outcome.has_called_stock_save and save.writer.is_writer:
            self._saved_folders.append(folder)
            if save.reason.is_scheduled or not self._is_best_model_checkpoint_outdated(folder):
                limit = trainer.args.save_total_limit
                best = trainer.state.best_model_checkpoint
                rotate_checkpoints(str(folder.parent), limit, best, self._saved_folders)
        if trainer.args.save_total_limit:
            save.writer.gather_after_writing(None)

    @contextmanager
    def _override_trainer_settings_for_save(
        self, reason: SaveReason, position: ScriptPosition
    ) -> Iterator[None]:
        """Have the Trainer record the position, and write all that the reason for the save needs."""
        trainer = self._trainer
        args = self._trainer.args
        # A resume must know whether the weights are finite. A stock checkpoint has no manifest to say so,
        # so the flag goes into trainer_state.json, with the script's position.
        must_check_weights = self.has_only_stock_files and not self._get_library_that_writes_shards()
        is_finite = not must_check_weights or workers.has_finite_weights(trainer.plugin)
        position = position._replace(is_scheduled=reason.is_scheduled, is_finite=is_finite)
        control_state = position.add_to(trainer.control.state())

        # save_only_model holds only for the saves that the script asks for. Any other save is needed for a
        # resume, which would silently restart the optimizer and the learning rate without their state.
        is_model_only = args.save_only_model and reason is SaveReason.SCHEDULE
        with (
            temporarily_set_attributes(trainer.control, state=lambda: control_state),
            trainer.plugin.report.time_part("checkpoints"),
            temporarily_set_attributes(args, save_only_model=is_model_only),
            nullcontext() if reason.is_scheduled else self._freeze_best_model_checkpoint(),
        ):
            yield

    def _is_best_model_checkpoint_outdated(self, folder: Path) -> bool:
        """Return whether an epoch's evaluation has found a best checkpoint that only the next save marks."""
        state = self._trainer.state
        candidate = folder.with_name(f"{TRAINER_PREFIX}{state.best_global_step}")
        return candidate.is_dir() and candidate.name != Path(state.best_model_checkpoint or "").name

    def _freeze_best_model_checkpoint(self) -> AbstractContextManager[None]:
        """Return a context in which a save does not change ``best_model_checkpoint``."""
        state = self._trainer.state
        best = state.best_model_checkpoint
        write_state = state.save_to_json

        def write_unchanged(json_path: str) -> None:
            state.best_model_checkpoint = best
            write_state(json_path)

        return temporarily_set_attributes(state, save_to_json=write_unchanged, best_model_checkpoint=best)

    def _call_save_checkpoint_on_each_disk(
        self, save: SaveInProgress, save_checkpoint: Callable[[], None]
    ) -> set[Path]:
        """Call ``save_checkpoint`` with one writer rank on each disk. Return the checkpoint folders that
        existed before.
        """
        writer = save.writer
        earlier_folders = {writer.target, *writer.target.parent.glob(f"{TRAINER_PREFIX}*")}
        with (
            self.set_should_save_on_writer_ranks(),
            self._allow_save_pretrained_on_writers(),
            self.defer_errors(),
        ):
            save_checkpoint()
        if writer.is_writer:
            writer.set_unfinished_marker(True)
        return earlier_folders

    def _run_stock_save_if_override_skipped(self, save: SaveInProgress) -> None:
        """Run the stock save too, if an override has skipped the step or moved its folder. Collective."""
        trainer = self._trainer
        if save.reason.is_scheduled or not save.has_custom_save:
            return
        save.writer.wait_for_disks()
        is_saved_on_rank_0 = save.gather((save.writer.path / TRAINER_STATE).is_file())[0]
        if not is_saved_on_rank_0:
            stock_save = partial(trainer._save_stock_checkpoint, trainer.model_wrapped, save.trial)
            # This extra save must not cause old checkpoints to be deleted, so the flag keeps its earlier
            # value.
            has_called_stock_save = save.has_called_stock_save
            self._call_save_checkpoint_on_each_disk(save, stock_save)
            save.has_called_stock_save = has_called_stock_save

    def _gather_outcome(self, save: SaveInProgress, earlier_folders: set[Path]) -> SaveOutcome:
        """Return what the save has done on any disk. Collective.

        The same gather copies rank 0's random state to each disk, if that file has to stop a stock resume.
        """
        writer = save.writer
        writer.wait_for_disks()
        random_state_path = writer.path / NUMBERED.format(0)
        guarded_file = b""
        if (
            self._trainer.args.process_index == 0
            and self.has_several_disks
            and self._must_prevent_stock_resume()
        ):
            # The random state's file may be missing, if the script has moved it or did not save it.
            with suppress(OSError):
                guarded_file = random_state_path.read_bytes()

        is_renamed = not earlier_folders.issuperset(writer.target.parent.glob(f"{TRAINER_PREFIX}*"))
        local_outcome = SaveOutcome(
            has_files=is_renamed or writer.has_files_besides_per_rank_files(),
            has_trainer_state=(writer.path / TRAINER_STATE).is_file(),
            has_called_stock_save=save.has_called_stock_save,
            is_folder_moved=not self.has_only_stock_files and not writer.path.is_dir(),
        )
        outcomes, guarded_files = zip(*save.gather((local_outcome, guarded_file)), strict=True)
        if guarded_files[0] and writer.is_writer and writer.path.is_dir() and not random_state_path.exists():
            with self.defer_errors():
                random_state_path.write_bytes(guarded_files[0])

        # A field counts if it is True on any rank, since an override may write on only some of them.
        fields = [any(values) for values in zip(*outcomes, strict=True)]
        return SaveOutcome(*fields)

    def _gather_checksums_and_raise_errors(self, writer: CheckpointWriter, errors: list[Exception]) -> None:
        def raise_first() -> None:
            if errors:
                raise errors[0]

        try:
            writer.gather_checksums(raise_first)
        except CheckpointError:
            # Under plain DDP the failed rank raises its own error instead of a CheckpointError, as the stock
            # Trainer does, since the script may be catching that error.
            if self.has_only_stock_files and errors:
                raise errors[0] from None
            raise

    def _disable_model_save_and_upload(self, save: SaveInProgress) -> AbstractContextManager[None]:
        """Return a context in which the Trainer saves and uploads no model, for lack of an averaged one."""

        def skip(*_: object, **__: object) -> None:
            save.has_called_save_model = True

        skipped = dict.fromkeys(("save_model", "_save", "_push_from_checkpoint"), skip)
        return temporarily_set_attributes(self._trainer, **skipped)

    def _write_worker_state(
        self, save: SaveInProgress, local_tensors: list[Any], has_averaged_model: bool
    ) -> None:
        trainer = self._trainer
        plugin = self._trainer.plugin
        scheduler = self._trainer.lr_scheduler
        writer = save.writer
        if not has_averaged_model:
            worker_files.write_unaveraged_replica(plugin, writer, trainer.model, scheduler, local_tensors)
            config: Any = getattr(trainer.model, "config", None)
            if writer.is_writer and hasattr(config, "save_pretrained"):
                config.save_pretrained(writer.path)
            adapter_config = (getattr(trainer.model, "peft_config", None) or {}).get("default")
            # `hf-decentral export` needs the adapter's config.
            if writer.is_writer and adapter_config is not None:
                adapter_config.save_pretrained(str(writer.path))
        else:
            save.state_files.write_per_worker_files(writer, local_tensors)

    def _build_manifest(
        self, save: SaveInProgress, outcome: SaveOutcome, postponed_flags: frozenset[str]
    ) -> dict[str, Any]:
        """Return the manifest's entries. Collective."""
        plugin = self._trainer.plugin
        writer = save.writer
        entries = {}
        if self.has_only_stock_files or outcome.is_folder_moved:
            return {}

        lacks_averaged_model = replicas.must_save_without_averaging(plugin.handler)
        if lacks_averaged_model:
            entries = replicas.gather_worker_file_checksums(writer, plugin.processes)
        if postponed_flags or lacks_averaged_model:
            entries["postponed"] = sorted(postponed_flags)
        manifest = workers.build_manifest(plugin, writer.path, save.gather)
        return manifest | record_horizon(self._trainer) | entries

    def gather_file_names_and_note_missing(self, folder: Path) -> set[str]:
        """Return the names of a new checkpoint's files on all disks, and record in each disk's copy which of
        them it lacks. Collective.
        """
        files = missing.gather_shared_files(folder, self.stock_files, self._trainer.plugin.handler.gather)
        if self.is_copied_to_each_disk and self.is_writer:
            missing_names = missing.note_missing_files(folder, files)
            if missing_names and not self._has_warned_of_missing_files:
                self._has_warned_of_missing_files = True
                warn_once(
                    f"{folder} on {get_machine()[0]} lacks {', '.join(missing_names)}, which the script "
                    "writes only on another machine. A resume sends it from there, so keep that copy."
                )
        return files

    # ---- the parts of the stock save ----

    def write_stock_files(self, original: Callable[[], None]) -> None:
        """Run the stock ``_save_checkpoint`` without deleting old checkpoints, which is a later stage."""
        save = cast(SaveInProgress, self._current_save)
        writer = save.writer
        save.has_called_stock_save = True
        # Each disk's writer creates the folder, since a subclass's _save() may do so only on rank 0.
        if writer.is_writer:
            writer.path.mkdir(parents=True, exist_ok=True)
        with temporarily_set_attributes(self._trainer.args, save_total_limit=None):
            original()
        # A subclass's _save_checkpoint may copy or upload the folder next. The marker is removed so that such
        # a copy does not look unfinished.
        if save.has_custom_save and writer.is_writer:
            writer.set_unfinished_marker(False)

    @wraps_method(TrainerLayer.CHECKPOINTS, "save_model")
    def save_model(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Call the Trainer's ``save_model``. Inside a save, its errors are deferred, since a collective
        follows.
        """
        trainer = self._trainer
        save = self._current_save
        self._has_written_model = False
        if save:
            save.has_called_save_model = True
        with self._allow_save_pretrained_on_writers(), self.defer_errors(), ExitStack() as stack:
            if save and not save.has_custom_save:
                stack.callback(save.writer.wait_for_disks)
            result = original(*args, **kwargs)

            # Older versions of transformers call _save only on the ranks with should_save. So the other ranks
            # call it here, to give each disk the model.
            has_override = is_overridden(trainer, "save_model") or is_overridden(trainer, "_save")
            if not self._has_written_model and not has_override:
                folder = (args[0] if args else kwargs.get("output_dir")) or trainer.args.output_dir
                if model_saver.can_take_over_save(trainer.model, folder):
                    cast(Any, trainer)._save(folder)
            return result

    def _allow_save_pretrained_on_writers(self) -> AbstractContextManager[None]:
        """Return a context in which the model's own saving works on every rank with ``args.should_save``."""
        if not self._trainer.args.should_save or self._get_library_that_writes_shards():
            return nullcontext()
        return allow_save_pretrained_on_any_rank(self._trainer.model)

    @contextmanager
    def _record_written_file_names(self, folder: str | None) -> Iterator[None]:
        """Add the checkpoint files that this context writes to ``stock_files``, and start their flush."""
        save = self._current_save
        if not (folder and save):
            yield
            return
        before = missing.list_shared_files(Path(folder))
        yield
        names = missing.list_shared_files(Path(folder)) - before
        self.stock_files |= names
        # A script's own saving code may delete a file next, which NFS only renames while it is open.
        if save.writer.is_writer and not (self.has_only_stock_files or save.state_files.has_custom_saving):
            start_flush([Path(folder, name) for name in names])

    def write_model(self, original: Method, folder: str | None, state_dict: dict[str, Any] | None) -> None:
        """Write the model on this worker's disk.

        In a checkpoint, or if the model is sharded, only the ranks with ``args.should_save`` write.
        """
        trainer = self._trainer
        self._has_written_model = True
        target = folder or trainer.args.output_dir

        def write(staged: str) -> None:
            with self._set_should_save(True):
                self._call_stock_model_save(original, staged, state_dict)

        if model_saver.can_take_over_save(trainer.model, target, state_dict):
            model_saver.save("Trainer", target, write, trainer.args.should_save)
        else:
            self._call_stock_model_save(original, folder, state_dict)

    def _call_stock_model_save(
        self, original: Method, folder: str | None, state_dict: dict[str, Any] | None
    ) -> None:
        trainer = self._trainer
        args = self._trainer.args
        # The Trainer writes training_args.bin with the model, and that file must hold the user's values.
        user_arguments = self._current_save.user_arguments if self._current_save else {}
        with temporarily_set_attributes(args, **user_arguments), ExitStack() as stack:
            if args.should_save and not self._get_library_that_writes_shards():
                stack.enter_context(self._allow_save_pretrained_on_writers())
                if args.process_index > 0 and not self.is_saving:
                    # The files are written atomically: other hosts may write to this folder at the same time,
                    # and cannot be asked, since not every rank has to call save_model().
                    target = Path(folder or str(args.output_dir))
                    folder = str(stack.enter_context(disks.write_files_atomically(target)))
                if state_dict is None and not trainer.plugin.handler.uses_stock_all_reduce:
                    unwrapped = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
                    state_dict = unwrapped.state_dict()
            with self._record_written_file_names(folder):
                original(folder, state_dict)

    def write_optimizer(self, original: Method, folder: str) -> None:
        """Write the optimizer and the scheduler, unless only the workers' own files hold them."""
        if not replicas.must_save_without_averaging(self._trainer.plugin.handler):
            with self.defer_errors(), self._record_written_file_names(folder), keep_state_dict_sharded():
                save = self._current_save
                files = save.state_files if save else TrainingStateFiles(self._trainer)
                files.write_stock_files(original, Path(folder))

    def write_random_state(self, original: Method, folder: str) -> None:
        """Write the random state, and the number of processes if this disk's files do not show it."""
        args = self._trainer.args
        with self.defer_errors():
            original(folder)
            if args.should_save and self.has_several_disks and self.has_only_stock_files:
                Path(folder, WORLD_SIZE_FILE).write_text(f"{args.world_size}\n", encoding="utf-8")
            if self._must_prevent_stock_resume():
                # A single process saves rng_state.pth, so there is no rng_state_<rank>.pth to rewrite.
                is_alone = args.world_size == 1
                ranks = [] if is_alone else [args.process_index]
                guard_against_stock_resume(Path(folder), ranks, is_writer=self.is_writer, is_alone=is_alone)

    def _must_prevent_stock_resume(self) -> bool:
        """Return whether this save has stock files from which a stock job must not resume."""
        trainer = self._trainer
        if trainer.args.save_only_model or replicas.must_save_without_averaging(trainer.plugin.handler):
            return False
        return would_stock_trainer_misread_state(trainer)

    @contextmanager
    def defer_errors(self) -> Iterator[None]:
        """Record errors during a save and raise them later, so that no rank skips a collective."""
        try:
            yield
        except Exception as error:
            if self._current_save is None or self._current_save.errors is None:
                raise
            self._current_save.errors.append(error)

    def set_should_save_on_writer_ranks(self) -> AbstractContextManager[None]:
        """Make ``args.should_save`` true on the first process of each disk, and on no other."""
        return nullcontext() if self._writer_ranks is None else self._set_should_save(self.is_writer)

    @contextmanager
    def _set_should_save(self, should_save: bool) -> Iterator[None]:
        args = self._trainer.args
        args_class: Any = type(args)
        if args.should_save == should_save:
            yield
            return

        stock_property = args_class.should_save
        is_defined_on_class = "should_save" in vars(args_class)

        def get_should_save(instance: Any) -> Any:
            return should_save if instance is args else stock_property.__get__(instance)

        # The class is patched, not the instance, so that training_args.bin stays as the user wrote it.
        args_class.should_save = property(get_should_save)
        try:
            yield
        finally:
            del args_class.should_save
            if is_defined_on_class:
                args_class.should_save = stock_property
