"""The call that makes any torch optimizer average with neighbours, and those that change its plan later."""

from __future__ import annotations

import atexit
import logging
import os
import sys
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.averaging.rules import find_unused_rules, is_worker_local
from hf_decentral.engine.bucket import check_parameters
from hf_decentral.engine.consensus import list_handles
from hf_decentral.engine.gradients import get_params, get_trainable, mark_trained
from hf_decentral.engine.handshake import Rows, build_on_all_ranks, describe_parameters, make_equal
from hf_decentral.engine.hooks import install
from hf_decentral.engine.leftovers import destroy_unused, with_groups
from hf_decentral.engine.plan import Order, Plan, make_plan
from hf_decentral.engine.sharing import check_sharing, reshard, sharing
from hf_decentral.engine.step import HANDLE, Gossip
from hf_decentral.errors import DecentralizedError, LaunchError, ParameterError, SettingsError, out_of_range
from hf_decentral.network import COMM_TIMEOUT
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.transport import Memory, Processes, Transport, find_hosts

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

logger = logging.getLogger(__name__)
Opt = TypeVar("Opt", bound=Optimizer)
_PATIENCE_SECONDS = 60.0  # at the end of a process, for a neighbour that is still computing its last step


def decentralize(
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
) -> Opt:
    """Make an optimizer average its parameters with neighbours, while the model computes. Collective.

    The same object comes back; all workers have worker 0's parameters and buffers. A ``step()`` is then
    ``x_i(t+1) = sum_j w_ij x_j(t) + u_i(g_i(x_i(t)))`` (From Promise to Practice, arXiv 2410.11998).

    Args:
        optimizer: any ``torch.optim.Optimizer`` that takes no closure.
        topology: a name (``hf-decentral topology list``) or a :class:`Topology`.
        model: the model, for its buffers and the names in messages; ``"cta"`` and FSDP2 cannot do without.
        order: ``"awc"`` as above; ``"atc"``, ``"cta"``: wait for the mean, after a step or before it.
        averaging: what is sent, how it is combined (``averaging.names()``), with rules for parameters of some
            names: ``"plain; *.experts.*: own"`` (:mod:`hf_decentral.averaging.rules`).
        hosts: the number of each worker's host; None: found from the launcher and the machines' names.
        transport: None: torch.distributed, or nothing where there is one worker.
        comm_timeout: longest wait for a neighbour, in seconds.
        bucket_mb: megabytes exchanged as one.
        delay: local steps that an exchange travels; None: 1 with ``"awc"``, else 0.
        mesh: where workers share their models among devices (FSDP2): the axis along which the workers stand.
        guard: drop a local update whose gradient is not finite; None: on the CPU only.

    Raises:
        SettingsError, TopologyError, ParameterError: an argument is wrong, or the optimizer cannot be used.
        MismatchError, LaunchError: workers disagree (each raises it), or were not joined.
    """
    _refuse(optimizer, comm_timeout)
    wire = transport or _default_transport(comm_timeout, mesh)

    def make() -> Gossip:  # where it fails on one worker, the others hear of it
        where = hosts or find_hosts(wire)
        plan = make_plan(topology, order, averaging, wire.workers, where, bucket_mb, delay)
        return _handle(optimizer, model, wire, plan)

    _join(build_on_all_ranks(wire, make, lambda handle: _settings(handle, model)), model, guard)
    return optimizer


def gossip(optimizer: Any) -> Gossip:
    """The handle of a decentralized optimizer, also through a wrapper that keeps it as ``.optimizer``.

    Raises:
        ParameterError: the optimizer does not gossip.
    """
    inner = optimizer
    while inner is not None:
        handle = getattr(inner, HANDLE, None)
        if isinstance(handle, Gossip):
            return handle
        inner = getattr(inner, "optimizer", None)
    raise ParameterError(
        f"this {type(optimizer).__name__} does not gossip",
        "expected an optimizer that decentralize() returned (a deepcopy or a pickled copy does not)",
        "call decentralize(optimizer, topology=...) first",
    )


def replan(
    optimizer: Any,
    topology: str | Topology,
    averaging: str | None = None,
    *,
    hosts: Hosts = None,
    unite: bool = True,
) -> Gossip:
    """Let a decentralized optimizer average on another topology from the next step on. Collective.

    What is on the wire arrives and is averaged, except for exchanges that travel for several steps, which are
    dropped. Every worker then gets the mean of all parameters, so that a method that remembers what the
    neighbours know can begin to; it forgets what it knew. Moments, order, delay and the size of the buckets
    stay, and the steps are counted on: the first round is that of step ``gossip(optimizer).step``.

    Args:
        optimizer: a decentralized optimizer, or its handle; all workers are between the same two steps.
        topology: a name or a :class:`Topology`.
        averaging: what is sent and how it is combined; None: as before.
        hosts: the number of each worker's host; None: found.
        unite: take that mean; without it for those who load parameters and what the method remembers next.

    Raises:
        SettingsError, TopologyError: an argument is wrong, or does not go with the order or the delay.
        ParameterError: the optimizer does not gossip.
        MismatchError: the workers disagree, or another one met such an error; nothing has changed then.
        PeerLost: a neighbour sent nothing within the deadline.
    """
    handle = optimizer if isinstance(optimizer, Gossip) else gossip(optimizer)
    old, wire = handle.plan, handle.transport
    where = hosts or find_hosts(wire)

    def make() -> Plan:
        how = old.order.value, averaging or old.averaging, wire.workers, where, old.bucket_mb, old.delay
        plan = make_plan(topology, *how)
        _check_rules(plan, old)
        plan.check_optimizer(handle.optimizer)
        if unite:
            with torch.inference_mode(False), torch.no_grad():
                handle.combine()
        return plan

    # Workers that load are not yet at one step.
    now: Rows = (("the step at which it begins", str(handle.step)),) if unite else ()
    plan = build_on_all_ranks(wire, make, lambda plan: plan.rows + now)
    _prepare(wire, plan.topology)
    handle.average_parameters() if unite else handle.discard()
    with torch.inference_mode(False), torch.no_grad():
        handle.follow(plan)
    return handle


def _check_rules(plan: Plan, old: Plan) -> None:
    """See that another plan has rules for the same parameters, which know of the old ones."""
    if [rule.mark for rule in plan.rules] != [rule.mark for rule in old.rules]:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given in the place of {old.averaging!r}",
            "expected the same patterns in the same order, with 'own' for the same of them",
            "write the rules behind the new method, or make a new optimizer",
        )


restore = partial(replan, unite=False)
"""Another plan for those who load a checkpoint next."""


def _refuse(optimizer: object, comm_timeout: float) -> None:
    """What every worker sees by itself, before it could wait for another."""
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
        raise out_of_range(
            "comm_timeout", comm_timeout, "seconds, more than 0", "correct it, or leave it out"
        )


def open_transport(comm_timeout: float, mesh: DeviceMesh | None) -> Processes:
    """Open a transport, and destroy the process groups that earlier trainings left. Collective.

    It gets a group for rounds only when a topology is prepared on it.
    """
    transport = with_groups(partial(Processes, comm_timeout, mesh, rounds=False))
    destroy_unused(partial(gather_processes, transport))
    return transport


def gather_processes(transport: Transport, value: Any) -> list[Any]:
    """Return the value of every process of every worker. Collective."""
    return [item for worker in transport.gather(transport.gather_shards(value)) for item in worker]


def _prepare(transport: Transport, topology: Topology) -> None:
    if isinstance(transport, Processes):
        with_groups(partial(transport.prepare, topology), transport)
    else:
        transport.prepare(topology)


def _default_transport(comm_timeout: float, mesh: DeviceMesh | None) -> Transport:
    joined = dist.is_available() and dist.is_initialized()
    if joined and dist.get_world_size() > 1:
        return open_transport(comm_timeout, mesh)
    world = os.environ.get("WORLD_SIZE", "1")
    if not joined and world not in ("", "1"):
        raise LaunchError(
            f"WORLD_SIZE is {world}, but torch.distributed is not initialized in this process",
            "the processes are joined before the optimizer is decentralized",
            "make the Accelerator first (on a machine without GPU: Accelerator(cpu=True) or "
            "ACCELERATE_USE_CPU=true), or call torch.distributed.init_process_group",
        )
    return Memory(1)


def _handle(optimizer: Optimizer, model: nn.Module | None, transport: Transport, plan: Plan) -> Gossip:
    if plan.order is Order.CTA and model is None:
        raise ParameterError(
            f"order={plan.order.value!r} was chosen without a model",
            "this order averages just before the forward pass, so it needs the model",
            "pass model=..., or choose order='awc'",
        )
    reshard(sharing(model))  # or its parameters are not those of the optimizer
    for rule in find_unused_rules(model, plan.rules):
        raise SettingsError(
            f"averaging has a rule for {rule.names!r}, and no parameter has such a name",
            "expected the name of a parameter or buffer of model=..., or a pattern",
            "look at model.named_parameters(), and write '*' for any letters, as in '*.experts.*'; with "
            "Accelerate, prepare all models that have such names in one call",
        )
    mark_trained(optimizer, model, plan.rules)
    names = {id(p): n for n, p in model.named_parameters()} if model is not None else {}

    def name(p: Tensor) -> str:
        if id(p) in names:
            return f"parameter {names[id(p)]!r}"
        for g, group in enumerate(optimizer.param_groups):
            for k, other in enumerate(group["params"]):
                if other is p:
                    return f"parameter {k} of group {g}"
        return "a parameter"

    check_parameters(
        get_params(optimizer),
        len(transport.local) if len(transport.local) > 1 else 0,
        name,
        transport.shard_group,
    )
    check_sharing(model, get_params(optimizer), transport.shard_group)
    plan.check_optimizer(optimizer)
    return Gossip(optimizer, name, transport, plan)


def _settings(handle: Gossip, model: nn.Module | None) -> Rows:
    optimizer = handle.optimizer
    return (
        *handle.plan.rows,
        ("the optimizer", repr(type(optimizer).__name__)),
        *describe_parameters(get_trainable(optimizer), handle._wire.name),
        *(
            (f"the shape of {name!r}", f"{list(t.shape)} of {t.dtype}")
            for name, t in _others(optimizer, model).items()
        ),
    )


def _others(optimizer: Optimizer, model: nn.Module | None) -> dict[str, Tensor]:
    """What is made equal at the beginning and never exchanged: frozen parameters and buffers, by name."""
    trained = {id(p) for p in get_trainable(optimizer)}
    frozen = [p for p in get_params(optimizer) if id(p) not in trained]
    named = {f"frozen parameter {k}": p for k, p in enumerate(frozen)}
    if model is not None:
        known = {id(p) for p in frozen} | trained
        named.update({n: p for n, p in model.named_parameters() if id(p) not in known})
        named.update(model.named_buffers())
    return {n: t for n, t in named.items() if not is_worker_local(t)}


def _join(handle: Gossip, model: nn.Module | None, guard: bool | None) -> None:
    """Let an optimizer take part from now on."""
    _make_equal(handle, model)
    setattr(handle.optimizer, HANDLE, handle)
    install(handle, model, guard)


@torch.no_grad()
def _make_equal(handle: Gossip, model: nn.Module | None) -> None:
    """Everybody begins with worker 0's numbers."""
    _prepare(handle.transport, handle.topology)
    optimizer = handle.optimizer
    params = get_params(optimizer)
    own = {id(p) for p in params}
    for other in list_handles():
        if other is not handle and other.owns(own):
            other.named = None  # the parameters have the rules of this one now
            if other.lost is None:
                other.average_parameters(model)  # all go on from what all have learned, not worker 0 alone
            other.retire()
    if handle.workers > 1:
        make_equal(handle.transport, get_trainable(optimizer))
        handle.mark_synchronized(params)
        if len(handle.transport.local) == 1:
            make_equal(handle.transport, list(_others(optimizer, model).values()))


def _end() -> None:
    """At the end of a process: let the last round arrive, and tell the others that this was on purpose."""
    if getattr(sys, "last_type", None) is not None or not dist.is_initialized():
        return  # an error ended this process: the others shall hear of it, not of an orderly end
    # Neither those whose exchanges have failed, nor those of the process of which this one is a fork.
    handles = [handle for handle in list_handles() if handle.lost is None and handle.process == os.getpid()]
    for handle in handles:
        handle.transport.shorten_deadline(_PATIENCE_SECONDS)
    for handle in handles:
        try:
            if not any(bucket.held for bucket in handle._buckets or ()):  # as a signal leaves them
                handle.finish()
            handle.transport.close(handle.step)
        except DecentralizedError as error:
            logger.warning("the last exchange did not arrive: %s", error)


atexit.register(_end)
