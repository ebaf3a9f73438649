"""Stop a run whose script decides something that DDP keeps equal, and that gossip cannot average.

The mean of two weights is a weight, but the mean of two decisions is none. Two kinds are compared:

- **Which worker updates a parameter.** An optimizer that deals the parameters out, and sends each result to
  the others, trains every parameter on one worker's data.
- **Which elements are masked.** A mask that follows from a worker's own weights or gradients differs from the
  other workers', and the mean model has none of them.

Only what the script does counts. So zeros that come from the data, as in an unused expert or an embedding's
row, are no mask. A run without such decisions sends nothing for this check.
"""

from __future__ import annotations

import json
import os
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple, cast
from weakref import WeakSet

import numpy
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from hf_decentral.errors import MismatchError, ParameterError
from hf_decentral.rounds import Order
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params, is_worker_local, to_local
from hf_decentral.sync.transport import interception
from hf_decentral.sync.transport.processes import ProcessTransport, gather_from_all_processes

_ADVICE = "use `method: compression`, under which all workers keep equal weights and gradients"
_WATCHED_UPDATES = 3  # A warm-up's first steps may have the learning rate 0.
_LOCAL_OPTIMIZERS = "torch.optim.", "hf_decentral."
# One step in a period looks for masks. The period grows with the run, so that few steps pay for it.
_MIN_PERIOD = 8
_MAX_PERIOD = 256
_SAMPLED_ELEMENTS = 1 << 17  # of all parameters together
_MIN_SAMPLED_ELEMENTS = 128  # of each
_PLAIN_TYPES = Tensor, nn.Parameter
_SAMPLED_DTYPES = torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.uint8, torch.bool
_WEIGHTS = "the weights"
_GRADIENT = "the gradient"
_BUFFER = "the buffer"

_serial = count()  # Checks are created collectively, so their numbers are equal on all workers.
_checks: WeakSet[DecisionCheck] = WeakSet()
_Place = tuple[str, int, str]  # what is masked, the index of its parameter, and a buffer's name
_Samples = dict[_Place, Tensor]


class _Mask(NamedTuple):
    """Sets of a tensor's sampled elements, as bits. An element that was zero anyway is in neither."""

    zeroed: int
    kept: int


class _Look(NamedTuple):
    """Samples from before and after the script's code in one step. They are valid once the event passed."""

    before: _Samples
    after: _Samples
    copied: torch.cuda.Event | None


class DecisionCheck:
    """Compares the workers' decisions. The optimizer's hooks call its methods, in their order here."""

    def __init__(self, gossip: GossipStep, model: nn.Module | None) -> None:
        self._gossip = gossip
        self._model = model
        # The store may outlive a restart of the workers. The transport's name tells the shards apart.
        restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        transport_name = getattr(gossip.transport, "name", "")
        self._key = f"hf_decentral/decisions/{restart}/{transport_name}/{next(_serial)}"
        self.steps = 0  # The hooks count them. Unlike gossip's step, no loaded checkpoint sets this back.
        self.due_step = 0  # Before so many steps, the hooks need not call this check.
        self._update_collectives: set[str] = set()
        self._thread = 0
        self._checksums_before: list[int] = []
        self._watched: dict[int, Tensor] = {}
        self._sample_size = 0
        self._before: _Samples = {}
        self._gradient_hooks: dict[Tensor, RemovableHandle] = {}
        self._look: _Look | None = None
        self._first_masks: dict[_Place, _Mask] | None = None
        self._looked_at_step = 0
        self._published: dict[_Place, _Mask] = {}
        self._prunings = Counter[str]()
        _checks.add(self)
        _watch_pruning()

    @staticmethod
    def is_needed(gossip: GossipStep) -> bool:
        """Return whether the workers are several processes of one process group."""
        is_distributed = isinstance(gossip.transport, ProcessTransport) and dist.is_initialized()
        return is_distributed and gossip.workers > 1

    def before_averaging(self) -> None:
        """Look at what the script has masked since the last step, if that is due."""
        if self._watched:
            self._end_look()
        if self._look is not None:
            self._evaluate_look(self._look)

    def before_update(self) -> None:
        """Watch whether the first updates of another library's optimizer communicate."""
        if self.steps >= _WATCHED_UPDATES:
            return
        if type(self._gossip.optimizer).__module__.startswith(_LOCAL_OPTIMIZERS):
            return
        self._thread = threading.get_ident()
        self._update_collectives = set()
        self._checksums_before = list(map(compute_tensor_checksum, get_params(self._gossip.optimizer)))
        interception.wrap_process_group_methods()
        if self._observe_collective not in interception.observers:
            interception.observers.append(self._observe_collective)

    def after_update(self) -> None:
        """Compare who has updated each parameter, if the update has made the workers wait for each other."""
        if self._thread:
            self._stop_observing()
            if self._update_collectives:
                self._compare_updates()

    def after_step(self) -> None:
        """Sample the weights if the next step looks for masks, or else find the step that does."""
        if self._look is not None:
            return  # A GPU has not delivered it yet.
        if self._first_masks is not None:
            self._begin_look()
        elif _is_look_due(self.steps):
            self._looked_at_step = self.steps
            self._begin_look()
        elif self.steps >= _WATCHED_UPDATES:
            self.due_step = next(filter(_is_look_due, count(self.steps)))

    def remove(self) -> None:
        """Stop watching."""
        self._stop_observing()
        self._remove_gradient_hooks()
        _checks.discard(self)

    # ---- which worker updates a parameter ----

    def _observe_collective(self, name: str, group: dist.ProcessGroup) -> None:
        if threading.get_ident() != self._thread or group.size() < self._gossip.workers:
            return
        if not set(dist.get_process_group_ranks(group)) <= set(self._gossip.transport.shard_group):
            self._update_collectives.add(name)

    def _stop_observing(self) -> None:
        self._thread = 0
        if self._observe_collective in interception.observers:
            interception.observers.remove(self._observe_collective)

    def _compare_updates(self) -> None:
        """Raise on all workers if the optimizer has dealt the parameters out. Collective."""
        gossip = self._gossip
        optimizer = gossip.optimizer
        updates = {}
        for index, p in enumerate(get_params(optimizer)):
            if p.grad is not None and not is_worker_local(p):
                has_state = bool(optimizer.state.get(p))
                weights = compute_tensor_checksum(p)
                has_moved = weights != self._checksums_before[index]  # bf16 may round an update away
                updates[index] = has_state, weights, compute_tensor_checksum(p.grad), has_moved
        by_worker = gossip.transport.gather(updates)

        # Workers that send each other their results, and not their gradients, end up with equal weights.
        has_sent_results = any("reduce" not in name for name in self._update_collectives)
        is_dealt = False
        indices = count()
        for group in optimizer.param_groups:
            are_equal = []
            for index in [next(indices) for _ in group["params"]]:
                if all(index in other for other in by_worker):
                    states, results, gradients, moves = map(
                        set, zip(*(x[index] for x in by_worker), strict=True)
                    )
                    is_dealt |= len(states) > 1
                    if len(gradients) > 1 and any(moves):
                        are_equal.append(len(results) == 1)
            is_dealt |= has_sent_results and set(are_equal) == {True}

        if any(gather_from_all_processes(gossip.transport, is_dealt)):
            raise ParameterError(
                f"a {type(optimizer).__name__} was given, which divides the parameters among the workers",
                "under gossip each worker updates all of them, or each would learn from one worker's data",
                f"give an optimizer for a single process, or {_ADVICE}",
            )

    # ---- which elements are masked ----

    def _begin_look(self) -> None:
        """Sample the weights that a step has left, and the gradients as autograd will compute them."""
        gossip = self._gossip
        self._remove_gradient_hooks()
        if not gossip.slices.are_views:
            return
        self._watched = _select_plain_tensors(dict(enumerate(get_trainable_params(gossip.optimizer))))
        self._sample_size = max(_MIN_SAMPLED_ELEMENTS, _SAMPLED_ELEMENTS // max(1, len(self._watched)))
        self._before = {}
        if gossip.plan.order is not Order.CTA:  # which writes the weights between the steps itself
            self._before = _copy(self._sample({(_WEIGHTS, k, ""): p for k, p in self._watched.items()}))
        for index, p in self._watched.items():
            if type(p) is not nn.Parameter:
                continue  # The gradient of a shard does not come from autograd.
            self._gradient_hooks[p] = p.register_hook(partial(self._record_gradient, index))  # type: ignore[no-untyped-call]
            # The script's hooks may mask the gradient, so they come later. Autograd ignores move_to_end().
            hooks: Any = p._backward_hooks
            for key in list(hooks)[:-1]:
                hooks[key] = hooks.pop(key)

    def _record_gradient(self, index: int, gradient: Tensor | None) -> None:
        if torch.compiler.is_compiling() or type(gradient) is not Tensor:
            return
        if torch._C._has_storage(gradient):  # which a sparse one lacks, and one of is_grads_batched
            sample = _take_sample(gradient, self._sample_size).clone()
            accumulated = self._watched[index].grad
            if accumulated is not None and not accumulated.is_sparse:  # micro-batches may cancel each other
                sample += _take_sample(accumulated, self._sample_size)
            self._before[_GRADIENT, index, ""] = sample

    def _remove_gradient_hooks(self) -> None:
        while self._gradient_hooks:
            p, handle = self._gradient_hooks.popitem()
            handle.remove()
            if not p._backward_hooks:
                p._backward_hooks = None  # Autograd would still take the GIL to visit an empty table.

    def _end_look(self) -> None:
        """Sample the same elements again, and the buffers that may be masks. No GPU is waited for."""
        self._remove_gradient_hooks()
        tensors: dict[_Place, Tensor | None] = {}
        for kind, index, _ in self._before:
            p = self._watched[index]
            tensors[kind, index, ""] = p if kind == _WEIGHTS else p.grad
        indices = {id(p): index for index, p in self._watched.items()}
        modules = () if self._model is None else self._model.modules()
        for module in modules:
            for name, buffer in module._buffers.items():
                for own in module._parameters.values():
                    # Any record about a layer's units has the shape of its bias.
                    is_matrix = own is not None and own.dim() > 1
                    is_alike = is_matrix and buffer is not None and cast(Tensor, own).shape == buffer.shape
                    if is_alike and id(own) in indices and not is_worker_local(cast(Tensor, buffer)):
                        tensors[_BUFFER, indices[id(own)], name] = buffer

        after = self._sample(_select_plain_tensors(tensors))
        before = {place: self._before[place] for place in after if place[0] != _BUFFER}
        device = next(iter(after.values())).device if after else torch.device("cpu")
        before = _copy(before, "cpu")
        after = _copy(after, "cpu")
        copied = torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None
        self._look = _Look(before, after, copied)
        self._before = {}
        self._watched = {}

    def _sample(self, tensors: dict[_Place, Tensor]) -> _Samples:
        samples = {}
        for place, tensor in tensors.items():
            local = tensor if type(tensor) in _PLAIN_TYPES else to_local(tensor)
            samples[place] = _take_sample(local, self._sample_size)
        return samples

    def _evaluate_look(self, look: _Look) -> None:
        """Ask for a second look if the first has found a mask, and compare what both have found."""
        if look.copied is not None and not look.copied.query():  # type: ignore[no-untyped-call]
            return
        self._look = None
        first_masks = self._first_masks
        self._first_masks = None
        if first_masks is not None:
            self._compare_masks(_find_lasting_masks(first_masks, _find_masks(look)))
        elif _may_have_masks(look):
            self._first_masks = _find_masks(look)

    def _compare_masks(self, masks: dict[_Place, _Mask]) -> None:
        """Raise if this worker's masks contradict those of the first worker that has published any."""
        if not masks or masks == self._published:
            return
        self._published = masks
        params = get_trainable_params(self._gossip.optimizer)
        if self._gossip.plan.method.stream is not None:
            self._check_stream_keeps(masks, params)
        rows = [(*place, f"{mask.zeroed:x}", f"{mask.kept:x}") for place, mask in masks.items()]
        worker, first_rows = self._publish(f"masks/{self._looked_at_step}", rows)
        for kind, index, buffer, zeroed, kept in first_rows:
            own = masks.get((kind, index, buffer), _Mask(0, 0))
            if own.zeroed & int(kept, 16) or own.kept & int(zeroed, 16):
                subject = f"{kind} {buffer!r}" if buffer else kind
                raise self._make_mask_error(
                    f"{subject} of {self._gossip.describe_parameter(params[index])}", worker
                )

    def _check_stream_keeps(self, masks: dict[_Place, _Mask], params: list[Tensor]) -> None:
        """Raise if a gradient's mask holds weights that the stream would move.

        Its signs have no zero, so it keeps only whole rows, and weights that are zero.
        """
        for index, p in enumerate(params):
            place = _GRADIENT, index, ""
            mask = masks.get(place)
            if mask is None or not mask.zeroed or p.grad is None or p.dim() < 2:
                continue
            gradient = to_local(p.grad).flatten(1)
            would_move = gradient.ne(0).any(1, keepdim=True) & to_local(p).flatten(1).ne(0) & gradient.eq(0)
            if mask.zeroed & _to_bits(self._sample({place: would_move})[place].cpu()):
                name = self._gossip.describe_parameter(p)
                raise ParameterError(
                    f"the script masks single elements of the gradient of {name}",
                    "streamed gossip would still move those weights, unless they are zero",
                    _ADVICE,
                )

    def compare_pruning(self, p: Tensor, mask: Tensor) -> None:
        """Raise if another worker has pruned a parameter of this optimizer with another mask."""
        if not any(p is own for own in get_trainable_params(self._gossip.optimizer)):
            return
        name = self._gossip.describe_parameter(p)
        key = f"pruning/{self.steps}/{name}"
        self._prunings[key] += 1
        checksum = compute_tensor_checksum(mask)
        worker, first = self._publish(f"{key}/{self._prunings[key]}", checksum)
        if first != checksum:
            raise self._make_mask_error(f"{_WEIGHTS} of {name}", worker)

    def _publish(self, key: str, decision: Any) -> Any:
        """Return the first worker that has published under a key, and its decision. It waits for no other."""
        own = [self._gossip.transport.local[0], decision]
        with suppress(RuntimeError, ValueError):  # Training does not need the store.
            store = dist.distributed_c10d._get_default_store()
            return json.loads(store.compare_set(f"{self._key}/{key}", "", json.dumps(own)))
        return own

    def _make_mask_error(self, subject: str, other_worker: int) -> MismatchError:
        first, second = sorted((self._gossip.transport.local[0], other_worker))
        return MismatchError(
            f"workers {first} and {second} mask different elements in {subject}",
            "expected one mask: under gossip each worker has other weights and gradients, and the mean of "
            "their models has neither mask",
            f"{_ADVICE}; or compute the mask from equal weights, after average_parameters()",
        )


def _is_look_due(steps: int) -> bool:
    period = min(max(_MIN_PERIOD, 1 << steps.bit_length() >> 3), _MAX_PERIOD)
    return steps % period == 1


def _take_sample(tensor: Tensor, size: int) -> Tensor:
    stride = (tensor.numel() // size) | 1  # An even one would miss most columns.
    return tensor.detach().reshape(-1)[::stride]


def _select_plain_tensors[Key](tensors: Mapping[Key, Tensor | None]) -> dict[Key, Tensor]:
    """Return those of the tensors whose samples can be joined: dense ones, on the first one's device."""
    selected = {}
    device = None
    for key, x in tensors.items():
        if x is None or not (type(x) in _PLAIN_TYPES or type(to_local(x.detach())) is Tensor):
            continue
        if x.dtype in _SAMPLED_DTYPES and not x.is_sparse and (x.is_cpu or x.is_cuda):
            device = device or x.device
            if x.device == device:
                selected[key] = x
    return selected


def _copy(samples: _Samples, device: str | None = None) -> _Samples:
    """Return a copy of some samples, which takes one kernel."""
    if not samples:
        return {}
    joined = torch.cat(list(samples.values()))
    parts = torch.split(joined.to(device, non_blocking=True), [x.numel() for x in samples.values()])
    return dict(zip(samples, parts, strict=True))


def _to_bits(flags: Tensor) -> int:
    return int.from_bytes(numpy.packbits(flags.numpy()).tobytes())


def _may_have_masks(look: _Look) -> bool:
    """Return whether a look deserves :func:`_find_masks`, which takes much longer."""
    for place, after in look.after.items():
        if place[0] == _BUFFER and after.eq(0).any() and after.eq(1).any():
            return True
    if not look.before:
        return False
    before = torch.cat(list(look.before.values()))
    after = torch.cat([look.after[place] for place in look.before])
    return len(before) == len(after) and bool((before.ne(0) & after.eq(0)).any())


def _find_masks(look: _Look) -> dict[_Place, _Mask]:
    """Return the elements that the script has zeroed in one step, and those that it has kept."""
    masks = {}
    for place, after in look.after.items():
        is_kept = after != 0
        if place[0] == _BUFFER:
            if (after[is_kept] == 1).all():
                masks[place] = _Mask(_to_bits(~is_kept), _to_bits(is_kept))
            continue
        before = look.before[place]
        kept = _to_bits(is_kept)
        # A gradient of only zeros belongs to a step that this worker skips.
        if len(before) != len(after) or (place[0] == _GRADIENT and not kept):
            continue
        zeroed = _to_bits(before != 0) & ~kept
        # A clamp zeroes only one sign. It is no decision, since the workers' mean keeps that bound too.
        if not (zeroed & _to_bits(before < 0) and zeroed & _to_bits(before > 0)):
            zeroed = 0
        masks[place] = _Mask(zeroed, kept)
    return masks


def _find_lasting_masks(first: dict[_Place, _Mask], second: dict[_Place, _Mask]) -> dict[_Place, _Mask]:
    """Return what the masks of two steps share.

    Gradients and buffers whose masks change from step to step are left out. Such masks are noise, as dropout
    is, which the workers need not share.
    """
    masks = {}
    noisy = set()
    for place in first:
        if place in second:
            old = first[place]
            new = second[place]
            masks[place] = _Mask(old.zeroed & new.zeroed, old.kept & new.kept)
            if place[0] != _WEIGHTS and (old.zeroed & new.kept or old.kept & new.zeroed):
                noisy.add(place[0])
    masked_kinds = {place[0] for place, mask in masks.items() if mask.zeroed} - noisy
    return {place: mask for place, mask in masks.items() if place[0] in masked_kinds}


@cache
def _watch_pruning() -> None:
    nn.modules.module.register_module_buffer_registration_hook(_compare_pruning)


def _compare_pruning(module: nn.Module, name: str, buffer: Tensor | None) -> None:
    """Compare the mask that ``torch.nn.utils.prune`` registers at once, since a save may follow."""
    if torch.compiler.is_compiling() or buffer is None or not name.endswith("_mask"):
        return
    p = module._parameters.get(name.removesuffix("_mask") + "_orig")
    if p is not None:
        for check in list(_checks):
            check.compare_pruning(p, buffer)
