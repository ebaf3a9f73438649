"""Make ``save_model`` and ``save_pretrained`` write on every worker, so that a script can load what it saved.

The libraries write on rank 0 only, and let the other ranks continue at once. Each worker has the whole model,
so nothing is sent. Sharded models are left alone, since saving them takes collectives.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DistributedType
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch._compile import _disable_dynamo
from torch.optim.optimizer import register_optimizer_step_post_hook

from hf_decentral.job.checkpoint.model_files import ModelSave
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import is_dtensor
from hf_decentral.utils.launched import declare_output_folder
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

logger = logging.getLogger(__name__)
SHARDING = (DistributedType.FSDP, DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM)
_is_suspended = ContextVar("is_suspended", default=False)
# A save after a machine failure runs in another thread, so two saves of a module may overlap. They are
# counted, so that only the last one to end removes the patch of allow_save_pretrained_on_any_rank().
_active_saves_by_module = Counter[int]()
_saving_lock = threading.Lock()


class ModelSaver:
    """Runs this process's saves of models outside checkpoints.

    Attributes:
        shares_disk: whether a lower rank is known to write to this worker's disk.
    """

    def __init__(self) -> None:
        self.shares_disk = False
        self._is_enabled = False
        self._rank = 0
        self._steps = 0
        # The saves since the last optimizer step are counted by folder and kind, so that the ranks give the
        # same save the same name without communicating.
        self._save_counts = Counter[tuple[str, str]]()
        self._step_hook: object = None

    def attach(self, accelerator: Accelerator) -> None:
        """Take over the saves of this Accelerator, and of all models of transformers and PEFT."""
        self._is_enabled = accelerator.num_processes > 1 and accelerator.distributed_type not in SHARDING
        self._rank = accelerator.process_index
        self.shares_disk = not accelerator.is_local_main_process
        if not self._is_enabled:
            return
        self._step_hook = self._step_hook or register_optimizer_step_post_hook(self._count_step)
        install_wrappers(accelerator, partial(_save_accelerator_model, accelerator))

        transformers = sys.modules.get("transformers")
        if transformers:
            lacks_rank_check = not hasattr(transformers.PreTrainedModel, "should_save_on_this_rank")
            _route_save_pretrained_to_model_saver(
                transformers.PreTrainedModel, writes_on_all_ranks=lacks_rank_check
            )
        peft = sys.modules.get("peft")
        if peft:
            _route_save_pretrained_to_model_saver(peft.PeftModel, writes_on_all_ranks=True)

    @_disable_dynamo
    def _count_step(self, *_: object) -> None:
        # Each step resets the count of saves, so that the ranks agree again after a save on rank 0 alone.
        self._steps += 1
        self._save_counts.clear()

    def can_take_over_save(
        self, model: torch.nn.Module, folder: Any, state_dict: dict[str, Any] | None = None
    ) -> bool:
        """Return whether :meth:`save` applies. Otherwise the library saves, or reports what is wrong."""
        if not self._is_enabled or _is_suspended.get() or os.path.isfile(folder):
            return False
        is_fsdp = any(vars(part).get("_is_fsdp_managed_module") for part in model.modules())
        has_weights = state_dict is None or len(state_dict) > 0
        return has_weights and not is_fsdp and not any(map(is_dtensor, model.parameters()))

    def save(self, kind: str, folder: Any, write: Callable[[str], object], is_required: bool) -> None:
        """Return once this worker's ``folder`` holds what ``write`` puts into the folder that it is given.

        Args:
            kind: what is saved, since several things may go into one folder.
            is_required: whether the library would write on this rank too. If not, a failure only warns.
        """
        # The final folder is declared here, since the library sees only a temporary one.
        declare_output_folder(folder)
        call = (os.path.realpath(folder), kind)
        self._save_counts[call] += 1
        save = ModelSave(Path(folder), f"{kind} {self._steps} {self._save_counts[call]}", self._rank)

        is_required = is_required or self._rank == 0
        if self.shares_disk and not is_required:
            save.wait_for_writer()
        try:
            with suspend_model_saver():
                save.complete(write)
        # RuntimeError is caught too, since torch reports a full disk as one.
        except (OSError, RuntimeError, SafetensorError) as error:
            if is_required:
                raise
            logger.warning(
                "%s was not saved on %s (%s). To load it there, make room or give another folder.",
                folder,
                get_machine()[0],
                error,
            )


model_saver = ModelSaver()


@contextmanager
def suspend_model_saver() -> Iterator[None]:
    """Leave this thread's saves to the libraries, since the caller has chosen who writes."""
    token = _is_suspended.set(True)
    try:
        yield
    finally:
        _is_suspended.reset(token)


@cache
def _route_save_pretrained_to_model_saver(model_class: Any, writes_on_all_ranks: bool) -> None:
    """Patch the class, since a script also saves models that it makes after training, as by merging."""
    original = model_class.save_pretrained
    signature = inspect.signature(original)

    @wraps(original)
    def save_pretrained(self: torch.nn.Module, save_directory: Any, *args: Any, **kwargs: Any) -> Any:
        arguments = signature.bind(self, save_directory, *args, **kwargs).arguments | kwargs
        is_local = not (arguments.get("push_to_hub") or arguments.get("distributed_checkpoint"))
        is_main_process = arguments.get("is_main_process", True)
        if not (
            is_main_process
            and is_local
            and model_saver.can_take_over_save(self, save_directory, arguments.get("state_dict"))
        ):
            return original(self, save_directory, *args, **kwargs)

        def write(folder: str) -> None:
            with allow_save_pretrained_on_any_rank(self):
                original(self, folder, *args, **kwargs)

        kind = f"{type(self).__name__} {arguments.get('selected_adapters')} {arguments.get('variant')}"
        return model_saver.save(kind, save_directory, write, writes_on_all_ranks)

    model_class.save_pretrained = save_pretrained


@wraps_method(AcceleratorLayer.MODEL_SAVES, "save_model")
def _save_accelerator_model(
    accelerator: Accelerator,
    original: Method,
    model: torch.nn.Module,
    save_directory: Any,
    *args: Any,
    **kwargs: Any,
) -> None:
    if not model_saver.can_take_over_save(model, save_directory):
        original(model, save_directory, *args, **kwargs)
        return
    # Every rank gets the weights even if another one writes, since this is a collective under gossip.
    weights = accelerator.get_state_dict(model)

    def write(folder: str) -> None:
        with temporarily_set_attributes(accelerator, get_state_dict=lambda _: weights, save=_write_weights):
            original(model, folder, *args, **kwargs)

    is_required = accelerator.project_configuration.save_on_each_node and accelerator.is_local_main_process
    model_saver.save("Accelerator", save_directory, write, is_required)


def _write_weights(weights: dict[str, torch.Tensor], path: str, safe_serialization: bool = False) -> None:
    if safe_serialization:
        save_file(weights, path, metadata={"format": "pt"})
    else:
        torch.save(weights, path)


@contextmanager
def allow_save_pretrained_on_any_rank(model: torch.nn.Module) -> Iterator[None]:
    """Make ``save_pretrained(is_main_process=True)`` of a model and its parts write on any rank.

    Transformers writes on rank 0 only, so other disks would get no weights.
    """
    modules = [module for module in model.modules() if hasattr(type(module), "should_save_on_this_rank")]
    with _saving_lock:
        _active_saves_by_module.update(map(id, modules))
        for module in modules:
            # save_pretrained() passes is_main_process to this method. bool() returns it as it is, whereas
            # the stock method would also check the rank.
            vars(module)["should_save_on_this_rank"] = bool
    try:
        yield
    finally:
        with _saving_lock:
            _active_saves_by_module.subtract(map(id, modules))
            for module in modules:
                if not _active_saves_by_module[id(module)]:
                    del _active_saves_by_module[id(module)]
                    del vars(module)["should_save_on_this_rank"]
