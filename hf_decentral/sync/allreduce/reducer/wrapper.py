"""Give a DDP wrapper a synchronizer in place of torch's reducer, and the attributes of its model.

Under gossip, a wrapper has no reducer at all unless it serves a node.

The wrapper keeps its class, since scripts test ``type(model) is DistributedDataParallel`` to unwrap it. So a
few methods of that class are patched; for any other wrapper they do what they did.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import cache, partial, partialmethod
from operator import getitem
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C import _distributed_c10d as c10d
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only

from hf_decentral import features
from hf_decentral.migrations.tensors import add_ddp_prefix
from hf_decentral.sync.allreduce.reducer.owners import (
    find_synchronizer,
    remove_owner,
    retire_synchronizers,
    set_owner,
)
from hf_decentral.sync.replicas.ddp import average_bucket
from hf_decentral.sync.replicas.initial_weights import replace_ddp_broadcast
from hf_decentral.sync.replicas.managed_ddp import mark_ddp_as_managed
from hf_decentral.sync.replicas.torch_hooks import absorb_torch_hook
from hf_decentral.sync.transport.interception import leave_collectives_to_torch
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.reducer.interface import Run
    from hf_decentral.sync.allreduce.reducer.join import NodeJoin

_Method = Callable[..., Any]
_FORWARDS = "_forwards_attributes"
_GOSSIPS = "_gossips"
_OVERLAPS = "_overlaps_all_reduce"
# Libraries look for these to learn what they have done to this very object.
_NOT_FORWARDED = frozenset({
    "_orig_mod", "_is_accelerate_prepared", "_original_forward", "_old_forward", "_hf_hook",
    "_torchdynamo_orig_callable", "module",
})  # fmt: skip
# The features behind these methods are built into torch's reducer.
_NEED_TORCH_REDUCER = (
    "join_hook", "_set_static_graph", "_register_builtin_comm_hook", "_register_fused_optim",
    "_register_buffer_comm_hook", "_update_process_group",
)  # fmt: skip
_REGISTER_BUILTIN_HOOK = "_register_builtin_comm_hook", "_register_fused_optim"


def attach_synchronizer(model: DistributedDataParallel, run: Run, join: NodeJoin | None = None) -> None:
    """Give a new DDP wrapper a synchronizer in place of torch's reducer, unless it needs that reducer.

    In both cases, the model's attributes become available on the wrapper.

    Args:
        join: connects the processes of a node, if the wrapper averages only among those.
    """
    # Gossip between single processes needs only the rest of this module.
    from hf_decentral.sync.allreduce.reducer.join import announce_collectives_to
    from hf_decentral.sync.allreduce.reducer.synchronizer import GradientSynchronizer

    _patch_class()
    announce_collectives_to(join)
    if model.static_graph or name_feature_of_torch_reducer(model.module):
        retire_synchronizers(model.module)
    else:
        # DDP's other code needs a reducer. One for a dummy tensor frees the buckets, and never runs.
        _replace_reducer(model, _make_dummy_parameters(model))
        set_owner(
            model, features.NodeSynchronizer(model, run, join) if join else GradientSynchronizer(model, run)
        )
    if hasattr(model.module, "dim"):  # DDP no longer uses its attribute of that name
        del model.dim
    vars(model)[_FORWARDS] = True
    vars(model)[_GOSSIPS] = False
    if join is not None:
        mark_as_gossiping(model)


def mark_as_gossiping(model: DistributedDataParallel) -> None:
    """Make a wrapper's forward passes, copies and pickles independent of the other workers."""
    vars(model).update({_GOSSIPS: True}, broadcast_buffers=False)
    model.register_load_state_dict_pre_hook(add_ddp_prefix)  # type: ignore[no-untyped-call]


def rebuild_wrapper(wrapper: DistributedDataParallel, options: Mapping[str, Any]) -> None:
    """Make a gossiping wrapper a new DDP wrapper of its model. The script keeps its object. Collective."""
    remove_owner(wrapper)
    if has_reducer(wrapper):
        wrapper.reducer._remove_autograd_hooks()
    module = wrapper.module
    before = dict(vars(wrapper))
    vars(wrapper).clear()
    vars(object)["__class__"].__set__(wrapper, DistributedDataParallel)  # a TransparentWrapper hides its own
    devices = {name: before[name] for name in ("device_ids", "output_device")}
    with mark_ddp_as_managed(), replace_ddp_broadcast():
        DistributedDataParallel.__init__(wrapper, module, **{**devices, **options})
    vars(wrapper).update({name: before[name] for name in before.keys() & _NOT_FORWARDED})


def _make_dummy_parameters(model: DistributedDataParallel) -> list[Tensor]:
    return [torch.zeros(1, device=model.device, requires_grad=True)]


@contextmanager
def wrap_without_reducer() -> Iterator[None]:
    """Return a context in which a new DDP wrapper only calls its model, whose weights gossip averages."""
    _patch_class()
    stock = DistributedDataParallel.__init__
    DistributedDataParallel.__init__ = _init_without_reducer  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        DistributedDataParallel.__init__ = stock  # type: ignore[method-assign]


def _init_without_reducer(
    wrapper: DistributedDataParallel, module: nn.Module, device_ids: Sequence[int] | None = None, **_: Any
) -> None:
    nn.Module.__init__(wrapper)
    wrapper.module = module
    wrapper.register_load_state_dict_pre_hook(add_ddp_prefix)  # type: ignore[no-untyped-call]
    device = next(module.parameters()).device
    is_on_one_gpu = bool(device_ids) and device.type != "cpu"
    vars(wrapper).update(
        {_FORWARDS: True, _GOSSIPS: True},
        forward=partial(_call_on_device, module, device) if is_on_one_gpu else partial(module),
        device=device,
        device_ids=device_ids if is_on_one_gpu else None,
        output_device=device_ids[0] if device_ids and is_on_one_gpu else None,
        process_group=dist.group.WORLD,
        reducer=None,
        broadcast_buffers=False,
        find_unused_parameters=True,
        static_graph=False,
        require_backward_grad_sync=True,
        require_forward_param_sync=True,
        parameters_to_ignore=set(getattr(module, "_ddp_params_and_buffers_to_ignore", ())),
    )


def _call_on_device(module: nn.Module, device: torch.device, /, *inputs: Any, **kwargs: Any) -> Any:
    inputs, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(device), (inputs, kwargs))
    return module(*inputs, **kwargs)


def has_reducer(wrapper: DistributedDataParallel) -> bool:
    """Return False for a wrapper from :func:`wrap_without_reducer`."""
    return vars(wrapper).get("reducer") is not None


class TransparentWrapper(DistributedDataParallel):
    """A DDP wrapper that looks like its model, for runs that must equal the script on one GPU.

    Its names have no ``module.`` in front, ``isinstance`` accepts both classes, and a copy is the model's.
    """

    def _call_on_model(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.module, name)(*args, **kwargs)

    named_parameters: Any = partialmethod(_call_on_model, "named_parameters")
    named_buffers: Any = partialmethod(_call_on_model, "named_buffers")
    named_modules: Any = partialmethod(_call_on_model, "named_modules")
    state_dict: Any = partialmethod(_call_on_model, "state_dict")
    named_children: Any = partialmethod(_call_on_model, "named_children")

    def __getitem__(self, key: Any) -> Any:
        return self.module[key]

    def __len__(self) -> int:
        return len(self.module)

    def __bool__(self) -> bool:
        return bool(self.module)

    def _call_and_sync_training_flag(self, name: str, /, *args: Any, **kwargs: Any) -> TransparentWrapper:
        self._call_on_model(name, *args, **kwargs)
        self.training = self.module.training
        return self

    # These would recurse through the children, and so skip the model itself.
    train: Any = partialmethod(_call_and_sync_training_flag, "train")
    apply: Any = partialmethod(_call_and_sync_training_flag, "apply")
    _apply: Any = partialmethod(_call_and_sync_training_flag, "_apply")

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Load weights under the model's names, or under those that DDP gives them."""
        has_prefix = all(name.startswith("module.") for name in state_dict)
        if has_prefix and not hasattr(self.module, "module"):
            return super().load_state_dict(state_dict, *args, **kwargs)
        return self.module.load_state_dict(state_dict, *args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # Not torch.compile's class: whoever unwraps that would skip this wrapper.
        return type(unwrap_compiled(self.module))

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return getitem, ([self.module], 0)

    def will_sync_module_buffers(self) -> bool:
        """Return whether a forward pass broadcasts buffers; see :meth:`broadcast_buffers_of_step`."""
        return not find_synchronizer(self) and bool(super().will_sync_module_buffers())  # type: ignore[no-untyped-call]

    def broadcast_buffers_of_step(self) -> None:
        """Broadcast the model's buffers once, before a step's forward passes. Collective.

        DDP does it in a forward pass, but the workers may run different numbers of those.
        """
        vars(self)["require_forward_param_sync"] = True
        if super().will_sync_module_buffers():  # type: ignore[no-untyped-call]
            self._sync_buffers()  # type: ignore[no-untyped-call]


def name_feature_of_torch_reducer(module: nn.Module) -> str:
    """Return what a model uses that only torch's reducer supports, or an empty string."""
    if torch._dynamo.config.compiled_autograd or torch._dynamo.config.optimize_ddp == "python_reducer":
        return "compiled autograd"
    if any(getattr(layer, "sparse", False) is True for layer in module.modules()):
        return "sparse gradients"
    if any(hasattr(p, "_in_backward_optimizers") for p in module.parameters()):
        return "an optimizer inside DDP's backward pass"
    return ""


def _replace_reducer(model: Any, params: Sequence[Tensor]) -> None:
    model.reducer._remove_autograd_hooks()
    model._ddp_init_helper(params, [False] * len(params), {}, False)
    for hook, state in model._comm_hooks:
        c10d._register_comm_hook(model.reducer, state, hook)


def restore_torch_reducer(model: nn.Module) -> None:
    """Make a DDP wrapper, compiled or not, a fair baseline: torch's reducer, overlapped with compute.

    In torch 2.15 that reducer's own All-Reduce stalls the backward pass. So on a GPU, a wrapper without a
    communication hook gets a plain one, and takes no other afterwards.
    """
    wrapper: Any = unwrap_compiled(model)
    if not isinstance(wrapper, DistributedDataParallel) or not has_reducer(wrapper):
        return
    _remove_synchronizer(wrapper)
    if wrapper.device_type == "cuda" and not wrapper._comm_hooks and _OVERLAPS not in vars(wrapper):
        vars(wrapper)[_OVERLAPS] = True
        c10d._register_comm_hook(wrapper.reducer, wrapper.process_group, _average_as_torch_reducer)


@_disable_dynamo
def _average_as_torch_reducer(group: Any, bucket: Any) -> torch.futures.Future[Tensor]:
    with leave_collectives_to_torch():  # which does not show the reducer's own calls either
        return average_bucket(group, bucket)


def _remove_synchronizer(wrapper: Any) -> None:
    if remove_owner(wrapper):
        _replace_reducer(wrapper, [p for p in wrapper._module_parameters if p.requires_grad])


def _call_with_torch_reducer(original: _Method, model: Any, *args: Any, **kwargs: Any) -> Any:
    _remove_synchronizer(model)
    return original(model, *args, **kwargs) if has_reducer(model) else None


def _replace_yielding_hook(original: _Method, model: Any, *args: Any, **kwargs: Any) -> Any:
    """Register a script's communication hook in place of one that yields to it. DDP takes only one."""
    if any(getattr(state, "yields_to_script", False) for _, state in model._comm_hooks):
        model._comm_hooks.clear()
        trained = [p for p in model._module_parameters if p.requires_grad]
        _replace_reducer(model, _make_dummy_parameters(model) if find_synchronizer(model) else trained)
    return original(model, *args, **kwargs)


def _register_comm_hook(original: _Method, model: Any, state: Any, hook: Any) -> None:
    if not absorb_torch_hook(model._comm_hooks, state, hook):
        _replace_yielding_hook(original, model, state, hook)


def _reduce(original: _Method, model: Any, protocol: int) -> Any:
    """Under gossip, pickle the bare model, since DDP would connect a loaded wrapper to all workers."""
    return (getitem, ([model.module], 0)) if vars(model)[_GOSSIPS] else original(model, protocol)


def _deep_copy(model: Any, memo: dict[int, Any]) -> DistributedDataParallel:
    copy = DistributedDataParallel.__new__(DistributedDataParallel)
    _init_without_reducer(copy, deepcopy(model.module, memo), model.device_ids)
    copy.training = model.training
    return copy


@_disable_dynamo
def _post_forward(original: _Method, model: Any, output: Any) -> Any:
    if not (synchronizer := find_synchronizer(model)):
        return original(model, output)
    vars(model)["require_forward_param_sync"] = torch.is_grad_enabled() and model.require_backward_grad_sync
    if torch.is_grad_enabled():
        synchronizer.record_forward()
    return output


def _get_attribute(original: _Method, model: Any, name: str) -> Any:
    try:
        return original(model, name)
    except AttributeError:
        if name == "__deepcopy__" and vars(model)[_GOSSIPS]:
            return partial(_deep_copy, model)
        if name in _NOT_FORWARDED or name.startswith("__"):
            raise
    value = getattr(original(model, "module"), name)
    if callable(value) and (synchronizer := find_synchronizer(model)):
        synchronizer.bypasses_wrapper = True  # under DDP, the script would have failed here
    return value


def _set_attribute(original: _Method, model: Any, name: str, value: Any) -> None:
    if name == "require_backward_grad_sync" and (synchronizer := find_synchronizer(model)):
        synchronizer.set_enabled(value)
    # Accelerate's trigger_sync_in_backward() sets this flag to have a pass from no_sync() averaged after all.
    is_triggered = name == "require_forward_param_sync" and value and not model.require_forward_param_sync
    if is_triggered and (synchronizer := find_synchronizer(model)) and synchronizer.is_enabled:
        synchronizer.expect_all_workers()
    is_wrappers = name in vars(model) or name in _NOT_FORWARDED or hasattr(type(model), name)
    is_models = hasattr(model.module, name) or (type(model) is TransparentWrapper and name[0] != "_")
    if is_models and not is_wrappers:
        setattr(model.module, name, value)
    else:
        original(model, name, value)


def _patch_method(name: str, replacement: _Method) -> None:
    original = getattr(DistributedDataParallel, name)

    def method(model: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
        if _FORWARDS in model.__dict__:
            return replacement(original, model, *args, **kwargs)
        return original(model, *args, **kwargs)

    for function in (method, _get_attribute, _set_attribute):  # as torch's methods, they are not compiled
        torch._dynamo.eval_frame.skip_code(function.__code__)
    setattr(DistributedDataParallel, name, method)


@cache
def _patch_class() -> None:
    _patch_method("_post_forward", _post_forward)
    _patch_method("__getattr__", _get_attribute)
    _patch_method("__setattr__", _set_attribute)
    _patch_method("__reduce_ex__", _reduce)
    for name in _NEED_TORCH_REDUCER:
        _patch_method(name, _call_with_torch_reducer)
    _patch_method("register_comm_hook", _register_comm_hook)
    for name in _REGISTER_BUILTIN_HOOK:
        _patch_method(name, _replace_yielding_hook)
