"""Give each parameter one owner, the synchronizer that averages it, and decide how long that lives.

A new wrapper takes over from those whose parameters it has, which then lead to its synchronizer. So it does
not matter whether a process has collected an old wrapper yet, nor which wrapper the script uses later.
Models that share only some of their parameters keep an owner each, as they would have a reducer each.

A wrapper keeps its synchronizer alive. Its Accelerator and the prepared optimizers keep the wrapper alive.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.reducer.synchronizer import GradientSynchronizer

_SYNCHRONIZER = "_gradient_synchronizer"
_KEPT = "_kept_wrappers"
_wrappers: WeakSet[DistributedDataParallel] = WeakSet()


class _KeptWrappers(WeakKeyDictionary[object, DistributedDataParallel]):
    """Keeps DDP wrappers alive, as an attribute of a module.

    Each wrapper is held for as long as both that module and its key, such as an optimizer, exist.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, ()  # a copy of the module keeps none

    def __deepcopy__(self, memo: object) -> Any:
        return False


def find_synchronizer(model: nn.Module) -> GradientSynchronizer | None:
    """Return the synchronizer of a wrapper, compiled or not; None if it has torch's reducer."""
    return vars(unwrap_compiled(model)).get(_SYNCHRONIZER) or None


def set_owner(wrapper: DistributedDataParallel, owner: GradientSynchronizer) -> None:
    """Make a new wrapper's synchronizer the owner of its parameters."""
    for former_wrapper, former in retire_synchronizers(wrapper.module):
        owner.runs |= former.runs
        vars(former_wrapper)[_SYNCHRONIZER] = owner
        _keep_wrapper(former_wrapper, former_wrapper, wrapper)
    params = set(map(id, wrapper.module.parameters()))
    for _, other in _list_wrappers_with_synchronizers():
        if other is not owner and not params.isdisjoint(map(id, other.module.parameters())):
            other.later_sharers.add(owner)
    vars(wrapper)[_SYNCHRONIZER] = owner
    _wrappers.add(wrapper)


def retire_synchronizers(module: nn.Module) -> list[tuple[DistributedDataParallel, GradientSynchronizer]]:
    """Retire each synchronizer whose parameters all belong to ``module``; return it with its wrapper."""
    param_ids = set(map(id, module.parameters()))
    retired = [
        (wrapper, owner)
        for wrapper, owner in _list_wrappers_with_synchronizers()
        if param_ids.issuperset(map(id, owner.module.parameters()))
    ]
    for _, owner in retired:
        owner.retire()
    return retired


def remove_owner(wrapper: DistributedDataParallel) -> bool:
    """Retire a wrapper's synchronizer for good; return whether it had one."""
    if owner := vars(wrapper).pop(_SYNCHRONIZER, None):
        owner.retire()
    return bool(owner)


def keep_with_model(wrapper: DistributedDataParallel, users: Iterable[object]) -> None:
    """Keep a DDP wrapper alive while its model and one of ``users``, the objects that train it, exist."""
    for user in users:
        _keep_wrapper(wrapper.module, user, wrapper)


def stop_keeping(wrapper: DistributedDataParallel) -> None:
    """Undo :func:`keep_with_model`, for a wrapper that its run holds again, or no longer needs."""
    kept = vars(wrapper.module).get(_KEPT) or {}
    for user in [user for user, held in kept.items() if held is wrapper]:
        del kept[user]


def _keep_wrapper(module: nn.Module, user: object, wrapper: DistributedDataParallel) -> None:
    kept = vars(module).get(_KEPT) or _KeptWrappers()
    vars(module)[_KEPT] = kept
    kept[user] = wrapper


def _list_wrappers_with_synchronizers() -> list[tuple[DistributedDataParallel, GradientSynchronizer]]:
    pairs = []
    for wrapper in _wrappers:
        owner = find_synchronizer(wrapper)
        if owner:
            pairs.append((wrapper, owner))
    return pairs
