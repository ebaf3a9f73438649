"""Say before the first step if a Trainer's checkpoints will not fit the disk, and delete old ones."""

from __future__ import annotations

import logging
import math
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from torch.nn.parameter import is_lazy
from transformers.trainer_utils import sort_checkpoints

from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES, list_dispensable_files
from hf_decentral.job.checkpoint.workers import can_refer_to_stock_files
from hf_decentral.optimizers import get_window
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.log import format_with_unit, print_status

logger = logging.getLogger(__name__)
_FLOAT32 = 4


def check_disk_space(trainer: PluginTrainer, disks: int) -> None:
    """Compare the planned checkpoints with this rank's disk, which is one of ``disks``."""
    args = trainer.args
    count = _count_new_checkpoints(trainer)
    if count <= 0:
        return
    size = estimate_checkpoint_bytes(trainer, disks) / 1e9
    has_workers = worker_files.saves_workers(args) and not trainer._is_plain_ddp
    if has_workers and args.save_only_model:
        print_status(
            "With --save_workers true, a checkpoint has each worker's state despite --save_only_model, and "
            f"takes about {size:.3g} GB."
        )
    with suppress(OSError):  # the first save reports a folder that cannot be used
        disk = shutil.disk_usage(str(args.output_dir))
        if disk.total and count * size > disk.free / 1e9:  # some network file systems report no size
            logger.warning(
                "Checkpoints will not fit the disk: %d of about %.3g GB need %.4g GB, and %s has %.4g GB "
                "free on %s. Make room, or set a lower --save_total_limit%s.",
                *(count, size, count * size, args.output_dir, disk.free / 1e9, get_machine()[0]),
                ", or --save_workers false" * has_workers,
            )


def _count_new_checkpoints(trainer: PluginTrainer) -> int:
    """Return by how many checkpoints the disk will grow. An old one is deleted only after a save."""
    args = trainer.args
    state = trainer.state
    saves = int(args.save_strategy != "no")
    is_best = args.save_strategy == "best"  # every evaluation may find a better model
    strategy, period = (
        (args.eval_strategy, state.eval_steps) if is_best else (args.save_strategy, state.save_steps)
    )
    if strategy == "steps" and period:
        saves = math.ceil((state.max_steps - state.global_step) / period)
    elif strategy == "epoch":  # without a length, the data count as endless epochs
        epochs = state.num_train_epochs
        saves = epochs - int(state.epoch or 0) if epochs <= state.max_steps else 1
    if (limit := args.save_total_limit or 0) <= 0:
        return saves
    kept = max(limit, 2) if args.metric_for_best_model else limit
    return min(saves, max(1, kept + 1 - len(list_checkpoints(Path(str(args.output_dir))))))


def estimate_checkpoint_bytes(trainer: PluginTrainer, disks: int) -> float:
    """Return the size of a checkpoint on each of some equal disks. Only Adam's kind of state is known."""
    plugin = trainer.plugin
    args = trainer.args
    files = trainer.plugin.stock_files
    counts = {p: get_full_shape(p).numel() for p in trainer.model.parameters() if not is_lazy(p)}
    trained = sum(n * p.itemsize for p, n in counts.items() if p.requires_grad)
    wide = _FLOAT32 * sum(n for p, n in counts.items() if p.requires_grad)
    model = (
        trained
        if getattr(trainer.model, "peft_config", None)
        else sum(n * p.itemsize for p, n in counts.items())
    )
    weights = wide if files.has_master_weights else trained
    group = next(iter(getattr(trainer.optimizer, "param_groups", ())), dict[str, object]())
    moments = 0 if "betas" not in group else wide / 2 if "8bit" in str(args.optim).lower() else 2 * weights
    keeps_workers = worker_files.saves_workers(args)
    differ = plugin.handler.replicas_differ
    moments += weights * (get_window(group) > 1 and (keeps_workers or not differ))
    total: float = model
    if not args.save_only_model and not (files.replaces_optimizer_files and keeps_workers):
        total += moments + model * (files.is_scattered and files.has_model_file and not differ)
    if not keeps_workers or trainer._is_plain_ddp:
        return total
    workers = math.ceil(plugin.handler.separate_workers / disks)
    if files.needs_worker_files(disks > 1):
        total += (weights + moments) * (workers if differ or disks > 1 else 1)
    refers_to_stock_files = can_refer_to_stock_files(plugin, disks)
    if refers_to_stock_files and not args.save_only_model:
        total -= moments  # the first node's are in optimizer.pt
    streams = differ and (is_stream(plugin.averaging) or plugin.settings.has_auto_topology)
    if streams and not (refers_to_stock_files and trained == wide):  # or else the model file has it
        total += wide * (1 if files.replaces_optimizer_files else workers)
    if not differ and is_quantized(plugin.averaging):
        total += wide * math.ceil(plugin.handler.state.machines.num_hosts / disks)
    return total


def list_checkpoints(output: Path) -> dict[int, Path]:
    """Return a Trainer's checkpoint folders by step, oldest first, including incomplete ones."""
    return CheckpointDir(output, TRAINER_PREFIX).list_all_checkpoints()


def warn_of_dispensable_files(output: Path) -> bool:
    """Name the files that can go too, if a script has deleted an optimizer's; return whether it has."""
    for folder in list_checkpoints(output).values():
        if all((folder / name).is_file() for name in OPTIMIZER_FILES[:2]):
            continue
        with suppress(OSError):  # the script may be deleting the folder
            paths = [folder / name for name in list_dispensable_files(folder)]
            sizes = {path.name: path.stat().st_size for path in paths if path.is_file()}
            if sizes:
                patterns = sorted({re.sub(r"[0-9]+", "*", name) for name in sizes})
                logger.warning(
                    "%s has lost its optimizer or schedule, so a resume no longer needs the workers' files. "
                    "To free another %s in each such checkpoint, delete %s there too.",
                    *(folder, format_with_unit(sum(sizes.values()), "B"), " and ".join(patterns)),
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
