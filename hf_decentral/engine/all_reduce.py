"""All-Reduce of quantized gradients for DistributedDataParallel and FSDP2: one replica, any optimizer.

    model = DistributedDataParallel(model)
    QuantizedAllReduce("int4").attach(model)

A worker may also be several processes, over which FSDP2 has sharded the model. It adds up exactly between
them, and each of them then talks to those that hold the same shard in the other workers.

    mesh = init_device_mesh("cuda", (workers, devices), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    QuantizedAllReduce("int4", mesh=mesh["replicate"]).attach(model)
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Collection, Mapping
from datetime import timedelta
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.codecs.tiles import Chunk, Shapes, choose_chunk_size
from hf_decentral.engine.bucket import check_parameters, to_local
from hf_decentral.engine.reduction import Reduction, bits_of
from hf_decentral.errors import LaunchError, ParameterError, out_of_range
from hf_decentral.topology.base import Hosts
from hf_decentral.transport.collectives import Pipeline
from hf_decentral.transport.parts import Parts

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import FSDPModule

logger = logging.getLogger(__name__)

"""Bits of a number on the wire, by name."""

_SMALLEST_COMPILED_BUCKET = 1 << 20
WORTH_COMPILING = 1 << 25  # gradients of a process; below, the seconds that it takes are not won back


def suggest_bucket_mb(model: nn.Module) -> float:
    """Return a ``bucket_cap_mb`` with which DistributedDataParallel hands over gradients in time.

    It changes when a piece is sent, never the result.
    """
    return choose_chunk_size(_trained(model)) / 2**20  # a quarter of a piece in float32


def _trained(model: nn.Module) -> int:
    return sum(to_local(p).numel() for p in model.parameters() if p.requires_grad)


def future_of(gradients: Tensor) -> torch.futures.Future[Tensor]:
    """Return an empty result of a communication hook for gradients on their device."""
    return torch.futures.Future(devices=[gradients.device] if gradients.is_cuda else None)


class QuantizedAllReduce:
    """The mean of one model's gradients over the workers, quantized between hosts. To make one is collective.

    Args:
        code: ``"int8"``, ``"int4"``, ``"int2"`` or ``"int1"``.
        hosts: the number of each worker's host; None: each worker has one of its own. Where hosts have
            different numbers of workers, gradients are quantized inside them too.
        timeout: how long a worker waits for another; None: as long as torch does.
        mesh: the axis of a device mesh along which workers of several processes stand; None: each process is
            a worker.

    Raises:
        SettingsError: another code, or hosts that are not one for each worker.
        ParameterError: a mesh of several axes, or one that leaves out processes.
    """

    def __init__(
        self,
        code: str,
        hosts: Hosts = None,
        timeout: timedelta | None = None,
        mesh: DeviceMesh | None = None,
    ) -> None:
        self._bits = bits_of(code)
        parts = Parts.along(mesh)
        _check_hosts(hosts, len(parts.workers))
        self._mates = next(worker for worker in parts.workers if dist.get_rank() in worker)
        self._pipeline = Pipeline.open(parts, hosts, timeout)
        self._closed = False
        self._workers, self._numbers, self._uncounted = len(parts.workers), 0, 0
        self._shapes: Shapes = {}
        self._names: dict[int, str] = {}  # by the id of a parameter, or under FSDP2 of a module
        self._reductions: dict[str, Reduction] = {}  # by FSDP2's module; DDP has one, named ""
        self._idle: dict[str, Tensor] = {}  # residuals that no reduction holds
        self._accumulated: dict[str, Tensor] = {}  # gradients that FSDP2 was told not to reduce yet
        self._deferred: dict[str, set[str]] = {}  # their names, by module
        # Of the backward pass under way:
        self._gradients: dict[str, Tensor] = {}
        self._unsent: list[Chunk] = []
        self._buckets: list[tuple[torch.futures.Future[Tensor], Tensor]] = []
        self._ended = True

    @property
    def sent_bytes(self) -> int:
        """Bytes that this process has sent to other hosts."""
        return self._pipeline.sent_bytes - self._uncounted

    @sent_bytes.setter
    def sent_bytes(self, count: int) -> None:
        self._uncounted = self._pipeline.sent_bytes - count

    def bytes_to(self, workers: Collection[int]) -> float:
        """Return the bytes that this process has sent to these workers."""
        partners = self._pipeline.partners
        return self._pipeline.sent_bytes * sum(k in workers for k in partners) / max(1, len(partners))

    @property
    def waited_seconds(self) -> float:
        """Seconds that backward has waited for the mean."""
        return self._pipeline.waited_seconds

    def attach(self, model: nn.Module) -> None:
        """Let a model average its gradients this way from the next backward on.

        That backward raises :class:`PeerLost` if a worker does not answer.

        Args:
            model: a DistributedDataParallel, or one that ``fully_shard`` has sharded over each worker. That
                one gets the weights of the first worker, as the other did when it was made: collective.

        Raises:
            RuntimeError: it has a communication hook already.
            ParameterError: another model, one that is sharded over several workers, or see :meth:`follow`.
        """
        model = getattr(model, "_orig_mod", model)  # of torch.compile
        if isinstance(model, DistributedDataParallel):
            self.follow(model)
            model.register_comm_hook(self, comm_hook)
            return
        groups = [item for item in model.named_modules() if hasattr(item[1], "set_all_reduce_hook")]
        if not groups:
            raise ParameterError(
                f"the model is a {type(model).__name__}",
                "gradients are averaged by DistributedDataParallel or FSDP2",
                "wrap it in DistributedDataParallel, or shard it with fully_shard(model, mesh=mesh['shard'])",
            )
        names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        check_parameters(list(names), 0, names.__getitem__, self._mates)
        for tensor in (*names, *model.buffers()):
            own = to_local(tensor.detach())
            # Offloaded shards lie on the CPU, which the groups of a GPU mesh may not serve.
            mesh = getattr(tensor, "device_mesh", None)
            first = own.to(own.device if mesh is None else mesh.device_type).contiguous()
            self._pipeline.broadcast_(first)
            own.copy_(first)
        self._pipeline.connect(first)
        self._numbers = _trained(model)
        self._names = {id(module): f"{name}." if name else "" for name, module in model.named_modules()}
        for name, module in groups:
            cast("FSDPModule", module).set_all_reduce_hook(partial(self._reduce_shard, name))

    def follow(self, model: DistributedDataParallel) -> None:
        """Lay out the gradients of the model whose buckets :meth:`reduce` will get.

        Raises:
            ParameterError: a layer has sparse gradients, or DDP may leave out buckets or workers.
        """
        sparse = [name for name, module in model.module.named_modules() if getattr(module, "sparse", False)]
        if sparse:
            raise ParameterError(
                f"the layer {sparse[0]!r} has sparse gradients",
                "quantized gradients are dense",
                "make the layer with sparse=False, or choose averaging='plain'",
            )
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ParameterError(
                "the model was wrapped with skip_all_reduce_unused_params=True",
                "quantized All-Reduce gets every bucket in every step",
                "leave that argument out, or choose averaging='plain'",
            )
        if model.process_group.size() != self._workers:
            raise ParameterError(
                f"the model was wrapped with a process group of {model.process_group.size()}",
                f"this QuantizedAllReduce averages over {self._workers} workers",
                "wrap the model with the default group, or pass that group's axis of a device mesh as mesh=",
            )
        # torch.compile cuts its graphs by this attribute and asserts a minimum. DDP has read it already.
        model.bucket_bytes_cap = max(model.bucket_bytes_cap, _SMALLEST_COMPILED_BUCKET)
        named = list(model.module.named_parameters())[::-1]
        self._names = {id(p): name for name, p in named}
        self._shapes = {name: _shape_in_memory(p) for name, p in named}
        self._numbers = _trained(model.module)
        reduced = {name: p for name, p in named if p.requires_grad and name not in model.parameters_to_ignore}
        like = next(iter(reduced.values()), named[0][1])
        self._pipeline.connect(like)
        self._lay_out("", {name: self._shapes[name] for name in reduced}, like.device)

    def compile(self) -> bool:
        """Compile the quantizer for an attached DDP model, however small; return whether that worked."""
        return self._reductions[""].fuse()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the quantization residuals of this process, flat, by the names of the parameters.

        Each process has its own: a checkpoint must keep all of them, though their names are the same.
        """
        state = {name: r for held in self._reductions.values() for name, r in held.residuals().items()}
        for name, rest in (*self._idle.items(), *self._accumulated.items()):
            state[name] = state[name] + rest.to(state[name]) if name in state else rest.clone()
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Replace the residuals by those that :meth:`state_dict` returned on this process.

        Raises:
            CheckpointError: a residual of another size than its parameter.
        """
        rest = dict(state)
        for reduction in self._reductions.values():
            rest = reduction.load(rest)
        self._idle, self._accumulated, self._deferred = rest, {}, {}

    def close(self) -> None:
        """Free the residuals, threads and process groups. Collective; the model cannot train on with it."""
        if not self._closed:
            self._closed = True
            self._reductions, self._idle, self._accumulated = {}, {}, {}
            self._pipeline.close()

    def __getstate__(self) -> dict[str, Any]:
        """A copy is closed. DDP pickles its hooks, but its copy does not use them, and reduces plainly."""
        return {"_closed": True}

    def reduce(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Take a bucket of DistributedDataParallel. All futures of a step complete with its last bucket."""
        self._check_open()
        reduction, buffer = self._reductions[""], bucket.buffer()
        if bucket.index() == 0:
            self._gradients, self._unsent, self._buckets = {}, reduction.pieces, []
        names = [self._names[id(p)] for p in bucket.parameters()]
        sizes = {name: math.prod(self._shapes[name]) for name in names}
        gradients = _split(buffer, sizes)
        for name, parameter in zip(names, bucket.parameters(), strict=True):
            reduction.warn_if_masked(name, parameter, gradients[name])
        self._gradients.update(self._with_rest(gradients))
        pieces, self._unsent = self._unsent, []
        for piece in pieces:
            if all(part.name in self._gradients for part in reversed(piece.parts)):
                self._pipeline.submit(reduction.steps(piece, self._gradients), buffer)
            else:
                self._unsent.append(piece)
        future = future_of(buffer)
        self._buckets.append((future, buffer))
        if bucket.is_last():
            self._end_step(buffer)
            for waiting, result in self._buckets:
                waiting.set_result(result)
            self._gradients, self._buckets = {}, []
        return future

    def _end_step(self, like: Tensor) -> None:
        # Waited for in the hook, since an error in a future would reach the user as a failed cast.
        self._pipeline.wait()
        self._reductions[""].end_step(self._reductions[""].checksum)
        if self._gradients.keys() != self._reductions[""].sizes.keys():
            # Parameters were frozen or unfrozen between wrapping and attaching. Averaging twice does no harm.
            self._lay_out("", {n: s for n, s in self._shapes.items() if n in self._gradients}, like.device)
            for piece in self._reductions[""].pieces:
                self._pipeline.submit(self._reductions[""].steps(piece, self._gradients), like)
            self._end_step(like)

    def _reduce_shard(self, module: str, buffer: Tensor) -> None:
        """What FSDP2 calls for the parameters of a module, once it has added up inside the worker.

        It then divides, casts and accumulates the buffer. So on CPUs backward waits for the other workers
        after each module; on GPUs only the stream does on which this is called.
        """
        self._check_open()
        if buffer.is_cuda:  # FSDP2 frees it after casting, on a stream that does not wait for the reduction
            buffer.record_stream(torch.cuda.current_stream())
        shapes, reduces = _contents(sys._getframe(1), self._names)
        sizes = {name: math.prod(shape) for name, shape in shapes.items()}
        gradients = _split(buffer, sizes)
        # Checkpoints of the second format have one residual for the whole buffer.
        if (former := self._idle.pop(f"{module}:{len(buffer)}", None)) is not None:
            self._idle.update(_split(former, sizes))
        if not reduces:  # set_requires_all_reduce(False)
            for name, gradient in gradients.items():
                self._accumulated[name] = gradient.float() + self._accumulated.get(name, 0.0)
            self._deferred.setdefault(module, set()).update(sizes)
            buffer.zero_()
            return
        if missed := self._deferred.pop(module, set()) - sizes.keys():
            raise ParameterError(
                f"{min(missed)!r} has a gradient from set_requires_all_reduce(False), but is unused now",
                "the last micro-batch of a step uses all parameters of a module that the others used",
                "accumulate with set_requires_gradient_sync(False) instead",
            )
        if module not in self._reductions or self._reductions[module].sizes != sizes:
            self._lay_out(module, shapes, buffer.device)
        reduction, gradients = self._reductions[module], self._with_rest(gradients)
        for piece in reduction.pieces:
            self._pipeline.submit(reduction.steps(piece, gradients), buffer)
        self._pipeline.wait()
        self._ended = False
        Variable._execution_engine.queue_callback(self._end_sharded_step)

    def _end_sharded_step(self) -> None:
        """An overflow in one shard of one module skips the step of all."""
        if not self._ended:
            self._ended = True
            own = torch.stack([reduction.checksum for reduction in self._reductions.values()]).sum(0)
            checksums = self._pipeline.gather_shards(own)
            for reduction in self._reductions.values():
                reduction.end_step(checksums)

    def _lay_out(self, module: str, shapes: Shapes, device: torch.device) -> None:
        """Make the reduction for the parameters that have gradients; the others keep their residuals."""
        if module in self._reductions:
            for name, residual in self._reductions.pop(module).residuals().items():
                self._idle[name] = residual + self._idle.get(name, torch.zeros(())).to(residual)
        reduction = Reduction(shapes, self._bits, self._pipeline.position, device, self._numbers)
        if self._numbers >= WORTH_COMPILING and device.type in ("cpu", "cuda"):
            reduction.fuse()
        if shapes.keys() & self._idle.keys():
            self._idle = reduction.load(self._idle)
        self._reductions[module] = reduction

    def _with_rest(self, gradients: dict[str, Tensor]) -> dict[str, Tensor]:
        """Add what was kept for these parameters outside the reductions."""
        for kept in (self._idle, self._accumulated):
            for name in gradients.keys() & kept.keys():
                gradients[name].add_(kept.pop(name).to(gradients[name].device))
        return gradients

    def _check_open(self) -> None:
        if self._closed:
            raise ParameterError(
                "backward reached a QuantizedAllReduce that was closed or copied",
                "a model trains with the one that was attached to it, until that is closed",
                "wrap the model again, and attach a new QuantizedAllReduce",
            )


def _check_hosts(hosts: object, workers: int) -> None:
    if hosts is None:
        return
    if isinstance(hosts, str) or not isinstance(hosts, Collection) or len(hosts) != workers:
        expected = f"the number of each worker's host, {workers} in all"
        raise out_of_range("hosts", hosts, expected, "leave it out if each worker has a host of its own")
    if workers > 1 and len(set(hosts)) == 1 and dist.get_rank() == 0:
        logger.warning("hosts=%s puts all workers on one host, so gradients are not quantized.", hosts)


@_disable_dynamo  # torch.compile around backward must not trace the hook
def comm_hook(state, bucket):  # type: ignore[no-untyped-def]  # DDP refuses annotations that are strings
    """Pass a bucket of DistributedDataParallel to ``state.reduce``; unlike a lambda, this can be pickled."""
    return state.reduce(bucket)


def _split(buffer: Tensor, sizes: Mapping[str, int]) -> dict[str, Tensor]:
    return dict(zip(sizes, torch.split(buffer, list(sizes.values())), strict=True))


def _shape_in_memory(parameter: Tensor) -> list[int]:
    """A gradient lies in DDP's bucket with the strides of its parameter, which may be channels-last."""
    *leading, last = [parameter.shape[axis] for axis in parameter.dim_order()] or [1]
    return [*leading, 2 * last if parameter.is_complex() else last]


def _contents(caller: FrameType, prefixes: Mapping[int, str]) -> tuple[Shapes, bool]:
    """Return the shards in the buffer that FSDP2 passes to its hook, and whether to reduce them now.

    The buffer leaves out parameters without a gradient. FSDP2 does not tell the hook which, so they are read
    from the arguments of the function that calls it.
    """
    try:
        arguments = caller.f_locals
        shapes = {
            prefixes[id(p._module_info.module)] + p._module_info.param_name: p.padded_sharded_param_size
            for p in arguments["fsdp_params"]
        }
        return shapes, arguments["all_reduce_grads"]
    except (KeyError, AttributeError) as error:
        raise LaunchError(
            f"FSDP2 of torch {torch.__version__} does not show which gradients it reduces ({error!r})",
            "expected torch 2.9 to 2.14, and the modules that the model had when it was attached",
            "install one of these versions, or choose averaging='plain'",
        ) from error
