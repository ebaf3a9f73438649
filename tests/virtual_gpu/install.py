"""Register the virtual device before torch is imported, and patch torch's Python side afterwards."""

from __future__ import annotations

import atexit
import ctypes
import os
import socket
import sys
from datetime import timedelta
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

from tests.virtual_gpu import events
from tests.virtual_gpu.build import TORCH, build_extension

CARD = SimpleNamespace(name="Virtual GPU", total_memory=24 << 30, multi_processor_count=108)
CARD.major, CARD.minor = map(int, os.environ.get("VIRTUAL_GPU_CAPABILITY", "8.0").split("."))
MAX_GPUS = 8
HIDDEN = ("bitsandbytes", "triton")  # they would load code for a real GPU
_step_peaks: list[int] = []  # since the script last reset the peak; the device's own is reset in each step
note = events.note  # device.cpp calls note() and connect()


class TorchFinder:
    """An entry of ``sys.meta_path`` that gives torch its GPUs."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_with_gpus(module: ModuleType) -> None:
            sys.modules.update(dict.fromkeys(HIDDEN))
            library = str(build_extension())
            ctypes.CDLL(str(TORCH / "lib" / "libtorch_python.so"))
            ctypes.CDLL(library)
            execute(module)
            loader = ExtensionFileLoader("virtual_cuda", library)
            native = module_from_spec(ModuleSpec(loader.name, loader, origin=library))
            loader.exec_module(native)
            native.start(sys.modules[__name__])
            for patch in (_patch_cuda, _patch_bindings, _patch_nccl, _patch_storage, _record_steps):
                patch(module, native)

        spec.loader.exec_module = execute_with_gpus  # type: ignore[method-assign]
        return spec


def fill_card() -> Any:
    """Return a context or decorator in which the GPU reports no free memory."""
    from unittest.mock import patch

    return patch("torch.cuda.mem_get_info", lambda device=None: (0, CARD.total_memory))


def list_gpus() -> list[str]:
    return [gpu for gpu in os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",") if gpu.isdigit()]


def connect(store: Any, rank: int, size: int, timeout: timedelta, index: int, serial: int) -> object:
    """Return the gloo group that stands for a new NCCL communicator."""
    import torch.distributed as dist

    store = dist.PrefixStore(f"communicator{serial}", store)
    node = None if "NCCL_HOSTID" in os.environ else os.environ.get("GROUP_RANK")  # hosts of one machine
    gpu = f"{os.environ.get('NCCL_HOSTID')}/{list_gpus()[index]}"  # NCCL believes in a GPU for each id
    store.set(f"gpu{rank}", f"{socket.gethostname()}/{node} {gpu}")
    # Refuse before connecting: a rank that drops its group would break another's unfinished connection.
    keys = [f"gpu{member}" for member in range(size)]
    store.wait(keys, timeout)
    gpus = {store.get(key) for key in keys}
    if len(gpus) < size:
        raise dist.DistBackendError("NCCL error: ncclInvalidUsage. Duplicate GPU detected")
    if len({gpu.split()[0] for gpu in gpus}) > 1 and os.environ.get("NCCL_SOCKET_IFNAME") == "=lo":
        raise dist.DistBackendError("NCCL error: ncclSystemError. Connection refused on another machine")
    note("communicator", f"{size} ranks")
    return dist.ProcessGroupGloo(store, rank, size, timeout)


def _patch_cuda(torch: Any, native: Any) -> None:
    cuda = torch.cuda

    class Stream(torch.Stream):
        cuda_stream = property(lambda self: self.stream_id)

        def __new__(cls, device: object = None, priority: int = 0, **ids: int) -> Any:
            if ids:
                return super().__new__(cls, **ids)
            index = cuda._get_device_index(device, optional=True)
            return super().__new__(cls, f"cuda:{index}", priority=priority)

    class Event(torch.Event):
        def __new__(
            cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False
        ) -> Any:
            return torch.Event("cuda", enable_timing=enable_timing)

    def get_memory_stats(device: object = None) -> dict[str, object]:
        live, peak = native.memory(False)
        figures = {"current": live, "peak": max([peak, *_step_peaks])}
        return {f"{kind}_bytes": {"all": figures} for kind in ("allocated", "reserved", "active")}

    for module in (cuda, cuda.memory, cuda.random, cuda.streams, cuda.graphs):
        vars(module).update(
            _initialized=True,
            Stream=Stream,
            Event=Event,
            is_available=lambda: bool(list_gpus()),
            device_count=lambda: len(list_gpus()),
            _exchange_device=torch._C._accelerator_exchangeDevice,
            _maybe_exchange_device=torch._C._accelerator_exchangeDevice,
            default_generators=tuple(map(native.generator, range(MAX_GPUS))),
            get_device_properties=lambda device=None: CARD,
            memory_stats_as_nested_dict=get_memory_stats,
            is_current_stream_capturing=lambda: False,
            mem_get_info=lambda device=None: (CARD.total_memory - native.memory(False)[0], CARD.total_memory),
        )
    torch.version.cuda, cuda.nccl.version = "12.8", lambda: (2, 28, 9)
    cuda.nvtx.range_push = cuda.nvtx.range_pop = lambda *_: 0  # DeepSpeed marks its functions for a profiler


def _patch_bindings(torch: Any, native: Any) -> None:
    generic = torch.accelerator
    vars(torch._C).update(
        _has_cuda=True,
        _cuda_getDevice=torch._C._accelerator_getDeviceIndex,
        _cuda_setDevice=generic.set_device_index,
        _cuda_getCurrentStream=lambda i: (generic.current_stream(i).stream_id, i, 1),
        _cuda_getDefaultStream=lambda i: (0, i, 1),
        _cuda_setStream=lambda **ids: generic.set_stream(torch.Stream(**ids)),
        _cuda_synchronize=generic.synchronize,
        _cuda_emptyCache=lambda: None,
        _host_emptyCache=lambda: None,
        _cuda_resetPeakMemoryStats=lambda i: (_step_peaks.clear(), native.memory(True)),
        _cuda_sleep=lambda cycles: None,
        _accelerator_isAllocatorInitialized=lambda: False,
    )


def _patch_nccl(torch: Any, native: Any) -> None:
    dist, c10d = torch.distributed, torch.distributed.distributed_c10d
    c10d.default_pg_nccl_timeout = timedelta(minutes=10)
    c10d.ProcessGroupNCCL = c10d.ProcessGroupNCCL2 = dist.ProcessGroupNCCL = native.Nccl

    # New groups split the default one, and every rank takes part.
    def split(parent: object, store: object, ranks: list[int], options: object) -> object:
        c10d.barrier()
        ranks = ranks or list(range(c10d.get_world_size()))
        return native.Nccl(store, ranks.index(c10d.get_rank()), len(ranks), options, None)

    def split_group(parent_pg: object, split_ranks: object, timeout: object = None, **_: object) -> object:
        return c10d.new_subgroups_by_enumeration(split_ranks, timeout)[0]

    native.Nccl.Options = type("Options", (), {})
    native.Nccl.supports_splitting = True
    native.Nccl.split = split
    native.Nccl.perform_nocolor_split = lambda parent, device: c10d.barrier()
    dist.device_mesh.split_group = split_group


def _patch_storage(torch: Any, native: Any) -> None:
    """Create and resize a CUDA storage without CUDA's allocator."""

    def create(cls: type, *size: int, **options: object) -> object:
        if torch.device(options.get("device") or "cpu").type != "cuda":
            return torch._C.StorageBase.__new__(cls, *size, **options)
        return torch.empty(size or 0, dtype=torch.uint8, device=options["device"]).untyped_storage()

    resize = torch.UntypedStorage.resize_
    torch.UntypedStorage.__new__ = create
    torch.UntypedStorage.resize_ = lambda s, size: (native.resize if s.is_cuda else resize)(s, size) or s


def _record_steps(torch: Any, native: Any) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def finish() -> None:
        native.stop()
        if (folder := os.environ.get("VIRTUAL_GPU_LOG")) and any(events.steps):
            events.end_step(*native.memory(True))
            events.write_log(Path(folder))

    def end_step(*_: object) -> None:
        live, peak = native.memory(True)
        _step_peaks.append(peak)
        events.end_step(live, peak)

    register_optimizer_step_post_hook(end_step)
    atexit.register(finish)
