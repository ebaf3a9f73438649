"""Clip a gossiping classifier's gradient by the workers' estimated norm; sync/gossip/norms.py says why.

Other models keep the paper's rule, in which each worker clips by its own norm. Their gradients average many
tokens, and so vary far less between batches.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_decentral.utils.method_wrappers import Method

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

# How transformers names the models that have one label for each sample.
_CLASSIFIERS = (
    "ForSequenceClassification",
    "ForImageClassification",
    "ForAudioClassification",
    "ForVideoClassification",
    "ForMultipleChoice",
)
_NO_LIMIT = 1e30  # infinity would turn the gradients into NaN if their norm overflows
_is_classifier: WeakKeyDictionary[nn.Module, bool] = WeakKeyDictionary()  # walking a model takes long


def clip_gradients(
    accelerator: Accelerator,
    handles: list[Gossip],
    original: Method,
    parameters: Any,
    max_norm: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Clip in place of ``original``, which is ``accelerator.clip_grad_norm_``; return this worker's norm."""
    has_peers = len(handles) == 1 and handles[0].workers > 1
    if not has_peers or max_norm == math.inf or not _ends_step_of_classifier(accelerator):
        return original(parameters, max_norm, *args, **kwargs)

    [handle] = handles
    params = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    given = set(map(id, params))
    if any(p.grad is not None and id(p) not in given for p in accelerator._models[0].parameters()):
        return original(params, max_norm, *args, **kwargs)  # the norms of different parts must not be mixed

    norm = original(params, _NO_LIMIT, *args, **kwargs)
    shared_norm = handle.recent_norms.estimate_shared_norm(norm, handle.workers)
    by_mesh = defaultdict(list)  # one kernel cannot take sharded and plain gradients together
    for p in params:
        by_mesh[getattr(p.grad, "device_mesh", None)].append(p)
    for group in by_mesh.values():
        nn.utils.clip_grads_with_norm_(group, max_norm, shared_norm)
    return norm


def _ends_step_of_classifier(accelerator: Accelerator) -> bool:
    clips_in_engine = accelerator.distributed_type == DistributedType.DEEPSPEED
    if clips_in_engine or len(accelerator._models) != 1 or not accelerator.sync_gradients:
        return False
    [model] = accelerator._models
    if model not in _is_classifier:
        names = [kind.__name__ for module in model.modules() for kind in type(module).__mro__]
        _is_classifier[model] = any(name.endswith(_CLASSIFIERS) for name in names)
    return _is_classifier[model]
