"""Write a checkpoint of this package in the stock format of the Trainer or of Accelerate, in one process."""

from __future__ import annotations

import fnmatch
import json
import pickle
import re
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from safetensors import SafetensorError
from torch import Tensor
from torch.utils._pytree import tree_any

from hf_decentral.errors import CheckpointError, out_of_range_error
from hf_decentral.features.export import (
    fsdp_format,
    fsdp_writer,
    memory,
    sharded_export,
    stock_keys,
    zero_writer,
)
from hf_decentral.features.export.lagging_model import (
    WorkerMean,
    catch_up_model_files,
    read_weights_file,
)
from hf_decentral.features.export.sharded_export import ADAPTER_FILE, PEFT_PREFIX, get_peft_name
from hf_decentral.job.checkpoint import edits, mean_state, replicas, workers
from hf_decentral.job.checkpoint import folder as layout
from hf_decentral.job.checkpoint.clipping import read_headroom
from hf_decentral.job.checkpoint.folder import TRAINER_STATE, WORKER, UnusableCheckpointError, read_manifest
from hf_decentral.job.checkpoint.random_states import remove_guards
from hf_decentral.job.checkpoint.shards import (
    ENGINE_KEY,
    FLAT_STATE_KEY,
    SavedShard,
    clone_step_counts,
    place_shards,
    read_state,
)
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import drop_tied_duplicates, get_weights_filename, save_weights
from hf_decentral.job.checkpoint.switch import Method, Switch
from hf_decentral.optimizers import conversion
from hf_decentral.optimizers.export_guard import allow_guarded_files, is_placeholder
from hf_decentral.sync.allreduce.look_ahead import OFFSET
from hf_decentral.sync.gossip.registry import STATE_KEY

_INTERNAL = (layout.OWN_PREFIX, layout.NO_MODEL_NOTE, layout.FROZEN_WEIGHTS)
# The settings in a param group of torch's Adam that AccumAdam does not have.
_ADAM_SETTINGS: State = {
    "amsgrad": False,
    "maximize": False,
    "foreach": None,
    "capturable": False,
    "differentiable": False,
}
_READ_ERRORS = (OSError, RuntimeError, pickle.UnpicklingError)  # of torch.load
_TRAINING_STATE = re.compile(r"(optimizer|scheduler|scaler|rng_state|random_states|trainer_state)([._].*)?")


def export_checkpoint(
    folder: Path,
    output: Path,
    model_only: bool = False,
    max_grad_norm: float | None = 1.0,
    *,
    float32: bool = False,
    unsharded: bool = False,
    processes: int | None = None,
    for_resume: bool = False,
) -> list[str]:
    """Write a checkpoint's averaged model and mean optimizer state to ``output``; return what to tell.

    The arguments are the flags of ``hf-decentral export``, except ``for_resume``. That keeps this package's
    records and offsets, for a temporary copy from which one of its runs resumes.

    Raises:
        CheckpointError: ``output`` exists, the checkpoint is not complete, or memory is short. Nothing is
            written then.
    """
    if processes is not None and processes < 1:
        raise out_of_range_error("--processes", processes, "1 or more", "give the stock job's number of GPUs")
    if output.exists() or folder.resolve() in output.resolve().parents:
        raise CheckpointError(
            f"{output} exists, or is inside the checkpoint", "expected a new folder", "name another one"
        )
    try:
        _verify_checkpoint(folder)
        allow_guarded_files()
        mean = WorkerMean(folder)
        worker = _read_first_worker(folder, mean)
        memory.check_memory(folder, worker, model_only)
        output.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".export-", dir=output.parent) as temporary:
            staged = Path(temporary, "checkpoint")
            _copy_stock_files(folder, staged, model_only)
            remove_guards(folder, staged)
            notes = _write_model(folder, staged, mean)
            if not for_resume:
                notes += _tell_if_weights_look_ahead(folder, worker)
                notes += stock_keys.rewrite_training_arguments(staged)
                stock_keys.drop_callback_records(staged)
            if not model_only:
                optimizers, note = _write_training_state(folder, staged, max_grad_norm, for_resume)
                notes.append(note)
                if optimizers and not unsharded:
                    notes += _write_library_files(folder, staged, optimizers, mean, processes)
                    notes += fsdp_writer.redirect_best_checkpoint(folder, staged, output)
            if float32:
                notes += _widen_model(folder, staged, mean)
            for path in staged.glob(TRAINER_STATE):
                path.touch()  # a newer file would count as edited
            staged.rename(output)
    except (UnusableCheckpointError, OSError, pickle.UnpicklingError, SafetensorError) as error:
        raise CheckpointError(
            f"the checkpoint {folder} cannot be exported ({' '.join(str(error).split())})",
            "expected a complete checkpoint of a Trainer or of save_state(); nothing was written",
            "name another checkpoint, or copy the missing files from where it was written",
        ) from error
    return [f"Wrote {output}.", *notes]


def _verify_checkpoint(folder: Path) -> None:
    """Raise UnusableCheckpointError if the checkpoint is unfinished, or a file on this disk is damaged."""
    if layout.was_written_by_hf_decentral(folder):
        present = [path.name for path in folder.glob(f"{layout.OWN_PREFIX}_*")]
        changed = [*edits.find_edited_files(folder), *edits.list_deleted_files(folder)]
        if not mean_state.list_replica_files(folder):  # only the workers' files refer to these
            common = fnmatch.filter(read_manifest(folder).get("files", ()), layout.COMMON.format("*"))
            changed += [name for name in common if name not in present]
        layout.verify_file_checksums(folder, present, True, changed)
    elif not layout.is_checkpoint_complete(folder) and not any(folder.glob("random_states_*.pkl")):
        raise UnusableCheckpointError(f"it has neither {layout.MANIFEST} nor a complete {TRAINER_STATE}")


def _read_first_worker(folder: Path, mean: WorkerMean) -> State:
    """Return the saved state of a worker's first process; nothing if it is unreadable or may be outdated."""
    if edits.find_edited_files(folder) or edits.list_deleted_files(folder):
        return {}
    with suppress(*_READ_ERRORS):  # an export that needs the workers' files reads them again, and fails then
        return mean.workers[0][0] if mean.workers else {}
    return {}


def _copy_stock_files(folder: Path, staged: Path, model_only: bool) -> None:
    def list_skipped(parent: str, names: list[str]) -> list[str]:
        skipped = (
            n for n in names if n.startswith(_INTERNAL) or (model_only and _TRAINING_STATE.fullmatch(n))
        )
        return list(skipped) if Path(parent) == folder else []

    shutil.copytree(folder, staged, ignore=list_skipped, copy_function=shutil.copyfile)


def _write_library_files(
    folder: Path, staged: Path, optimizers: list[State], mean: WorkerMean, processes: int | None
) -> list[str]:
    """Add the files of FSDP or ZeRO, if one of them saved the checkpoint; return what to tell."""
    if ENGINE_KEY in optimizers[0]:
        return zero_writer.write_zero_files(folder, staged, optimizers, mean, processes)
    notes = ["--processes has no effect, since any number of processes can load it."] if processes else []
    return notes + fsdp_writer.write_fsdp_files(folder, staged, optimizers, mean)


# ---- the model ----


def _write_model(folder: Path, staged: Path, mean: WorkerMean) -> list[str]:
    """Write the weights if only the workers' files hold them."""
    manifest = read_manifest(folder)
    if layout.SHARDS in manifest:
        shards = [state["weights"] for state in _read_rescued_shards(folder)]
        return _write_trainer_weights(place_shards([], *shards), staged)
    if layout.REPLICAS not in manifest:
        if not any(edits.holds_weights(path.name) for path in folder.rglob("*")):
            fsdp_writer.join_model_shards(folder, staged)
        if (folder / TRAINER_STATE).is_file() and sharded_export.list_model_files(staged, 0, True):
            fsdp_format.delete_state_dict(staged, fsdp_format.MODEL)
        if layout.has_shared_model(manifest) and layout.SURVIVOR not in manifest:
            return [catch_up_model_files(folder, staged, mean, get_peft_name)]
        return ["Its model is the checkpoint's."]
    if missing := [name for name in manifest[layout.REPLICAS] if not (folder / name).is_file()]:
        raise UnusableCheckpointError(f"the mean of all workers needs {', '.join(missing)}")
    means = replicas.average_local_weights(folder)
    first = read_state(folder / WORKER.format(0), mmap=True)
    # Averaging has untied the tensors.
    means = [
        {name: untied[name] for name in _drop_tied(saved)}
        for untied, saved in zip(means, first["models"], strict=True)
    ]
    notes = [f"Its model is the mean of {len(layout.list_ranks_by_worker(manifest))} workers."]
    if (folder / layout.FROZEN_WEIGHTS).is_file():
        frozen = read_state(folder / layout.FROZEN_WEIGHTS, mmap=True)
        return notes + _write_trainer_weights(frozen["weights"] | means[frozen["model"]], staged)
    for number, weights in enumerate(means):
        save_weights(weights, staged / get_weights_filename(number, True))
    return notes


def _tell_if_weights_look_ahead(folder: Path, worker: State) -> list[str]:
    """Return a note if the weights were saved at the point ahead, as all releases up to 0.6.0 did."""
    optimizers = worker.get("optimizers", [])
    if not optimizers:
        with suppress(*_READ_ERRORS):  # --model-only does not need this file
            optimizers = [read_state(folder / "optimizer.pt", mmap=True)]
    entries = (entry for saved in optimizers for entry in saved.get("state", {}).values())
    if not any(isinstance(entry, dict) and OFFSET in entry for entry in entries):
        return []
    return ["Its weights are up to one step ahead of the optimizer's own, as they were saved (look_ahead)."]


def _widen_model(folder: Path, staged: Path, mean: WorkerMean) -> list[str]:
    """Rewrite the first model's files in float32, with the workers' master weights where there are any."""
    is_trainer = (folder / TRAINER_STATE).is_file()
    number = -is_trainer
    files = sharded_export.list_model_files(staged, 0, is_trainer)
    models = read_manifest(folder).get(layout.LAYOUT, {}).get("models")
    saved = {name: x for path in files for name, x in read_weights_file(path).items()}
    keys = models[number]["keys"] if models else {name: name for name in saved}
    read = partial(sharded_export.read_named_weights, number=0, keys=keys, is_trainer=is_trainer)
    if not (is_adapter := staged / ADAPTER_FILE in files):
        saved = drop_tied_duplicates(read(staged)) or saved
    exact = mean.read_exact_weights(number, partial(read, folder))
    exact = {get_peft_name(name): x for name, x in exact.items()} if is_adapter else exact
    wide = {name: exact.get(name, x.float()) if x.is_floating_point() else x for name, x in saved.items()}
    for path in (*files, *staged.glob("model*.index.json")):
        path.unlink()
    save_weights(wide, staged / (ADAPTER_FILE if is_adapter else get_weights_filename(0, True)))
    for path in staged.glob("config.json"):  # from_pretrained takes the dtype from there
        config = json.loads(
            path.read_bytes(), object_hook=lambda x: x | {"dtype": "float32"} if "dtype" in x else x
        )
        path.write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
    was_narrow = any(wide[name].dtype != x.dtype for name, x in saved.items())
    return [sharded_export.ROUNDED] if was_narrow and not exact else []


def _read_rescued_shards(folder: Path) -> list[State]:
    return [read_state(folder / name, mmap=True) for name in read_manifest(folder)[layout.SHARDS]]


def _write_trainer_weights(weights: State, staged: Path) -> list[str]:
    """Write a model's or a LoRA adapter's weights as ``save_pretrained`` does."""
    if not all(name.startswith(PEFT_PREFIX) or "prompt_encoder" in name for name in weights):
        save_weights(weights, staged / get_weights_filename(0, True))
        return []
    adapter = {get_peft_name(name): value for name, value in weights.items() if ".default" in name}
    if not any(".lora_" in name for name in adapter):
        raise UnusableCheckpointError(
            "of adapters, only a LoRA named 'default' is written from the workers' files; resume the run, "
            "and call save_model()"
        )
    save_weights(adapter, staged / ADAPTER_FILE)
    (staged / "config.json").unlink(missing_ok=True)  # the base model's
    has_config = (staged / "adapter_config.json").is_file()
    return (
        [] if has_config else ["It lacks adapter_config.json: copy that from another checkpoint of the run."]
    )


def _drop_tied(weights: State) -> dict[str, Tensor]:
    """Return the tensors, with tied ones under their first name only. They may be shards."""
    tensors = {name: value for name, value in weights.items() if isinstance(value, Tensor)}
    kept = drop_tied_duplicates({name: getattr(value, "local", value) for name, value in tensors.items()})
    return {name: tensors[name] for name in kept}


# ---- the optimizer, the schedule and the random numbers ----


def _write_training_state(
    folder: Path, staged: Path, max_grad_norm: float | None, keeps_offsets: bool
) -> tuple[list[State], str]:
    """Write the state of an unsharded run under All-Reduce; return its optimizers, and what to tell."""
    is_trainer = (folder / TRAINER_STATE).is_file()
    state, note = _read_training_state(folder, staged)
    if not state:
        return [], note + fsdp_writer.drop_placeholder(staged)
    switch = Switch(Method.read(folder), Method(), read_headroom(folder, max_grad_norm))
    # A fused AdamW under a loss scale fails on a state that does not say so.
    fused = True if is_trainer or state.get("scaler") else None
    optimizers = [_convert_for_stock(saved, switch, fused) for saved in state["optimizers"]]
    if not keeps_offsets:
        optimizers = list(map(stock_keys.drop_offsets, optimizers))
    plain = [{name: x for name, x in optimizer.items() if name != ENGINE_KEY} for optimizer in optimizers]
    if state.get("scaler"):
        torch.save(state["scaler"], staged / edits.SCALER)
    if not is_trainer:
        _write_loop_state(folder, staged, state | {"optimizers": plain})
        return optimizers, note
    fsdp_format.delete_state_dict(staged, fsdp_format.OPTIMIZER)
    torch.save(plain[0], staged / "optimizer.pt")
    if "scheduler" in state:
        torch.save(state["scheduler"], staged / "scheduler.pt")
    elif (folder / "scheduler.pt").is_file():  # without the guard that 0.6.0 put there
        torch.save(torch.load(folder / "scheduler.pt", weights_only=True), staged / "scheduler.pt")
    return optimizers, note


def _read_training_state(folder: Path, scratch: Path) -> tuple[State, str]:
    """Return a worker's saved state with the mean moments, and a sentence that says whose they are."""
    manifest = read_manifest(folder)
    one = "Its optimizer state is the checkpoint's"
    if layout.SHARDS in manifest:
        shards = _read_rescued_shards(folder)
        optimizer = place_shards([], *(shard["optimizer"] for shard in shards))
        return {"optimizers": [optimizer], "scheduler": shards[0]["scheduler"]}, f"{one}."
    # A sharded run's moments are only in the workers' files.
    is_outdated = edits.list_changed_state_files(folder) and not is_placeholder(folder / edits.FSDP_OPTIMIZER)
    files = {} if is_outdated else mean_state.list_replica_files(folder)
    states = (read_state(paths[0], mmap=True) for paths in files.values())
    state = next((state for state in states if "optimizers" in state), {})
    if any(FLAT_STATE_KEY in saved for saved in state.get("optimizers", ())):
        return state, "Its optimizer starts with new moments, since the saved ones fit only ZeRO's buffers."
    # A node of one process has shards too.
    is_full = not tree_any(lambda x: isinstance(x, SavedShard), state.get("optimizers"))
    if state and manifest["topology"] == Method().topology and is_full and len(files[min(files)]) == 1:
        return state, f"{one}."
    if not workers.has_differing_replicas(manifest):
        files = dict(list(files.items())[:1])
    if found := list(filter(None, map(mean_state.read_replica, files.values()))):
        mean = mean_state.average_states(state["optimizers"], found)
        total = len(layout.list_ranks_by_worker(manifest))
        note = f"Its optimizer state is the mean of {len(found)} of the {total} workers."
        note = note if workers.has_differing_replicas(manifest) else f"{one}."
        return state | {"optimizers": mean}, note
    whose = ", which is one worker's." if workers.has_differing_replicas(manifest) else "."
    if state and ((is_full and len(files[min(files)]) == 1) or layout.NODE_RANKS in manifest):
        return state, one + whose
    if (folder / "optimizer.pt").is_file():
        return {"optimizers": [read_state(folder / "optimizer.pt", mmap=True)]}, one + whose
    if state:  # of a sharded worker, whose kind of state has no mean
        by_rank = (read_state(path, mmap=True)["optimizers"] for path in files[min(files)])
        joined = place_shards([], *([opt | {STATE_KEY: {}} for opt in opts] for opts in by_rank))
        return state | {"optimizers": clone_step_counts(joined)}, one + whose
    if optimizers := fsdp_writer.read_library_optimizers(folder, scratch):
        return {"optimizers": optimizers}, one + whose
    return {}, "No optimizer state was converted, since this disk has none that can be."


def _convert_for_stock(state: State, switch: Switch, fused: bool | None) -> State:
    """Return an optimizer's state without that of gossip, and an AccumAdam's as Adam's."""
    noise = switch.compute_noise(state.get(STATE_KEY, {}).get("step", 0))
    groups = [_ADAM_SETTINGS | {"fused": fused} for _ in state["param_groups"]]
    if conversion.changes_kind(state, groups) or (noise != 1 and conversion.is_convertible(state)):
        state = conversion.convert_state(state, groups, noise)
    dropped = STATE_KEY, FLAT_STATE_KEY
    return {name: value for name, value in state.items() if name not in dropped}


def _write_loop_state(folder: Path, staged: Path, state: State) -> None:
    """Write the files that Accelerate's ``load_state`` reads besides the weights."""
    for kind in ("optimizer", "scheduler"):
        for number, values in enumerate(state[f"{kind}s"]):
            torch.save(values, staged / (f"{kind}_{number}.bin" if number else f"{kind}.bin"))
    for number, loader in enumerate(state["loaders"]):
        if loader["stateful"] is not None:
            torch.save(loader["stateful"], staged / f"dl_state_dict{f'_{number}' if number else ''}.bin")
    for path in sorted(folder.glob(workers.CUSTOM_OBJECTS.format("*")))[:1]:
        for number, values in enumerate(torch.load(path, "cpu", weights_only=True)):
            torch.save(values, staged / f"custom_checkpoint_{number}.pkl")
    for path in folder.glob(WORKER.format("*")):
        saved = read_state(path, mmap=True)
        torch.save(
            _convert_random_state(saved), staged / f"random_states_{layout.parse_file_rank(path.name)}.pkl"
        )


def _convert_random_state(state: State) -> State:
    kind, keys, *rest = state["random"]["numpy"]
    return {
        "step": state["step"],
        "random_state": state["random"]["python"],
        "numpy_random_seed": (kind, keys.numpy().astype(np.uint32), *rest),
        "torch_manual_seed": state["random"]["torch"],
    }
