"""Choose the checkpoint that a Trainer resumes from, and make sure that every worker can read it."""

from __future__ import annotations

import logging
import pickletools
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

from torch import nn
from transformers.trainer import TRAINER_STATE_NAME, TRAINING_ARGS_NAME

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.job.checkpoint import copies, skipped
from hf_decentral.job.checkpoint import workers as checkpoint
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import (
    JIT_MARKER,
    LACKS,
    RESCUED,
    SKIPPED,
    SURVIVOR,
    UnusableCheckpointError,
    describe_unreadable_checkpoint,
    get_saved_world_size,
    has_manifest,
    is_checkpoint_complete,
    lacks_averaged_weights,
    parse_file_rank,
    read_manifest,
    run_on_all_ranks,
    was_written_by_hf_decentral,
)
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import read_state_entry
from hf_decentral.job.checkpoint.random_states import WORLD_SIZE_FILE
from hf_decentral.job.checkpoint.request import RESUME_LATEST as RESUME_LATEST
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine, get_machine
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.log import describe_workers, print_status, warn_once

logger = logging.getLogger(__name__)


def _check_checkpoint_readable(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Check that every worker can read a checkpoint, ours or the stock Trainer's. Collective.

    Raises:
        CheckpointError: on every worker, if one cannot read its files.
    """

    def check_folder() -> None:
        if not folder.is_dir():
            raise UnusableCheckpointError(f"there is no folder {folder}")
        if has_manifest(folder) and not (folder / TRAINER_STATE_NAME).is_file():
            raise UnusableCheckpointError(
                f"{TRAINER_STATE_NAME} is missing; merge the folders of all hosts, on each host"
            )
        if was_written_by_hf_decentral(folder):
            checkpoint.verify_worker_files(plugin, folder)  # stock checkpoints have no manifest
        elif (folder / JIT_MARKER).exists():
            raise UnusableCheckpointError(
                f"it holds {JIT_MARKER}; resume_from_checkpoint=True takes the last complete one"
            )

    run_on_all_ranks(plugin.handler.gather, check_folder, describe_unreadable_checkpoint(folder))


def resolve_checkpoint(
    plugin: DecentralizedPlugin,
    model: nn.Module,
    output_dir: str,
    resume_from: Any,
    is_stock: bool,
    compares: bool,
) -> str | None:
    """Return the folder that ``resume_from_checkpoint`` selects, or None for a new run. Collective.

    Args:
        compares: whether this rank compares its disk's files with those of the first.
    """
    gather = plugin.handler.gather
    resume_from = _reconcile_found_checkpoints(plugin, Path(output_dir), resume_from)
    is_auto = resume_from == "auto"
    rank = plugin.accelerator.process_index
    wants_latest = resume_from in RESUME_LATEST
    named_folder = Path(resume_from).expanduser() if resume_from and not wants_latest else None

    # A resumed run may have been killed while it rewrote its checkpoint.
    directory = CheckpointDir(named_folder.parent if named_folder else output_dir, TRAINER_PREFIX)
    directory.restore_backups(rank, gather, folder_name=named_folder.name if named_folder else None)
    if wants_latest:
        has_checkpoint = _has_checkpoint_to_resume(plugin, Path(output_dir))
        if is_auto and not has_checkpoint:
            skipped.refuse_restart_over_damaged_checkpoint(directory, gather, ignore_stock=True)
            skipped.set_aside_skipped_checkpoints(directory, None, rank, gather)
        resume_from = has_checkpoint or not is_auto
    _check_workers_agree_on_resuming(
        plugin, str((named_folder or Path(output_dir)).absolute()) if resume_from else ""
    )
    if not resume_from:
        return None

    # resume_from_checkpoint=True takes the highest step, as in the stock Trainer; "auto" takes the latest
    # run.
    output = CheckpointDir(output_dir, TRAINER_PREFIX, by_run=is_auto)
    folder = named_folder or _require_latest_checkpoint(plugin, output)
    skipped.check_format_versions([folder], gather)
    plugin.follow_checkpoint(folder, model)
    gather = plugin.handler.gather  # the checkpoint's method may have brought another handler
    copies.share_checkpoint(plugin, folder, compares)
    best = gather(read_state_entry(folder, "best_model_checkpoint"))[0]  # the end of training loads it
    if isinstance(best, str) and Path(best).name.startswith(TRAINER_PREFIX):
        copies.share_checkpoint(plugin, folder.parent / Path(best).name)
    copies.warn_of_missing_files(folder)
    _warn_of_partial_rescue(folder)

    needs_full_check = (folder / JIT_MARKER).exists() or RESCUED in read_manifest(folder)
    if any(gather(lacks_averaged_weights(folder))):
        _check_checkpoint_readable(plugin, folder)
        checkpoint.check_ranks_see_same_checkpoint(plugin, folder)
    elif not is_stock or any(gather(needs_full_check)):
        _check_checkpoint_readable(plugin, folder)
    else:
        _check_same_checkpoint_step(plugin, folder)
    if all(gather(folder.parent.resolve() == output.folder.resolve())):
        skipped.set_aside_skipped_checkpoints(output, folder, rank, gather, is_named=bool(named_folder))
    if plugin.accelerator.is_local_main_process:
        print_status(f"Loading the checkpoint {folder}.")
        survivor = read_manifest(folder).get(SURVIVOR)
        if survivor is not None:
            print_status(
                f"Worker {survivor} saved it after a machine failure. All workers resume from that one's "
                "weights and optimizer state, without what the others had not sent yet."
            )
    return str(folder)


def _reconcile_found_checkpoints(plugin: DecentralizedPlugin, output: Path, resume_from: Any) -> Any:
    """Return one request for all workers of a script that looks for checkpoints itself. Collective.

    ``get_last_checkpoint`` finds none on a new machine, and an older or unfinished one on a lost machine.
    """
    folders = [
        path.absolute() for path in CheckpointDir(output, TRAINER_PREFIX).list_all_checkpoints().values()
    ]
    named = [Path(str(resume_from)).absolute()] if resume_from else []
    is_in_output = named and named[0].parent == output.absolute() and named[0].name.startswith(TRAINER_PREFIX)
    local_finding = (
        named[0].name if is_in_output else "",
        named == folders[-1:],
        all(map(is_checkpoint_complete, named)),
    )
    names, are_last, are_complete = zip(*plugin.handler.gather(local_finding), strict=True)
    if names[0] and all(are_last) and (len(set(names) - {""}) > 1 or not all(are_complete)):
        return True
    return resume_from or (str(output / names[0]) if names[0] else None)


def _warn_of_partial_rescue(folder: Path) -> None:
    manifest = read_manifest(folder)
    if lacking := manifest.get(LACKS):
        warn_once(f"{folder} was saved after a machine failure, and lacks the script's {', '.join(lacking)}.")
    elif skipped := manifest.get(SKIPPED):
        warn_once(
            f"{folder} was saved after a machine failure, without the script's {' and '.join(skipped)}. "
            "It has all trained parameters, but no file that the script would have added."
        )


def _count_saved_processes(folder: Path) -> int:
    """Return how many processes saved a checkpoint, as far as this disk shows; 0 if it does not."""
    if manifest := read_manifest(folder):
        return get_saved_world_size(manifest)[1]
    try:
        return int((folder / WORLD_SIZE_FILE).read_bytes())
    except (OSError, ValueError):
        ranks = [parse_file_rank(path.name) or 0 for path in folder.glob("rng_state*.pth")]
        # The other machines' random states may be on none of the present disks.
        return max(max(ranks) + 1, _read_pickled_process_count(folder)) if ranks else 0


def _read_pickled_process_count(folder: Path) -> int:
    """Return the number of processes in a checkpoint's training arguments, or 0. Nothing is unpickled."""
    with suppress(OSError, ValueError, KeyError, BadZipFile), ZipFile(folder / TRAINING_ARGS_NAME) as archive:
        operations = pickletools.genops(archive.read("training_args/data.pkl"))
        values = [value for operation, value, _ in operations if not operation.name.endswith("PUT")]
        count = values[values.index("num_processes", values.index("distributed_state")) + 1]
        return count if isinstance(count, int) else 0
    return 0


def warn_if_world_size_changed(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Warn if another number of processes loads a checkpoint's stock files. Collective."""
    saved = max(plugin.handler.gather(_count_saved_processes(folder)))
    now = plugin.accelerator.num_processes
    if saved not in (0, now) and plugin.accelerator.is_main_process:
        batch = (
            "The global batch and the position in the data change with that, unless the batch size or "
            "gradient_accumulation_steps makes up for it."
        )
        if plugin.settings.same_batch:
            condition = f", if that run had {SAME_BATCH} too" if saved > 1 else ""
            batch = f"The global batch stays the same{condition}."
        logger.warning(
            "%s was written by %s and is loaded by %d. %s The optimizer's state is kept, but no quantization "
            "residuals.",
            *(folder, describe_workers(saved, saved), now, batch),
        )


def _name_findings(plugin: DecentralizedPlugin, findings: list[str]) -> str:
    """Return a phrase such as "step 2 on alpha; step 4 on beta" for the ranks' findings. Collective."""
    machines = plugin.handler.gather(get_machine())
    phrases = []
    for finding in dict.fromkeys(filter(None, findings)):
        ranks = [rank for rank, rank_finding in enumerate(findings) if rank_finding == finding]
        phrases.append(f"{finding} on {describe_ranks_by_machine(ranks, machines)}")
    return "; ".join(phrases)


def _check_workers_agree_on_resuming(plugin: DecentralizedPlugin, folder: str) -> None:
    """Raise if only some workers have a folder to resume from. Collective."""
    folders = plugin.handler.gather(folder)
    if any(folders) and not all(folders):
        raise CheckpointError(
            f"some workers resume from {_name_findings(plugin, folders)}, and the others start a new run",
            "all workers resume from the same step",
            "for a new run, delete the old output_dir on that machine too, or give another one; to resume, "
            f"put {RESUME_VARIABLE}=auto before the command, which sends the latest checkpoint to the "
            "machines that lack it",
        )


def _check_same_checkpoint_step(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Raise if the workers found stock Trainer checkpoints of different steps. Collective."""
    step = read_state_entry(folder, "global_step")
    own = f"no {TRAINER_STATE_NAME}" if step is None else f"step {step}"
    if len(set(steps := plugin.handler.gather(own))) > 1:
        raise CheckpointError(
            f"the workers found different checkpoints ({_name_findings(plugin, steps)})",
            "all workers resume from the same step",
            f"name the same checkpoint everywhere, or put {RESUME_VARIABLE}=auto before the command",
        )


def _has_checkpoint_to_resume(plugin: DecentralizedPlugin, output: Path) -> bool:
    """Return whether any worker has a checkpoint; raise if the newest is from an elastic run. Collective."""
    directory = CheckpointDir(output, TRAINER_PREFIX)
    latest = directory.find_latest(*directory.list_host_directories())
    own = (
        (directory.parse_checkpoint_number(latest), latest.parent == output, str(latest))
        if latest
        else (0, True, "")
    )
    _, ordinary, newest, machine = max(map(tuple, plugin.handler.gather((*own, get_machine()[0]))))
    if not ordinary:
        raise CheckpointError(
            f"the newest checkpoint, {newest!r}, is of a run with a lighthouse, and is on {machine}",
            f"without one, a run resumes from the checkpoints directly in {str(output)!r}",
            "continue with --lighthouse, or give the path of a checkpoint as resume_from_checkpoint",
        )
    return bool(newest)


def _require_latest_checkpoint(plugin: DecentralizedPlugin, directory: CheckpointDir) -> Path:
    """Return the latest checkpoint that is complete on any disk; raise if there is none. Collective."""
    output = directory.root
    chosen = copies.find_latest_checkpoint(plugin, directory)
    if chosen is None and any(plugin.handler.gather(bool(directory.list_complete_checkpoints()))):
        raise SettingsError(
            f"the machines have different saves under the same names in {output}",
            "all workers resume from one save",
            "move that folder away on the machines whose checkpoints are not wanted; they then get a copy",
        )
    if chosen is None:
        skipped.refuse_restart_over_damaged_checkpoint(directory, plugin.handler.gather)
        raise SettingsError(
            f"No valid checkpoint found in output directory ({output}) for resume_from_checkpoint=True",
            "a folder checkpoint-N that is complete on some machine: it has decentral.json, or under plain "
            "All-Reduce trainer_state.json",
            "name a checkpoint by its path, or start a new run; 'auto' does so when there is none",
        )
    return chosen
