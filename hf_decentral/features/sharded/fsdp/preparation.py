"""Prepare an FSDP1 script's models and optimizers by FSDP2, in any order and number."""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import DynamoBackend
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import CheckpointWrapper
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from hf_decentral.errors import ParameterError
from hf_decentral.features.sharded.fsdp.conversion import convert_wrap_policy
from hf_decentral.features.sharded.fsdp.whole_weights import WholeWeights
from hf_decentral.job.checkpoint.snapshot import gather_tensor, shard_like_dtensor
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.listeners import add_step_listener
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    get_params,
    is_dtensor,
    reshard_fsdp_modules,
    to_local,
)
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

_Slots = list[tuple[nn.Module, str, Tensor]]  # a layer, and the name and value of one of its parameters


class Fsdp1Preparation:
    """Lets an FSDP1 script prepare models and optimizers separately, or several at once.

    Under FSDP2, Accelerate wants one model with its optimizer in each call of ``prepare``.
    """

    _handler = CurrentHandler()

    def __init__(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        self._accelerator = accelerator
        self._handler = handler
        # Maps each original parameter to its shard, for as long as an optimizer holds the original.
        self._shards: MutableMapping[Tensor, Tensor] = WeakIdKeyDictionary()
        add_step_listener(self)
        install_wrappers(accelerator, partial(_clip_with_accelerator, accelerator))

    def prepare(self, original: Method, *args: Any, device_placement: list[Any] | None = None) -> Any:
        """Prepare the models, then the optimizers, and then the rest by ``original``."""
        items = [self._shard(item) if isinstance(item, nn.Module) else item for item in args]
        indexed = list(enumerate(zip(args, device_placement or [None] * len(args), strict=True)))
        for index, (item, placement) in indexed:
            if isinstance(item, Optimizer):
                self._replace_parameters(item)
                items[index] = self._accelerator.prepare_optimizer(item, device_placement=placement)
                items[index]._is_accelerate_prepared = True
        for index, (item, placement) in indexed:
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
        for param in filter(self._shards.__contains__, list(optimizer.state)):  # Adagrad starts with a state
            shard = self._shards[param]
            state = optimizer.state[shard] = optimizer.state.pop(param)
            for name, value in state.items():
                if isinstance(value, Tensor) and value.shape == shard.shape:
                    state[name] = shard_like_dtensor(shard, value).to(shard)
        _check_optimizer_takes_shards(optimizer)

    def _shard(self, model: nn.Module) -> nn.Module:
        accelerator = self._accelerator
        if sharded := find_fsdp_modules(model):  # as after an evaluation, or in a second train()
            reshard_fsdp_modules(sharded)
            if model not in accelerator._models:
                accelerator._models.append(model)
            return model
        slots: _Slots = [
            (layer, *named) for layer in model.modules() for named in layer.named_parameters(recurse=False)
        ]
        convert_wrap_policy(accelerator.state.fsdp_plugin, model)
        self._add_autocast(model)
        layers = set(model.modules())
        with _keep_weights_tied(model, slots):
            prepared: nn.Module = accelerator._prepare_fsdp2(model)[0]
        # Under FSDP2, Accelerate would recompute activations with other dropout masks.
        for added in set(model.modules()) - layers:
            if isinstance(added, CheckpointWrapper):
                added.checkpoint_fn = partial(added.checkpoint_fn, preserve_rng_state=True)
        # An encoder's head may read the embedding's weight, which FSDP1 keeps gathered.
        for unit in find_fsdp_modules(model):
            if isinstance(unit, nn.Embedding) and not getattr(model, "can_generate", lambda: False)():
                unit.set_reshard_after_forward(False)
        for layer, name, full in slots:
            self._record_shard(full, layer, name)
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

    def _record_shard(self, full: Tensor, layer: nn.Module, name: str) -> None:
        shard = getattr(layer, name)
        if self._shards.setdefault(full, shard) is not shard:
            raise ParameterError(
                f"sharding has untied {type(layer).__name__}.{name} from a layer that shared it",
                "FSDP2 keeps a weight tied inside one wrapped layer, or outside all of them",
                "leave both layers out of fsdp_transformer_layer_cls_to_wrap",
            )


def _keep_weights_tied(model: nn.Module, slots: _Slots) -> AbstractContextManager[None]:
    """Return a context in which Accelerate shards a model without untying its weights."""
    tie_declared = getattr(model, "tie_weights", lambda: None)

    def tie_all() -> None:  # Accelerate calls this after it has replaced the parameters
        tie_declared()
        replaced: dict[Tensor, Tensor] = {}
        for layer, name, param in slots:
            setattr(layer, name, replaced.setdefault(param, getattr(layer, name)))

    # Accelerate makes units of the embeddings. FSDP1 leaves them in the root, as T5's and BERT's ties need.
    getters = [name for name in ("get_input_embeddings", "get_output_embeddings") if hasattr(model, name)]
    try:
        embeddings = nn.ModuleList(getattr(model, name)() for name in getters)
        layers = set(embeddings.modules())
        params = set(embeddings.parameters())
        stay_in_root = any(param in params and layer not in layers for layer, _, param in slots)
    except (NotImplementedError, AttributeError, TypeError):  # it has no such layers, as in speech models
        stay_in_root = True
    hidden = dict.fromkeys(getters if stay_in_root else (), lambda: None)
    return temporarily_set_attributes(model, tie_weights=tie_all, **hidden)


def _check_optimizer_takes_shards(optimizer: Optimizer) -> None:
    """Refuse the optimizers that work on FSDP1's flat shards, but fail on those of FSDP2."""
    kinds = {f"{kind.__module__}.{kind.__name__}" for kind in type(optimizer).__mro__}
    axes = max((p.ndim for p in get_params(optimizer) if is_dtensor(p) and p.requires_grad), default=0)
    is_factored = axes > 1 and "transformers.optimization.Adafactor" in kinds
    if is_factored or (axes and "bitsandbytes.optim.optimizer.Optimizer8bit" in kinds):
        raise ParameterError(
            f"this FSDP1 job trains with {type(optimizer).__module__}.{type(optimizer).__name__}",
            "each node runs the job by FSDP2, whose shards that optimizer cannot update",
            "give a Trainer `--optim accumadamw` under gossip, or else `--optim adamw_torch`; "
            "in a loop, build torch.optim.AdamW",
        )


@wraps_method(AcceleratorLayer.HANDLER, "clip_grad_norm_")
def _clip_with_accelerator(accelerator: Accelerator, original: Method, *args: Any, **kwargs: Any) -> Tensor:
    return _clip(original, accelerator.unscale_gradients, *args, **kwargs)


def _clip_gradients(model: nn.Module, max_norm: float, norm_type: float = 2.0) -> Tensor:
    return _clip(nn.utils.clip_grad_norm_, lambda: None, model.parameters(), max_norm, norm_type)


def _clip(
    original: Method, unscale: Method, parameters: Any, max_norm: float, norm_type: float = 2
) -> Tensor:
    """Clip, and return the norm as a plain tensor, which a script can pass to a collective."""
    params = list(parameters)
    gradients: list[Any] = [p.grad for p in params if p.grad is not None]
    offloaded = [g for g in gradients if is_dtensor(g) and g.is_cpu]
    if not offloaded or "cpu" in dist.get_backend_config():
        return gather_tensor(original(params, max_norm, norm_type))
    # NCCL cannot reduce the norms of offloaded shards.
    unscale()
    mesh = offloaded[0].device_mesh
    local = nn.utils.get_total_norm([to_local(g) for g in offloaded if to_local(g).numel()], norm_type)
    norms = list(torch.empty(mesh.size(-1), device=mesh.device_type))
    dist.all_gather(norms, local.to(norms[0]), mesh.get_group(mesh.ndim - 1))
    norm = nn.utils.get_total_norm([*norms, *(g for g in gradients if not is_dtensor(g))], norm_type)
    nn.utils.clip_grads_with_norm_(params, max_norm, norm)
    return norm
