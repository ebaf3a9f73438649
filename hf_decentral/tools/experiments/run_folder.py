"""The output folder of a training run: settings, metrics and checkpoints."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from hf_decentral.errors import CheckpointError, DivergenceError
from hf_decentral.job.checkpoint.directory import (
    RUN_FOLDER_PREFIX,
    CheckpointDir,
)
from hf_decentral.job.checkpoint.folder import run_on_all_ranks
from hf_decentral.job.checkpoint.skipped import (
    check_format_versions,
    refuse_restart_over_damaged_checkpoint,
    set_aside_skipped_checkpoints,
)
from hf_decentral.migrations import upgrade_settings
from hf_decentral.optimizers import STEP_SCALE
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.experiments.records import write_record
from hf_decentral.tools.experiments.results import DIVERGED
from hf_decentral.utils import files

KEPT_CHECKPOINTS = 2
logger = logging.getLogger(__name__)
_HYPERPARAMETERS = ("initial_lr", "betas", "momentum", "weight_decay", "accum", "horizon", STEP_SCALE)
_DEFAULT_STEP_SCALE = {STEP_SCALE: 1.0}  # a param group omits its step scale if that is 1
# A resumed run does not warn here if these settings have changed.
_SETTINGS_WITHOUT_WARNING = {
    # load_latest_checkpoint warns about the optimizer's settings.
    *_HYPERPARAMETERS,
    "lr",
    "beta1",
    "beta2",
    # kept_flags.py warns about the dataset's revision.
    "dataset_revision",
    # These settings do not affect training.
    "resume",
    "auto_resume",
    "output_dir",
    "report_to",
}


def get_hyperparameters(optimizer: Optimizer) -> dict[str, Any]:
    """Return the hyperparameters that an optimizer actually uses, which may differ from the flags."""
    group = optimizer.param_groups[0]
    return {name: group[name] for name in _HYPERPARAMETERS if name in group}


class RunFolder:
    """A run's output folder, with ``settings.json``, ``metrics.jsonl`` and ``checkpoints/step_00000100``.

    The folder may be on a shared file system. If it is not, each host keeps its own workers' checkpoints.

    Args:
        resume: whether the run resumes from a checkpoint in this folder.
        fixed: names of the settings that may not change when a run resumes.

    Raises:
        CheckpointError: on every worker, if a new run would overwrite checkpoints, a resumed run finds
            none or another run's, or the folder cannot be created.
    """

    def __init__(
        self,
        plugin: DecentralizedPlugin,
        output: str,
        settings: Mapping[str, Any],
        *,
        resume: bool,
        fixed: Iterable[str] = (),
    ) -> None:
        self.plugin = plugin
        self.accelerator = plugin.accelerator
        self.output = Path(output)
        self._directory = CheckpointDir(output, RUN_FOLDER_PREFIX)
        check_format_versions(self.list_checkpoints() if resume else [], plugin.handler.gather)
        self._directory.restore_backups(self.accelerator.process_index, plugin.handler.gather)
        error_parts = (
            f"the run cannot begin in {output!r}",
            "every host has a folder that it can write to",
            "give another --output_dir, or check that the folder can be created",
        )
        try:
            run_on_all_ranks(
                plugin.handler.gather,
                lambda: self._check_and_create_folder(settings, resume, fixed),
                error_parts,
            )
        except CheckpointError as error:
            if isinstance(error.__cause__, CheckpointError):
                raise error.__cause__ from None  # this worker's own error is more specific
            raise

    def _check_and_create_folder(
        self, settings: Mapping[str, Any], resume: bool, immutable_keys: Iterable[str]
    ) -> None:
        """Check that the folder suits a new or a resumed run, and write the settings of a new one."""
        has_checkpoint = bool(self.list_checkpoints())
        if has_checkpoint and not resume:
            raise CheckpointError(
                f"{str(self._directory.folder)!r} holds checkpoints of an earlier run",
                "a new run begins in a folder without checkpoints",
                "resume from them with --resume, or give another --output_dir, or delete them",
            )
        if not has_checkpoint and self._directory.find_latest(*self._directory.list_host_directories()):
            raise CheckpointError(
                f"{str(self.output)!r} holds checkpoints of a run with a lighthouse",
                "a run without one does not replace its results",
                "continue with --lighthouse, or with --resume and a slot-K folder in it as --output_dir",
            )
        if resume and not has_checkpoint:
            problem = f"{str(self._directory.folder)!r} holds no complete checkpoint"
            incomplete = ", ".join(path.name for path in self._directory.list_all_checkpoints().values())
            if incomplete:
                problem += f" (only incomplete ones: {incomplete})"
            raise CheckpointError(
                problem,
                "--resume needs a checkpoint that was saved completely",
                "start without --resume, or give that run's --output_dir; see --save_every",
            )

        if resume:
            self._check_same_settings(settings, immutable_keys)
        elif self.accelerator.is_local_main_process:  # each host writes, since they may share no disk
            self.output.mkdir(parents=True, exist_ok=True)
            self.write_json("settings.json", settings)

    def _check_same_settings(self, settings: Mapping[str, Any], immutable_keys: Iterable[str]) -> None:
        """Compare a resumed run's settings with the saved ones. Raise if one named in ``immutable_keys`` has
        changed, and warn about other changes.
        """
        path = self.output / "settings.json"
        try:
            saved = json.loads(path.read_text(encoding="utf-8"))
        except (OSError, ValueError) as error:
            raise CheckpointError(
                f"{str(path)!r} cannot be read ({error})",
                "expected the file as it was saved",
                "restore the file, or begin a new run in another --output_dir",
            ) from error

        saved = upgrade_settings(saved, path)
        changed = [name for name, value in settings.items() if saved.get(name) != value]
        if str(saved.get("tokenizer")).startswith("bpe:") and Path(str(settings.get("tokenizer"))).is_dir():
            # The run trained its own tokenizer, and the setting now names the folder in which it was saved.
            immutable_keys = [name for name in immutable_keys if name != "tokenizer"]
        conflicts = [
            f"{name} was {saved.get(name)!r} and is {settings[name]!r}"
            for name in immutable_keys
            if name in changed
        ]
        if conflicts:
            raise CheckpointError(
                f"{str(self._directory.folder)!r} is the checkpoint of another run: {', '.join(conflicts)}",
                "a resumed run keeps its model and data",
                "give the settings it was started with, or another --output_dir",
            )

        for name in changed:
            if name in saved and name not in _SETTINGS_WITHOUT_WARNING and self.accelerator.is_main_process:
                logger.warning(
                    "%s is %s from here on; the run began with %s", name, settings[name], saved[name]
                )

    def list_checkpoints(self) -> list[Path]:
        """Return the complete checkpoints, oldest first."""
        return list(self._directory.list_complete_checkpoints().values())

    def save_checkpoint(self, step: int) -> Path:
        """Save a checkpoint of every worker's model and registered state, keeping the latest two. Collective.

        Raises:
            CheckpointError: on every worker, if one could not write; earlier checkpoints are kept.
        """
        path = self._directory.get_checkpoint_path(step, digits=8)
        self.accelerator.save_state(str(path))
        if self.accelerator.is_local_main_process:
            self._directory.rotate_checkpoints(KEPT_CHECKPOINTS, candidates=self.list_checkpoints())
        return path

    def load_latest_checkpoint(self, optimizer: Optimizer) -> None:
        """Load the latest checkpoint that all workers have. Collective.

        The optimizer's hyperparameters come from the checkpoint. Worker 0 warns if the script set other
        values.

        Raises:
            CheckpointError: on every worker, if one cannot read its part; nothing is changed.
        """
        requested = _DEFAULT_STEP_SCALE | get_hyperparameters(optimizer)
        checkpoint = self._directory.find_latest_on_all_ranks(self.plugin.handler.gather)
        if checkpoint is None:
            raise CheckpointError(
                f"no checkpoint in {str(self._directory.folder)!r} is one that all workers have",
                "hosts that share no disk resume from a save that all of them have",
                "start every worker on its previous host, or copy a checkpoint to all hosts",
            )
        self.accelerator.load_state(str(checkpoint))
        rank = self.accelerator.process_index
        set_aside_skipped_checkpoints(self._directory, checkpoint, rank, self.plugin.handler.gather)
        # Older checkpoints count all micro-batches of the run, which would shift gradient accumulation.
        self.accelerator.step = 0

        loaded = _DEFAULT_STEP_SCALE | get_hyperparameters(optimizer)
        for name, saved in loaded.items():
            if requested.get(name, saved) != saved and self.accelerator.is_main_process:
                logger.warning(
                    "%s=%s was requested, but the run resumes with the saved %s", name, requested[name], saved
                )

    def start_metrics_log(self, step: int) -> dict[str, Any]:
        """Drop the lines of metrics.jsonl after ``step``, so that logging can resume there.

        Return the last kept line on worker 0, and an empty dict elsewhere.
        """
        return truncate_metrics(self.output, step) if self.accelerator.is_main_process else {}

    def log_metrics(self, line: Mapping[str, Any]) -> None:
        """Append a line to metrics.jsonl on worker 0, and pass it to the Accelerator's trackers."""
        if self.accelerator.is_main_process:
            append_metrics(self.output, line)
        self.accelerator.log({name: value for name, value in line.items() if name != "step"}, line["step"])

    def write_json(self, name: str, content: Mapping[str, Any]) -> None:
        """Write a small JSON file atomically, with its version. Non-finite numbers become null."""
        write_record(self.output / name, content)


def can_resume(plugin: DecentralizedPlugin, output: str) -> bool:
    """Return whether any worker finds a complete checkpoint in a run's folder. Collective.

    Raises:
        CheckpointError: there is only a damaged one, which a new run would overwrite.
    """
    directory = CheckpointDir(output, RUN_FOLDER_PREFIX)
    if any(plugin.handler.gather(directory.find_latest() is not None)):
        return True
    if plugin.settings.lighthouse:  # This host may get its state from another.
        set_aside_skipped_checkpoints(
            directory, None, plugin.accelerator.process_index, plugin.handler.gather
        )
    else:
        refuse_restart_over_damaged_checkpoint(directory, plugin.handler.gather)
    return False


def get_host_output_folder(output: str, slot: int | None) -> str:
    """Return the subfolder of ``output`` for the host with index ``slot`` in a fault-tolerant run.

    Raise if ``output`` already holds checkpoints of a run without fault tolerance.
    """
    directory = CheckpointDir(output, RUN_FOLDER_PREFIX)
    if directory.find_latest():
        raise CheckpointError(
            f"{output!r} holds checkpoints of a run without a lighthouse",
            "with a lighthouse each host resumes from a folder of its own",
            "continue that run without --lighthouse, or give another --output_dir",
        )
    return str(directory.get_host_directory(slot).root)


def mark_unfinished(folder: Path) -> None:
    """Delete the files by which an earlier run has marked the folder as finished or diverged."""
    (folder / "summary.json").unlink(missing_ok=True)
    (folder / DIVERGED).unlink(missing_ok=True)


def check_loss(loss: float, step: int, rate_flag: str) -> None:
    """Raise DivergenceError unless the model's loss is finite. All workers must pass the same loss."""
    if math.isfinite(loss):
        return
    if step == 0:
        raise DivergenceError(
            f"the model's loss is {loss} without any training",
            "expected a finite loss",
            "check the model's weights, and replace --fp16 by --bf16 if you gave it",
        )
    raise DivergenceError(
        f"the model's loss is {loss} after step {step:,}",
        "expected a finite loss; the run has diverged, and saves no final model",
        f"lower {rate_flag} or raise --warmup_steps, and prefer bf16 to fp16",
    )


@contextmanager
def record_divergence(folder: Path) -> Iterator[None]:
    """Return a context that writes a DivergenceError into the run's folder, where ``reproduce`` finds it."""
    try:
        yield
    except DivergenceError as error:
        # Every worker writes, since a launcher ends the others as soon as one has exited.
        files.write_text(folder / DIVERGED, f"{error}\n")
        raise


def truncate_metrics(folder: Path, step: int) -> dict[str, Any]:
    """Keep the lines of metrics.jsonl up to ``step`` (none for 0), and return the last of them, if any."""
    path = folder / "metrics.jsonl"
    text = path.read_text(encoding="utf-8", errors="replace") if step and path.exists() else ""
    lines = [f"{line}\n" for line in text.splitlines() if _parse_metrics_line_step(line) <= step]
    files.write_text(path, "".join(lines))
    return dict(json.loads(lines[-1])) if lines else {}


def append_metrics(folder: Path, line: Mapping[str, Any]) -> None:
    """Add a line to metrics.jsonl. Numbers that are not finite become null."""
    with (folder / "metrics.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps(files.to_jsonable(line), allow_nan=False) + "\n")


def _parse_metrics_line_step(line: str) -> float:
    """Return the step of a line of metrics.jsonl, or infinity if the line is truncated."""
    try:
        return float(json.loads(line)["step"])
    except (ValueError, KeyError, TypeError):
        return math.inf
