"""The backend of ZeRO inside each node. It connects each prepared engine to the run's handler."""

from __future__ import annotations

from typing import Any, cast

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.optim import Optimizer

from hf_decentral.features.sharded import node_memory
from hf_decentral.features.sharded.deepspeed import config as configs
from hf_decentral.features.sharded.deepspeed.engine_files import EngineFiles
from hf_decentral.features.sharded.deepspeed.model_files import ZeroFiles
from hf_decentral.features.sharded.deepspeed.nodes import NodeGroups, check_model
from hf_decentral.features.sharded.deepspeed.optimizer import ZeroOptimizer
from hf_decentral.features.sharded.deepspeed.partition import Partition
from hf_decentral.features.sharded.deepspeed.weights import MasterSlices, ZeroWeights
from hf_decentral.features.sharded.node_memory import Footprint, Part
from hf_decentral.job.checkpoint.snapshot import LOCAL_RANGE
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import BETWEEN, NodeBackend, check_node_sizes
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, count_messages
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.state import StockJob
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor, get_backend
from hf_decentral.utils.patching import Method

OFFLOAD_LINE = "offload_optimizer_device: cpu"
_SHARDED_BY_STAGE: tuple[Part, ...] = ("optimizer", "gradients", "weights")  # each stage adds one
_SUB_GROUP_SIZE = 10**9  # DeepSpeed's default


class ZeroBackend(NodeBackend):
    """Lists a :class:`ZeroOptimizer` among an Accelerator's optimizers, where the plugin then finds it.

    The script keeps the engine and the optimizer that Accelerate returns.
    """

    files_class = ZeroFiles
    steps_in_backward = True

    def __init__(self, accelerator: Accelerator, groups: NodeGroups) -> None:
        super().__init__(accelerator, "DEEPSPEED", groups.mesh[BETWEEN])
        self._groups = groups
        self.has_full_weights = accelerator.state.deepspeed_plugin.zero_stage in (1, 2)
        accelerator.state.device_mesh = groups.mesh

    def prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Run the Accelerator's ``prepare``, which makes an engine of each model. Collective."""
        accelerator = self._accelerator
        config = accelerator.state.deepspeed_plugin.deepspeed_config
        for item in args:
            if isinstance(item, Optimizer) and type(item).__module__.startswith("hf_decentral."):
                configs.keep_optimizer(config, type(item).__name__)
        self._check_memory(args, config)
        if self._overlaps_nccl_with_passes(config):
            steps = config.get("gradient_accumulation_steps", "auto")
            if self._settings.averaging == AUTO_FORMAT and not self._settings.chooses_method:
                steps = 1  # keeps overlap_comm, since auto may choose a format that sends only after backward
            configs.avoid_device_waits(
                config, accelerator.gradient_accumulation_steps if steps == "auto" else steps
            )
        models = len(accelerator._models)
        optimizers = len(accelerator._optimizers)
        prepared = original(*args, **kwargs)
        del accelerator._optimizers[optimizers:]
        for engine in accelerator._models[models:]:
            self._connect_engine(engine)
        return prepared

    def follow_handler(self, settings: Settings) -> None:
        """Give the prepared engines, whose weights are equal, to the run's new handler. Collective."""
        super().follow_handler(settings)
        for listed in self._accelerator._optimizers:
            self._synchronize(listed.optimizer)

    def stop_averaging_gradients(self) -> None:
        """Let the engines step with their own node's gradients."""
        for listed in self._accelerator._optimizers:
            listed.optimizer.average_gradients = None

    def view_optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the state of ZeRO's flat buffers."""
        return cast(ZeroOptimizer, optimizer).view_flat_state()

    def _overlaps_nccl_with_passes(self, config: dict[str, Any]) -> bool:
        """Return whether NCCL sends between the nodes during the passes. No GPU waits for gloo."""
        if get_backend(self._accelerator.device, self._groups.between) != "nccl":
            return False
        if self._settings.strategy.uses_gossip:
            return not configs.is_optimizer_offloaded(config)
        return self._settings.averaging == AUTO_FORMAT or count_messages(self._settings.averaging) > 1

    def _check_memory(self, items: tuple[Any, ...], config: dict[str, Any]) -> None:
        """Tell every node if a model among the objects to prepare will not fit one. Collective."""
        optimizer = next((item for item in items if isinstance(item, Optimizer)), None)
        copies = node_memory.count_state_copies(optimizer, self._settings)
        for model in (item for item in items if isinstance(item, nn.Module)):
            footprint = compute_footprint(model, config, copies)
            gpus = self._groups.inside.size()
            capacity = node_memory.Capacity.read(self._accelerator.device)
            node_memory.warn_of_one_thread(footprint, gpus)
            node_memory.check_model_fits_node(footprint, gpus, capacity, self._handler.gather, OFFLOAD_LINE)

    def _connect_engine(self, engine: Any) -> None:
        weights = ZeroWeights(engine.module, self._groups.inside)
        weights.register(owner=engine)
        files = EngineFiles(engine, self._groups, self._handler)
        if not isinstance(engine.basic_optimizer, Optimizer):  # it only evaluates
            return
        configs.check_config(engine.config)  # the script may have changed it, or selected another
        self._handler.state.stock = _describe_stock_job(engine, self._accelerator.num_processes, self.workers)
        partition = Partition(engine)
        for shard, _ in partition.list_masters():
            setattr(shard.param, LOCAL_RANGE, slice(shard.start, shard.start + shard.size))
        slices = MasterSlices(partition, self._groups.inside)
        weights.trained = partition, slices
        optimizer = files.optimizer = ZeroOptimizer(engine, partition, slices)
        self._accelerator._optimizers.append(_ListedOptimizer(optimizer, engine.optimizer))
        self._synchronize(optimizer)

    def _synchronize(self, optimizer: ZeroOptimizer) -> None:
        if isinstance(self._handler, AllReduceHandler):
            _average_before_steps(optimizer.engine, optimizer.partition, optimizer, self._handler)
        else:
            optimizer.attach_slices()
            self._handler.models.append(optimizer.engine)  # its weights are equal already


def _average_before_steps(
    engine: Any, partition: Partition, optimizer: ZeroOptimizer, handler: AllReduceHandler
) -> None:
    """Make each step of an engine use the mean of all nodes' gradients. Collective.

    They are averaged in a quantized format, after ZeRO has reduced them and before it clips.
    """
    names = {p: name for name, p in engine.module.named_parameters()}
    shapes = {names[shard.param]: get_full_shape(shard.param) for shard, _ in partition.list_masters()}
    # The handler compares and repairs the master weights, and not the model's copies of them.
    reducer = handler.prepare_slices(nn.ParameterList(optimizer.local_slices))
    reducer._prepare_slices(shapes, sum(rows.numel() for rows in optimizer.local_slices), engine.device)
    reducer._send_residuals_before_forward(engine)

    def average() -> None:
        gradients = partition.list_gradients()
        rows = {
            names[shard.param] + suffix: view
            for shard, gradient in gradients
            for suffix, view in shard.split_into_rows(gradient).items()
        }
        reducer._average_slices(rows, engine.device)
        partition.record_changed_gradients(gradients)

    optimizer.average_gradients = average


def compute_footprint(model: nn.Module, config: dict[str, Any], copies: int) -> Footprint:
    """Return a model's memory needs under a DeepSpeed config.

    ``copies`` is how many values the optimizer and gossip keep for each trainable parameter.
    """
    config = configs.resolve_aliases(config)
    zero = config.get("zero_optimization", {})
    sharded = _SHARDED_BY_STAGE[: zero.get("stage", 0)]
    offloads: dict[Part, str] = {
        "optimizer": "offload_optimizer",
        "gradients": "offload_optimizer",
        "weights": "offload_param",
    }
    is_half = any(config.get(name, {}).get("enabled") for name in ("bf16", "fp16"))
    size = (torch.bfloat16 if is_half else torch.float32).itemsize
    counts = {p: get_full_shape(p).numel() for p in model.parameters()}
    at_once = zero.get("sub_group_size", _SUB_GROUP_SIZE) if "weights" in sharded else sum(counts.values())
    at_once = _SUB_GROUP_SIZE if at_once == "auto" else int(float(at_once))
    return Footprint(
        trained=sum(count for p, count in counts.items() if p.requires_grad),
        frozen_bytes=sum(count * min(size, p.itemsize) for p, count in counts.items() if not p.requires_grad),
        weight_bytes=size,
        master_bytes=torch.float32.itemsize,
        copies=copies,
        sharded=sharded,
        offloaded=[part for part in sharded if (zero.get(offloads[part]) or {}).get("device") == "cpu"],
        update_elements=at_once if is_half and not configs.is_optimizer_offloaded(config) else 0,
    )


def find_zero_obstacle(accelerator: Accelerator, model: nn.ModuleList, node_sizes: list[int]) -> str:
    """Raise what ZeRO inside these nodes would refuse, or return why ``method=auto`` avoids it."""
    config = accelerator.state.deepspeed_plugin.deepspeed_config
    check_node_sizes("DeepSpeed", node_sizes, smallest=1)
    configs.check_config(config)
    check_model(model)
    gpus = node_sizes[0]
    largest = max((get_full_shape(p).numel() for p in model.parameters() if p.requires_grad), default=0)
    if model and largest < 2 * gpus**2:  # with more, ZeRO's padding leaves each process a slice
        raise configs.make_zero_refusal("too few trained weights", f"no parameter has over {largest}")
    footprint = compute_footprint(model, config, node_memory.ADAM_COPIES)
    return node_memory.find_memory_obstacle(footprint, gpus, accelerator.num_processes, accelerator.device)


def _describe_stock_job(engine: Any, processes: int, nodes: int) -> StockJob:
    stage = int(engine.zero_optimization_stage())
    passes = engine.gradient_accumulation_steps()
    # A gather or a reduce-scatter is half an All-Reduce. Stages 1 and 2 all-reduce, and gather once a step.
    all_reduces = {3: 1.5 * passes, 2: passes + 0.5}.get(stage, 1.5)
    ring = compute_ring_traffic_factor(processes) / compute_ring_traffic_factor(nodes)
    width = engine.communication_data_type.itemsize / 2
    return StockJob(f"ZeRO-{stage}", all_reduces * ring * width)


class _ListedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """Tells the Accelerator of the steps that ZeRO has skipped."""

    def __init__(self, optimizer: ZeroOptimizer, zero: Any) -> None:
        super().__init__(optimizer, device_placement=False)
        self._zero = zero

    @property
    def step_was_skipped(self) -> bool:
        return bool(self._zero.overflow)
