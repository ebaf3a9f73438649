"""Give DeepSpeed the node as its data-parallel group, wherever it would take all processes.

ZeRO-3 partitions a model while it loads, so this begins with the training arguments or the Accelerator.
A model that was loaded before the groups were chosen is partitioned again.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable
from datetime import timedelta
from functools import cache, wraps
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from packaging.specifiers import SpecifierSet
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from hf_decentral.features.sharded.deepspeed import config as configs
from hf_decentral.features.sharded.deepspeed.config import make_zero_refusal
from hf_decentral.features.sharded.deepspeed.optimizer import ZeroOptimizer
from hf_decentral.job.checkpoint.snapshot import LOCAL_RANGE
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import BETWEEN, INSIDE, check_node_sizes, must_shard_inside_nodes
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.replicas.initial_weights import get_named_tensors, synchronize_over_group
from hf_decentral.sync.replicas.partitioned import view_stored_part
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.groups import get_backend_string_with_gloo, remove_nccl
from hf_decentral.sync.transport.layout import create_groups_and_get_own
from hf_decentral.sync.transport.nodes import NodeRanks, find_nodes, get_backend_inside_node
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import Method

_VERSIONS = ">=0.16,<0.21"  # as in pyproject.toml


class NodeGroups:
    """The process groups of nodes with equally many processes. Creating them is collective.

    Attributes:
        inside: the processes of this node.
        between: those that hold this process's slice, one on each node.
        mesh: both as a device mesh.
        mpu: the object from which DeepSpeed reads its groups.
    """

    def __init__(self, nodes: NodeRanks, timeout: timedelta) -> None:
        backend = get_backend_inside_node()
        self.inside = create_groups_and_get_own(nodes, timeout, backend)
        single_ranks = [[rank] for ranks in nodes for rank in ranks]
        alone = create_groups_and_get_own(single_ranks, timeout, remove_nccl(backend))  # it sends nothing
        columns = list(zip(*nodes, strict=True))
        self.between = create_groups_and_get_own(columns, timeout, get_backend_string_with_gloo())
        self.mesh = DeviceMesh.from_group(
            [self.between, self.inside],
            PartialState().device.type,
            torch.tensor(nodes),
            mesh_dim_names=(BETWEEN, INSIDE),
        )
        self.mpu = SimpleNamespace(
            get_data_parallel_group=lambda: self.inside,
            get_data_parallel_rank=self.inside.rank,
            get_data_parallel_world_size=self.inside.size,
            get_model_parallel_group=lambda: alone,
            get_model_parallel_rank=alone.rank,
            get_model_parallel_world_size=alone.size,
        )


_active: NodeGroups | None = None
_node_groups: set[dist.ProcessGroup] = set()  # all that have been active


def get_node_groups() -> NodeGroups | None:
    """Return the groups that DeepSpeed now gets, or None if it runs as it would without this package."""
    return _active


def choose_groups(config: configs.Config, settings: Settings) -> None:
    """Make each node a worker from now on, unless the settings ask for stock DeepSpeed. Collective.

    Raises:
        LaunchError: the config, the settings or the nodes do not allow that.
    """
    global _active
    from deepspeed.utils import groups

    if _active is not None and groups.mpu is _active.mpu:
        groups.mpu = None  # each engine leaves its own there
    _active = None
    if not must_shard_inside_nodes(settings) or not dist.is_initialized():  # the plugin refuses the latter
        return
    configs.check_settings(settings)
    configs.check_config(config)
    run = build_sync_config(settings, dist.get_world_size())
    _active = _create_groups(dist.group.WORLD, run.hosts, run.comm_timeout)
    _node_groups.add(_active.inside)
    groups.mpu = _active.mpu
    _patch_deepspeed()


@cache
def _create_groups(world: object, hosts: Hosts, timeout: float) -> NodeGroups:
    """Create the process groups inside and between the nodes, once for each default group ``world``.

    They are cached because a ZeRO-3 parameter keeps the group that partitioned it.
    """
    nodes = find_nodes(hosts)
    check_node_sizes("DeepSpeed", list(map(len, nodes)), smallest=1)
    return NodeGroups(nodes, timedelta(seconds=timeout))


@cache
def _patch_deepspeed() -> None:
    import deepspeed

    if not SpecifierSet(_VERSIONS).contains(deepspeed.__version__, prereleases=True):
        warn_once(
            f"DeepSpeed {deepspeed.__version__} is installed, and may store ZeRO's buffers differently than "
            f"the nodes expect. For a tested version, run: pip install 'deepspeed{_VERSIONS}'"
        )
    _wrap_while_active(deepspeed.zero.Init, "__init__", _partition_inside_node)
    _wrap_while_active(deepspeed.zero.GatheredParameters, "__enter__", _gather_mean)
    _wrap_while_active(deepspeed.zero.GatheredParameters, "__exit__", _send_edits_to_nodes)
    _wrap_while_active(deepspeed, "initialize", _initialize_inside_node, _initialize_stock)
    # On CPUs, DeepSpeed would compile an operation that only its inference uses.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


def _wrap_while_active(owner: object, name: str, wrapper: Method, otherwise: Method = operator.call) -> None:
    original = getattr(owner, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        if _active is None:
            return otherwise(original, *args, **kwargs)
        return wrapper(_active, original, *args, **kwargs)

    setattr(owner, name, call)


def _partition_inside_node(groups: NodeGroups, original: Method, *args: Any, **kwargs: Any) -> None:
    if isinstance(config := kwargs.get("config_dict_or_path"), dict):
        kwargs["config_dict_or_path"] = configs.fit_config_to_node(config)
    original(*args, **kwargs | {"data_parallel_group": groups.inside})


def _clear_padding(params: list[Any]) -> None:
    """Zero the padding that ZeRO-3 leaves uninitialized, which would make equal parts differ."""
    for p in params:
        p.ds_tensor.data[len(view_stored_part(p)) :] = 0


def _compute_checksums(params: list[Any]) -> list[int]:
    _clear_padding(params)
    return [compute_tensor_checksum(p.ds_tensor) for p in params]


def _gather_mean(groups: NodeGroups, original: Method, context: Any) -> None:
    """Enter ``GatheredParameters``. Between two steps, that reads the mean of the nodes. Collective."""
    if context.enabled and any(hasattr(p, LOCAL_RANGE) for p in context.params):
        for handle in list_gossip_handles():
            optimizer = handle.optimizer
            if handle.one_model and isinstance(optimizer, ZeroOptimizer) and not optimizer.is_in_step:
                handle.one_model.read()
    original(context)


def _send_edits_to_nodes(groups: NodeGroups, original: Method, context: Any, *error: Any) -> None:
    """Exit ``GatheredParameters``, and send the weights edited inside it to the other nodes.

    Its callers write on one rank of the whole run, but ZeRO broadcasts only inside each node.
    """
    is_writable = context.enabled and context.src_rank is not None and not any(error)
    params = [p for p in context.params if p.ds_process_group is groups.inside] if is_writable else []
    before = _compute_checksums(params)
    original(context, *error)
    if params:
        _send_first_nodes_values(groups, params, before)


def _send_first_nodes_values(groups: NodeGroups, params: list[Any], before: list[int]) -> None:
    """Give all nodes the first node's values of the parameters that differ between them.

    A trained parameter is skipped if its checksums ``before`` show that the script has only read it.
    """
    size = groups.inside.size()
    gathered = messages.gather(list(zip(before, _compute_checksums(params), strict=True)))
    sent = {}
    for p, *by_rank in zip(params, *gathered, strict=True):
        old, new = zip(*by_rank, strict=True)
        if new[size:] == new[:-size]:  # each rank has what the same one of the node before has
            continue
        is_trained = hasattr(p, LOCAL_RANGE)
        # A node of one process edits its stored values in place, before the first checksum.
        if old[:size] != new[:size] or not is_trained or size == 1:
            sent[f"parameter {p.ds_id}"] = p.ds_tensor
    if sent:
        synchronize_over_group(sent, groups.between, nn.Module())


def _initialize_inside_node(groups: NodeGroups, original: Method, *args: Any, **kwargs: Any) -> Any:
    """Create an engine on this node's processes, with the first node's weights. Collective."""
    config = kwargs.pop("config_params", None) or kwargs.get("config")
    model = kwargs.get("model")
    if args or model is None or not isinstance(config, dict) or kwargs.get("mpu") or kwargs.get("mesh_param"):
        raise make_zero_refusal(
            "a custom deepspeed.initialize()",
            "deepspeed.initialize() was given groups of its own, a config file or positional arguments",
        )
    config = configs.fit_config_to_node(config)
    check_same_on_all_workers("ZeRO's stage", messages.gather(str(config[configs.ZERO].get("stage"))))
    check_model(model)
    strays = (
        p for p in model.parameters() if getattr(p, "ds_process_group", groups.inside) is not groups.inside
    )
    _partition_again(strays, config)
    tensors = get_named_tensors(model)
    _clear_padding([tensor for tensor in tensors.values() if hasattr(tensor, "ds_tensor")])
    # Of whole trained parameters, ZeRO itself passes on those of each node's first process.
    sent = {
        name: getattr(tensor, "ds_tensor", tensor)
        for name, tensor in tensors.items()
        if hasattr(tensor, "ds_tensor") or groups.inside.rank() == 0 or not tensor.requires_grad
    }
    synchronize_over_group(sent, groups.between, model)
    return original(**kwargs | {"config": config, "mpu": groups.mpu})


def _initialize_stock(original: Method, *args: Any, **kwargs: Any) -> Any:
    """Create a stock engine, also of a model that was loaded with an earlier run's groups. Collective."""
    if "model" in kwargs:
        params = kwargs["model"].parameters()
        strays = (p for p in params if getattr(p, "ds_process_group", None) in _node_groups)
        _partition_again(strays, kwargs.get("config_params") or kwargs.get("config"))
    return original(*args, **kwargs)


def _partition_again(params: Iterable[Any], config: Any) -> None:
    """Move ZeRO-3 parameters to the group that ``zero.Init`` now takes, one at a time. Collective."""
    import deepspeed

    for p in params:
        p.all_gather()
        del p.ds_id  # by which Init tells that a parameter is partitioned
        deepspeed.zero.Init(module=nn.ParameterList([p]), config_dict_or_path=config)


def check_model(model: nn.Module) -> None:
    """Refuse a model that forms groups of its own."""
    for name, p in model.named_parameters():
        if getattr(p, "allreduce", True) is False:
            raise make_zero_refusal(
                "DeepSpeed's MoE layer", f"{name!r} belongs to an expert of DeepSpeed's MoE layer"
            )
