"""``method="auto"``: turn a run of gradient compression into the stock job, or into streamed gossip.

Such a run begins under All-Reduce, whose chooser times the first steps (``sync/allreduce/choice.py``). This
module gives that chooser the stream as one more candidate, and carries out what it cannot do by itself.

Gossip lets the workers' weights differ, which a script may not expect. So the run takes the stream only
where it knows the whole loop: in a Trainer in which ``trainer/own_code.py`` finds no unknown code.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Protocol, cast

import torch
from accelerate import Accelerator
from torch import nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.job.checkpoint import choices, switch
from hf_decentral.job.checkpoint.clipping import measure_headroom
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.optimizers import conversion
from hf_decentral.plugin.backend import NodeBackend, make_stock_settings
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.sync.allreduce.choice import RunConditions, StreamOffer, are_known_optimizers
from hf_decentral.sync.allreduce.look_ahead import is_adam
from hf_decentral.sync.allreduce.low_bit_rule import find_gradient_edits
from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.sync.allreduce.reducer.wrapper import name_feature_of_torch_reducer
from hf_decentral.sync.chooser.ranking import Cost
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.gathered_loss import watch_for_gathered_loss
from hf_decentral.sync.handlers.state import OWN_LOOP
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.transport.pinned import has_free_host_memory
from hf_decentral.utils.method_wrappers import AcceleratorLayer, Method, install_wrappers, wraps_method
from hf_decentral.utils.patching import temporarily_set_attributes
from hf_decentral.utils.wrappers import unwrap_compiled

SCRIPT_HOOK = "the script's own communication hook"


class _Plugin(Protocol):
    settings: Settings
    backend: NodeBackend
    lifecycle: RunLifecycle

    @property
    def accelerator(self) -> Accelerator: ...

    @property
    def handler(self) -> SyncHandler: ...

    def check_agreement(self) -> None: ...

    def continue_with_stream(self, averaging: str, model: nn.Module) -> None: ...


class MethodSwitch:
    """Changes the method of one plugin's run. It does nothing once the run has left gradient compression."""

    def __init__(self, plugin: _Plugin) -> None:
        self._plugin = plugin
        self._is_in_backward = False

    def install(self) -> None:
        """Wrap the Accelerator's methods, and offer the stream to the handler's chooser."""
        install_wrappers(self._plugin.accelerator, self._prepare, self._backward)
        # DDP holds the chooser unseen by the garbage collector, so that must not keep the run alive.
        predict = weakref.WeakMethod(self._predict_stream)
        self._all_reduce.predict_stream = lambda *figures: cast("Any", predict())(*figures)
        watch_for_gathered_loss(self._all_reduce)
        if self._plugin.settings.look_ahead:
            self._all_reduce.state.gossip_obstacle = "the setting look_ahead"

    @property
    def _all_reduce(self) -> AllReduceHandler:
        return cast(AllReduceHandler, self._plugin.handler)

    # ---- the stock job ----

    @wraps_method(AcceleratorLayer.METHOD_SWITCH, "prepare", "prepare_model")
    def _prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        plugin = self._plugin
        models = [item for item in (*args, *kwargs.values()) if isinstance(item, nn.Module)]
        is_open = plugin.settings.chooses_method and not plugin.backend.sharding  # see sharding_choice.py
        if models and is_open and not kwargs.get("evaluation_mode"):
            model = nn.ModuleList(models)
            plugin.check_agreement()
            plugin.lifecycle.find_machines(model)
            if obstacle := find_compression_obstacle(plugin.handler, model):
                self.stay_stock(obstacle)
        return original(*args, **kwargs)

    def stay_stock(self, obstacle: str) -> None:
        """Continue as the stock job because of ``obstacle``, a noun phrase. Collective."""
        plugin = self._plugin
        plugin.settings = stay_stock(plugin.lifecycle, plugin.settings, obstacle)

    # ---- streamed gossip ----

    @wraps_method(AcceleratorLayer.METHOD_SWITCH, "backward")
    @_disable_dynamo
    def _backward(self, original: Method, loss: torch.Tensor, **kwargs: Any) -> None:
        """Run a backward pass. If its mean has chosen the stream, switch while all workers are equal."""
        plugin = self._plugin
        is_open = plugin.settings.chooses_method and self._all_reduce.find_choice() is None
        if not is_open:
            original(loss, **kwargs)
            return
        if self._all_reduce.has_script_comm_hook():
            self.stay_stock(SCRIPT_HOOK)
        with temporarily_set_attributes(self, _is_in_backward=True):
            original(loss, **kwargs)
        choice = self._all_reduce.find_choice()
        if choice is not None and is_stream(choice.averaging):
            plugin.handler.state.choice = choice
            self._scale_second_moments()
            plugin.continue_with_stream(choice.averaging, nn.ModuleList(plugin.accelerator._models))

    def _scale_second_moments(self) -> None:
        """Prepare Adam for each machine's own, noisier gradients, or its steps would grow. Collective."""
        handler = self._plugin.handler
        headroom = measure_headroom(self._plugin.accelerator, handler.gather)
        gossip = switch.Method(AUTO, handler.state.machines.num_hosts)
        noise = switch.Switch(switch.Method(), gossip, headroom).compute_noise(step=0)
        for optimizer in handler.optimizers:
            state = self._plugin.backend.view_optimizer_state(optimizer)
            if noise != 1 and conversion.is_convertible(state):
                conversion.convert_state(state, state["param_groups"], noise, in_place=True)

    def follow_checkpoint(self, manifest: Mapping[str, Any], model: nn.Module) -> None:
        """Take up the stream before its checkpoint is loaded, unless the run chooses again. Collective."""
        plugin = self._plugin
        if not (plugin.settings.chooses_method and is_stream(manifest.get("averaging", PLAIN))):
            return
        state = plugin.handler.state
        figures = (manifest.get(choices.CHOSEN_FOR) or {}).get("figures", {})
        has_new_code = figures.get("needs_known_loop") and state.unknown_code
        if any(plugin.handler.gather(state.gossip_obstacle or has_new_code)):
            return
        plugin.lifecycle.find_machines(model)
        plugin.lifecycle.measure_link(plugin.accelerator.device)
        if choices.keeps_choice(state, manifest):
            choices.restore_choice(state, manifest, manifest["averaging"])
            plugin.continue_with_stream(manifest["averaging"], model)

    def _predict_stream(self, conditions: RunConditions, computing: float, int4_work: float) -> StreamOffer:
        """Return the stream that fits the link and a step of ``computing`` seconds. Collective."""
        # The imports are local, since a run on a fast link needs no planner.
        from hf_decentral.job.planner.planning import predict_stream
        from hf_decentral.job.planner.stream import FACTORIZING_COST
        from hf_decentral.plugin.running_job import add_step_time, read_job

        handler = self._plugin.handler
        machines = handler.state.machines
        job = add_step_time(read_job(handler.state, handler.optimizers, range(machines.num_hosts)), computing)
        # A turn of all weights takes about as long as a step's gradients in int4, which were timed.
        work = {"quantizing_seconds": int4_work, "factorizing_seconds": FACTORIZING_COST * int4_work}
        row = predict_stream(replace(job, stream_figures=work))
        cost = Cost(row.step_seconds, row.steps_to_same_loss)
        offers = handler.gather((row.codec, cost, self._find_stream_obstacle(), self._find_doubt(conditions)))
        schedules, costs, obstacles, doubts = zip(*offers, strict=True)
        return StreamOffer(schedules[0], costs[0], max(obstacles), max(doubts))

    def _find_stream_obstacle(self) -> str:
        """Return why this worker cannot run streamed gossip, whatever its loop does; or nothing."""
        handler = self._plugin.handler
        if handler.state.gossip_obstacle:
            return handler.state.gossip_obstacle
        for model in map(unwrap_compiled, handler.models):
            if isinstance(model, DistributedDataParallel) and not find_synchronizer(model):
                return "DDP's static_graph or join()"
        shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
        if any(shard.is_complex() for shard in shards):
            return "complex parameters"
        shared_model_bytes = torch.float32.itemsize * sum(shard.numel() for shard in shards)
        return "" if has_free_host_memory(shared_model_bytes) else "a lack of host memory"

    def _find_doubt(self, conditions: RunConditions) -> str:
        """Return a clause on what ``auto`` does not know about this worker's loop; or nothing."""
        handler = self._plugin.handler
        code = handler.state.unknown_code or find_gradient_edits(conditions.models)
        if code:
            doubt = f"{code} may rely on equal weights on all machines"
            if handler.state.unknown_code not in ("", OWN_LOOP):
                doubt += ". If it does not, set trainer.tolerates_gossip = True"
            return doubt
        kinds = handler.state.optimizer_types
        if len(kinds) != 1 or not (is_adam(kinds[0]) or are_known_optimizers(kinds)):
            return f"its loss was measured with one Adam or AdamW, and this job has {conditions.optimizer}"
        # A declared step may have any shape, but the switch needs that of the Trainer's.
        if conditions.has_several_means or len(handler.quantized_reducers) > 1 or not self._is_in_backward:
            return "a step does not average one model's gradients once, in accelerator.backward()"
        return ""


def find_compression_obstacle(handler: SyncHandler, model: nn.Module) -> str:
    """Return why a model's gradients stay uncompressed under ``method="auto"``, or nothing."""
    return (
        "a job on one machine"
        if handler.state.machines.num_hosts == 1
        else name_feature_of_torch_reducer(model)
    )


def stay_stock(lifecycle: RunLifecycle, settings: Settings, obstacle: str) -> Settings:
    """Make a run of gradient compression continue as the stock job, and return its settings. Collective."""
    handler = cast(AllReduceHandler, lifecycle.handler)
    handler.stop_compressing()
    handler.state.record_stock_job(obstacle)
    settings = make_stock_settings(settings)
    lifecycle.report.record.follow_method(settings)
    return settings
