"""``save_state`` and ``load_state`` of an Accelerator, and what the Trainer's checkpoints share with them.

The folder of a checkpoint:

    decentral.json              workers, topology, fingerprint, size and CRC-32 of every file: written last
    model.safetensors           the consensus: what anybody loads
    decentral_worker_3.pt       worker 3's replica, moments, schedulers, scaler, loaders, random numbers
    decentral_custom_3.pkl      worker 3's registered objects, where there are any

Under All-Reduce the replicas are equal, and only the first worker's file of each disk holds one.
A signal under gossip leaves no consensus; see :mod:`hf_decentral.checkpoint.replicas`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import torch
from accelerate import Accelerator
from accelerate.utils import load as load_plain
from safetensors.torch import load_file, save_file

from hf_decentral.checkpoint import replicas, snapshot
from hf_decentral.checkpoint.directory import (
    ACCELERATE_PREFIX,
    CheckpointDir,
)
from hf_decentral.checkpoint.disks import Gather, announce_disks
from hf_decentral.checkpoint.folder import (
    MANIFEST,
    REPLICAS,
    WORKER,
    Saving,
    check,
    is_complete,
    lacks_mean,
    not_loaded,
    other_run,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.checkpoint.progress import Progress
from hf_decentral.checkpoint.snapshot import State
from hf_decentral.engine.gradients import all_finite
from hf_decentral.engine.handler import SyncHandler, describe_workers
from hf_decentral.errors import CheckpointError

_CUSTOM = "decentral_custom_{}.pkl"
_HOOKS = "decentral_hooks"  # without the mean, save hooks see one replica, and write it here
RESIDUALS = "decentral_owed_{}.pt"  # the Trainer's, in place of a worker's file where replicas are equal
logger = logging.getLogger(__name__)


class Run(Protocol):
    """What checkpoints need of the plugin."""

    progress: Progress

    @property
    def accelerator(self) -> Accelerator:
        """Holds the objects to save."""

    @property
    def handler(self) -> SyncHandler:
        """Synchronizes the workers."""

    @property
    def topology(self) -> str:
        """Its name."""

    @property
    def averaging(self) -> str:
        """Its name."""

    def accepts_topology(self, topology: str) -> bool:
        """Return whether a checkpoint of that topology may be one of this run."""

    def restore_choice(self, optimizers: Sequence[State], same: bool) -> None:
        """Run before the states of the optimizers are loaded."""


# ---- what Accelerate's and the Trainer's have in common ----


def write_worker(plugin: Run, folder: Path, state: State) -> None:
    """Write this worker's file."""
    residuals = plugin.handler.state_dict()
    everything = state | {"owed": residuals} if residuals else state
    torch.save(everything, folder / WORKER.format(plugin.accelerator.process_index))


def read_worker(plugin: Run, folder: Path) -> State:
    """The file that this worker goes on from, on the CPU."""
    state: State = load_plain(folder / WORKER.format(source(plugin, folder)), map_location="cpu")
    return state


def source(plugin: Run, folder: Path) -> int:
    """Whose files this worker reads: its own, or with another number of workers the first here."""
    manifest = read_manifest(folder)
    if as_many(plugin, manifest):
        return int(plugin.accelerator.process_index)
    return min(workers_in(folder), default=0)


def as_many(plugin: Run, manifest: dict[str, Any]) -> bool:
    """Whether a checkpoint is one of as many workers, with as many processes each."""
    return _size(manifest) == (plugin.handler.config.workers, plugin.accelerator.num_processes)


def continues_each(plugin: Run, manifest: dict[str, Any]) -> bool:
    """Return whether every worker continues exactly from its own file."""
    return as_many(plugin, manifest) and (REPLICAS not in manifest or plugin.handler.replicas_differ)


def _size(manifest: dict[str, Any]) -> tuple[int, int]:
    """Numbers of workers and of processes."""
    workers = manifest.get("workers", 0)
    return workers, manifest.get("processes", workers)


def _replicas_fit(plugin: Run, manifest: dict[str, Any]) -> bool:
    """Whether any worker can go on from any other's file: under All-Reduce, unless it holds a part only."""
    workers, processes = _size(manifest)
    return _one_replica(plugin.handler) and workers == processes and REPLICAS not in manifest


def _one_replica(handler: SyncHandler) -> bool:
    return not handler.replicas_differ and handler.config.mesh is None


def workers_in(folder: Path) -> list[int]:
    """The processes whose state lies in a checkpoint; none where that holds a consensus alone."""
    manifest = read_manifest(folder)
    return [k for k in range(_size(manifest)[1]) if WORKER.format(k) in manifest.get("files", {})]


def check_files(plugin: Run, folder: Path) -> None:
    """See that all files that this worker needs are whole; raises Unfit."""
    worker = source(plugin, folder)
    own = (WORKER.format(worker), _CUSTOM.format(worker), RESIDUALS.format(worker))
    check(folder, own, first=plugin.accelerator.is_local_main_process)


def build_manifest(plugin: Run, folder: Path, gather: Gather) -> dict[str, Any]:
    """Return what a manifest says of the run; warn of weights that are not finite or drifted. Collective."""
    models = snapshot.get_models(plugin.accelerator)
    own = all_finite([p for model in models for p in model.parameters() if p.requires_grad])
    broken = [worker for worker, fine in enumerate(gather(own)) if not fine]
    if broken and plugin.accelerator.is_main_process:
        logger.warning(
            "%s holds weights that are not finite, of workers %s; the last finite checkpoint stays, whatever "
            "the limit is", folder, broken,
        )  # fmt: skip
    if (drifted := plugin.handler.find_drifted_processes()) and plugin.accelerator.is_main_process:
        logger.warning(
            "%s: replicas should be equal under All-Reduce, but processes %s differ from the first worker. "
            "Look for what only some workers do: skip a step, change weights, use another learning rate or "
            "loss scale", folder, drifted,
        )  # fmt: skip
    return {
        "version": 1,
        "workers": plugin.handler.config.workers,
        "processes": plugin.accelerator.num_processes,
        "topology": plugin.topology,
        "averaging": plugin.averaging,
        "finite": not broken,
    }


def restore(plugin: Run, folder: Path, read: Callable[[], State], put: Callable[[State, bool], None]) -> None:
    """Go on with what every worker saved; with other numbers of workers a warning says from what. Collective.

    Args:
        read: reads what this worker needs, and checks that it fits.
        put: puts it in place; its second argument says whether as many workers have saved it.

    Raises:
        CheckpointError: on every worker. Where one cannot read its part, nothing is changed.
    """
    state = run_on_all_ranks(plugin.handler.gather, read, not_loaded(folder))
    manifest = read_manifest(folder)
    check_one_save(plugin, folder, manifest.get("token"))
    same = continues_each(plugin, manifest)
    plugin.restore_choice(state["optimizers"], same)

    def place() -> None:
        put(state, same)
        plugin.handler.load_state_dict(state.get("owed", ()) if same else ())

    run_on_all_ranks(plugin.handler.gather, place, not_fitting(folder))
    if not same and plugin.accelerator.is_main_process:
        logger.warning(
            "%s was written by %s and is loaded by %s: every worker starts from %s; %s start anew",
            folder,
            describe_workers(*_size(manifest)),
            describe_workers(plugin.handler.config.workers, plugin.accelerator.num_processes),
            "the saved moments" if _replicas_fit(plugin, manifest) else "the consensus with new moments",
            "loaders and random numbers" if "loaders" in state else "random numbers",
        )


def not_fitting(folder: Path) -> tuple[str, str, str]:
    """Return the refusal of a checkpoint that was loaded in part."""
    return (
        f"the checkpoint {folder} was read, but not all of it fits this run",
        "the same model, optimizers, schedulers and registered objects as in the run that saved it",
        "end this run: its state is a mixture now; start it with the code that wrote the checkpoint",
    )


def check_one_save(plugin: Run, folder: Path, token: str | None) -> None:
    """See that all workers read the same save: they would go on from different steps. Collective."""
    workers: dict[tuple[str, str], list[str]] = {}
    for worker, save in enumerate(plugin.handler.gather((str(folder), token or "unnamed"))):
        workers.setdefault(save, []).append(str(worker))
    if len({save for _, save in workers}) > 1:
        saves = "; ".join(
            f"workers {', '.join(readers)} found {path} of save {save[:8]}"
            for (path, save), readers in workers.items()
        )
        raise CheckpointError(
            f"the workers found checkpoints of different saves ({saves})",
            "all workers go on from one save; hosts that share no disk may have stopped at different ones; "
            "nothing was loaded, on any worker",
            "name a checkpoint that every host has",
        )


# ---- save_state ----


def save_state(
    plugin: Run,
    output_dir: str | os.PathLike[str] | None = None,
    safe_serialization: bool = True,
) -> Path:
    """Write every worker's state, and the consensus, into a folder. Collective.

    The folder is written aside and renamed, so that a checkpoint of that name survives a failure. Inside
    ``exit_if_preempted`` gossiping workers leave out the consensus.

    Args:
        output_dir: the folder; with automatic checkpoint naming, the next numbered one is taken instead.
        safe_serialization: the consensus as safetensors; otherwise as ``pytorch_model.bin``.

    Raises:
        CheckpointError: on every worker, where one could not write its part.
    """
    accelerator, project = plugin.accelerator, plugin.accelerator.project_configuration
    if project.automatic_checkpoint_naming:
        last = max(_get_directory(plugin).list_all(), default=-1)
        project.iteration = max(plugin.handler.gather(max(project.iteration, last + 1)))
        target = _get_directory(plugin).get_path(project.iteration)
    else:
        target = _named(output_dir)
    saving = Saving(target, accelerator.process_index, plugin.handler.gather)
    saving.open()
    if accelerator.is_main_process:
        announce_disks(str(target.parent), saving.disks)
    facts = _write_all(plugin, saving, safe_serialization)
    facts["fingerprint"] = snapshot.fingerprint(accelerator)
    saving.commit(build_manifest(plugin, target, plugin.handler.gather) | facts)
    if project.automatic_checkpoint_naming and saving.keeper:
        _get_directory(plugin).rotate(project.total_limit)
    project.iteration += 1
    return target


def _write_all(plugin: Run, saving: Saving, safe: bool) -> dict[str, Any]:
    """Write the files; return what the manifest must say of them. Collective."""
    accelerator = plugin.accelerator
    if replicas.must_skip_mean(plugin.handler):
        if accelerator._save_model_state_pre_hook:
            saving.together(lambda: _run_hooks(accelerator, saving.path / _HOOKS, saving.keeper))
        layouts = [replicas.describe_layout(model) for model in snapshot.get_models(accelerator)]
        saving.together(lambda: _write_own(plugin, saving, {"layouts": layouts}))
        return replicas.list_replicas(saving, plugin.handler, accelerator.process_index)
    with ExitStack() as stack:
        for model in accelerator._models:
            if plugin.handler.exchanges(model):
                stack.enter_context(plugin.handler.averaged(model))
        saving.together(lambda: _write_mean(plugin, saving, safe))
    saving.together(lambda: _write_own(plugin, saving, {}))
    return {}


def _run_hooks(accelerator: Accelerator, folder: Path, keeper: bool) -> list[State]:
    """Run the save hooks; return the weights that they leave to be written."""
    weights = [snapshot.full_state_dict(model, keeper) for model in snapshot.get_models(accelerator)]
    folder.mkdir(exist_ok=True)
    for hook in accelerator._save_model_state_pre_hook.values():
        hook(accelerator._models, weights, str(folder))  # as in Accelerate, it may take weights out
    return weights


def _write_mean(plugin: Run, saving: Saving, safe: bool) -> None:
    weights = _run_hooks(plugin.accelerator, saving.path, saving.keeper)
    if saving.keeper:
        for k, state in enumerate(weights):
            path = saving.path / _weights_name(k, safe)
            save_file(_once(state), path, metadata={"format": "pt"}) if safe else torch.save(state, path)


def _write_own(plugin: Run, saving: Saving, extra: State) -> None:
    accelerator = plugin.accelerator
    state = snapshot.own(accelerator) | {"progress": plugin.progress.state_dict()} | extra
    if saving.keeper or not _one_replica(plugin.handler):
        state |= snapshot.replica(accelerator)
    write_worker(plugin, saving.path, state)
    if accelerator._custom_objects:
        custom = [thing.state_dict() for thing in accelerator._custom_objects]
        torch.save(custom, saving.path / _CUSTOM.format(accelerator.process_index))


def _weights_name(model: int, safe: bool) -> str:
    """The name that Accelerate's load_checkpoint_in_model and from_pretrained look for."""
    name = "model{}.safetensors" if safe else "pytorch_model{}.bin"
    return name.format(f"_{model}" if model else "")


def _once(state: State) -> dict[str, torch.Tensor]:
    """Tied weights under their first name only, as safetensors wants them."""
    seen: set[int] = set()
    single = {}
    for name, tensor in state.items():
        if isinstance(tensor, torch.Tensor) and not (tensor.numel() and tensor.data_ptr() in seen):
            seen.add(tensor.data_ptr())
            single[name] = tensor.contiguous()
    return single


# ---- load_state ----


def load_state(
    plugin: Run, input_dir: str | os.PathLike[str] | None = None, **load_model_kwargs: Any
) -> None:
    """Go on exactly where :func:`save_state` was called. Collective.

    With another number of workers every worker starts from the consensus with new moments (under All-Reduce
    with the saved ones), and a warning says so. A checkpoint of stock Accelerate gives all its one replica.

    Args:
        input_dir: the folder; None: the last numbered one that every worker has.
        load_model_kwargs: not used here; Accelerate's own takes them.

    Raises:
        CheckpointError: on every worker, where one has no whole checkpoint of this run. Nothing is changed.
    """
    accelerator, project = plugin.accelerator, plugin.accelerator.project_configuration
    if input_dir is None and project.automatic_checkpoint_naming:
        directory = _get_directory(plugin)
        latest = directory.find_latest_on_all_ranks(
            plugin.handler.gather, lambda f: is_complete(f) or _is_stock(f)
        )
        # Without one, loading the newest folder reports what it lacks.
        folder = latest or directory.get_path(max(directory.list_all(), default=0))
    else:
        folder = _named(input_dir)
    saving = Saving(folder, accelerator.process_index, plugin.handler.gather)
    first = accelerator.is_local_main_process and folder.parent.is_dir()
    run_on_all_ranks(plugin.handler.gather, lambda: saving.recover() if first else None, not_loaded(folder))
    if all(plugin.handler.gather(_is_stock(folder))):
        return _load_stock(plugin, folder, load_model_kwargs)
    mean = None
    if all(plugin.handler.gather(lacks_mean(folder) and not as_many(plugin, read_manifest(folder)))):
        check_one_save(plugin, folder, read_manifest(folder).get("token"))
        mean = replicas.read_mean(folder, plugin.handler, accelerator)
    restore(plugin, folder, lambda: _read(plugin, folder, mean), lambda *read: _put(plugin, folder, *read))
    number = _get_directory(plugin).parse_number(folder) if project.automatic_checkpoint_naming else None
    if number is not None:
        project.iteration = number + 1


def _is_stock(folder: Path) -> bool:
    return not (folder / MANIFEST).exists() and any(folder.glob("random_states_*.pkl"))


def _load_stock(plugin: Run, folder: Path, options: dict[str, Any]) -> None:
    if plugin.accelerator.is_local_main_process:
        logger.warning("The checkpoint holds a single replica; all workers continue from it.")
    load = partial(Accelerator.load_state, plugin.accelerator, str(folder), **options)
    run_on_all_ranks(plugin.handler.gather, load, not_fitting(folder))
    plugin.progress.load_state_dict({})
    plugin.handler.load_state_dict(())
    for handle in plugin.handler.handles:
        handle.average_parameters()  # resets the averaging method's state, which belonged to one worker


def _read(plugin: Run, folder: Path, mean: list[State] | None) -> State:
    """What this worker needs from the folder, on the CPU."""
    accelerator, manifest = plugin.accelerator, read_manifest(folder)
    check_files(plugin, folder)
    if not plugin.accepts_topology(str(manifest.get("topology"))):
        raise other_run("the topology", repr(manifest.get("topology")), repr(plugin.topology))
    saved, expected = manifest.get("fingerprint", {}), snapshot.fingerprint(accelerator)
    for what in (*expected, *saved):
        if saved.get(what) != expected.get(what):
            raise other_run(what, saved.get(what, "not there"), expected.get(what, "not there"))
    state = read_worker(plugin, folder)
    if "models" not in state:
        first = load_plain(folder / WORKER.format(min(workers_in(folder), default=0)), map_location="cpu")
        state |= {name: first[name] for name in ("models", "optimizers")}
    if mean is not None:
        state["weights"] = mean
    elif not as_many(plugin, manifest) and not _replicas_fit(plugin, manifest):
        paths = [folder / _weights_name(k, True) for k in range(len(accelerator._models))]
        state["weights"] = [
            load_file(path)
            if path.is_file()
            else load_plain(folder / _weights_name(k, False), map_location="cpu")
            for k, path in enumerate(paths)
        ]
    if accelerator._custom_objects:
        # As in Accelerate: a registered object may keep anything in its state.
        path = folder / _CUSTOM.format(source(plugin, folder))
        state["custom"] = torch.load(path, map_location="cpu", weights_only=False)
    return state


def _put(plugin: Run, folder: Path, state: State, same: bool) -> None:
    accelerator = plugin.accelerator
    for hook in accelerator._load_model_state_pre_hook.values():
        hook(list(accelerator._models), str(folder / _HOOKS if lacks_mean(folder) else folder))
    if "weights" in state:
        snapshot.restart(accelerator, plugin.handler.handles, state["weights"], state)
    else:
        snapshot.put_replica(accelerator, plugin.handler.handles, state)
    for thing, values in zip(accelerator._custom_objects, state.get("custom", ()), strict=True):
        thing.load_state_dict(values)
    (snapshot.put_own if same else snapshot.put_shared)(accelerator, state)
    plugin.progress.load_state_dict(state.get("progress", {}))


def _get_directory(plugin: Run) -> CheckpointDir:
    """Return the directory that Accelerate's automatic checkpoint naming uses."""
    return CheckpointDir(Path(plugin.accelerator.project_dir).absolute(), ACCELERATE_PREFIX)


def _named(folder: str | os.PathLike[str] | None) -> Path:
    if folder is None:
        raise CheckpointError(
            "no folder was named",
            "a folder, or automatic_checkpoint_naming in the project configuration",
            "call save_state(folder) or load_state(folder)",
        )
    return Path(folder).expanduser().absolute()
