"""Give an FSDP1 script whole, averaged weights wherever FSDP1 would give it whole ones.

On a model of FSDP2, ``state_dict()`` returns shards, ``summon_full_params`` does nothing, and
``state_dict_type`` raises when it ends. So such a script would save a part of its model, or nothing.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cache, partial, wraps
from typing import Any, NoReturn, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, StateDictSettings, StateDictType

from hf_decentral.errors import CheckpointError
from hf_decentral.features.sharded.fsdp.files import shard_loaded_weights
from hf_decentral.features.sharded.fsdp.summoning import SummonedParameters
from hf_decentral.job.checkpoint.snapshot import State, clone_state_dict, gather_tensor, gather_tensors
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.parameters import find_fsdp_modules, reshard_fsdp_modules
from hf_decentral.utils.patching import Method
from hf_decentral.utils.shard_reads import wants_shards

_OWNER = "_hf_decentral_whole_weights"
_OPTIMIZER_READS = ("optim_state_dict", "full_optim_state_dict", "sharded_optim_state_dict")


class WholeWeights:
    """Makes one sharded model answer FSDP1's ways to read and load weights. All reads are collective.

    Args:
        layers: the names of the classes that FSDP1 would have wrapped.
    """

    _handler = CurrentHandler()

    def __init__(self, model: nn.Module, handler: SyncHandler, layers: Collection[str]) -> None:
        self._model = model
        self._handler = handler
        self._layers = layers
        self._settings: tuple[Any, Any, Any] = StateDictType.FULL_STATE_DICT, None, None
        self._summoned: set[nn.Module] = set()
        # Not single layers, whose state_dict() PEFT calls on the one rank that saves.
        self._parents = [
            m for m in model.modules() if m is model or any(map(find_fsdp_modules, m.children()))
        ]
        for module in model.modules():
            vars(module)[_OWNER] = self
        for module in self._parents:
            vars(module)["state_dict"] = partial(self._read_state, module)
            cast(Any, module).register_load_state_dict_pre_hook(shard_loaded_weights)
        _redirect_fsdp1_functions()

    @contextmanager
    def _show_mean(self) -> Iterator[None]:
        if not self._summoned:
            reshard_fsdp_modules(find_fsdp_modules(self._model))
        if self._summoned or not self._handler.exchanges_parameters(self._model):
            yield
            return
        with self._handler.averaged(self._model):
            yield

    def _read_state(self, module: nn.Module, *args: Any, **kwargs: Any) -> State:
        read: Method = partial(type(module).state_dict, module)
        state: Any = OrderedDict()
        if args or "destination" in kwargs or kwargs.get("keep_vars") or wants_shards.get():
            return cast(State, read(*args, **kwargs))
        state._metadata = OrderedDict()
        # With a destination, the call is no read of its own.
        read = partial(read, destination=state, **kwargs)
        kind, config, _ = self._settings
        if self._summoned.issuperset(module.modules()):  # often only one rank saves there
            return cast(State, read())
        with self._show_mean():
            if kind != StateDictType.FULL_STATE_DICT:
                return clone_state_dict(read())
            is_receiver = dist.get_rank() == 0 or not getattr(config, "rank0_only", False)
            return gather_tensors(read(keep_vars=True), is_receiver, gather_tensor)

    def set_state_dict_type(
        self,
        module: nn.Module,
        state_dict_type: StateDictType,
        state_dict_config: Any = None,
        optim_state_dict_config: Any = None,
    ) -> StateDictSettings:
        """Set what the model's ``state_dict()`` returns, and return the former settings."""
        former = self._settings
        self._settings = (state_dict_type, state_dict_config, optim_state_dict_config)
        return StateDictSettings(*former)

    @contextmanager
    def summon_full_params(
        self,
        module: nn.Module,
        recurse: bool = True,
        writeback: bool = True,
        rank0_only: bool = False,
        offload_to_cpu: bool = False,
        with_grads: bool = False,
    ) -> Iterator[None]:
        """Return a context in which a module has whole, averaged parameters. The arguments are FSDP1's."""
        layers = [layer for layer in self._list_layers(module, recurse) if layer not in self._summoned]
        with self._show_mean():
            summoned = SummonedParameters(self._model, layers)
            summoned.gather(dist.get_rank() == 0 or not rank0_only, offload_to_cpu, with_grads)
            self._summoned.update(layers)
            try:
                with summoned.show(self._parents):
                    yield
            finally:
                self._summoned.difference_update(layers)
            edits = summoned.list_edits() if writeback and not rank0_only else []
        # Only now, since the end of the mean restores this worker's weights.
        with torch.no_grad():
            for shard, edited in edits:
                shard.copy_(edited)

    def _list_layers(self, module: nn.Module, recurse: bool) -> Iterator[nn.Module]:
        yield module
        for child in module.children():
            if recurse or type(child).__name__.removeprefix("FSDP") not in self._layers:
                yield from self._list_layers(child, recurse)


def _refuse_optimizer_read(name: str, *_: Any, **__: Any) -> NoReturn:
    raise CheckpointError(
        f"the script called FSDP.{name}()",
        "each node has its own optimizer state, which FSDP2 shards",
        "call `accelerator.save_state(folder)` and `accelerator.load_state(folder)` on all processes instead",
    )


@cache
def _redirect_fsdp1_functions() -> None:
    _redirect("set_state_dict_type", WholeWeights.set_state_dict_type)  # state_dict_type() calls it
    _redirect("summon_full_params", WholeWeights.summon_full_params)
    for name in _OPTIMIZER_READS:
        _redirect(name, partial(_refuse_optimizer_read, name))


def _redirect(name: str, replacement: Method) -> None:
    """Replace one of FSDP1's static methods for the models that have ``WholeWeights``."""
    original = getattr(FullyShardedDataParallel, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        module = args[0] if args else kwargs.get("module", kwargs.get("model"))
        owner = getattr(module, _OWNER, None)
        return original(*args, **kwargs) if owner is None else replacement(owner, *args, **kwargs)

    setattr(FullyShardedDataParallel, name, staticmethod(call))
