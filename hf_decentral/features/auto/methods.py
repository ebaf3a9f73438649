"""``method="auto"``: apply the rule to both engines, and move the run between them.

Such a run begins under All-Reduce. This module adds gossip to the candidates of its formats, and makes the
run the stock job where compression cannot run the script.

Gossip lets the workers' weights differ, which a script may not expect. So the run takes it only where it
knows the whole loop: in a Trainer in which ``trainer/own_code.py`` finds no unknown code.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.features.auto import checkpoints
from hf_decentral.features.auto.engine import Candidate, Job
from hf_decentral.features.auto.formats import FormatChooser, Gradients
from hf_decentral.features.auto.lookout import Rows
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.job.checkpoint import switch
from hf_decentral.job.checkpoint.clipping import measure_headroom
from hf_decentral.job.checkpoint.folder import CHOSEN_FOR
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, is_auto_topology
from hf_decentral.optimizers import conversion
from hf_decentral.plugin.backend import make_stock_settings
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.allreduce.buckets import get_trainable_shapes
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.look_ahead import is_adam
from hf_decentral.sync.allreduce.low_bit_rule import RunConditions, are_known_optimizers, find_gradient_edits
from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.sync.allreduce.reducer.wrapper import name_feature_of_torch_reducer
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.gathered_loss import watch_for_gathered_loss
from hf_decentral.sync.handlers.state import OWN_LOOP, SCRIPT_HOOK, Choice
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.patching import AcceleratorLayer, Method, install_wrappers, wraps_method
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from hf_decentral.features.auto.topology import TopologyChooser
    from hf_decentral.sync.handlers.gossip import GossipHandler


class MethodSwitch:
    """Changes the method of one plugin's run. To the rule, it is one engine with the candidates of both."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self._plugin = plugin
        self._all_reduce = cast(AllReduceHandler, plugin.handler)
        self._pending: Candidate | None = None  # a method of the other engine, until the run can move
        self._owing: list[QuantizedAllReduce] = []  # the reducers whose residuals gossip has yet to take

    def install(self) -> None:
        """Wrap the Accelerator's methods."""
        install_wrappers(self._plugin.accelerator, self._prepare, self._backward)
        watch_for_gathered_loss(self._all_reduce)
        if self._plugin.settings.look_ahead:
            self._all_reduce.state.gossip_obstacle = "the setting look_ahead"

    # ---- the stock job ----

    @wraps_method(AcceleratorLayer.METHOD_SWITCH, "prepare", "prepare_model")
    def _prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        plugin = self._plugin
        models = [item for item in (*args, *kwargs.values()) if isinstance(item, nn.Module)]
        is_open = plugin.settings.chooses_method and not plugin.backend.sharding  # see sharded/auto_choice.py
        if models and is_open and not kwargs.get("evaluation_mode"):
            plugin.check_agreement()
            if obstacle := find_compression_obstacle(plugin.lifecycle, nn.ModuleList(models)):
                self.stay_stock(obstacle)
        return original(*args, **kwargs)

    def stay_stock(self, obstacle: str) -> None:
        """Continue as the stock job because of ``obstacle``, a noun phrase. Collective."""
        plugin = self._plugin
        plugin.settings = stay_stock(plugin.lifecycle, plugin.settings, obstacle)

    # ---- to gossip ----

    @wraps_method(AcceleratorLayer.METHOD_SWITCH, "backward")
    @_disable_dynamo
    def _backward(self, original: Method, loss: torch.Tensor, **kwargs: Any) -> None:
        """Run a backward pass. If its mean has chosen gossip, switch while all workers are equal."""
        plugin = self._plugin
        if self._owing and plugin.accelerator.sync_gradients:
            self._run_backward_with_residuals(original, loss, **kwargs)
            return
        if not plugin.settings.chooses_method:
            original(loss, **kwargs)
            return

        if self._all_reduce.has_script_comm_hook():
            self.stay_stock(SCRIPT_HOOK)
        formats = self._find_format_chooser()
        if formats is not None:
            formats.chooser.hand_to(formats, self)
        original(loss, **kwargs)
        if formats is not None and self._pending is not None:
            self._scale_second_moments(gossips=True)
            self._turn_to_gossip(*self._pending.method, formats.chooser)
            self._pending = None

    def _run_backward_with_residuals(self, original: Method, loss: torch.Tensor, **kwargs: Any) -> None:
        """Run gossip's first backward pass, whose gradients get what compression has not sent."""
        plugin = self._plugin
        reducers = self._owing
        self._owing = []
        for reducer in reducers:
            for wrapper in self._list_wrappers():
                reducer.seed_gradients(wrapper.module)
        original(loss, **kwargs)
        for reducer in reducers:
            reducer.detach_from_fsdp()
        plugin.backend.stop_averaging_gradients()

    def _turn_to_gossip(
        self, topology: str, averaging: str, chooser: Chooser | None, model: Any = None
    ) -> None:
        plugin = self._plugin
        models = self._all_reduce.models
        self._owing = self._all_reduce.stop_averaging()
        gossip: TopologyChooser = plugin.turn_to_gossip(model or nn.ModuleList(plugin.accelerator._models))
        gossip.begin_with(topology, averaging, chooser)
        gossip.chooser.hand_to(gossip, self)
        plugin.follow_handler(models)

    def _scale_second_moments(self, gossips: bool) -> None:
        """Fit Adam to the noise of one machine's gradients, or of their mean. Collective."""
        handler = self._plugin.handler
        headroom = measure_headroom(self._plugin.accelerator, handler.gather)
        methods = [switch.Method(), switch.Method(AUTO, handler.state.machines.num_hosts)]
        before, after = methods if gossips else reversed(methods)
        noise = switch.Switch(before, after, headroom).compute_noise(step=0)
        for optimizer in handler.optimizers:
            state = self._plugin.backend.view_optimizer_state(optimizer)
            if noise != 1 and conversion.is_convertible(state):
                conversion.convert_state(state, state["param_groups"], noise, in_place=True)

    def follow_checkpoint(self, manifest: Mapping[str, Any], model: nn.Module) -> None:
        """Take up a checkpoint's gossip before it is loaded, unless the run chooses again. Collective."""
        plugin = self._plugin
        topology = manifest.get("topology", ALLREDUCE)
        if not plugin.settings.chooses_method or topology == ALLREDUCE or is_auto_topology(topology):
            return
        state = plugin.handler.state
        figures = (manifest.get(CHOSEN_FOR) or {}).get("figures", {})
        has_new_code = figures.get("needs_known_loop") and state.unknown_code
        if any(plugin.handler.gather(state.gossip_obstacle or has_new_code)):
            return
        if not plugin.backend.sharding and find_compression_obstacle(plugin.lifecycle, model):
            return
        plugin.lifecycle.find_machines(model)
        plugin.lifecycle.measure_link(plugin.accelerator.device)
        if checkpoints.keeps_choice(state, manifest):
            checkpoints.restore_choice(state, manifest, manifest["averaging"])
            self._turn_to_gossip(topology, manifest["averaging"], None, model)

    # ---- back to All-Reduce ----

    def begin_step(self) -> None:
        """Return to All-Reduce if the rule has asked for that. A Trainer calls it before each step."""
        plugin = self._plugin
        if self._pending is None or not plugin.gossips:
            return
        from hf_decentral.features.auto.topology import leave_stream

        gossip: TopologyChooser = plugin.auto
        handler = cast("GossipHandler", plugin.handler)
        gossip.stop()
        for handle in handler.handles:
            if handle.stream is not None:
                leave_stream(handle, handle.plan.hosts)
        plugin.average_parameters()

        models = handler.models
        optimizers = handler.optimizers
        handler.remove_from_optimizers()
        handler.share_loss_scale(plugin.accelerator.scaler)
        for optimizer in optimizers:
            plugin.backend.average_optimizer_state(optimizer)
        plugin.turn_to_all_reduce(self._all_reduce)
        plugin.follow_handler(models)
        self._scale_second_moments(gossips=False)

        formats = cast(FormatChooser, self._find_format_chooser())
        formats.continue_with(gossip.chooser, self._pending.averaging)
        self._all_reduce.record_chosen_formats()
        self._pending = None

    # ---- what the rule calls ----

    def _find_format_chooser(self) -> FormatChooser | None:
        """Return the observer of the run's only model. Several models choose their formats one by one."""
        reducers = self._all_reduce.quantized_all_reduces
        return cast("FormatChooser | None", reducers[0]._mean.observer) if len(reducers) == 1 else None

    @property
    def _engine(self) -> FormatChooser | TopologyChooser:
        return cast("FormatChooser | TopologyChooser", self._plugin.auto or self._find_format_chooser())

    @property
    def device(self) -> torch.device:
        """The device that trains."""
        return self._engine.device

    def describe_job(self) -> Job:
        """Return the run as it is now."""
        job = self._engine.describe_job()
        if not self._plugin.gossips:
            return job
        gradients = self._describe_gradients()
        is_ddp = not gradients.conditions.sharded_itemsize
        return job._replace(stock_bytes=gradients.count_stock_bytes(), is_plain_stock=is_ddp)

    def list_candidates(self, compute: float, bandwidth: float) -> list[Candidate]:
        """Return the formats, and then the ways to gossip. Collective."""
        from hf_decentral.features.auto.gossip import GossipJob  # a run on a fast link needs no planner

        plugin = self._plugin
        handler = plugin.handler
        state = handler.state
        if plugin.gossips:
            job = plugin.auto.read_job()
            # Only a Trainer says when a step begins, and DDP must get its wrapper back.
            can_return = state.has_trainer and bool(plugin.backend.sharding or self._list_wrappers())
            formats = self._describe_gradients().list_candidates() if can_return else []
            obstacle = doubt = ""
        else:
            job = GossipJob(state, handler.optimizers, range(state.machines.num_hosts), handler.gather)
            formats = self._engine.list_candidates(compute, bandwidth)
            obstacle = self._find_gossip_obstacle()
            doubt = self._find_doubt(self._all_reduce.quantized_all_reduces[0]._mean.read_conditions())

        has_known_betas = state.find_betas_untested_below_4_bits() is None
        gossip = []
        for own in job.list_between_machines(compute, bandwidth):
            own = job.assume_worse_if_unmeasured(own, has_known_betas)
            if state.saves_after_failure and not is_stream(own.averaging):
                own = own._replace(obstacle="saving after a machine failure")
            gossip.append(own._replace(obstacle=obstacle or own.obstacle, doubt=doubt))
        return formats + gossip

    def switch(self, candidate: Candidate) -> None:
        """Take a method of the present engine, or note one of the other for when the run can move."""
        is_other_engine = (candidate.topology != ALLREDUCE) != self._plugin.gossips
        self._pending = candidate if is_other_engine else None
        if not is_other_engine:
            self._engine.switch(candidate)

    def set_overlap(self, overlaps: bool) -> bool:
        """Pass the call on to the present engine."""
        return self._engine.set_overlap(overlaps)

    def prepare_long_run(self) -> bool:
        """Pass the call on to the present engine, unless the run is about to leave it."""
        return self._pending is None and self._engine.prepare_long_run()

    def read_waits(self) -> float:
        """Pass the call on to the present engine. A switch makes the count jump, in a step that warms up."""
        return self._engine.read_waits()

    def gather(self, values: Sequence[float]) -> Rows:
        """Pass the call on to the present engine."""
        return self._engine.gather(values)

    def measure_link(self) -> LinkBandwidth:
        """Pass the call on to the present engine."""
        return self._engine.measure_link()

    def publish(self, choice: Choice, link: LinkBandwidth) -> None:
        """Record a choice, which the report prints."""
        state = self._plugin.handler.state
        if choice.topology == ALLREDUCE and not self._plugin.gossips:
            self._engine.publish(choice, link)
            return
        needs_known_loop = choice.topology != ALLREDUCE and state.has_trainer
        state.record_choice(choice._replace(needs_known_loop=needs_known_loop), link)

    # ---- what the run allows ----

    def _list_wrappers(self) -> list[DistributedDataParallel]:
        models: list[Any] = list(map(unwrap_compiled, self._plugin.handler.models))
        return [model for model in models if issubclass(type(model), DistributedDataParallel)]

    def _describe_gradients(self) -> Gradients:
        """Return the gradients that a gossiping run would average."""
        handler = self._plugin.handler
        hosts = handler.state.machines.num_hosts
        shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
        return Gradients(
            get_trainable_shapes(next(iter(handler.state.trained_models))),
            WorkerPosition(0, hosts, 0, handler.config.workers // hosts),
            self._all_reduce.read_conditions(max(shard.itemsize for shard in shards)),
            self._plugin.accelerator.device,
            sum(map(torch.numel, shards)),
        )

    def _find_gossip_obstacle(self) -> str:
        """Return why this worker cannot gossip, whatever its loop does; or nothing."""
        handler = self._plugin.handler
        if handler.state.gossip_obstacle:
            return handler.state.gossip_obstacle
        if not all(map(find_synchronizer, self._list_wrappers())):
            return "DDP's static_graph or join()"
        shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
        return "complex parameters" if any(shard.is_complex() for shard in shards) else ""

    def _find_doubt(self, conditions: RunConditions) -> str:
        """Return a clause on what ``auto`` does not know about this worker's loop; or nothing."""
        state = self._plugin.handler.state
        code = state.unknown_code or find_gradient_edits(conditions.models)
        if code:
            doubt = f"{code} may rely on equal weights on all machines"
            if state.unknown_code not in ("", OWN_LOOP):
                doubt += ". If it does not, set trainer.tolerates_gossip = True"
            return doubt
        kinds = state.optimizer_types
        if len(kinds) != 1 or not (is_adam(kinds[0]) or are_known_optimizers(kinds)):
            return f"its loss was measured with one Adam or AdamW, and this job has {conditions.optimizer}"
        # A declared step may have any shape, but the switch needs that of the Trainer's.
        if conditions.has_several_means:
            return "a step does not average the gradients once"
        return ""


def find_compression_obstacle(lifecycle: RunLifecycle, model: nn.Module) -> str:
    """Find the machines of a DDP job, and return why its gradients stay uncompressed, or nothing. Collective.

    On one machine each process counts as a host, since GPUs without NVLink have a slow link too.
    """
    handler: SyncHandler = lifecycle.handler
    workers = handler.config.workers
    obstacle = name_feature_of_torch_reducer(model)
    is_open = not (handler.state.machines.places or handler.config.hosts)
    if is_open and workers > 1 and len(set(handler.gather(get_machine()))) == 1 and not obstacle:
        handler.config = replace(handler.config, hosts=tuple(range(workers)))
    lifecycle.find_machines(model)
    return obstacle or ("a job on one machine" if handler.state.machines.num_hosts == 1 else "")


def stay_stock(lifecycle: RunLifecycle, settings: Settings, obstacle: str) -> Settings:
    """Make a run of gradient compression continue as the stock job, and return its settings. Collective."""
    handler = cast(AllReduceHandler, lifecycle.handler)
    handler.stop_compressing()
    handler.state.record_stock_job(obstacle)
    settings = make_stock_settings(settings)
    lifecycle.report.follow_method(settings)
    return settings
