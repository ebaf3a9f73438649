"""An Accelerator's ``save_state`` and ``load_state``.

A checkpoint contains:

    decentral.json              workers, topology, fingerprint, size and CRC-32 of every file: written last
    model.safetensors           the consensus (the mean of all workers), for inference
    decentral_worker_3.pt       worker 3's replica, optimizers, schedulers, scaler, loaders, random state
    decentral_custom_3.pkl      worker 3's registered objects, if any

Under All-Reduce the replicas are equal, and only the first worker's file of each disk holds one.
A signal under gossip leaves no consensus; see :mod:`hf_decentral.job.checkpoint.replicas`.
"""

from __future__ import annotations

import os
import pickle
import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import load as load_plain
from safetensors.torch import load_file, save_file

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import clipping, replicas, snapshot
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.directory import ACCELERATE_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import warn_if_disks_not_shared
from hf_decentral.job.checkpoint.file_sums import start_flush
from hf_decentral.job.checkpoint.folder import (
    MANIFEST,
    RECEIVED,
    WORKER,
    UnusableCheckpointError,
    describe_unreadable_checkpoint,
    has_shared_model,
    is_checkpoint_complete,
    lacks_averaged_weights,
    make_run_mismatch_error,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.launcher_files import report_loop_checkpoint
from hf_decentral.job.checkpoint.progress import read_stock_progress
from hf_decentral.job.checkpoint.shards import clone_step_counts, read_state
from hf_decentral.job.checkpoint.skipped import check_format_versions, set_aside_skipped_checkpoints
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.workers import (
    CUSTOM_OBJECTS,
    CheckpointablePlugin,
    build_manifest,
    can_resume_exactly,
    can_resume_from_any_rank_file,
    check_ranks_see_same_checkpoint,
    choose_rank_to_load_from,
    describe_partly_loaded_checkpoint,
    has_file_for_each_rank,
    has_identical_replicas,
    list_saved_ranks,
    read_worker_file,
    restore_worker_states,
    verify_worker_files,
    write_worker_file,
)
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.utils.launched import declare_checkpoint_folder
from hf_decentral.utils.shard_reads import keep_state_dict_sharded

_HOOKS = "decentral_hooks"  # without the mean, save hooks see one replica, and write it here


def save_state(
    plugin: CheckpointablePlugin,
    output_dir: str | os.PathLike[str] | None = None,
    safe_serialization: bool = True,
    **_engine_options: Any,
) -> Path:
    """Save a checkpoint with every worker's state and the average of their weights. Collective.

    The folder is written under another name and then renamed, so a failure leaves an earlier checkpoint of
    that name intact. Inside ``exit_if_preempted``, gossiping workers skip the average.

    Args:
        output_dir: the folder; with automatic checkpoint naming, the next numbered one is taken instead.
        safe_serialization: save the averaged weights as safetensors, else as ``pytorch_model.bin``.

    Raises:
        CheckpointError: on every worker, if one could not write its part.
    """
    accelerator = plugin.accelerator
    project = plugin.accelerator.project_configuration
    if project.automatic_checkpoint_naming:
        last = max(_get_checkpoint_dir(plugin).list_all_checkpoints(), default=-1)
        project.iteration = max(plugin.handler.gather(max(project.iteration, last + 1)))
        target = _get_checkpoint_dir(plugin).get_checkpoint_path(project.iteration)
    else:
        target = _require_checkpoint_path(output_dir)
    saving = CheckpointWriter(target, accelerator.process_index, plugin.handler.gather)
    saving.elect_writers_and_create_folder()
    if accelerator.is_main_process:
        warn_if_disks_not_shared(
            str(target.parent), saving.disks, False, has_identical_replicas(plugin.handler)
        )
    with saving.wait_for_slow_disks_without_timeout(accelerator.num_processes):
        with plugin.handler.checkpoints.gather_moments():
            metadata = _write_checkpoint_files(plugin, saving, safe_serialization)
        metadata["fingerprint"] = snapshot.build_compatibility_fingerprint(accelerator)
        metadata |= clipping.describe_loop_clipping(accelerator, plugin.handler.gather)
        saving.commit(build_manifest(plugin, target, plugin.handler.gather) | metadata)
        if project.automatic_checkpoint_naming and saving.is_writer:
            declare_checkpoint_folder(target.parent, project.total_limit)
            _get_checkpoint_dir(plugin).rotate_checkpoints(project.total_limit)
        if project.total_limit:
            saving.gather_after_writing(None)
    project.iteration += 1
    report_loop_checkpoint(target)
    return target


def _write_checkpoint_files(
    plugin: CheckpointablePlugin, writer: CheckpointWriter, safe_serialization: bool
) -> dict[str, Any]:
    """Write all files of a checkpoint, and return extra entries for its manifest. Collective."""
    accelerator = plugin.accelerator
    if replicas.must_save_without_averaging(plugin.handler):
        if accelerator._save_model_state_pre_hook:
            writer.run_on_all_ranks(
                lambda: _run_save_hooks(accelerator, writer.path / _HOOKS, writer.is_writer)
            )
        layouts = [replicas.describe_shard_layout(model) for model in snapshot.get_models(accelerator)]
        writer.run_on_all_ranks(lambda: _write_worker_state(plugin, writer, {"layouts": layouts}))
        return replicas.gather_worker_file_checksums(writer, accelerator.num_processes)
    with ExitStack() as stack:
        for model in accelerator._models:
            if plugin.handler.exchanges_parameters(model):
                stack.enter_context(plugin.handler.averaged(model))
        writer.run_on_all_ranks(lambda: _write_averaged_weights(plugin, writer, safe_serialization))
    writer.run_on_all_ranks(lambda: _write_worker_state(plugin, writer, {}))
    return {}


def _run_save_hooks(accelerator: Accelerator, folder: Path, is_writer: bool) -> list[State]:
    """Run Accelerate's save hooks, and return the weights that remain to be written."""
    weights = [snapshot.get_full_state_dict(model, is_writer) for model in snapshot.get_models(accelerator)]
    folder.mkdir(exist_ok=True)
    for hook in accelerator._save_model_state_pre_hook.values():
        hook(accelerator._models, weights, str(folder))  # as in Accelerate, a hook may remove weights
    return weights


def _write_averaged_weights(
    plugin: CheckpointablePlugin, writer: CheckpointWriter, safe_serialization: bool
) -> None:
    """Write the models' current weights, which the caller has averaged, once per disk."""
    weights = _run_save_hooks(plugin.accelerator, writer.path, writer.is_writer)
    if writer.is_writer:
        for k, state in enumerate(weights):
            path = writer.path / get_weights_filename(k, safe_serialization)
            if safe_serialization:
                save_weights(state, path)
            else:
                torch.save(state, path)
            start_flush([path])


def _write_worker_state(plugin: CheckpointablePlugin, writer: CheckpointWriter, extra_state: State) -> None:
    """Write this worker's training state, and the objects passed to ``register_for_checkpointing``."""
    accelerator = plugin.accelerator
    state = (
        snapshot.get_training_loop_state(accelerator)
        | {"progress": plugin.progress.state_dict()}
        | extra_state
    )
    if writer.is_writer or not has_identical_replicas(plugin.handler):
        state |= snapshot.get_model_and_optimizer_states(accelerator)
    write_worker_file(plugin, writer, state)
    if accelerator._custom_objects:
        custom = [registered.state_dict() for registered in accelerator._custom_objects]
        torch.save(custom, writer.path / CUSTOM_OBJECTS.format(accelerator.process_index))


def get_weights_filename(index: int, safetensors: bool) -> str:
    """Return the weights file name of prepared model number ``index``, as ``from_pretrained`` expects."""
    name = "model{}.safetensors" if safetensors else "pytorch_model{}.bin"
    return name.format(f"_{index}" if index else "")


def save_weights(weights: State, path: Path) -> None:
    """Write a safetensors file, with tied weights once."""
    save_file(drop_tied_duplicates(weights), path, metadata={"format": "pt"})


def drop_tied_duplicates(state: State) -> dict[str, torch.Tensor]:
    """Return the tensors with tied ones under their first name only, as safetensors requires."""
    seen: set[int] = set()
    single = {}
    for name, tensor in state.items():
        if isinstance(tensor, torch.Tensor) and not (tensor.numel() and tensor.data_ptr() in seen):
            seen.add(tensor.data_ptr())
            single[name] = tensor.contiguous()
    return single


# ---- load_state ----


def load_state(
    plugin: CheckpointablePlugin,
    input_dir: str | os.PathLike[str] | None = None,
    load_kwargs: dict[str, Any] | None = None,
    **load_model_kwargs: Any,
) -> None:
    """Resume exactly where :func:`save_state` was called. Collective.

    If the number of workers changed, or gossip gives way to All-Reduce, all start from the mean of the saved
    weights and moments, and a warning is logged. From a checkpoint of stock Accelerate, all workers load its
    single replica. The state of Adam is converted for AccumAdam, and the other way round.

    Args:
        input_dir: the folder. None loads the latest numbered one. Machines that lack it get a copy.
        load_kwargs, load_model_kwargs: passed to Accelerate for a stock checkpoint; otherwise unused.

    Raises:
        CheckpointError: on every worker, if one has no complete checkpoint of this run. Nothing is changed.
    """
    from hf_decentral.job.checkpoint.switch import Switch, convert_loaded_states  # it loads AccumAdam

    folder = _find_and_share_checkpoint(plugin, input_dir)
    switch = Switch.read(folder, plugin, clipping.restore_headroom(plugin.accelerator, folder))
    with convert_loaded_states(plugin.accelerator._optimizers, switch):
        if all(plugin.handler.gather(_is_accelerate_checkpoint(folder))):
            _load_accelerate_checkpoint(plugin, folder, {"load_kwargs": load_kwargs, **load_model_kwargs})
        else:
            _load_worker_files(plugin, folder)
    if input_dir is None:
        rank = plugin.accelerator.process_index
        set_aside_skipped_checkpoints(_get_checkpoint_dir(plugin), folder, rank, plugin.handler.gather)


def _load_worker_files(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Load a checkpoint that :func:`save_state` has written. Collective."""
    accelerator = plugin.accelerator
    project = plugin.accelerator.project_configuration
    mean = None
    needs_mean = lacks_averaged_weights(folder) and not can_resume_exactly(plugin, read_manifest(folder))
    if all(plugin.handler.gather(needs_mean)):
        check_ranks_see_same_checkpoint(plugin, folder)
        mean = replicas.read_averaged_weights(folder, plugin.handler, accelerator)
    read = partial(_read_worker_state, plugin, folder, mean)
    restore_worker_states(plugin, folder, read, partial(_load_worker_state, plugin, folder))
    if project.automatic_checkpoint_naming:
        number = _get_checkpoint_dir(plugin).parse_checkpoint_number(folder)
        if number is not None:
            project.iteration = number + 1


def _find_and_share_checkpoint(
    plugin: CheckpointablePlugin, input_dir: str | os.PathLike[str] | None
) -> Path:
    """Return the folder to load, after sending it to the machines that lack it. Collective."""
    from hf_decentral.job.checkpoint import copies  # only a resume loads it

    accelerator = plugin.accelerator
    project = plugin.accelerator.project_configuration
    if input_dir is None and project.automatic_checkpoint_naming:
        directory = _get_checkpoint_dir(plugin)
        check_format_versions(directory.list_all_checkpoints().values(), plugin.handler.gather)
        directory.restore_backups(accelerator.process_index, plugin.handler.gather)
        latest = copies.find_latest_checkpoint(
            plugin, directory, lambda f: is_checkpoint_complete(f) or _is_accelerate_checkpoint(f)
        )
        # Without one, loading the newest folder reports what it lacks.
        folder = latest or directory.get_checkpoint_path(max(directory.list_all_checkpoints(), default=0))
    else:
        folder = _require_checkpoint_path(input_dir)
        check_format_versions([folder], plugin.handler.gather)
    plugin.follow_checkpoint(folder, torch.nn.ModuleList(accelerator._models))
    saving = CheckpointWriter(folder, accelerator.process_index, plugin.handler.gather)
    first = accelerator.is_local_main_process and folder.parent.is_dir()
    run_on_all_ranks(
        plugin.handler.gather,
        lambda: saving.recover_interrupted_save() if first else None,
        describe_unreadable_checkpoint(folder),
    )
    copies.share_checkpoint(plugin, folder)
    return folder


def _is_accelerate_checkpoint(folder: Path) -> bool:
    """Return whether stock Accelerate wrote this checkpoint."""
    return not (folder / MANIFEST).exists() and any(folder.glob("random_states_*.pkl"))


def _load_accelerate_checkpoint(plugin: CheckpointablePlugin, folder: Path, options: dict[str, Any]) -> None:
    """Load a checkpoint of stock Accelerate on every worker. Collective."""
    load = partial(Accelerator.load_state, plugin.accelerator, str(folder), **options)
    plugin.stock_files.check_checkpoint(folder)
    with (
        plugin.stock_files.adapt_optimizers(plugin.accelerator._optimizers, folder),
        keep_state_dict_sharded(),
    ):
        run_on_all_ranks(plugin.handler.gather, load, describe_partly_loaded_checkpoint(folder))
    plugin.progress.load_state_dict(read_stock_progress(folder))
    plugin.handler.load_state_dict(())
    for handle in plugin.handler.handles:
        handle.average_parameters()  # resets the averaging method's state, which belonged to one worker


def _read_worker_state(plugin: CheckpointablePlugin, folder: Path, mean_weights: list[State] | None) -> State:
    """Return this worker's saved state on the CPU, after checking that it matches the run."""
    accelerator = plugin.accelerator
    manifest = read_manifest(folder)
    verify_worker_files(plugin, folder)
    if not plugin.accepts_topology(str(manifest.get("topology"))) and not _switches_method(plugin, manifest):
        raise make_run_mismatch_error("the topology", repr(manifest.get("topology")), repr(plugin.topology))
    saved = manifest.get("fingerprint", {})
    expected = snapshot.build_compatibility_fingerprint(accelerator)
    for what in (*expected, *saved):
        if _unify_adams(what, saved.get(what)) != _unify_adams(what, expected.get(what)):
            raise make_run_mismatch_error(what, saved.get(what, "not there"), expected.get(what, "not there"))
    state = read_worker_file(plugin, folder)
    if "models" not in state:
        others = (
            read_state(folder / WORKER.format(k), accelerator.device.type != "cpu")
            for k in list_saved_ranks(folder)
        )
        first = next(other for other in others if "models" in other)
        optimizers = clone_step_counts(first["optimizers"])
        state |= {"models": first["models"], "optimizers": optimizers}
    if mean_weights is not None:
        state["weights"] = mean_weights
    elif not can_resume_exactly(plugin, manifest) and not can_resume_from_any_rank_file(plugin, manifest):
        paths = [folder / get_weights_filename(k, True) for k in range(len(accelerator._models))]
        state["weights"] = [
            load_file(path)
            if path.is_file()
            else load_plain(folder / get_weights_filename(k, False), map_location="cpu")
            for k, path in enumerate(paths)
        ]
    if accelerator._custom_objects:
        path = folder / CUSTOM_OBJECTS.format(choose_rank_to_load_from(plugin, folder))
        state["custom"] = _read_registered_objects(path, path.name in manifest.get(RECEIVED, ()))
    return state


def _switches_method(plugin: CheckpointablePlugin, manifest: dict[str, Any]) -> bool:
    """Return whether a run moves between All-Reduce, gossip and streamed gossip, whose topologies differ."""
    changes_streaming = has_shared_model(manifest) != is_stream(plugin.averaging)
    return changes_streaming or ALLREDUCE in (manifest.get("topology"), plugin.topology)


def _unify_adams(label: str, value: str | None) -> str | None:
    """Return an entry of a fingerprint with torch's names for the kinds of Adam whose states convert."""
    if not value or label != "the optimizers":
        return value
    return re.sub("FusedAdam|DeepSpeedCPUAdam", "AdamW", value).replace("AccumAdam", "Adam")


def _read_registered_objects(path: Path, was_received: bool) -> Any:
    """Return the registered objects' states. As in Accelerate they may hold anything, unless received."""
    try:
        return torch.load(path, map_location="cpu", weights_only=was_received)
    except pickle.UnpicklingError as error:
        if not was_received:
            raise
        raise UnusableCheckpointError(
            f"{path.name} came from another machine and holds more than tensors and plain values; allow its "
            "classes with torch.serialization.add_safe_globals, or copy the whole folder by hand"
        ) from error


def _load_worker_state(plugin: CheckpointablePlugin, folder: Path, state: State, _: bool) -> None:
    """Run the load hooks, then load ``state`` into the Accelerator's objects."""
    accelerator = plugin.accelerator
    for hook in accelerator._load_model_state_pre_hook.values():
        hook(list(accelerator._models), str(folder / _HOOKS if lacks_averaged_weights(folder) else folder))
    if "weights" in state:
        snapshot.load_shared_weights_and_optimizers(
            accelerator, plugin.handler.handles, state["weights"], state
        )
    else:
        snapshot.load_model_and_optimizer_states(accelerator, plugin.handler.handles, state)
    for registered, values in zip(accelerator._custom_objects, state.get("custom", ()), strict=True):
        registered.load_state_dict(values)
    if has_file_for_each_rank(plugin, read_manifest(folder)):
        snapshot.load_training_loop_state(accelerator, state)
    else:
        snapshot.load_scheduler_and_scaler_state(accelerator, state)
    plugin.progress.load_state_dict(state["progress"])


def _get_checkpoint_dir(plugin: CheckpointablePlugin) -> CheckpointDir:
    """Return the directory that Accelerate's automatic checkpoint naming uses."""
    return CheckpointDir(Path(plugin.accelerator.project_dir).absolute(), ACCELERATE_PREFIX)


def _require_checkpoint_path(folder: str | os.PathLike[str] | None) -> Path:
    """Return the folder as an absolute path; raise if none was given."""
    if folder is None:
        raise CheckpointError(
            "no folder was named",
            "a folder, or automatic_checkpoint_naming in the project configuration",
            "call save_state(folder) or load_state(folder)",
        )
    return Path(folder).expanduser().absolute()
