"""Refuse a Trainer before the first step if its checkpoints will not fit the disk, and delete old ones."""

from __future__ import annotations

import logging
import math
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from torch.nn.parameter import is_lazy
from transformers import EarlyStoppingCallback
from transformers.trainer_utils import sort_checkpoints

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES, list_dispensable_files
from hf_decentral.job.checkpoint.workers import can_deduplicate_against_stock_files
from hf_decentral.optimizers.accum_rule import get_window
from hf_decentral.sync.codecs.gradients.formats import PLAIN, is_quantized
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_overridden
from hf_decentral.utils.log import format_with_unit, print_status

logger = logging.getLogger(__name__)
_FLOAT32_BYTES = 4
# These stand for all formats with residuals, and for all streams.
_QUANTIZED = "int4"
_STREAM = "stream"


def check_disk_space(trainer: PluginTrainer, disks: int, is_writer: bool, is_spread: bool) -> None:
    """Raise on all ranks if the planned checkpoints do not fit one of the ``disks`` disks. Collective.

    A run of ``method=auto`` that has yet to choose needs room only for uncompressed gradients. It is told
    which other methods do not fit.

    Args:
        is_writer: whether this rank checks its disk.
        is_spread: whether a sharding library may divide each checkpoint among the disks.
    """
    args = trainer.args
    plugin = trainer.plugin
    state = plugin.handler.state
    count = _count_new_checkpoints(trainer) if is_writer else 0
    saves_worker_files = worker_files.saves_workers(args) and not trainer._is_plain_ddp
    chosen = max(state.chosen_formats, default="")  # by a checkpoint, or by an earlier train()
    may_choose = plugin.settings.chooses_method

    def estimate(averaging: str) -> float:
        if is_spread:
            return estimate_checkpoint_bytes(trainer, 1, averaging) / disks
        return estimate_checkpoint_bytes(trainer, disks, averaging)

    shortage = ""
    too_large = []
    if count > 0:
        size = estimate((chosen or PLAIN) if may_choose else "")
        if saves_worker_files and args.save_only_model:
            print_status(
                "With --save_workers true, a checkpoint has each worker's state despite --save_only_model, "
                f"and takes about {size / 1e9:.3g} GB."
            )
        shortage = _describe_shortage(str(args.output_dir), count, size)
        if shortage and _may_keep_fewer_checkpoints(trainer):
            logger.warning("If the run goes to its end and keeps its checkpoints, %s.", shortage)
            count = 1
            shortage = _describe_shortage(str(args.output_dir), count, size)
        if may_choose:
            for averaging in (_QUANTIZED, _STREAM):
                if _describe_shortage(str(args.output_dir), count, estimate(averaging)):
                    too_large.append(averaging)

    gathered = plugin.handler.gather((shortage, too_large))
    if may_choose:
        from hf_decentral.sync.allreduce.low_bit_rule import LACK_OF_DISK  # only such a run needs it

        state.has_disk_for_residuals = not any(_QUANTIZED in names for _, names in gathered)
        if any(_STREAM in names for _, names in gathered):
            state.gossip_obstacle = LACK_OF_DISK
    shortages = [text for text, _ in gathered if text]
    if shortages:
        other_advice = ", or --save_workers false" if saves_worker_files else ""
        raise CheckpointError(
            shortages[0],
            "expected room for all checkpoints that the run keeps, and for a new one before an old one goes",
            f"make room, or set a lower --save_total_limit or a higher --save_steps{other_advice}",
        )


def _describe_shortage(output: str, count: int, size: float) -> str:
    """Return why ``count`` checkpoints of ``size`` bytes do not fit a folder; empty if they do."""
    try:
        disk = shutil.disk_usage(output)
    except OSError:  # If the folder cannot be used, the first save reports that.
        return ""
    # Some network file systems report a total size of 0.
    if not disk.total or count * size <= disk.free:
        return ""
    return (
        f"the checkpoints will not fit the disk: {count} of about {format_with_unit(size, 'B')} need "
        f"{format_with_unit(count * size, 'B')}, and {output} has {format_with_unit(disk.free, 'B')} free "
        f"on {get_machine()[0]}"
    )


def _may_keep_fewer_checkpoints(trainer: PluginTrainer) -> bool:
    """Return whether the run's results or the script's own code decide how many checkpoints there are."""
    args = trainer.args
    if args.save_total_limit:  # nearly every run reaches its limit
        return False
    if args.save_strategy == "best" or is_overridden(trainer, "_save_checkpoint"):
        return True
    for callback in trainer.callback_handler.callbacks:
        library = getattr(callback.on_save, "__module__", "").partition(".")[0]
        may_delete = library not in ("transformers", "hf_decentral")
        if may_delete or isinstance(callback, EarlyStoppingCallback):
            return True
    return False


def _count_new_checkpoints(trainer: PluginTrainer) -> int:
    """Return by how many checkpoints the disk will grow. An old one is deleted only after a save."""
    args = trainer.args
    state = trainer.state
    saves = int(args.save_strategy != "no")
    if args.save_strategy == "best":
        # Every evaluation may find a better model, and so lead to a save.
        strategy = args.eval_strategy
        period = state.eval_steps
    else:
        strategy = args.save_strategy
        period = state.save_steps

    if strategy == "steps" and period:
        saves = math.ceil((state.max_steps - state.global_step) / period)
    elif strategy == "epoch":
        # For a dataset without a length, the Trainer sets a huge number of epochs.
        epochs = state.num_train_epochs
        saves = epochs - int(state.epoch or 0) if epochs <= state.max_steps else 1

    existing = list_checkpoints(Path(str(args.output_dir)))
    limit = args.save_total_limit or 0
    if limit <= 0:
        # A run that repeats steps replaces their checkpoints, one at a time.
        replaced = sum(step > state.global_step for step in existing)
        return min(saves, max(1, saves + 1 - replaced))
    kept = max(limit, 2) if args.metric_for_best_model else limit
    return min(saves, max(1, kept + 1 - len(existing)))


def estimate_checkpoint_bytes(trainer: PluginTrainer, disks: int, averaging: str = "") -> float:
    """Return a checkpoint's size on each of ``disks`` disks. Only Adam-like optimizer states are counted.

    Args:
        averaging: a format or stream that ``auto`` has taken or may take, in place of the run's setting.
    """
    plugin = trainer.plugin
    averaging = averaging or plugin.averaging
    args = trainer.args
    files = trainer.plugin.stock_files
    sizes = {p: get_full_shape(p).numel() for p in trainer.model.parameters() if not is_lazy(p)}
    trained_bytes = sum(size * p.itemsize for p, size in sizes.items() if p.requires_grad)
    float32_bytes = _FLOAT32_BYTES * sum(size for p, size in sizes.items() if p.requires_grad)
    if getattr(trainer.model, "peft_config", None):
        model_bytes = trained_bytes
    else:
        model_bytes = sum(size * p.itemsize for p, size in sizes.items())
    weight_bytes = float32_bytes if files.has_master_weights else trained_bytes

    group = next(iter(getattr(trainer.optimizer, "param_groups", ())), dict[str, object]())
    if "betas" not in group:
        moment_bytes = 0.0
    elif "8bit" in str(args.optim).lower():
        moment_bytes = float32_bytes / 2
    else:
        moment_bytes = 2 * weight_bytes
    saves_workers = worker_files.saves_workers(args)
    replicas_differ = plugin.handler.replicas_differ
    workers = plugin.handler.num_separate_workers
    replaces_optimizer_files = files.replaces_optimizer_files
    refers_to_stock_files = can_deduplicate_against_stock_files(plugin, disks)
    if is_stream(averaging) and not replicas_differ:  # describe the run as it would be after the switch
        replicas_differ = True
        hosts = plugin.handler.state.machines.num_hosts
        if plugin.settings.gossip_between != "gpus":
            workers = hosts
        replaces_optimizer_files = bool(plugin.backend.sharding)
        refers_to_stock_files = disks == 1 and workers == hosts and not replaces_optimizer_files
    # AccumAdam has a third buffer, in which it accumulates the gradients of its window.
    if get_window(group) > 1 and (saves_workers or not replicas_differ):
        moment_bytes += weight_bytes

    total: float = model_bytes
    if not args.save_only_model and not (replaces_optimizer_files and saves_workers):
        total += moment_bytes
        # A sharding library writes its own copy of the model.
        if files.is_spread_over_nodes and files.has_model_file and not replicas_differ:
            total += model_bytes
    if not saves_workers or trainer._is_plain_ddp:
        return total

    workers_per_disk = math.ceil(workers / disks)
    if replicas_differ or files.needs_worker_files(disks > 1):
        total += (weight_bytes + moment_bytes) * (workers_per_disk if replicas_differ or disks > 1 else 1)
    if refers_to_stock_files and not args.save_only_model:
        # The first node's moments are stored only once, in optimizer.pt.
        total -= moment_bytes
    may_stream = replicas_differ and (is_stream(averaging) or plugin.settings.has_auto_topology)
    if may_stream:  # its shared model is in float32
        total += float32_bytes * (1 if replaces_optimizer_files else workers_per_disk)
    if not replicas_differ and is_quantized(averaging):
        total += float32_bytes * math.ceil(plugin.handler.state.machines.num_hosts / disks)
    return total


def list_checkpoints(output: Path) -> dict[int, Path]:
    """Return a Trainer's checkpoint folders by step, oldest first, including incomplete ones."""
    return CheckpointDir(output, TRAINER_PREFIX).list_all_checkpoints()


def warn_of_unneeded_worker_files(output: Path) -> bool:
    """If a script has deleted a checkpoint's optimizer file, name the workers' files that are useless without
    it. Return whether it warned.
    """
    for folder in list_checkpoints(output).values():
        if all((folder / name).is_file() for name in OPTIMIZER_FILES[:2]):
            continue
        # The script may be deleting the folder at this moment.
        with suppress(OSError):
            paths = [folder / name for name in list_dispensable_files(folder)]
            sizes = {path.name: path.stat().st_size for path in paths if path.is_file()}
            if sizes:
                patterns = sorted({re.sub(r"[0-9]+", "*", name) for name in sizes})
                print_status(
                    f"{folder} has lost its optimizer or schedule. To free another "
                    f"{format_with_unit(sum(sizes.values()), 'B')} in each such checkpoint, and give up an "
                    f"exact resume, delete {' and '.join(patterns)} there too."
                )
                return True
    return False


def rotate_checkpoints(output: str, limit: int | None, best: str | None, saved: Sequence[Path] = ()) -> None:
    """Delete the oldest checkpoints in the Trainer's order, but keep the latest with finite weights.

    Args:
        saved: this training's checkpoints, oldest first. All other numbered ones go before them, since coarse
            file times would put an earlier training's higher steps last.
    """
    if limit is not None and limit > 0:
        directory = CheckpointDir(output, TRAINER_PREFIX)
        earlier = set(directory.list_all_checkpoints().values()) - set(saved) if saved else set()
        folders = [Path(path) for path in sort_checkpoints(output, use_mtime=True)]
        folders.sort(key=lambda path: (path not in earlier, path in saved[-1:]))
        directory.rotate_checkpoints(limit, None if best is None else Path(best), folders)
