"""The entry points of gossip: decentralize an optimizer, get its handle, and change its plan."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.errors import LaunchError, ParameterError, SettingsError, out_of_range_error
from hf_decentral.sync.gossip.averaging.rules import find_unused_rules
from hf_decentral.sync.gossip.barriers import read_at_barriers
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.hooks import GossipHooks
from hf_decentral.sync.gossip.plan import GossipPlan, Order, assign_averaging_rules, make_gossip_plan
from hf_decentral.sync.gossip.registry import HANDLE, find_gossip_handle, list_gossip_handles
from hf_decentral.sync.gossip.slices import find_attached_weight_slices
from hf_decentral.sync.replicas.checks import check_parameters, check_sharded_model
from hf_decentral.sync.replicas.handshake import SettingRows, build_and_check_ranks_agree
from hf_decentral.sync.replicas.initial_weights import get_named_tensors, synchronize_over_transport
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    get_params,
    get_trainable_params,
    is_worker_local,
    reshard_fsdp_modules,
)
from hf_decentral.sync.transport import (
    InMemoryTransport,
    ProcessTransport,
    Transport,
    find_host_of_each_worker,
)
from hf_decentral.sync.transport.groups import create_and_track_process_groups
from hf_decentral.sync.transport.processes import open_transport
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.utils.network import COMM_TIMEOUT

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def decentralize[Opt: Optimizer](
    optimizer: Opt,
    topology: str | Topology = "aer",
    *,
    model: nn.Module | None = None,
    order: str = "awc",
    averaging: str = "plain",
    hosts: Hosts = None,
    transport: Transport | None = None,
    comm_timeout: float = COMM_TIMEOUT,
    guard: bool | None = None,
    bucket_mb: float = 4.0,
    delay: int | None = None,
    mesh: DeviceMesh | None = None,
    mean_at_barriers: bool = True,
) -> Opt:
    """Make an optimizer average its parameters with neighbours, overlapped with compute. Collective.

    Returns the same optimizer; all workers then have worker 0's parameters and buffers. A ``step()`` computes
    ``x_i(t+1) = sum_j w_ij x_j(t) + u_i(g_i(x_i(t)))`` (From Promise to Practice, arXiv 2410.11998).

    Args:
        optimizer: any ``torch.optim.Optimizer`` that takes no closure.
        topology: a name (``hf-decentral topology list``) or a :class:`Topology`.
        model: the model, for its buffers and parameter names; required with ``"cta"`` and with FSDP2.
        order: ``"awc"`` as above; ``"atc"`` waits for the mean after a step, ``"cta"`` before it.
        averaging: the averaging method (``averaging.names()``), optionally with rules by parameter name:
            ``"plain; *.experts.*: own"`` (:mod:`hf_decentral.sync.gossip.averaging.rules`).
        hosts: each worker's host number; by default found from the launcher and the host names.
        transport: by default torch.distributed, or none for a single worker.
        comm_timeout: longest wait for a neighbour, in seconds.
        guard: drop a local update whose gradient is not finite; by default on the CPU only.
        bucket_mb: size of a bucket of parameters, in megabytes.
        delay: local steps for which an exchange is in flight; by default 1 with ``"awc"``, else 0.
        mesh: with FSDP2, the axis of the device mesh that runs across the workers.
        mean_at_barriers: let ``model`` hold the workers' mean from a ``barrier()`` until training continues.

    Raises:
        SettingsError, TopologyError, ParameterError: an argument is wrong, or the optimizer cannot be used.
        MismatchError, LaunchError: the workers disagree (all raise it), or have no process group.
    """
    _check_optimizer_and_timeout(optimizer, comm_timeout)
    transport = transport or _open_default_transport(comm_timeout, mesh)

    def build_handle() -> Gossip:
        worker_hosts = hosts or find_host_of_each_worker(transport)
        plan = make_gossip_plan(topology, order, averaging, transport.workers, worker_hosts, bucket_mb, delay)
        return _create_gossip_handle(optimizer, model, transport, plan)

    # If building the handle fails on one worker, all of them raise.
    list_settings = partial(_list_settings_workers_must_share, model=model)
    handle = build_and_check_ranks_agree(transport, build_handle, list_settings)
    _connect_workers_and_broadcast_weights(handle, model)
    setattr(optimizer, HANDLE, handle)
    hooks = GossipHooks(handle, model, skip_nonfinite_grads=guard)
    handle.store_model_and_hook_remover(model, hooks.remove)
    if model is not None and mean_at_barriers:
        read_at_barriers(handle, model)
    return optimizer


def gossip(optimizer: Any) -> Gossip:
    """Return the :class:`Gossip` handle that controls a decentralized optimizer's averaging. Wrappers that
    keep the optimizer as ``.optimizer`` are accepted too.

    Raises:
        ParameterError: the optimizer does not gossip.
    """
    handle = find_gossip_handle(optimizer)
    if isinstance(handle, Gossip):
        return handle
    raise ParameterError(
        f"this {type(optimizer).__name__} does not gossip",
        "expected an optimizer that decentralize() returned (a deepcopy or a pickled copy does not)",
        "call decentralize(optimizer, topology=...) first",
    )


def switch_topology(
    optimizer: Any,
    topology: str | Topology,
    averaging: str | None = None,
    *,
    hosts: Hosts = None,
    average: bool = True,
) -> Gossip:
    """Switch a decentralized optimizer to another topology from the next step on. Collective.

    A pending exchange with the neighbours is applied first, or dropped if it is delayed by several steps.
    Every worker then gets the mean parameters, from which the averaging method creates new state.
    Moments, step count, ``order``, ``delay`` and ``bucket_mb`` are kept; rounds follow the step count.

    Args:
        optimizer: a decentralized optimizer or its handle; all workers must be between the same two steps.
        topology: a name or a :class:`Topology`.
        averaging: the averaging method; by default the current one.
        hosts: each worker's host number; by default found from the launcher and the host names.
        average: average the parameters; pass False if parameters and state are loaded next.

    Raises:
        SettingsError, TopologyError: an argument is wrong, or is incompatible with the order or the delay.
        ParameterError: the optimizer does not gossip.
        MismatchError: the workers disagree, or another one raised such an error; nothing has changed then.
        PeerLost: a neighbour sent nothing within the deadline.
    """
    handle = optimizer if isinstance(optimizer, Gossip) else gossip(optimizer)
    old_plan = handle.plan
    transport = handle.transport
    worker_hosts = hosts or find_host_of_each_worker(transport)

    def build_plan() -> GossipPlan:
        plan = make_gossip_plan(
            topology,
            old_plan.order.value,
            averaging or old_plan.averaging,
            transport.workers,
            worker_hosts,
            old_plan.bucket_mb,
            old_plan.delay,
        )
        # The parameters are already grouped by the rules' patterns, such as `*.bias`.
        patterns = [(rule.names, rule.steps > 0) for rule in plan.rules]
        old_patterns = [(rule.names, rule.steps > 0) for rule in old_plan.rules]
        if patterns != old_patterns:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given in the place of {old_plan.averaging!r}",
                "expected the same patterns in the same order, with 'own' for the same of them",
                "write the rules after the new method, or make a new optimizer",
            )
        plan.check_optimizer(handle.optimizer)
        if average:
            handle.apply_pending_exchange()
        return plan

    # Workers must be at the same step only if they average now. Otherwise they may be about to load a
    # checkpoint, which sets the step.
    step_setting: SettingRows = (("the step at which it begins", str(handle.step)),) if average else ()
    plan = build_and_check_ranks_agree(
        transport, build_plan, lambda plan: plan.settings_all_workers_must_share + step_setting
    )
    _create_process_groups(transport, plan, handle.optimizer)

    if average:
        handle.average_parameters()
    else:
        handle.discard_exchange()
    with torch.inference_mode(False), torch.no_grad():
        handle.set_plan(plan)
    return handle


restore_plan = partial(switch_topology, average=False)
"""Change the plan without averaging, before a checkpoint is loaded."""


def _check_optimizer_and_timeout(optimizer: object, comm_timeout: float) -> None:
    """Check that the optimizer can be decentralized and the timeout is positive, without communicating."""
    if not isinstance(optimizer, Optimizer) or not getattr(type(optimizer).step, "hooked", False):
        raise ParameterError(
            f"a {type(optimizer).__name__} was given",
            "expected a torch.optim.Optimizer whose step() runs its hooks",
            "derive the class from torch.optim.Optimizer and call super().__init__(params, defaults)",
        )
    if hasattr(optimizer, HANDLE):
        raise ParameterError(
            f"this {type(optimizer).__name__} gossips already",
            "an optimizer is decentralized once",
            "use gossip(optimizer) to reach its handle",
        )
    if not comm_timeout > 0:
        raise out_of_range_error(
            "comm_timeout", comm_timeout, "seconds, more than 0", "correct it, or leave it out"
        )


def _create_process_groups(transport: Transport, plan: GossipPlan, optimizer: Optimizer) -> None:
    topology = plan.topology
    if plan.method.stream:
        from hf_decentral.sync.gossip.stream.machines import MachineGroups

        topology = MachineGroups(transport.workers, plan.hosts).topology
    if isinstance(transport, ProcessTransport):
        create_and_track_process_groups(partial(transport.prepare, topology), transport)
        on_gpu = [p for p in get_params(optimizer) if p.is_cuda]
        if on_gpu and transport.uses_nccl:
            in_pairs = plan.averaging != "plain" or any(p.itemsize < 4 for p in on_gpu)
            transport.connect_neighbours(topology, on_gpu[0].device, in_pairs)
    else:
        transport.prepare(topology)


def _open_default_transport(comm_timeout: float, mesh: DeviceMesh | None) -> Transport:
    has_process_group = dist.is_available() and dist.is_initialized()
    if has_process_group and dist.get_world_size() > 1:
        return open_transport(comm_timeout, mesh)
    world_size = os.environ.get("WORLD_SIZE", "1")
    if not has_process_group and world_size not in ("", "1"):
        raise LaunchError(
            f"WORLD_SIZE is {world_size}, but torch.distributed is not initialized in this process",
            "the processes are joined before the optimizer is decentralized",
            "make the Accelerator first (on a machine without GPU: Accelerator(cpu=True) or "
            "ACCELERATE_USE_CPU=true), or call torch.distributed.init_process_group",
        )
    return InMemoryTransport(1)


def _create_gossip_handle(
    optimizer: Optimizer, model: nn.Module | None, transport: Transport, plan: GossipPlan
) -> Gossip:
    if plan.order is Order.CTA and model is None:
        raise ParameterError(
            f"order={plan.order.value!r} was chosen without a model",
            "this order averages just before the forward pass, so it needs the model",
            "pass model=..., or choose order='awc'",
        )

    # FSDP2's gathered parameters are not the tensors that the optimizer holds. So the model is resharded
    # before its parameters are matched with the optimizer's.
    reshard_fsdp_modules(find_fsdp_modules(model))
    unused_rules = find_unused_rules(model, plan.rules)
    if unused_rules:
        raise SettingsError(
            f"averaging has a rule for {unused_rules[0].names!r}, and no parameter has such a name",
            "expected the name of a parameter or buffer of model=..., or a pattern",
            "look at model.named_parameters(), and write '*' for any letters, as in '*.experts.*'; with "
            "Accelerate, prepare all models that have such names in one call",
        )
    assign_averaging_rules(optimizer, model, plan.rules)

    names = {id(p): name for name, p in model.named_parameters()} if model is not None else {}

    def describe_parameter(p: Tensor) -> str:
        if id(p) in names:
            return f"parameter {names[id(p)]!r}"
        for group_index, group in enumerate(optimizer.param_groups):
            for index, other in enumerate(group["params"]):
                if other is p:
                    return f"parameter {index} of group {group_index}"
        return "a parameter"

    stacked_workers = len(transport.local) if len(transport.local) > 1 else 0
    check_parameters(get_params(optimizer), stacked_workers, describe_parameter, transport.shard_group)
    if find_attached_weight_slices(optimizer) is None:
        check_sharded_model(model, get_params(optimizer), transport.shard_group)
    plan.check_optimizer(optimizer)
    return Gossip(optimizer, describe_parameter, transport, plan)


def _list_settings_workers_must_share(handle: Gossip, model: nn.Module | None) -> SettingRows:
    """Return the settings and the tensors' shapes that must be equal on all workers."""
    settings = list(handle.plan.settings_all_workers_must_share)
    settings.append(("the optimizer", repr(type(handle.optimizer).__name__)))
    settings += handle.slices.describe_exchanged_params(
        handle.list_trainable_slices(), handle.describe_parameter
    )
    for name, tensor in _find_frozen_params_and_buffers(handle, model).items():
        settings.append((f"the shape of {name!r}", f"{list(tensor.shape)} of {tensor.dtype}"))
    return tuple(settings)


def _find_frozen_params_and_buffers(handle: Gossip, model: nn.Module | None) -> dict[str, Tensor]:
    """Return the frozen parameters and buffers by name; they are made equal at the start, and never
    averaged by gossip.
    """
    optimizer = handle.optimizer
    trained_ids = {id(p) for p in (*get_trainable_params(optimizer), *handle.exchanged_params)}
    frozen = [p for p in get_params(optimizer) if id(p) not in trained_ids]
    by_name = {f"frozen parameter {index}": p for index, p in enumerate(frozen)}
    if model is not None:
        listed_ids = {id(p) for p in frozen} | trained_ids
        by_name.update({name: p for name, p in model.named_parameters() if id(p) not in listed_ids})
        by_name.update(model.named_buffers())
    return {name: tensor for name, tensor in by_name.items() if not is_worker_local(tensor)}


@torch.no_grad()
def _connect_workers_and_broadcast_weights(handle: Gossip, model: nn.Module | None) -> None:
    """Prepare the workers for gossip: open the topology's process groups, stop older optimizers from
    exchanging the same parameters, and broadcast worker 0's weights.
    """
    _create_process_groups(handle.transport, handle.plan, handle.optimizer)

    optimizer = handle.optimizer
    params = get_params(optimizer)
    param_ids = {id(p) for p in params}
    for older_handle in list_gossip_handles():
        if older_handle is not handle and older_handle.averages_any_of(param_ids):
            older_handle.named = None  # The new handle's averaging rules apply from now on.
            if older_handle.lost is None:
                # Without the mean, the broadcast below would keep only what worker 0 has learned.
                older_handle.average_parameters(model)
            older_handle.stop_gossip_and_forbid_steps()

    if handle.workers > 1:
        tensors = [
            *get_trainable_params(optimizer),
            *_find_frozen_params_and_buffers(handle, model).values(),
        ]
        names = (
            {id(tensor): name for name, tensor in get_named_tensors(model).items()}
            if model is not None
            else {}
        )
        by_name = {
            names.get(id(tensor), f"parameter {index}"): tensor for index, tensor in enumerate(tensors)
        }
        synchronize_over_transport(by_name, handle.transport_for_unsliced_tensors, model)
        handle.mark_params_equal_on_all_workers([*params, *handle.list_trainable_slices()])
