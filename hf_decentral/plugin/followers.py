"""Average the copies of the weights that a script updates by itself, such as an EMA.

Under DDP such a copy is equal on all workers. Under gossip it follows one replica, and since a moving average
is linear, the mean of the copies is the moving average of the mean. Scripts do not register their copies, so
they are found among the live objects, by their shapes and values.
"""

from __future__ import annotations

import gc
import weakref
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.transport import Transport
from hf_decentral.utils.log import format_with_unit, print_status, warn_once
from hf_decentral.utils.wrappers import unwrap_compiled

Copy = list[tuple[Tensor, Tensor]]  # each tensor of a copy, with that of the model
_MAX_DISTANCE = 0.5  # relative; two independent initializations are 1.4 apart


class WeightCopyTracker:
    """Finds the copies of a model's weights that a script keeps, such as an EMA, and averages them over the
    workers.
    """

    def __init__(self) -> None:
        # For each model: the checksums of its copies when they were last equal, by their container's id.
        self._known: weakref.WeakKeyDictionary[nn.Module, dict[int, list[int]]] = weakref.WeakKeyDictionary()

    def has_searched_for_copies(self, model: nn.Module) -> bool:
        """Return whether the search for copies of this model's weights, such as an EMA, has already run."""
        return model in self._known

    def find_and_record_copies(self, model: nn.Module, prepared: Sequence[nn.Module]) -> None:
        """Find and record copies of a model's weights, such as an EMA: live objects with the same shapes and
        similar values.

        Tensors of the ``prepared`` models are not copies.
        """
        gc.collect()
        copies = _find_weight_copies(model, prepared)
        self._known[model] = {
            key: _compute_checksums(copy) for key, copy in copies if _is_close_to_model_weights(copy)
        }

    def clear(self) -> None:
        """Discard the recorded weight copies (such as an EMA), so that the next step searches for them again.

        Call it after loading a checkpoint, which may have changed every copy.
        """
        self._known.clear()

    def average_copies(
        self, model: nn.Module, prepared: Sequence[nn.Module], transport: Transport, announces: bool
    ) -> None:
        """Average the script's updated copy of a model's weights, such as an EMA, over the workers.
        Collective.

        It averages nothing if several copies have changed, or if the workers' copies do not match.

        Args:
            announces: whether to print what is sent, which on a slow link takes long.
        """
        known = self._known.get(model, {})
        copies = dict(_find_weight_copies(model, prepared)) if known else {}
        gone = known.keys() - copies.keys()  # the script may build a new list or dictionary in every update
        changed = {}
        for key, copy in copies.items():
            if key in known:
                has_changed = _compute_checksums(copy) != known[key]
            else:
                has_changed = bool(gone) and _is_close_to_model_weights(copy)
            if has_changed:
                changed[copy[0][0].data_ptr()] = key, copy  # two containers may hold the same tensors

        lengths = transport.gather([len(copy) for _, copy in changed.values()])
        # A copy that only some workers update must not be mixed with stale ones, and several copies have no
        # order on which the workers agree.
        if len(changed) > 1 or any(other != lengths[0] for other in lengths):
            return
        for key in gone:
            del known[key]
        for key, copy in changed.values():
            if announces and not transport.local[0]:
                size = format_with_unit(sum(tensor.nbytes for tensor, _ in copy), "B")
                print_status(f"averaging the script's copy of the weights, such as an EMA, sends {size}")
            for tensor, weight in copy:
                mean = tensor.detach().to(weight.device, copy=True)
                consensus.average_over_workers_(mean, transport)
                tensor.data.copy_(mean)
            known[key] = _compute_checksums(copy)


def _find_weight_copies(model: nn.Module, prepared_models: Sequence[nn.Module]) -> Iterator[tuple[int, Copy]]:
    """Yield the modules, lists and dictionaries that are shaped like a model's parameters or state."""
    model = unwrap_compiled(model)
    model = model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model
    taken = {
        p.data_ptr() for own in prepared_models for p in own.parameters() if _is_dense_non_view_tensor(p)
    }
    parameters = list(model.parameters())
    trained = [p for p in parameters if p.requires_grad]
    state = list(model.state_dict(keep_vars=True).values())
    layouts = [
        layout for layout in (parameters, trained, state) if all(map(_is_dense_non_view_tensor, layout))
    ]
    lengths = {len(layout) for layout in layouts}
    kinds = (list, dict, OrderedDict)
    for item in _list_live_objects(model):
        if type(item) is type(model) and "_modules" in vars(item):
            tensors: list[Any] = list(item.parameters())
        elif type(item) in kinds and len(item) in lengths:
            tensors = list(item.values() if isinstance(item, dict) else item)
        else:
            continue
        if not all(map(_is_dense_non_view_tensor, tensors)):
            continue
        copy = _match_tensors_to_model_by_shape(tensors, layouts)
        if copy and not any(tensor.data_ptr() in taken for tensor, _ in copy):
            yield id(item), copy


def _list_live_objects(model: nn.Module) -> list[Any]:
    """Return the garbage collector's objects, and warn if even the model is not among them."""
    objects = gc.get_objects()
    if id(model) not in map(id, objects):
        warn_once(
            "Copies of the weights, such as an EMA, cannot be found, as happens after gc.freeze(). They "
            "follow one worker's replica, unless you pass them as models to accelerator.prepare()."
        )
    return objects


def _match_tensors_to_model_by_shape(tensors: list[Tensor], layouts: list[list[Any]]) -> Copy:
    for layout in layouts:
        if [t.shape for t in tensors] == [t.shape for t in layout]:
            pairs = zip(tensors, layout, strict=True)
            return [(t, own) for t, own in pairs if own.requires_grad and t.is_floating_point()]
    return []


def _is_dense_non_view_tensor(item: Any) -> bool:
    """Return whether an object is a dense tensor that is not a view. This excludes gossip's buffers, which
    are views.
    """
    if type(item) not in (Tensor, nn.Parameter) or is_lazy(item):
        return False
    return item.layout == torch.strided and not (item.is_meta or item.is_nested) and item._base is None


@torch.no_grad()
def _is_close_to_model_weights(weight_copy: Copy) -> bool:
    distance = sum(float((tensor.to(own) - own).float().norm()) ** 2 for tensor, own in weight_copy)
    return distance <= _MAX_DISTANCE**2 * sum(float(own.float().norm()) ** 2 for _, own in weight_copy)


def _compute_checksums(weight_copy: Copy) -> list[int]:
    return consensus.compute_checksums([tensor for tensor, _ in weight_copy])
