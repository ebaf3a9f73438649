"""Save a Trainer's last complete step without the other workers, when one of them is lost.

Under All-Reduce, weights and optimizer state (with its look-ahead offsets) change only in the update at the
end of a step, which does not communicate. So wherever a worker fails or waits, it holds a complete step, and
a second thread can save it. Quantization residuals change during backward, and are left out.
"""

from __future__ import annotations

import copy
import random
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from hf_decentral.checkpoint.folder import RESCUED, CheckpointWriter
from hf_decentral.checkpoint.rescue import RescueFolder, WorkerSaveStatus
from hf_decentral.checkpoint.workers import describe_run, has_finite_weights
from hf_decentral.errors import PeerLost
from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.plugin.launch import get_sharding_backend_name
from hf_decentral.trainer.checkpoints import SaveGroup, SaveReason, TrainerCheckpoints
from hf_decentral.transport.lost import is_connection_error

Method = Callable[..., Any]
_POLL_SECONDS = 0.25
_UPDATE_SECONDS = 30.0  # a longer update is taken to be waiting for the lost worker


class LastStepRescuer:
    """Follows one ``train()``, and saves when a connection breaks or the launcher asks. Creating one is
    collective.

    Args:
        checkpoint: the one that this training resumes from.
    """

    def __init__(
        self, trainer: Any, checkpoints: TrainerCheckpoints, folder: RescueFolder, checkpoint: str | None
    ) -> None:
        self._checkpoints, call = checkpoints, checkpoints.call
        self._trainer, self._folder, self._device = trainer, folder, trainer.args.device
        gathered = trainer.plugin.handler.gather((uuid.uuid4().hex, torch.initial_seed()))
        self._run_id = gathered[0][0]
        # The Trainer seeds all workers alike, so this one's random state can stand in for theirs.
        self._ranks_seeded_alike = [k for k, (_, seed) in enumerate(gathered) if seed == torch.initial_seed()]
        obstacle = _find_obstacle(trainer)
        problem = obstacle or "no worker that held it was left"
        self._status = WorkerSaveStatus(checkpoint or "", call=call, is_ready=not obstacle, problem=problem)
        self._lock = threading.Condition()  # held throughout a rescue, so that no update can start
        self._is_updating = self._has_unsaved_step = False
        self._ended = threading.Event()
        self._random_state: dict[str, Any] = {}
        self._tokens_seen = 0
        self._updated: torch.cuda.Event | None = None

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Return the context for the training."""
        trainer = self._trainer
        with ExitStack() as stack:
            self._report()
            stack.enter_context(temporarily_set_attributes(self._checkpoints, on_saved=self._report_save))
            if self._status.is_ready:
                for owner, name, wrapper in (
                    (trainer.callback_handler, "on_pre_optimizer_step", self._begin_update),
                    (trainer.callback_handler, "on_step_end", self._end_update),
                    (trainer, "_evaluate", self._evaluate),
                    (trainer, "_load_best_model", self._load_best_model),
                ):
                    stack.enter_context(_wrap(owner, name, wrapper))
                threading.Thread(target=self._save_on_request, name="rescue", daemon=True).start()
                stack.callback(self._stop_watching)
            try:
                yield
            except Exception as error:
                if _is_caused_by_lost_worker(error):
                    self._rescue(0.0)
                self._stop_watching("the training has failed on every worker that held it")
                raise

    def _report(self, **changes: Any) -> None:
        self._status = replace(self._status, **changes)
        self._folder.write_status(self._status)

    def _stop_watching(self, reason: str = "train() had ended") -> None:
        self._ended.set()
        with self._lock:
            if self._status.is_ready:
                self._report(is_ready=False, problem=reason)

    def _begin_update(self, on_pre_optimizer_step: Method, *args: Any, **kwargs: Any) -> Any:
        control = on_pre_optimizer_step(*args, **kwargs)
        if self._device.type == "cuda":  # NCCL returns before the gradients have arrived
            torch.cuda.current_stream(self._device).synchronize()
        with self._lock:
            self._is_updating = True
        return control

    def _end_update(self, on_step_end: Method, *args: Any, **kwargs: Any) -> Any:
        with self._lock:
            self._random_state = _get_random_state(self._device)
            self._tokens_seen = self._trainer.state.num_input_tokens_seen
            if self._device.type == "cuda":
                self._updated = torch.cuda.current_stream(self._device).record_event()
            self._is_updating, self._has_unsaved_step = False, True
            self._lock.notify()
        return on_step_end(*args, **kwargs)

    def _evaluate(self, evaluate: Method, *args: Any, **kwargs: Any) -> Any:
        metrics = evaluate(*args, **kwargs)
        with self._lock:
            self._random_state = _get_random_state(self._device)
        return metrics

    def _load_best_model(self, load: Method) -> None:
        self._stop_watching()
        load()

    def _report_save(self) -> None:
        trainer, checkpoints = self._trainer, self._checkpoints
        with self._lock:
            # Under plain DDP no rank waits for the one that writes.
            if not self._status.is_rescued and (checkpoints.is_writer or not checkpoints.is_stock):
                self._has_unsaved_step = trainer.args.save_only_model
                self._report(path=str(checkpoints.folder), step=trainer.state.global_step)

    def _save_on_request(self) -> None:
        while not self._ended.wait(_POLL_SECONDS):
            if self._folder.request.exists():
                self._rescue(_UPDATE_SECONDS)
                return

    def _rescue(self, update_seconds: float) -> None:
        """Save the last complete step unless this machine has it, and report the outcome."""
        with self._lock:
            is_whole = self._lock.wait_for(lambda: not self._is_updating, update_seconds)
            if not self._status.is_ready:
                return
            try:
                if not is_whole:
                    self._report(problem="the optimizer's step was interrupted")
                elif not self._has_unsaved_step:
                    self._report(problem="no step was complete", is_rescued=self._status.step > 0)
                else:
                    with self._folder.exclude_other_workers(), self._use_idle_stream():
                        self._save_step()
            except Exception as error:
                self._report(problem=f"saving failed ({type(error).__name__}: {error})")
            self._report(is_ready=False)

    def _use_idle_stream(self) -> Any:
        """Return a context in which copies from the GPU do not queue behind an unfinished collective."""
        if self._updated is None:
            return nullcontext()
        self._updated.synchronize()
        return torch.cuda.stream(torch.cuda.Stream(self._device))

    def _save_step(self) -> None:
        trainer, step = self._trainer, self._trainer.state.global_step
        if any(other.is_rescued and other.step >= step for other in self._folder.read_statuses().values()):
            return
        if not has_finite_weights(trainer.plugin):
            self._report(problem="its weights are not finite")
            return
        target = self._checkpoints.folder
        staged = target.absolute().with_name(f".{target.name}.rescue-{uuid.uuid4().hex[:8]}")
        self._report(staged=str(staged))
        self._checkpoints.save(SaveReason.LOST_MACHINE, SaveGroup(0, lambda own: [own], staged, self._write))
        self._report(path=str(target), step=step, is_rescued=True)

    def _write(self, writer: CheckpointWriter) -> dict[str, Any]:
        trainer = self._trainer
        due = [flag for flag in ("should_evaluate", "should_save") if getattr(trainer.control, flag)]
        _write_stock_files(trainer, writer.path, self._tokens_seen)
        for rank in self._ranks_seeded_alike:
            torch.save(self._random_state, writer.path / f"rng_state_{rank}.pth")
        # Survivors that stopped at the same point get the same token, so a resume sends nothing between them.
        token = "-".join([self._run_id, str(trainer.state.global_step), *due])
        return describe_run(trainer.plugin) | {
            "finite": True,
            RESCUED: True,
            "postponed": due,
            "token": token,
        }


def _find_obstacle(trainer: Any) -> str:
    """Return why no worker of this run can save alone, or an empty string."""
    if trainer.plugin.processes == 1:
        return "the run had only one worker"
    if trainer.plugin.handler.replicas_differ:
        return "under gossip a checkpoint needs every worker"
    by_transformers = getattr(trainer, "is_distributed_loading_by_transformers", False)
    if by_transformers or get_sharding_backend_name(trainer.accelerator):
        return "a sharded model's checkpoint needs every worker"
    return ""


def _is_caused_by_lost_worker(error: BaseException | None) -> bool:
    return isinstance(error, Exception) and (
        isinstance(error, PeerLost)
        or is_connection_error(error)
        or _is_caused_by_lost_worker(error.__cause__)
    )


def _wrap(owner: object, name: str, wrapper: Method) -> AbstractContextManager[None]:
    """Replace an object's method inside this context by ``wrapper``, whose first argument is the method."""
    return temporarily_set_attributes(owner, **{name: partial(wrapper, getattr(owner, name))})


def _get_random_state(device: torch.device) -> dict[str, Any]:
    """Return the random state in the Trainer's format, for a worker on any GPU."""
    state = {"python": random.getstate(), "numpy": np.random.get_state(), "cpu": torch.get_rng_state()}
    if device.type == "cuda":
        state["cuda"] = [torch.cuda.get_rng_state(device)] * torch.cuda.device_count()
    return state


def _write_stock_files(trainer: Any, folder: Path, tokens_seen: int) -> None:
    """Write the model, optimizer, scheduler, scaler and Trainer state, as the only process of a run would."""
    alone = copy.copy(trainer)  # the main thread may be using the original
    alone.args, alone._checkpoints = copy.copy(trainer.args), TrainerCheckpoints(alone)
    alone.args.distributed_state = None
    for name in ("_save", "_save_optimizer_and_scheduler", "_save_scaler"):
        getattr(type(trainer), name)(alone, str(folder))
    state = copy.deepcopy(trainer.state)
    state.num_input_tokens_seen = tokens_seen
    exported: dict[str, list[object]] = {}
    for callback in (*trainer.callback_handler.callbacks, trainer.control):
        if isinstance(callback, ExportableState):
            exported.setdefault(type(callback).__name__, []).append(callback.state())
    state.stateful_callbacks = {name: own if len(own) > 1 else own[0] for name, own in exported.items()}
    state.save_to_json(str(folder / TRAINER_STATE_NAME))
