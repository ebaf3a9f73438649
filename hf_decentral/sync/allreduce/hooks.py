"""All-Reduce of quantized gradients for DistributedDataParallel and FSDP2: equal replicas, any optimizer.

    model = DistributedDataParallel(model)
    QuantizedAllReduce("int4").attach(model)

A worker may also be several processes over which FSDP2 has sharded the model. FSDP2 sums exactly among them,
and each process then reduces its shard with the processes that hold the same shard in the other workers.

    mesh = init_device_mesh("cuda", (workers, devices), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    QuantizedAllReduce("int4", mesh=mesh["replicate"]).attach(model)

Communication in one backward pass:

1. DDP passes each bucket to ``reduce``; FSDP2 a module's shards to ``_reduce_fsdp_gradients``.
2. ``HostMean`` sends each fixed chunk of them as soon as it is complete, and backward continues.
3. Each chunk takes one or two all-to-alls between hosts, and two more inside hosts of several workers;
   see ``reduction.py``. They overlap with each other and with encoding, on threads or CUDA streams.
4. DDP's last bucket, or each module under FSDP2, waits for all chunks. The means are written in place.

In ``split``, FSDP2's modules are averaged after backward, since the link is still busy with the signs.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Collection, Mapping
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import features
from hf_decentral.errors import ParameterError, out_of_range_error
from hf_decentral.sync.allreduce.buckets import count_trainable_elements, get_trainable_shapes
from hf_decentral.sync.allreduce.ddp_messages import UsedParametersGroup, broadcast_buffers_early
from hf_decentral.sync.allreduce.mean import HostMean, add_across_devices, split_by_parameter
from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, SPLIT, build_format, count_messages
from hf_decentral.sync.codecs.gradients.tiles import Shapes
from hf_decentral.sync.replicas.checks import check_parameters
from hf_decentral.sync.replicas.ddp import comm_hook, make_gradient_future
from hf_decentral.sync.replicas.initial_weights import get_named_tensors, synchronize_over_group
from hf_decentral.sync.replicas.parameters import is_dtensor
from hf_decentral.sync.transport.collectives import CollectivePipeline
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import FSDPModule

logger = logging.getLogger(__name__)

_STAGED_ELEMENTS = 1 << 26  # about so many offloaded gradients return to the GPU at a time
_SMALLEST_COMPILED_BUCKET = 1 << 20


class QuantizedAllReduce:
    """Averages a model's gradients over the workers, quantized between hosts. Creating one is collective.

    Args:
        code: a quantized format, such as ``"int8"``, ``"int4"`` or ``"int1"``; or ``"auto"``.
        hosts: each worker's host number; by default each worker is a host. If hosts have different numbers
            of workers, gradients are quantized inside them too.
        timeout: how long a worker waits for another; by default as long as torch does.
        mesh: the axis of a device mesh that runs across the workers; by default each process is a worker.

    Raises:
        SettingsError: ``code`` is unknown, or ``hosts`` does not have one entry per worker.
        ParameterError: the mesh has several axes, or leaves out processes.
    """

    def __init__(
        self,
        code: str,
        hosts: Hosts = None,
        timeout: timedelta | None = None,
        mesh: DeviceMesh | None = None,
    ) -> None:
        build_format(code)  # raises before any group is created
        layout = ShardLayout.from_mesh(mesh)
        _check_hosts_has_entry_per_worker(hosts, len(layout.ranks_by_worker))
        self._shard_group = next(worker for worker in layout.ranks_by_worker if dist.get_rank() in worker)
        self._pipeline = CollectivePipeline.open(layout, hosts, timeout)
        self._mesh = mesh
        self._closed = False
        self._kept_residuals: dict[str, Tensor] | None = None  # after hand_over()
        self._workers = len(layout.ranks_by_worker)
        self._numel = 0
        self._bytes_offset = 0
        self._shapes: Shapes = {}
        self._names: dict[int, str] = {}  # by the id of a parameter, or under FSDP2 of a module
        self._mean = HostMean(code, self._pipeline)
        self._deferred: dict[str, set[str]] = {}  # gradients that FSDP2 was told not to reduce yet, by module
        self._used_parameters: UsedParametersGroup | None = None
        self._fsdp_modules: WeakSet[Any] = WeakSet()
        # State of the current backward pass:
        self._buckets: list[tuple[torch.futures.Future[Tensor], Tensor]] = []
        self._postponed: dict[str, features.FsdpBuffer] = {}  # by module
        self._step_ended = True

    @property
    def sent_bytes(self) -> int:
        """Bytes that this process has sent to other hosts."""
        return self._pipeline.sent_bytes - self._bytes_offset

    @sent_bytes.setter
    def sent_bytes(self, count: int) -> None:
        self._bytes_offset = self._pipeline.sent_bytes - count

    def count_bytes_sent_to(self, workers: Collection[int]) -> float:
        """Return the gradient bytes that this process has sent to the given workers."""
        partners = self._pipeline.partners
        return self._pipeline.sent_bytes * sum(k in workers for k in partners) / max(1, len(partners))

    @property
    def waited_seconds(self) -> float:
        """Seconds that the backward passes have waited for averaged gradients."""
        return self._pipeline.waited_seconds

    def attach(self, model: nn.Module) -> None:
        """Average a model's gradients with this All-Reduce from the next backward pass on. Collective.

        Backward then raises :class:`PeerLost` if a worker does not answer.

        Args:
            model: a DistributedDataParallel, or a model that ``fully_shard`` has sharded inside each worker.
                For the latter this call broadcasts the first worker's weights as DDP does.

        Raises:
            RuntimeError: the model already has a communication hook.
            ParameterError: the model is neither, or is sharded across workers; see also
                :meth:`prepare_ddp_model`.
        """
        model = unwrap_compiled(model)
        if isinstance(model, DistributedDataParallel):
            self.prepare_ddp_model(model)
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
        check_parameters(list(names), 0, names.__getitem__, self._shard_group)
        synchronize_over_group(
            get_named_tensors(model), None if self._mesh is None else self._mesh.get_group(), model
        )
        # Offloaded shards are on the CPU, but their gradients are reduced on the mesh's device.
        device = next((p.device_mesh.device_type for p in names if is_dtensor(p)), None)
        self._prepare_slices(get_trainable_shapes(model), count_trainable_elements(model), device)
        self._names = {id(module): f"{name}." if name else "" for name, module in model.named_modules()}
        self._fsdp_modules = WeakSet(module for _, module in groups)
        for name, module in groups:
            cast("FSDPModule", module).set_all_reduce_hook(partial(self._reduce_fsdp_gradients, name))
        self._send_residuals_before_forward(model)

    def prepare_ddp_model(self, model: DistributedDataParallel) -> None:
        """Prepare to average a DDP model's gradients without registering a communication hook; the caller's
        own hook must pass each bucket to :meth:`reduce`.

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
        self._shapes = {name: _get_shape_in_memory_order(p) for name, p in named}
        self._numel = count_trainable_elements(model.module)
        reduced = {name: p for name, p in named if p.requires_grad and name not in model.parameters_to_ignore}
        like = next(iter(reduced.values()), named[0][1])
        self._pipeline.init_nccl_communicators(like)
        self._mean.set_model_shapes(shapes := {name: self._shapes[name] for name in reduced})
        synchronizer = find_synchronizer(model)
        frees_buckets = synchronizer is not None and synchronizer.averager.frees_buckets
        self._mean.check_memory(self._numel, like, frees_buckets)
        self._mean.plan(shapes, like.device, self._numel)
        broadcast_buffers_early(model)
        if model.find_unused_parameters and synchronizer is None:
            self._used_parameters = UsedParametersGroup(model, self._pipeline)

    def set_parameters(self, params: Mapping[str, Tensor]) -> None:
        """Expect the buckets of the DDP model to hold these parameters from now on. No residual is lost.
        Every worker must call this between the same two steps.
        """
        shapes = {name: _get_shape_in_memory_order(p) for name, p in list(params.items())[::-1]}
        self._names |= {id(p): name for name, p in params.items()}
        self._shapes = {**self._shapes, **shapes}
        self._numel = sum(p.numel() for p in params.values())
        self._mean.change_model_shapes(shapes, self._numel)

    def split_bucket(self, bucket: Any) -> dict[str, Tensor]:
        """Return the flat gradients in a DDP bucket, by name."""
        names = [self._names[id(p)] for p in bucket.parameters()]
        return split_by_parameter(bucket.buffer(), {name: math.prod(self._shapes[name]) for name in names})

    def compile(self) -> bool:
        """Compile the quantizers of the attached DDP model, even if the model is too small for automatic
        compilation; return whether compiling succeeded.
        """
        return self._mean.reducers[""].compile_quantizers()

    def set_format(self, code: str) -> None:
        """Change to another format, which may also be ``"plain"`` or ``"bf16"``. No residual is lost, and
        :meth:`state_dict` keeps the change. Every worker must call this between the same two steps.
        """
        self._mean.set_format(code)

    def send_residuals(self) -> None:
        """In ``"split"`` or ``"subbit-idle"``, start to send what the last step has left. Call it before the
        forward passes; otherwise that message waits for the last backward pass.
        """
        if not self._closed:
            self._mean.send_residuals()

    def _send_residuals_before_forward(self, model: nn.Module) -> None:
        """Let a sharded model start the residuals' message in a step's first forward pass."""

        @_disable_dynamo
        def send(module: nn.Module, inputs: Any) -> None:
            if getattr(module, "module", module).training and torch.is_grad_enabled():
                self._mean.record_forward()
                self.send_residuals()

        if self._mean.configured == AUTO_FORMAT or count_messages(self._mean.averaging) > 1:
            model.register_forward_pre_hook(send)

    def state_dict(self) -> dict[str, Tensor]:
        """Return this process's quantization residuals (the rounding errors that are added to the next
        gradients), as flat tensors by parameter name. Those of a GPU are usually on the CPU.

        Each process has its own: a checkpoint must keep all of them, though their names are the same.
        """
        return self._mean.state_dict()

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Replace the residuals by those that :meth:`state_dict` returned on this process.

        Raises:
            CheckpointError: a residual of another size than its parameter.
        """
        self._mean.load_state_dict(state)
        self._deferred = {}

    def close(self) -> None:
        """Free the residuals, threads and process groups. Collective; the attached model cannot train
        afterwards."""
        if not self._closed:
            self._closed = True
            self._mean.clear()
            self._pipeline.close()

    def hand_over(self) -> None:
        """Close, but keep the residuals for the next gradients, which another method takes. Collective.

        Under FSDP2 and ZeRO they are added where those were averaged. Under DDP, call :meth:`seed_gradients`.
        """
        self._kept_residuals = self._mean.pop_residuals()
        self.close()

    def seed_gradients(self, model: nn.Module) -> None:
        """Add what :meth:`hand_over` has kept to an unsharded model's gradients, before a backward pass."""
        for name, p in model.named_parameters():
            if self._kept_residuals and name in self._kept_residuals and p.requires_grad:
                if p.grad is None:
                    p.grad = torch.zeros_like(p)
                self._add_kept_residuals({name: p.grad.permute(p.grad.dim_order()).view(-1)})

    def _add_kept_residuals(self, gradients: Mapping[str, Tensor]) -> None:
        residuals = self._kept_residuals or {}
        for name in gradients.keys() & residuals.keys():
            add_across_devices(gradients[name].view(-1), residuals.pop(name))

    def detach_from_fsdp(self) -> None:
        """Leave the gradients of the attached FSDP2 model to each worker."""
        for module in self._fsdp_modules:
            module.set_all_reduce_hook(None)

    def __getstate__(self) -> dict[str, Any]:
        """Return the pickled state of a closed, unusable copy of this object. Copying a DDP model pickles its
        communication hooks, but the copy never calls them.
        """
        return {"_closed": True}

    def reduce(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a DDP gradient bucket over the workers, and return a future for the result. All
        futures of a backward pass complete when its last bucket is reduced.
        """
        self._check_not_closed()
        buffer = bucket.buffer()
        if bucket.index() == 0:
            self._mean.choose_first_format(buffer)
            self._mean.begin()
            self._buckets = []
        gradients = self.split_bucket(bucket)
        self._mean.watch_gradient_hooks(bucket.parameters())
        self._mean.submit(gradients)
        future = make_gradient_future(buffer)
        self._buckets.append((future, buffer))
        if bucket.is_last() and self._used_parameters is not None:
            self._used_parameters.call_once_map_is_sent(partial(self._finish_ddp_backward, buffer))
        elif bucket.is_last():
            self._finish_ddp_backward(buffer)
        return future

    def _finish_ddp_backward(self, device_like: Tensor) -> None:
        # Wait inside the hook, since an error in a future would reach the user as a failed cast.
        gradients = self._mean.wait()
        if gradients.keys() != self._mean.reducers[""].sizes.keys():
            # Parameters were frozen or unfrozen between wrapping and attaching. Averaging twice does no harm.
            shapes = {name: shape for name, shape in self._shapes.items() if name in gradients}
            self._mean.plan(shapes, device_like.device, self._numel)
            self._average_unit("", gradients)
        self._mean.finish_step()
        for waiting, result in self._buckets:
            waiting.set_result(result)
        self._buckets = []

    def _prepare_slices(self, shapes: Shapes, numel: int, device: torch.device | str | None) -> None:
        """Expect the gradients of ``numel`` elements of a sharded model with these shapes. Collective."""
        self._pipeline.init_nccl_communicators(like := torch.zeros(1, device=device))
        self._numel = numel
        self._mean.set_model_shapes(shapes)
        self._mean.check_memory(numel, like)

    def _average_slices(self, gradients: Mapping[str, Tensor], device: torch.device) -> None:
        """Replace all of a step's gradients by their mean, which is computed on ``device``. Collective."""
        if self._kept_residuals is not None:
            self._add_kept_residuals(gradients)
            return
        self._check_not_closed()
        self._mean.choose_first_format(torch.zeros(1, device=device))
        units: dict[str, dict[str, Tensor]] = {}
        offloaded = 0
        for name, gradient in gradients.items():
            units.setdefault(f"slices {offloaded // _STAGED_ELEMENTS}", {})[name] = gradient
            offloaded += gradient.numel() if gradient.device.type != device.type else 0
        for unit, members in units.items():
            if unit not in self._mean.reducers:
                self._mean.plan({name: x.shape for name, x in members.items()}, device, self._numel, unit)
            staged = {
                name: x.to(device, non_blocking=True)
                for name, x in members.items()
                if x.device.type != device.type
            }
            self._average_unit(unit, {name: x.view(-1) for name, x in (members | staged).items()})
            for name, mean in staged.items():
                members[name].copy_(mean, non_blocking=True)
        if offloaded:
            torch.accelerator.current_stream().synchronize()  # the host reads the means next
        self._mean.finish_step()

    def _average_unit(self, unit: str, gradients: Mapping[str, Tensor]) -> None:
        self._mean.begin(unit)
        self._mean.submit(gradients)
        self._mean.wait()

    def _reduce_fsdp_gradients(self, module: str, buffer: Tensor) -> None:
        """Average one module's gradient shards over the workers (model replicas); FSDP2 calls this after
        summing them inside the worker.

        FSDP2 uses ``buffer`` right afterwards (to divide, cast and accumulate it), so this call usually waits
        for the other workers. Under NCCL only the calling stream waits.
        """
        if self._kept_residuals is None:
            self._check_not_closed()
        if buffer.is_cuda:  # FSDP2 frees it after casting, on a stream that does not wait for the reduction
            buffer.record_stream(torch.cuda.current_stream())
        if module in self._postponed:  # it ran twice, and FSDP2 is about to add to its gradients
            self._average_postponed()
        contents = features.FsdpBuffer(buffer, sys._getframe(1).f_locals, self._names)
        sizes = {name: math.prod(shape) for name, shape in contents.shapes.items()}
        gradients = split_by_parameter(buffer, sizes)
        if self._kept_residuals is not None:
            self._add_kept_residuals(gradients)
            return
        if not contents.needs_all_reduce:
            self._mean.accumulate(gradients)
            self._deferred.setdefault(module, set()).update(sizes)
            buffer.zero_()
            return
        if missed := self._deferred.pop(module, set()) - sizes.keys():
            raise ParameterError(
                f"{min(missed)!r} has a gradient from set_requires_all_reduce(False), but is unused now",
                "the last micro-batch of a step uses all parameters of a module that the others used",
                "accumulate with set_requires_gradient_sync(False) instead",
            )
        self._mean.choose_first_format(buffer)
        if module not in self._mean.reducers or self._mean.reducers[module].sizes != sizes:
            self._mean.plan(contents.shapes, buffer.device, self._numel, module)
        if self._mean.averaging == SPLIT and contents.becomes_gradients:
            self._postponed[module] = contents
        else:
            self._average_unit(module, gradients)
        self._step_ended = False
        Variable._execution_engine.queue_callback(self._finish_fsdp_backward)

    @torch.no_grad()
    def _average_postponed(self) -> None:
        postponed = self._postponed
        self._postponed = {}
        if not postponed:
            return
        flat = {module: contents.view_gradients() for module, contents in postponed.items()}
        for module, gradients in flat.items():
            self._mean.begin(module)
            self._mean.submit(split_by_parameter(gradients, self._mean.reducers[module].sizes))
        self._mean.wait()
        for module, gradients in flat.items():
            gradients.copy_(gradients.to(postponed[module].dtype))  # rounded as it would be in the buffer

    def _finish_fsdp_backward(self) -> None:
        """Finish a backward pass under FSDP2: if any process of this worker saw a gradient overflow, reset
        the quantization residuals on all of them.
        """
        if not self._step_ended:
            self._step_ended = True
            self._average_postponed()
            self._mean.finish_step()

    def _check_not_closed(self) -> None:
        if self._closed:
            raise ParameterError(
                "backward reached a QuantizedAllReduce that was closed or copied",
                "a model trains with the one that was attached to it, until that is closed",
                "wrap the model again, and attach a new QuantizedAllReduce",
            )


def _check_hosts_has_entry_per_worker(hosts: object, workers: int) -> None:
    if hosts is None:
        return
    if isinstance(hosts, str) or not isinstance(hosts, Collection) or len(hosts) != workers:
        expected = f"the number of each worker's host, {workers} in all"
        raise out_of_range_error(
            "hosts", hosts, expected, "leave it out if each worker has a host of its own"
        )
    if workers > 1 and len(set(hosts)) == 1 and dist.get_rank() == 0:
        logger.warning("hosts=%s puts all workers on one host, so gradients are not quantized.", hosts)


def _get_shape_in_memory_order(parameter: Tensor) -> list[int]:
    """Return a parameter's shape with the axes in memory order (as for channels-last), which is how DDP's
    bucket stores its gradient.
    """
    *leading, last = [parameter.shape[axis] for axis in parameter.dim_order()] or [1]
    return [*leading, 2 * last if parameter.is_complex() else last]
