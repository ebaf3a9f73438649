"""Adapt the process groups of torch.distributed to the launch, whoever creates them.

The patches are applied as soon as torch is imported, when modules of this package may be half imported. So
they import what they need at their first call.
"""

from __future__ import annotations

import inspect
import os
from datetime import timedelta
from typing import Any

from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.utils.launched import GPU_VARIABLE, RESTARTED_VARIABLE, read_launch_info


def patch_process_groups() -> None:
    """Announce each worker, run barriers on its GPU, and connect a tunnelled run's groups through ssh."""
    import torch.distributed as dist

    if not dist.is_available():
        return
    replace_method(dist.ProcessGroup, "barrier", _run_barrier_on_own_gpu)
    replace_method(dist.distributed_c10d, "rendezvous", _announce_in_rendezvous)
    replace_method(dist.distributed_c10d, "_new_process_group_helper", _create_group_under_same_batch)
    if read_launch_info().tunnel_port:
        replace_method(dist.ProcessGroupGloo, "__init__", _init_gloo_on_forwarded_device)
        replace_method(dist.distributed_c10d, "_new_process_group_helper", _create_group)


def _announce_in_rendezvous(original: Method, *args: Any, **kwargs: Any) -> object:
    from hf_decentral.sync.replicas.presence import announce_in_rendezvous

    return announce_in_rendezvous(original, *args, **kwargs)


def _is_worker_gpu_at_index_zero() -> bool:
    """Return whether ``same_batch`` has given this worker's GPU the index 0, whatever its local rank."""
    return os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0] == os.environ.get(GPU_VARIABLE)


def _create_group_under_same_batch(original: Method, *args: Any, **kwargs: Any) -> object:
    """Create a process group in a worker that ``same_batch`` may have restarted, or given another GPU 0."""
    import torch.distributed as dist
    from torch._C._distributed_c10d import PrefixStore

    arguments = inspect.signature(original).bind(*args, **kwargs).arguments
    if RESTARTED_VARIABLE in os.environ:
        # The launcher's store still holds the addresses of the groups from before the restart.
        arguments["store"] = PrefixStore("restarted", arguments["store"])
    if not (_is_worker_gpu_at_index_zero() and "nccl" in str(dist.BackendConfig(arguments["backend"]))):
        return original(**arguments)
    # From torch 2.15 on, NCCL connects here, on the GPU that LOCAL_RANK names. A device_id would also make
    # later groups split this one, which hangs unless the workers of all machines give one.
    local_rank = os.environ["LOCAL_RANK"]
    os.environ["LOCAL_RANK"] = "0"
    try:
        return original(**arguments)
    finally:
        os.environ["LOCAL_RANK"] = local_rank


def _run_barrier_on_own_gpu(original: Method, *args: Any, **kwargs: Any) -> object:
    """Name the GPU of a barrier where NCCL's guess, the global rank modulo the GPUs, is another worker's.

    A wrong guess gives only some ranks a second communicator, and they hang.
    """
    import torch

    options = kwargs.get("opts")
    if options is not None and options.device_ids and os.environ.get(GPU_VARIABLE):
        # Accelerate names the local rank, which under same_batch is another worker's GPU, or none.
        if _is_worker_gpu_at_index_zero() or options.device_ids[0] >= torch.cuda.device_count():
            options.device = torch.device("cuda", 0)
            options.device_ids = [0]
    elif options is not None and options.device == torch.device("cuda") and not options.device_ids:
        gpus = torch.cuda.device_count()
        rank = torch.distributed.get_rank()
        if gpus > 1 and os.environ.get(GPU_VARIABLE):  # under same_batch, beside spare GPUs
            options.device = torch.device("cuda", 0)
            options.device_ids = [0]
        elif gpus and (local := int(os.environ.get("LOCAL_RANK", rank)) % gpus) != rank % gpus:
            used = [gpu for gpu in range(gpus) if torch.cuda.memory_reserved(gpu)]
            # GPU 0 is also the current one in a script that has selected none.
            own = torch.cuda.current_device() or (used[0] if len(used) == 1 else local)
            options.device = torch.device("cuda", own)
            options.device_ids = [own]
    return original(*args, **kwargs)


def _create_group(original: Method, *args: Any, **kwargs: Any) -> tuple[object, object]:
    """Create a process group as torch does, but a staged one where NCCL would span machines."""
    from torch.distributed import distributed_c10d as c10d

    from hf_decentral.sync.transport.routes import STAGED_BACKEND, list_machines, register_staged_backend

    given = inspect.signature(original).bind(*args, **kwargs).arguments
    asked = given["backend"]
    machines = list_machines(given["global_ranks_in_group"], given["group_size"])
    if len(set(machines)) > 1 and "nccl" in str(c10d.BackendConfig(asked)):
        register_staged_backend()
        # With a device_id, torch would make later groups by splitting this one's NCCL communicator.
        given |= {"backend": STAGED_BACKEND, "device_id": None}
    group, store = original(**given)
    if given["backend"] != asked and group in c10d._world.pg_map:
        c10d._world.pg_map[group] = asked, store  # which later groups inherit, and get_backend() returns
    return group, store


def _init_gloo_on_forwarded_device(
    original: Method,
    backend: Any,
    store: object,
    rank: int,
    size: int,
    timeout: object = timedelta(minutes=30),
    **kwargs: Any,
) -> None:
    from hf_decentral.sync.transport.forwarded_ports import get_gloo_device

    options = kwargs.get("options", timeout)  # the other overload, whose caller has chosen the devices
    if isinstance(options, timedelta):
        options = type(backend)._Options()
        options._devices = [get_gloo_device()]
        options._timeout = timeout
        # Now, so that they are ready before the model is. With --elastic, only some workers need them.
        if read_launch_info().connections > 1 and size > int(os.environ.get("LOCAL_WORLD_SIZE", size)):
            from hf_decentral.sync.transport.link.stripes import start_forwarding_devices

            start_forwarding_devices()
    original(backend, store, rank, size, options)
