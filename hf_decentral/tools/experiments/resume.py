"""Decide which runs of an experiment are finished, can be resumed, or were made with other settings."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from pathlib import Path

from hf_decentral import __version__
from hf_decentral.errors import CheckpointError, DataError, not_writable_error
from hf_decentral.job.checkpoint.directory import (
    CheckpointDir,
)
from hf_decentral.migrations import format_setting
from hf_decentral.tools.experiments.catalog import TASKS
from hf_decentral.tools.experiments.experiment import DATA_FLAGS, Experiment, TrainingJob
from hf_decentral.tools.experiments.records import RECORD, SCRIPT, read_record, write_record
from hf_decentral.tools.experiments.results import DIVERGED, read_divergence, read_run
from hf_decentral.utils.log import print_notice_once

LOG = "log.txt"
_RESULTS = ("metrics.jsonl", "predictions.txt", "references.txt", LOG)
_INPUT_FLAGS = (*DATA_FLAGS, "validation_file", "test_file", "model", "tokenizer")
# These do not change what a run learns, so they may differ from its record.
_SAVE_INTERVALS = {"save_every", "save_steps"}
_HASHED_BYTES = 64 * 2**20  # larger files are identified by size and modification time
_TOKEN_CACHE = re.compile(r"cache-\w+\.arrow|tmp\w{8}")  # what `datasets` writes into a saved dataset


class RunFolderState:
    """The state of one run's output folder: whether the run is finished, can resume, or had other settings.

    Args:
        platform: a description of the devices and network. It is recorded as a setting, since it affects
            timing. None accepts any, for a process that does not run on those devices.
    """

    def __init__(self, experiment: Experiment, job: TrainingJob, platform: str | None) -> None:
        self.job = job
        self._task = experiment.task
        self._checkpoints = CheckpointDir(job.folder, TASKS[experiment.task].checkpoint_prefix)
        values = experiment.merge_with_recipe(job.flags)
        # The interval does decide which checkpoints --average_last takes.
        self._free_flags = _SAVE_INTERVALS - set(job.flags) if values.get("average_last") else _SAVE_INTERVALS
        self.settings = {name: format_setting(value) for name, value in values.items()}
        from_recipe = values.keys() - job.flags.keys() if experiment.has_bundled_recipe else ()
        self._recipe = {name: self.settings[name] for name in from_recipe}
        record = read_record(job.folder) or {}
        for name in _INPUT_FLAGS:
            if values.get(name) and os.path.exists(path := os.path.expanduser(self.settings[name])):
                self.settings[name] = _describe_files(Path(path), experiment, record.get(name))
        self.settings.update(
            task=experiment.task,
            workers=f"{experiment.workers} on {experiment.hosts} host(s)",
            platform=platform or record.get("platform", ""),
            version=__version__,
        )
        if experiment.script_identity is not None:
            self.settings[SCRIPT] = experiment.script_identity

    @property
    def finished(self) -> bool:
        """Whether the folder holds a finished run, regardless of its settings."""
        try:
            read_run(self.job.folder)
        except DataError:
            return False
        return True

    @property
    def divergence(self) -> str | None:
        """What stopped a run with these settings that has diverged, and so would again; else None."""
        return None if self._compare_with_record() else read_divergence(self.job.folder)

    @property
    def saved_step(self) -> int:
        """The step of the latest complete checkpoint, or 0."""
        return max(self._checkpoints.list_complete_checkpoints(), default=0)

    def list_changed_settings(self) -> list[str]:
        """List how the settings of the folder's results or checkpoints differ from the job's."""
        if not self.finished and not self._checkpoints.list_all_checkpoints():
            return []
        return self._compare_with_record()

    def _compare_with_record(self) -> list[str]:
        if (before := read_record(self.job.folder, self._recipe)) is None:
            return [f"it has no readable {RECORD}"]
        return [
            f"{name} was {before.get(name, 'not set')} and is {self.settings.get(name, 'not set')}"
            for name in {**before, **self.settings}
            if before.get(name) != self.settings.get(name)
            and name not in self._free_flags
            and name != "version"  # the runs of an earlier release stay usable
        ]

    def check_settings(self) -> None:
        """Raise CheckpointError if the folder holds a run with other settings; note another version."""
        if changes := self.list_changed_settings():
            raise CheckpointError(
                f"{str(self.job.folder)!r} holds a run with other settings: {'; '.join(changes)}",
                "a run is reused or continued only with the settings that it was made with",
                "give another --output-dir, or replace such runs with --overwrite",
            )
        has_run = self.finished or self._checkpoints.list_all_checkpoints()
        if has_run and (version := (read_record(self.job.folder) or {}).get("version")) != __version__:
            print_notice_once(
                f"{str(self.job.folder)!r} holds a run of hf-decentral {version}, and this is {__version__}. "
                "The run is kept, but its times may not compare with new ones. To repeat it, delete it."
            )

    def get_resume_flags(self) -> list[str]:
        """Return the flags that make the script resume from its latest checkpoint; empty if it cannot."""
        latest = self._checkpoints.find_latest()
        if latest is None or self.list_changed_settings():
            return []
        if self._task == "gpt2":
            return ["--resume"]
        return [f"--resume_from_checkpoint={latest}"]

    def delete_checkpoints(self) -> None:
        """Delete the run's checkpoints. Its final model, metrics and scores stay."""
        try:
            for checkpoint in self._checkpoints.list_all_checkpoints().values():
                shutil.rmtree(checkpoint)
        except OSError as error:
            raise not_writable_error(self.job.folder, str(error)) from error

    def prepare_folder(self, overwrite: bool) -> None:
        """Prepare the output folder for training: delete outdated results, and record the run's settings."""
        folder = self.job.folder
        if overwrite and self.list_changed_settings():
            self.delete_checkpoints()
        try:
            (folder / "summary.json").unlink(missing_ok=True)
            (folder / DIVERGED).unlink(missing_ok=True)
            if not self.get_resume_flags():
                for name in _RESULTS:
                    (folder / name).unlink(missing_ok=True)
        except OSError as error:
            raise not_writable_error(folder, str(error)) from error
        if not self.list_changed_settings():  # never adopt the checkpoints of another run
            write_record(folder / RECORD, self.settings)


def _describe_files(path: Path, experiment: Experiment, recorded: str | None) -> str:
    """Return the text that identifies input files; ``recorded`` if that is an earlier release's for them."""

    def describe(with_caches: bool) -> str:
        if (path, with_caches) not in experiment.file_hashes:
            experiment.file_hashes[path, with_caches] = _hash_files(path, experiment.output_dir, with_caches)
        return f"files with hash {experiment.file_hashes[path, with_caches]}"

    text = describe(with_caches=False)
    if recorded in (None, text):
        return text
    former = describe(with_caches=True)
    return former if former == recorded else text


def _hash_files(path: Path, output_dir: Path, with_caches: bool = False) -> str:
    """Hash a file, or the visible files of a folder other than the experiment's own output."""
    path = path.resolve()
    output_dir = output_dir.resolve()
    digest = hashlib.sha256()
    contents = sorted(path.rglob("*")) if path.is_dir() else [path]
    for file in contents:
        relative = file.relative_to(path)
        is_output = output_dir.is_relative_to(path) and file.is_relative_to(output_dir)
        if is_output or not file.is_file() or any(part.startswith(".") for part in relative.parts):
            continue
        if not with_caches and _TOKEN_CACHE.fullmatch(file.name) and file.with_name("state.json").exists():
            continue
        stat = file.stat()
        hashed = stat.st_size <= _HASHED_BYTES and os.access(file, os.R_OK)
        digest.update(repr((str(relative), stat.st_size)).encode())
        digest.update(file.read_bytes() if hashed else str(stat.st_mtime_ns).encode())
    return digest.hexdigest()[:12]
