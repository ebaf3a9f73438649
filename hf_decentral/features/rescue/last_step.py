"""Remember a Trainer's last complete step, and write it without the other workers.

Under All-Reduce the update at the end of a step does not communicate. So wherever a worker fails or waits,
its weights and optimizer are a step's, unless the script has changed them. The rest of the state moves on,
and is copied here. Quantization residuals change during backward, and are left out.

Under streamed gossip the wait for other machines comes before the update, so the same holds for each replica.
"""

from __future__ import annotations

import copy
import logging
import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState, TrainerControl

from hf_decentral.features.rescue import unsaved_parameters
from hf_decentral.job.checkpoint.model_saves import allow_save_pretrained_on_any_rank, suspend_model_saver
from hf_decentral.job.checkpoint.position import ScriptPosition
from hf_decentral.job.checkpoint.random_states import NUMBERED
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport import interception
from hf_decentral.trainer.checkpoints.write.training_state import (
    guard_against_stock_resume,
    would_stock_trainer_misread_state,
)
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import StockTrainer
from hf_decentral.utils.patching import Overlay

logger = logging.getLogger(__name__)
DUE_FLAGS = ("should_evaluate", "should_save", "should_training_stop")
_SAMPLES = 256  # of each parameter


class StepProgress:
    """A copy of a Trainer's state at a point from which a resume can continue.

    Attributes:
        due: the flags of TrainerControl whose work is not done yet.
    """

    def __init__(self, trainer: PluginTrainer, control: TrainerControl, position: ScriptPosition) -> None:
        self.due = [flag for flag in DUE_FLAGS if getattr(control, flag)]
        self.position = position
        self._state = copy.copy(trainer.state)
        self._logged = len(trainer.state.log_history)
        self._trainer = trainer
        self._random_state = _get_random_state(trainer.args.device)
        exported = {"TrainerControl": [position.add_to(control.state())]}
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                exported.setdefault(type(callback).__name__, []).append(copy.deepcopy(callback.state()))
        states = {name: own if own[1:] else own[0] for name, own in exported.items()}
        self._state.stateful_callbacks = states  # type: ignore[assignment]  # declared as its argument is

    def write(self, folder: Path, ranks: Sequence[int]) -> None:
        """Write the Trainer's state, and this worker's random state as that of ``ranks``."""
        self._state.log_history = self._state.log_history[: self._logged]
        self._state.save_to_json(str(folder / TRAINER_STATE_NAME))
        for rank in ranks:
            torch.save(self._random_state, folder / NUMBERED.format(rank))
        if would_stock_trainer_misread_state(self._trainer):
            guard_against_stock_resume(folder, ranks, is_writer=True, is_alone=True)


def _get_random_state(device: torch.device) -> dict[str, Any]:
    """Return the random state in the Trainer's format, for a worker on any GPU."""
    state = {"python": random.getstate(), "numpy": np.random.get_state(), "cpu": torch.get_rng_state()}
    if device.type == "cuda":
        state["cuda"] = [torch.cuda.get_rng_state(device)] * torch.cuda.device_count()
    return state


class WeightSample:
    """A few elements of each trained parameter, taken without waiting for the device.

    They show whether the script has swapped in other weights, such as a moving average. Version counters
    would miss a write to ``.data``.
    """

    def __init__(self, trainer: PluginTrainer) -> None:
        self._model = trainer.model
        self._values = _sample_trained_weights(trainer)

    def matches(self, trainer: PluginTrainer) -> bool:
        """Return whether the Trainer still has the sampled model and weights."""
        return self._model is trainer.model and self._values.equal(_sample_trained_weights(trainer))


@torch.no_grad()
def _sample_trained_weights(trainer: PluginTrainer) -> torch.Tensor:
    params = [p for group in trainer.optimizer.param_groups for p in group["params"] if p.requires_grad]
    if (handle := find_gossip_handle(trainer.optimizer)) is not None:
        params = handle.slices.list_slices(params)  # a process answers only for those
    flats = (to_local(p).flatten() for p in params)
    device = trainer.args.device
    samples = [flat[:: len(flat) // _SAMPLES | 1].to(device) for flat in flats]
    return torch.cat(samples) if samples else torch.empty(0)


@suspend_model_saver()
def write_model_and_optimizer(trainer: PluginTrainer, folder: Path) -> None:
    """Write the model, optimizer, scheduler and scaler, as the only process of a run would.

    A subclass may have its own file format, so its methods are used, unless they need another worker.
    """
    alone: Any = copy.copy(trainer)  # the main thread may be using the original
    alone.args = copy.copy(trainer.args)
    # The copy's _decentral_parts still act on the original Trainer, so the methods that are called below
    # must not use them.
    alone._checkpoint_saver = TrainerCheckpoints(alone)
    alone.args.distributed_state = None
    alone.accelerator = Overlay(
        trainer.accelerator, wait_for_everyone=lambda: None, is_main_process=True, is_local_main_process=True
    )
    ours = next(kind for kind in type(trainer).__mro__ if kind.__module__ == "hf_decentral.trainer.trainers")
    for name in ("_save", "_save_optimizer_and_scheduler", "_save_scaler"):
        try:
            with _refuse_collectives(), allow_save_pretrained_on_any_rank(trainer.model):
                getattr(type(trainer), name)(alone, str(folder))
        except _CollectiveRefused:
            logger.warning("The Trainer's own %s() communicates, so the stock one saves this step.", name)
            getattr(ours, name, getattr(StockTrainer, name))(alone, str(folder))
    unsaved_parameters.write(trainer.optimizer, folder)


class _CollectiveRefused(BaseException):
    """Ends a method before it waits for a lost worker. As no Exception, it passes its handlers."""


@contextmanager
def _refuse_collectives() -> Iterator[None]:
    thread = threading.get_ident()

    def refuse(name: str, group: Any) -> None:
        if threading.get_ident() == thread and group.size() > 1:
            raise _CollectiveRefused

    interception.wrap_process_group_methods()
    interception.observers.insert(0, refuse)
    try:
        yield
    finally:
        interception.observers.remove(refuse)
