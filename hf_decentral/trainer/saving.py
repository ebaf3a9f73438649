"""A Trainer's checkpoint folder: the consensus as transformers writes it, and every worker's own state.

The folder ``checkpoint-500`` of transformers has these files more:

    decentral_worker_3.pt    worker 3's replica (without frozen weights), moments, scheduler, gradient scaler
    decentral_owed_3.pt      instead, where all replicas are equal: its quantization residuals
    decentral.json           workers, topology, whether all weights are finite, size and CRC-32 of every file:
                             written last

A folder whose save was interrupted is passed over when training is resumed. Hosts that share no disk each
write the stock Trainer's files too.

A signal under gossip leaves no consensus (see :mod:`hf_decentral.checkpoint.replicas`) and no optimizer.pt,
and instead:

    frozen_weights.pt        what the workers' files leave out, except for the base model of an adapter
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from transformers.trainer import FSDP_MODEL_NAME, OPTIMIZER_NAME, TRAINER_STATE_NAME
from transformers.trainer_utils import sort_checkpoints

from hf_decentral.checkpoint import replicas, snapshot
from hf_decentral.checkpoint import state as checkpoint
from hf_decentral.checkpoint.directory import (
    TRAINER_PREFIX,
    CheckpointDir,
)
from hf_decentral.checkpoint.folder import (
    JIT_MARKER,
    WORKER,
    Saving,
    Unfit,
    has_manifest,
    lacks_mean,
    needs_manifest,
    not_loaded,
    other_run,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.checkpoint.snapshot import State
from hf_decentral.errors import CheckpointError, SettingsError, format_by_worker
from hf_decentral.plugin.plugin import DecentralizedPlugin

logger = logging.getLogger(__name__)
# Values of resume_from_checkpoint that ask for the latest checkpoint; scripts pass the flag's text.
RESUME_LATEST = (True, "True", "true", "auto")
_FROZEN = "frozen_weights.pt"


@contextmanager
def save_where_asked(model: Any) -> Iterator[None]:
    """``model.save_pretrained(is_main_process=True)`` writes on the worker that says so.

    Transformers writes on worker 0 only: with ``save_on_each_node`` the other hosts would get a checkpoint
    without weights.
    """
    if hasattr(model, "should_save_on_this_rank"):
        model.should_save_on_this_rank = bool
    try:
        yield
    finally:
        vars(model).pop("should_save_on_this_rank", None)


def own_state(plugin: DecentralizedPlugin, scheduler: Any, apart: Sequence[torch.Tensor] = ()) -> State:
    """What this worker has of its own: of the model, all but the frozen weights.

    Those are in the consensus or, under an adapter, in the base model: the file has the adapter's size.
    Those ``apart`` are kept, since they differ between workers, such as a teacher's.
    """
    scaler = plugin.accelerator.scaler
    state = snapshot.replica(plugin.accelerator)
    frozen = [snapshot.frozen(model, apart) for model in snapshot.get_models(plugin.accelerator)]
    pairs = zip(state["models"], frozen, strict=True)
    return {
        **state,
        "models": [{n: v for n, v in values.items() if n not in names} for values, names in pairs],
        "frozen": [sorted(names) for names in frozen],
        "scheduler": scheduler.state_dict(),
        "scaler": None if scaler is None else scaler.state_dict(),
    }


def write_own(
    plugin: DecentralizedPlugin,
    folder: Path,
    scheduler: Any,
    apart: Sequence[torch.Tensor],
    several_disks: bool = False,
) -> None:
    """Write what the stock Trainer's files lack of this process; FSDP's are of no use on several disks."""
    if plugin.handler.replicas_differ or (several_disks and plugin.axis is not None):
        checkpoint.write_worker(plugin, folder, own_state(plugin, scheduler, apart))
    else:
        save_residuals(plugin, folder)


def write_replica(
    plugin: DecentralizedPlugin, writing: Saving, model: Any, scheduler: Any, apart: Sequence[torch.Tensor]
) -> None:
    """Write this process's part of a checkpoint without the mean. Nothing leaves its worker."""
    models, state = snapshot.get_models(plugin.accelerator), own_state(plugin, scheduler, apart)
    plain = plugin.accelerator.unwrap_model(model, keep_torch_compile=False)
    number = models.index(plain)  # a reference model may have been prepared first
    frozen = snapshot.full_state_dict(
        plain, writing.keeper, _outside_base_model(plain, state["frozen"][number])
    )
    if writing.keeper:
        torch.save({"model": number, "weights": frozen}, writing.path / _FROZEN)
    layouts = [replicas.describe_layout(prepared) for prepared in models]
    checkpoint.write_worker(plugin, writing.path, state | {"layouts": layouts})


def _outside_base_model(model: Any, names: Sequence[str]) -> set[str]:
    """Return these weights, without those of an adapter's base model, which the script loads itself."""
    adapters = set(getattr(model, "peft_config", None) or ())
    return {name for name in names if not adapters or adapters & set(name.split("."))}


def load_without_mean(plugin: DecentralizedPlugin, folder: Path, model: Any, resuming: bool) -> None:
    """Load the frozen weights, and the mean unless each worker resumes its own replica. Collective."""
    own = resuming and checkpoint.continues_each(plugin, read_manifest(folder))
    means = [] if own else replicas.read_mean(folder, plugin.handler, plugin.accelerator)

    def put() -> None:
        plain = plugin.accelerator.unwrap_model(model, keep_torch_compile=False)
        frozen = replicas.read_lazily(folder / _FROZEN)
        snapshot.load_part(plain, frozen["weights"] | (means[frozen["model"]] if means else {}))

    run_on_all_ranks(plugin.handler.gather, put, checkpoint.not_fitting(folder))


def save_residuals(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Write the handler's state of this process, if it has any."""
    if residuals := plugin.handler.state_dict():
        torch.save(residuals, folder / checkpoint.RESIDUALS.format(plugin.accelerator.process_index))


def load_residuals(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Restore the handler's state, unless another number of workers saved it. Collective."""
    path, manifest = (
        folder / checkpoint.RESIDUALS.format(plugin.accelerator.process_index),
        read_manifest(folder),
    )
    fits = path.is_file() and (not manifest or checkpoint.as_many(plugin, manifest))
    checkpoint.check_one_save(plugin, folder, manifest.get("token"))

    def put() -> None:
        plugin.handler.load_state_dict(torch.load(path, map_location="cpu") if fits else ())

    run_on_all_ranks(plugin.handler.gather, put, checkpoint.not_fitting(folder))


def has_replicas(plugin: DecentralizedPlugin, folder: Path) -> bool:
    """Return whether each worker continues from its own replica, rather than from the stock files."""
    if plugin.handler.replicas_differ or lacks_mean(folder):
        return bool(checkpoint.workers_in(folder))
    return read_manifest(folder).get("topology") == plugin.topology and has_all_shards(plugin, folder)


def has_all_shards(plugin: DecentralizedPlugin, folder: Path) -> bool:
    """Return whether the workers' files hold the state of each process of this run."""
    return bool(checkpoint.workers_in(folder)) and checkpoint.as_many(plugin, read_manifest(folder))


def is_sharded(folder: Path) -> bool:
    """Whether a checkpoint holds the weights as the stock Trainer reads them under FSDP."""
    return any(folder.glob(f"{FSDP_MODEL_NAME}*"))


def whole_weights(folder: Path) -> State:
    """The weights that ``from_pretrained`` reads from a checkpoint, on the CPU; none under an adapter."""
    files = sorted(folder.glob("model*.safetensors"))
    return {name: tensor for file in files for name, tensor in load_file(file).items()}


def checkpoints(output: Path) -> dict[int, Path]:
    """A Trainer's checkpoint folders by step, the earliest first; complete or not."""
    return CheckpointDir(output, TRAINER_PREFIX).list_all()


def rotate(output: str, limit: int | None, best: str | None) -> None:
    """Delete the oldest checkpoints, as the Trainer does, but never the last one with finite weights."""
    if limit is not None and limit > 0:
        folders = [Path(path) for path in sort_checkpoints(output, use_mtime=True)]
        CheckpointDir(output, TRAINER_PREFIX).rotate(limit, None if best is None else Path(best), folders)


def choose(plugin: DecentralizedPlugin, folder: Path) -> None:
    """The checkpoint to resume from, seen to be whole on every worker. Collective.

    It may be transformers' own, without workers' states. True is the last complete one in ``output``.

    Raises:
        CheckpointError: on every worker, where one cannot read its part.
    """

    def look() -> None:
        if not folder.is_dir():
            raise Unfit(f"there is no folder {folder}")
        if has_manifest(folder) and not (folder / TRAINER_STATE_NAME).is_file():
            raise Unfit(f"{TRAINER_STATE_NAME} is missing; merge the folders of all hosts, on each host")
        if needs_manifest(folder):
            checkpoint.check_files(plugin, folder)  # else it is transformers' own, from a run with All-Reduce
        elif (folder / JIT_MARKER).exists():
            raise Unfit(f"it holds {JIT_MARKER}; resume_from_checkpoint=True takes the last complete one")

    run_on_all_ranks(plugin.handler.gather, look, not_loaded(folder))


def resolve(plugin: DecentralizedPlugin, output: str, wanted: Any, stock: bool) -> str | None:
    """Return the folder that ``resume_from_checkpoint`` means; None starts a new run. Collective."""
    auto = wanted == "auto"
    if wanted in RESUME_LATEST and not (auto and Path(wanted).is_dir()):
        wanted = _can_resume(plugin, Path(output)) or not auto
    _check_all_resume(plugin.handler.gather(bool(wanted)))
    if not wanted:
        return None
    folder = _last(plugin, Path(output)) if wanted is True else Path(wanted).expanduser()
    if any(plugin.handler.gather(lacks_mean(folder))):
        choose(plugin, folder)
        checkpoint.check_one_save(plugin, folder, read_manifest(folder).get("token"))
    elif not stock or any(plugin.handler.gather((folder / JIT_MARKER).exists())):
        choose(plugin, folder)
    else:
        _check_same_step(plugin, folder)
    return str(folder)


def _check_all_resume(resumes: Sequence[bool]) -> None:
    if any(resumes) and not all(resumes):
        workers = ", ".join(str(worker) for worker, own in enumerate(resumes) if own)
        raise CheckpointError(
            f"workers {workers} resume from a checkpoint, and the others would start a new run",
            "all workers resume from the same step; without a shared disk each host needs its own copy",
            "copy the checkpoint to the other hosts, or start anew in another output_dir",
        )


def _check_same_step(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Refuse stock checkpoints of different steps, which have no manifest to tell them apart. Collective."""
    try:
        own = f"step {json.loads((folder / TRAINER_STATE_NAME).read_bytes())['global_step']}"
    except (OSError, ValueError, KeyError, TypeError):
        own = f"no {TRAINER_STATE_NAME}"
    if len(set(steps := plugin.handler.gather(own))) > 1:
        raise CheckpointError(
            f"the workers found different checkpoints ({format_by_worker(dict(enumerate(steps)))})",
            "all workers resume from the same step; without a shared disk each host needs its own copy",
            "name a checkpoint that every host has; resume_from_checkpoint=True finds the last such one",
        )


def _can_resume(plugin: DecentralizedPlugin, output: Path) -> bool:
    """Return whether any worker has a checkpoint; refuse if the newest is a lighthouse run's. Collective."""
    directory = CheckpointDir(output, TRAINER_PREFIX)
    latest = directory.find_latest(*directory.list_slots())
    own = (directory.parse_number(latest), latest.parent == output, str(latest)) if latest else (0, True, "")
    _, ordinary, newest = max(map(tuple, plugin.handler.gather(own)))
    if not ordinary:
        raise CheckpointError(
            f"the newest checkpoint, {newest!r}, is of a run with a lighthouse",
            f"without one, a run resumes from the checkpoints directly in {str(output)!r}",
            "continue with --lighthouse, or give the path of a checkpoint as resume_from_checkpoint",
        )
    return bool(newest)


def _last(plugin: DecentralizedPlugin, output: Path) -> Path:
    directory = CheckpointDir(output, TRAINER_PREFIX)
    folders = list(directory.list_all().values())
    chosen = directory.find_latest_on_all_ranks(plugin.handler.gather)
    if chosen is None:
        raise SettingsError(
            f"No valid checkpoint found in output directory ({output}) for resume_from_checkpoint=True",
            "a folder checkpoint-N that is complete on all workers: it has decentral.json, or under plain "
            "All-Reduce trainer_state.json",
            "name a checkpoint by its path, or begin anew; 'auto' does so when there is none",
        )
    if folders[-1] != chosen and plugin.accelerator.is_main_process:
        logger.warning("%s is not complete on every worker; going on from %s", folders[-1], chosen)
    return chosen


def load(plugin: DecentralizedPlugin, folder: Path, scheduler: Any) -> None:
    """Go on with what every worker saved. Collective.

    With another number of workers, every worker goes on from the consensus (which the Trainer has loaded)
    with new moments, and a warning says so.
    """
    accelerator = plugin.accelerator

    def read() -> State:
        state = checkpoint.read_worker(plugin, folder)
        _check_shapes(plugin, state)
        return state

    def put(state: State, same: bool) -> None:
        if same:
            snapshot.put_replica(accelerator, plugin.handles, state)
        else:
            consensus = [snapshot.clone_state_dict(m.state_dict()) for m in snapshot.get_models(accelerator)]
            snapshot.restart(accelerator, plugin.handles, consensus, state)
        scheduler.load_state_dict(state["scheduler"])
        if accelerator.scaler is not None and state["scaler"]:
            accelerator.scaler.load_state_dict(state["scaler"])

    checkpoint.restore(plugin, folder, read, put)
    topology = read_manifest(folder)["topology"]
    if topology != plugin.topology and accelerator.is_main_process:
        logger.warning("%s was on %s, this run is on %s", folder, topology, plugin.topology)


def holds_adam(folder: Path) -> bool:
    """Return whether a checkpoint has the state of torch's Adam or AdamW."""
    path = folder / OPTIMIZER_NAME
    state = torch.load(path, "cpu", weights_only=True, mmap=True) if path.is_file() else {}
    if lacks_mean(folder):
        state = replicas.read_lazily(folder / WORKER.format(checkpoint.workers_in(folder)[0]))["optimizers"][
            0
        ]
    return any("amsgrad" in group for group in state.get("param_groups", ()))


@contextmanager
def same_optimizer(optimizer: Any, algorithm: str | None, folder: str) -> Iterator[None]:
    """Refuse the state of another optimizer than an algorithm's; torch would fail at the next step."""
    needed = optimizer.defaults.keys() & optimizer.param_groups[0].keys() if algorithm else set()
    yield
    if needed and (missing := needed - optimizer.param_groups[0].keys()):
        raise CheckpointError(
            f"{folder} holds the state of another optimizer, without {', '.join(sorted(missing))}",
            f"expected that of this run with algorithm={algorithm}",
            "name the optimizer that wrote it, such as --optim adamw_torch",
        )


def _check_shapes(plugin: DecentralizedPlugin, state: State) -> None:
    models = snapshot.get_models(plugin.accelerator)
    frozen = state.get("frozen", [()] * len(models))
    for model, values, absent in zip(models, state["models"], map(set, frozen), strict=True):
        for name, tensor in model.state_dict().items():
            if name in absent or not isinstance(tensor, torch.Tensor):
                continue
            saved = values.get(name)
            if saved is None or saved.shape != tensor.shape:
                was = "not there" if saved is None else str(list(saved.shape))
                raise other_run(name, was, str(list(tensor.shape)))
