"""The one owner of a Trainer's checkpoints: it writes them, and resumes from them.

reasons    a schedule | a signal | a lost machine | a lost majority     stopping.py decides when
owner      TrainerCheckpoints.save(reason, group), .resume(request)     resuming.py chooses which
group      all ranks of this launch | the survivors of a loss           rescue.py
protocol   CheckpointWriter                                             saving.py has our own files
"""

from __future__ import annotations

import logging
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.checkpoint import disks, replicas, snapshot, workers
from hf_decentral.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.checkpoint.folder import CheckpointWriter, has_rescued_shards, lacks_averaged_weights
from hf_decentral.checkpoint.position import ScriptPosition, read_position
from hf_decentral.checkpoint.rescue import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.errors import CheckpointError
from hf_decentral.log import warn_once
from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.plugin.launch import get_sharding_backend_name
from hf_decentral.trainer import calls, saving

logger = logging.getLogger(__name__)
Method = Callable[..., Any]
_train_calls = Counter[str]()  # by output_dir


class SaveReason(Enum):
    """Why a checkpoint is saved."""

    SCHEDULE = auto()  # also a callback's request, or the script's own call
    SIGNAL = auto()
    LOST_MACHINE = auto()
    LOST_MAJORITY = auto()
    POSTPONED = auto()  # a scheduled save that a resume makes up for

    @property
    def is_scheduled(self) -> bool:
        """Whether an undisturbed run would save too."""
        return self in (SaveReason.SCHEDULE, SaveReason.POSTPONED)


class SaveGroup(NamedTuple):
    """The ranks that save a checkpoint together.

    Attributes:
        rank: this process's number among them.
        write: writes this rank's files, and returns the manifest's entries, or None if no rank has saved
            anything. Collective.
        is_stock: whether they write only the stock Trainer's files, without a manifest.
    """

    rank: int
    gather: disks.Gather
    folder: Path
    write: Callable[[CheckpointWriter], dict[str, Any] | None]
    is_stock: bool = False


class TrainerCheckpoints:
    """Writes and resumes the checkpoints of one Trainer.

    A method with an argument ``original`` stands in for that method of the Trainer.

    Attributes:
        call: which of the script's ``train()`` calls is running, from 1.
        postponed: the flags of TrainerControl whose work the next checkpoint leaves to its resume.
        is_whole_run: False where each host is a launch of its own, and takes its step from the others.
        reason: that of a call to the Trainer's ``_save_checkpoint``, which a script may have wrapped.
        awaited: the request to resume a later call, while this one only runs again.
        around_save: returns the context of each save by all ranks.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._writers: list[int] | None = None  # the first rank of each disk; None leaves it to the Trainer
        self._errors: list[Exception] | None = None  # a list only while errors are deferred
        self._given_arguments: dict[str, Any] = {}  # the user's values of those that a save overrides
        self._saved: list[Path] = []  # by this train()
        self._is_saving = self._has_reached_model = self.is_before_epoch_end = False
        self.is_whole_run = True
        self.awaited: calls.ResumeRequest | None = None
        self.call, self._turn, self.saved_step = 0, 0, -1
        self.reason = SaveReason.SCHEDULE
        self.trial: Any = None
        self.postponed: frozenset[str] = frozenset()
        self.around_save: Callable[[], AbstractContextManager[None]] = nullcontext

    def install(self) -> None:
        """Take over the instance's methods, and so also a subclass's, which may need a model file."""
        trainer = self._trainer
        self._save_checkpoint, trainer._save_checkpoint = trainer._save_checkpoint, self._save_for_trainer
        trainer.save_model = self._follow_model_save()(trainer.save_model)
        trainer._load_from_checkpoint = partial(self._load_any_weights, trainer._load_from_checkpoint)
        trainer._load_best_model = partial(self._load_best_weights, trainer._load_best_model)

    @contextmanager
    def _follow_model_save(self) -> Iterator[None]:
        """Defer an error of ``save_model``, since the last collective of the Trainer's save follows it."""
        self._has_reached_model = True
        with self.defer_errors():
            yield

    @property
    def is_stock(self) -> bool:
        """Whether this run's checkpoints hold only the stock Trainer's files."""
        return self.is_whole_run and self._trainer._is_plain_ddp

    @property
    def is_writer(self) -> bool:
        """Whether this rank writes the shared files on its disk."""
        return self._trainer.args.process_index in (self._writers or [0])

    @property
    def folder(self) -> Path:
        """The checkpoint of the current step."""
        directory = CheckpointDir(self._trainer._get_output_dir(self.trial), TRAINER_PREFIX)
        return directory.get_checkpoint_path(self._trainer.state.global_step)

    @property
    def position(self) -> ScriptPosition:
        """The script's present place, for an unscheduled checkpoint."""
        return ScriptPosition(self._turn, self.is_before_epoch_end, is_scheduled=False)

    @property
    def _has_several_disks(self) -> bool:
        return len(self._writers or ()) > 1

    def _name_foreign_writer(self) -> str | None:
        """Return the sharding library that writes this run's checkpoints by itself, if any."""
        is_stock = self._trainer.plugin.handler.uses_stock_all_reduce
        return get_sharding_backend_name(self._trainer.accelerator) if is_stock else None

    # ---- saving ----

    def save(self, reason: SaveReason, group: SaveGroup | None = None) -> Path:
        """Save the current step, and return its folder. Collective in ``group``, by default all ranks.

        Raises:
            CheckpointError: on every rank, if one could not write; earlier checkpoints are kept. In a stock
                save, that rank raises its own error.
        """
        # A given group saves beside the training, and must leave the Trainer as it is.
        with nullcontext(group) if group else self._prepare_all_ranks(reason) as ranks:
            writer = CheckpointWriter(
                ranks.folder, ranks.rank, ranks.gather, in_place=True, is_stock=ranks.is_stock
            )
            writer.begin_save()
            if (entries := ranks.write(writer)) is not None:
                writer.commit(entries)
                if writer.is_writer and not group:
                    self._rotate(reason)
            elif writer.is_writer:
                writer.roll_back()
        return writer.target

    @contextmanager
    def _prepare_all_ranks(self, reason: SaveReason) -> Iterator[SaveGroup]:
        """Yield the group of all ranks, and keep the Trainer from deleting or uploading during its save."""
        trainer, args, uploads = self._trainer, self._trainer.args, list[str]()
        is_checked = self.is_stock and not self._name_foreign_writer()
        is_finite = not is_checked or workers.has_finite_weights(trainer.plugin)
        position = self.position._replace(is_scheduled=reason.is_scheduled, is_finite=is_finite)
        control_state = position.add_to(trainer.control.state())
        given = {"save_only_model": args.save_only_model, "save_total_limit": args.save_total_limit}
        # Without the optimizer's state a resume would silently restart the schedule.
        is_model_only = args.save_only_model and reason is SaveReason.SCHEDULE
        with (
            self.around_save(),
            temporarily_set_attributes(trainer.control, state=lambda: control_state),
            temporarily_set_attributes(trainer, _push_from_checkpoint=uploads.append),
            trainer.plugin.report.time_part("checkpoints"),
            temporarily_set_attributes(self, _given_arguments=given),
            temporarily_set_attributes(args, save_only_model=is_model_only, save_total_limit=None),
            nullcontext() if reason.is_scheduled else self._keep_best_checkpoint(),
        ):
            gather = trainer._make_desync_detecting_gather("a checkpoint")
            write = partial(self._write_with_all_ranks, gather)
            yield SaveGroup(args.process_index, gather, self.folder, write, self.is_stock)
        self.saved_step = trainer.state.global_step
        for folder in uploads:  # earlier, the upload of output_dir would include a replaced checkpoint
            trainer._push_from_checkpoint(folder)

    def _rotate(self, reason: SaveReason) -> None:
        """Apply ``save_total_limit`` to this rank's disk, once the new checkpoint is complete on all."""
        self._saved.append(self.folder)
        if reason.is_scheduled or not self._is_best_pending():
            limit, best = self._given_arguments["save_total_limit"], self._trainer.state.best_model_checkpoint
            saving.rotate_checkpoints(str(self.folder.parent), limit, best, self._saved)

    def _is_best_pending(self) -> bool:
        """Return whether an epoch's evaluation has found a best checkpoint that only the next save marks."""
        state = self._trainer.state
        candidate = self.folder.with_name(f"{TRAINER_PREFIX}{state.best_global_step}")
        return candidate.is_dir() and candidate.name != Path(state.best_model_checkpoint or "").name

    def _keep_best_checkpoint(self) -> AbstractContextManager[None]:
        """Return a context in which a save does not change ``best_model_checkpoint``."""
        state = self._trainer.state
        best, write_state = state.best_model_checkpoint, state.save_to_json

        def write_unchanged(json_path: str) -> None:
            state.best_model_checkpoint = best
            write_state(json_path)

        return temporarily_set_attributes(state, save_to_json=write_unchanged, best_model_checkpoint=best)

    def exclude_step_from_best(self, best: str | None) -> None:
        """Keep an unscheduled checkpoint from replacing ``best``, as if undisturbed. Collective."""
        state = self._trainer.state
        own = CheckpointDir("", TRAINER_PREFIX).parse_checkpoint_number(Path(best or "")) or 0
        if self._trainer.args.metric_for_best_model and "should_save" not in self.postponed:
            step = max(self._trainer.plugin.handler.gather(own))  # it decides who enters a barrier
            if state.best_global_step == state.global_step:
                state.best_global_step = step or None

    def _save_for_trainer(self, model: Any, trial: Any = None, *args: Any, **kwargs: Any) -> None:
        original = self._save_checkpoint
        as_called = {"trial": trial, "_save_checkpoint": lambda *_: original(model, trial, *args, **kwargs)}
        with temporarily_set_attributes(self, **as_called):
            self.save(self.reason)

    def _write_with_all_ranks(self, gather: disks.Gather, writer: CheckpointWriter) -> dict[str, Any] | None:
        """Write the stock files, and each worker's state if it has its own."""
        plugin, entries = self._trainer.plugin, {}
        has_mean = not replicas.must_save_without_averaging(plugin.handler)
        before = {writer.target, *writer.target.parent.glob(f"{TRAINER_PREFIX}*")}
        if self._name_foreign_writer():  # no error is caught, since the others may be in its collectives
            self._write_trainer_files()
        elif self.is_stock:
            self._run_with_deferred_errors(writer, self._write_trainer_files)
        else:
            write = self._write_with_mean if has_mean else self._write_without_mean
            diverged = plugin.find_diverged(self._trainer.model)  # frozen tensors that belong to that state
            self._run_with_deferred_errors(writer, partial(write, writer, diverged))
        # A subclass may skip a save, or give it another name.
        is_renamed = not before.issuperset(writer.target.parent.glob(f"{TRAINER_PREFIX}*"))
        if not any(gather(is_renamed or writer.has_shared_files())):
            return None
        if not has_mean:
            rank = self._trainer.args.process_index
            entries = replicas.gather_worker_file_checksums(writer, plugin.handler, rank)
        if self.postponed or not has_mean:
            entries["postponed"] = sorted(self.postponed)
        return {} if self.is_stock else workers.build_manifest(plugin, writer.path, gather) | entries

    def _run_with_deferred_errors(self, writer: CheckpointWriter, write: Callable[[], None]) -> None:
        errors, self._has_reached_model = list[Exception](), False
        with temporarily_set_attributes(self, _errors=errors), self.defer_errors():
            write()

        def raise_first() -> None:
            if errors:
                raise errors[0]

        if errors and not self._has_reached_model:  # the others may be waiting in the Trainer's collectives
            with suppress(OSError):
                if writer.is_writer:
                    writer.roll_back()
            raise_first()
        try:
            writer.run_on_all_ranks(raise_first)
        except CheckpointError:
            if self.is_stock and errors:  # a script may catch what the stock Trainer raises
                raise errors[0] from None
            raise

    def _write_with_mean(self, writer: CheckpointWriter, diverged: list[Any]) -> None:
        trainer = self._trainer
        with trainer._use_averaged_weights("a checkpoint"):
            self._write_trainer_files()
        if getattr(trainer.args, "save_workers", True):
            saving.write_worker_state(
                trainer.plugin, writer.path, trainer.lr_scheduler, diverged, self._has_several_disks
            )
            if trainer.args.save_only_model:
                trainer._save_rng_state(str(writer.path))

    def _write_without_mean(self, writer: CheckpointWriter, diverged: list[Any]) -> None:
        trainer = self._trainer
        skip = self._follow_model_save()(lambda *_, **__: None)
        skipped = dict.fromkeys(("save_model", "_save", "_push_from_checkpoint"), skip)
        with temporarily_set_attributes(trainer, **skipped), self.defer_errors():
            self._write_trainer_files()
        saving.write_unaveraged_replica(trainer.plugin, writer, trainer.model, trainer.lr_scheduler, diverged)
        config: Any = getattr(trainer.model, "config", None)
        if writer.is_writer and hasattr(config, "save_pretrained"):
            config.save_pretrained(writer.path)

    def _write_trainer_files(self) -> None:
        """Run the Trainer's own ``_save_checkpoint``, with one writing rank on each disk."""
        with temporarily_set_attributes(self, _is_saving=True), self.enable_writer_ranks():
            self._save_checkpoint(self._trainer.model_wrapped, self.trial)

    def write_model(self, original: Method, folder: str | None, state_dict: dict[str, Any] | None) -> None:
        """Write the model on every rank with ``args.should_save``, not only on the first host."""
        trainer, args = self._trainer, self._trainer.args
        # The Trainer writes training_args.bin with the model.
        with temporarily_set_attributes(args, **self._given_arguments), ExitStack() as stack:
            if args.should_save and not self._name_foreign_writer():
                plain = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
                stack.enter_context(saving.allow_save_pretrained_on_any_rank(plain))
                if args.process_index > 0 and not self._is_saving:
                    # Other hosts may write to this folder too, and save_model() need not be collective.
                    target = Path(folder or str(args.output_dir))
                    folder = str(stack.enter_context(disks.write_files_atomically(target)))
                if state_dict is None and not trainer.plugin.handler.uses_stock_all_reduce:
                    state_dict = plain.state_dict()
            original(folder, state_dict)

    def write_optimizer(self, original: Method, folder: str) -> None:
        """Write the optimizer and the scheduler, unless only the workers' own files hold them."""
        if not replicas.must_save_without_averaging(self._trainer.plugin.handler):
            with self.defer_errors():
                original(folder)

    def write_random_state(self, original: Method, folder: str) -> None:
        """Write the random state, and the number of processes if this disk's files do not show it."""
        args = self._trainer.args
        with self.defer_errors():
            original(folder)
            if args.should_save and self._has_several_disks and self.is_stock:
                Path(folder, saving.WORLD_SIZE_FILE).write_text(f"{args.world_size}\n", encoding="utf-8")

    @contextmanager
    def defer_errors(self) -> Iterator[None]:
        """Record errors during a save and raise them later, so that no rank skips a collective."""
        try:
            yield
        except Exception as error:
            if self._errors is None:
                raise
            self._errors.append(error)

    @contextmanager
    def enable_writer_ranks(self) -> Iterator[None]:
        """Make ``args.should_save`` true on the first process of each disk, and on no other."""
        args = self._trainer.args
        args_class: Any = type(args)
        if self._writers is None or args.should_save == (writes := self.is_writer):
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

    def _find_writer_ranks(self) -> None:
        """Find the ranks that write to ``output_dir``, one for each disk. Collective."""
        args, handler = self._trainer.args, self._trainer.plugin.handler
        folder, library = str(args.output_dir), self._name_foreign_writer()
        writers = disks.elect_one_writer_per_disk(Path(folder), args.process_index, handler.gather)
        self._writers = None if library else writers
        if args.process_index == 0 and not library:
            one_suffices = workers.has_identical_replicas(handler)
            disks.warn_if_disks_not_shared(folder, len(writers), args.save_on_each_node, one_suffices)
        elif args.process_index == 0 and len(writers) > 1:
            logger.warning(
                "The hosts do not share %r. %s writes its own checkpoints, which may not resume without a "
                "shared folder.",
                *(folder, library),
            )

    # ---- resuming ----

    @contextmanager
    def resume(self, request: Any) -> Iterator[str | None]:
        """Yield the checkpoint that the ``train()`` inside the context is to load, if any. Collective.

        Args:
            request: the script's ``resume_from_checkpoint``, which the environment may override.
        """
        from hf_decentral.trainer import resuming

        plugin, output = self._trainer.plugin, Path(self._trainer.args.output_dir)
        _train_calls[str(output)] += 1
        self.call, self._turn = _train_calls.total(), _train_calls[str(output)]
        self.saved_step, self.postponed, self._saved = -1, frozenset(), []
        if plugin.processes > 1:
            self._find_writer_ranks()
        asked = calls.read_resume_request(
            plugin.handler.gather, output, self.call, self._turn * self.is_whole_run
        )
        self.awaited = asked if asked and asked.call > self.call else None
        if asked and asked.detour:
            warn_once(
                f"{asked.checkpoint} is of the script's train() number {asked.call}. The earlier ones run "
                f"again, and save to {asked.detour}. To resume the first from it, set {CALL_VARIABLE}=1."
            )
            if request in saving.RESUME_LATEST or Path(request or "").resolve().parent == output.resolve():
                request = "auto"
            with temporarily_set_attributes(self._trainer, _get_output_dir=lambda trial: asked.detour):
                yield resuming.resolve_checkpoint(plugin, asked.detour, request, self.is_stock)
            return
        request = self.localize(asked.checkpoint if asked and not self.awaited else request)
        checkpoint = resuming.resolve_checkpoint(plugin, str(output), request, self.is_stock)
        if checkpoint and not asked and read_position(Path(checkpoint)).call > self._turn:
            warn_once(
                f"{checkpoint} was saved by a later train() than the one that loads it. To resume each call "
                f"from its own checkpoint, put {RESUME_VARIABLE}=auto before the command."
            )
        yield checkpoint
        if asked and not self.awaited and self.call > 1 and self.is_writer:
            for folder in output.glob(calls.REPEATED_PREFIX + "[0-9a-f]" * 8):
                shutil.rmtree(folder, ignore_errors=True)

    def localize(self, request: Any) -> Any:
        """Return a request as it applies to this launch. The hosts of an elastic run replace this."""
        return request

    def _load_any_weights(
        self, original: Method, resume_from_checkpoint: str, *args: Any, **kwargs: Any
    ) -> None:
        if not self._load_without_model_file(Path(resume_from_checkpoint), is_resume=True):
            original(resume_from_checkpoint, *args, **kwargs)

    def _load_best_weights(self, original: Method) -> None:
        best = Path(str(self._trainer.state.best_model_checkpoint))
        if not self._load_without_model_file(best, is_resume=False):
            original()

    def _load_without_model_file(self, folder: Path, is_resume: bool) -> bool:
        """Load weights that only the workers' files hold, and return whether that was the case."""
        if lacks_averaged_weights(folder):
            saving.load_unaveraged_checkpoint(self._trainer.plugin, folder, self._trainer.model, is_resume)
        elif has_rescued_shards(folder):
            self._load_shards(folder, "weights")
        else:
            return False
        return True

    def _load_shards(self, folder: Path, part: str) -> None:
        from hf_decentral.trainer.rescued_shards import load_shards

        load_shards(self._trainer, folder, part)

    def load_model(self, original: Method, checkpoint: str, model: Any) -> None:
        """Load a checkpoint's weights, converting between full and FSDP-sharded ones if necessary."""
        trainer, folder, whole = self._trainer, Path(checkpoint), None
        scattered = trainer.is_fsdp_enabled and self._has_several_disks  # no disk has all of FSDP's files
        if scattered or saving.is_fsdp_sharded_checkpoint(folder) != trainer.is_fsdp_enabled:
            whole = saving.read_full_weights(folder)
        if scattered and not whole and saving.has_state_files_for_world_size(trainer.plugin, folder):
            return  # the weights come with the optimizer's state
        if whole:
            plain = trainer.accelerator.unwrap_model(model or trainer.model, keep_torch_compile=False)
            snapshot.load_weights_strict(plain, whole)
        else:
            original(checkpoint, model)

    def load_optimizer(self, original: Method, checkpoint: str) -> None:
        """Load optimizer and scheduler state from per-worker files, or else the Trainer's standard ones."""
        trainer, plugin, folder = self._trainer, self._trainer.plugin, Path(checkpoint)
        with saving.check_loaded_optimizer_type(trainer.optimizer, plugin.settings.algorithm, checkpoint):
            if has_rescued_shards(folder):
                self._load_shards(folder, "optimizer")
                saving.load_residuals(plugin, folder)  # for the format that auto chose
            elif self.is_stock and not lacks_averaged_weights(folder):
                original(checkpoint)
            elif saving.has_per_worker_states(plugin, folder):
                saving.load_worker_states(plugin, folder, trainer.lr_scheduler)
            else:
                if plugin.handler.replicas_differ:
                    logger.warning(
                        "%s holds no workers' states: all resume from its weights and optimizer", checkpoint
                    )
                original(checkpoint)
                saving.load_residuals(plugin, folder)
