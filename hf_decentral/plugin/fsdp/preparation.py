"""Prepare an FSDP1 script's models and optimizers by FSDP2, in any order and number."""

from __future__ import annotations

from collections.abc import MutableMapping
from functools import partial
from typing import Any

from accelerate import Accelerator
from accelerate.utils import DynamoBackend
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from hf_decentral.errors import ParameterError
from hf_decentral.plugin.fsdp.conversion import convert_wrap_policy
from hf_decentral.plugin.fsdp.whole_weights import WholeWeights
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import find_fsdp_modules, is_dtensor, reshard_fsdp_modules
from hf_decentral.sync.replicas.step_listeners import add_step_listener
from hf_decentral.utils.method_wrappers import Method
from hf_decentral.utils.patching import temporarily_set_attributes


class Fsdp1Preparation:
    """Lets an FSDP1 script prepare models and optimizers separately, or several at once.

    Under FSDP2, Accelerate wants one model with its optimizer in each call of ``prepare``.
    """

    def __init__(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        self._accelerator, self._handler = accelerator, handler
        # Maps each original parameter to its shard, for as long as an optimizer holds the original.
        self._shards: MutableMapping[Tensor, Tensor] = WeakIdKeyDictionary()
        add_step_listener(self)

    def prepare(self, original: Method, *args: Any, device_placement: list[Any] | None = None) -> Any:
        """Prepare the models, then the optimizers, and then the rest by ``original``."""
        items = [self._shard(item) if isinstance(item, nn.Module) else item for item in args]
        places = list(enumerate(zip(args, device_placement or [None] * len(args), strict=True)))
        for index, (item, placement) in places:
            if isinstance(item, Optimizer):
                self._replace_parameters(item)
                items[index] = self._accelerator.prepare_optimizer(item, device_placement=placement)
                items[index]._is_accelerate_prepared = True
        for index, (item, placement) in places:
            if not isinstance(item, nn.Module | Optimizer):
                items[index] = original(item, device_placement=[placement])
        return items[0] if len(items) == 1 else tuple(items)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Give shards to an optimizer that was built before ``prepare`` and never passed to it."""
        if optimizer not in self._handler.optimizers:
            self._replace_parameters(optimizer)

    def _replace_parameters(self, optimizer: Optimizer) -> None:
        for group in optimizer.param_groups:
            group["params"][:] = [self._shards.get(param, param) for param in group["params"]]

    def _shard(self, model: nn.Module) -> nn.Module:
        accelerator = self._accelerator
        if sharded := find_fsdp_modules(model):  # as after an evaluation, or in a second train()
            reshard_fsdp_modules(sharded)
            if model not in accelerator._models:
                accelerator._models.append(model)
            return model
        slots = [
            (layer, *named) for layer in model.modules() for named in layer.named_parameters(recurse=False)
        ]
        convert_wrap_policy(accelerator.state.fsdp_plugin, model)
        self._add_autocast(model)
        prepared: nn.Module = accelerator._prepare_fsdp2(model)[0]
        for layer, name, whole in slots:
            self._record_shard(whole, layer, name)
        WholeWeights(
            prepared, self._handler, accelerator.state.fsdp_plugin.transformer_cls_names_to_wrap or ()
        )
        # The methods of FSDP1's wrapper.
        vars(prepared).update(
            no_sync=partial(accelerator.no_sync, prepared),
            clip_grad_norm_=partial(_clip_gradients, prepared),
            _is_accelerate_prepared=True,
        )
        return prepared

    def _add_autocast(self, model: nn.Module) -> None:
        """Give a model autocast and outputs in fp32, which Accelerate does for FSDP1 but not for FSDP2."""
        accelerator = self._accelerator
        with (
            temporarily_set_attributes(accelerator, _models=[]),
            temporarily_set_attributes(accelerator.state.dynamo_plugin, backend=DynamoBackend.NO),
        ):
            accelerator.prepare_model(model, evaluation_mode=True)

    def _record_shard(self, whole: Tensor, layer: nn.Module, name: str) -> None:
        shard = getattr(layer, name)
        if self._shards.setdefault(whole, shard) is not shard:
            raise ParameterError(
                f"sharding has untied {type(layer).__name__}.{name} from a layer that shared it",
                "FSDP2 keeps a weight tied inside one wrapped layer, or outside all of them",
                "wrap neither layer, and give the model a tie_weights() method that ties them",
            )


def _clip_gradients(model: nn.Module, max_norm: float, norm_type: float = 2.0) -> Tensor:
    norm: Any = nn.utils.clip_grad_norm_(model.parameters(), max_norm, norm_type)
    whole: Tensor = norm.full_tensor() if is_dtensor(norm) else norm
    return whole
