"""Notice a script's reads of its models, by patching ``nn.Module``.

Hooks on a model would be copied, pickled and compiled with it. Calls of modules are watched only while a
model is in evaluation mode or holds the mean, so that a training step pays nothing for it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import nn

from hf_decentral.sync.replicas.deferred import weight_views
from hf_decentral.utils.shard_reads import wants_local_weights, wants_shards


class _Watcher(Protocol):
    trained_models: list[nn.Module]

    @property
    def needs_calls(self) -> bool: ...

    def before_pass(self, module: nn.Module) -> bool: ...

    def before_copy(self, module: nn.Module) -> None: ...

    def use_local_weights(self) -> AbstractContextManager[None]: ...


_Method = Callable[..., Any]
# A dict, since all processes must visit them in the same order.
_watched: WeakKeyDictionary[_Watcher, None] = WeakKeyDictionary()
_stock_call: _Method = nn.Module.__call__
_is_in_pass = ContextVar("is_in_pass", default=False)


@contextmanager
def use_local_weights() -> Iterator[None]:
    """Return a context in which reading a model under gossip gives this worker's own weights.

    Nothing is sent, and any worker may use it alone. It suits a loop that generates rollouts, or that updates
    a moving average from ``state_dict()``, in every step. Without gossip it does nothing.
    """
    with ExitStack() as stack:
        stack.callback(wants_local_weights.reset, wants_local_weights.set(True))
        for model in list(_watched):
            stack.enter_context(model.use_local_weights())
        yield


def watch(model: _Watcher) -> None:
    """Tell a training's models of the script's reads, for as long as they exist."""
    _watched[model] = None
    patch_module_class()
    if "peft" in sys.modules:
        _patch_adapter_merges()


def watch_calls_if_needed() -> None:
    """Patch or restore ``Module.__call__``, after a model's mode or swap has changed."""
    global _stock_call
    is_needed = any(model.needs_calls for model in _watched)
    module_class: Any = nn.Module
    if is_needed and module_class.__call__ is not _call:
        _stock_call = module_class.__call__
        module_class.__call__ = _call
    elif not is_needed and module_class.__call__ is _call:
        module_class.__call__ = _stock_call


def _call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if torch.compiler.is_compiling() or _is_in_pass.get():
        return _stock_call(module, *args, **kwargs)
    trained = [model.before_pass(module) for model in list(_watched)]
    token = _is_in_pass.set(any(trained))  # a pass decides once, whatever its layers do under no_grad
    try:
        return _stock_call(module, *args, **kwargs)
    finally:
        _is_in_pass.reset(token)


def _read(module: nn.Module) -> None:
    if not (torch.compiler.is_compiling() or _is_in_pass.get() or wants_shards.get()):
        for model in list(_watched):
            model.before_copy(module)
        weight_views.lend(None)


def _read_before(original: _Method) -> _Method:
    @wraps(original)
    def method(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        _read(module)
        return original(module, *args, **kwargs)

    return method


@cache
def patch_module_class() -> None:
    """Notice reads and changes of mode from now on."""
    module_class: Any = nn.Module
    stock_state_dict = module_class.state_dict
    stock_train = module_class.train

    @wraps(stock_state_dict)
    def state_dict(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        # torch's calls for submodules pass a destination, and keep_vars asks for the tensors themselves.
        if args or kwargs.get("destination") is not None or kwargs.get("keep_vars"):
            return stock_state_dict(module, *args, **kwargs)
        _read(module)
        state = stock_state_dict(module, **kwargs)
        if not torch.compiler.is_compiling():
            weight_views.lend(state)
        return state

    @wraps(stock_train)
    def train(module: nn.Module, mode: bool = True) -> Any:
        was_training = module.training
        result = stock_train(module, mode)
        if mode != was_training and not torch.compiler.is_compiling():
            inner = module._modules.get("_orig_mod", module)  # whose mode a compiled wrapper has just set
            if any(inner in model.trained_models for model in _watched):
                watch_calls_if_needed()
        return result

    module_class.state_dict = state_dict
    module_class.__getstate__ = _read_before(module_class.__getstate__)
    module_class.train = train


@cache
def _patch_adapter_merges() -> None:
    """Make merging an adapter a read, since a save of the merged model could not average it any more."""
    from peft.tuners.tuners_utils import BaseTuner

    tuner_class: Any = BaseTuner
    if hasattr(tuner_class, "_check_merge_allowed"):  # with which every merge begins
        tuner_class._check_merge_allowed = _read_before(tuner_class._check_merge_allowed)
