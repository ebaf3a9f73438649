"""The plugin that gives an Accelerator gossip or compressed All-Reduce.

Example::

    accelerator = Accelerator()
    plugin = DecentralizedPlugin(topology="aer").attach(accelerator)
    optimizer = plugin.optimizer(model, lr=6e-4, weight_decay=0.1)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    ...  # training, evaluating and saving are unchanged
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack, cast

import torch.distributed as dist
from accelerate import Accelerator
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral import features
from hf_decentral.errors import LaunchError, ParameterError, SettingsError
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.model_saves import model_saver
from hf_decentral.job.checkpoint.preemption import AccelerateLoopSignalHandler
from hf_decentral.job.checkpoint.progress import CompletedStepCounter
from hf_decentral.job.config.hosts import has_several_machines
from hf_decentral.job.config.settings import Settings, SettingsKwargs
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, GOSSIP, SyncStrategy
from hf_decentral.optimizers import ACCUMADAM_NAMES, table
from hf_decentral.plugin import launch
from hf_decentral.plugin.backend import NodeBackend, make_stock_settings
from hf_decentral.plugin.backend_choice import choose_backend
from hf_decentral.plugin.clipping import clip_and_record_norm
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.plugin.loop_mixin import TrainingLoopHelpersMixin
from hf_decentral.plugin.membership import count_gossiping_workers
from hf_decentral.plugin.objects import gather_objects
from hf_decentral.plugin.sync_config import build_sync_config, check_workers_agree, gossips_between_nodes
from hf_decentral.plugin.wrapping import BackwardAndReportPatches, PrepareAndSavePatches
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.replicas.presence import announce_worker
from hf_decentral.sync.transport import messages
from hf_decentral.topology.base import Topology
from hf_decentral.utils.patch_list import check_accelerator_attributes, check_patched_names
from hf_decentral.utils.patching import install_wrappers

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from hf_decentral.features.elastic.handler import ElasticHandler
    from hf_decentral.job.checkpoint.stock_files import StockFiles
    from hf_decentral.plugin.report import Report
    from hf_decentral.sync.gossip import Gossip

# The attribute in which an Accelerator holds its plugin.
_PLUGIN = "_hf_decentral_plugin"


class DecentralizedPlugin(TrainingLoopHelpersMixin):
    """Synchronizes the workers of an Accelerator by gossip, or by All-Reduce with gradient compression.

    A setting that is not given here is taken from the environment (``DECENTRAL_TOPOLOGY``, ...), the file
    named by ``DECENTRAL_CONFIG``, or the file of ``accelerate launch``.

    ``backend``, ``stock_files`` and the members of ``lifecycle``, ``report``, ``auto`` and ``method_switch``
    are internal, except for ``report.finish()`` and ``report.time_part()``.

    Args:
        topology: a name (``hf-decentral topology list``) or a :class:`Topology` for gossip; ``"allreduce"``
            to average gradients; or ``"auto"`` to choose after measuring the first steps.
        settings: any other field of :class:`~hf_decentral.job.config.settings.Settings`; see
            docs/reference/settings.md.

    Attributes:
        settings: the resolved settings.
        auto: the chooser for ``topology="auto"``, set by :meth:`attach`; None for other topologies.
        method_switch: changes the method under ``method="auto"``, set by :meth:`attach`; otherwise None.
        axis: the device mesh dimension across model replicas; None unless FSDP or ZeRO shards each.
        progress: the counter of steps completed in :meth:`steps`, which is saved in checkpoints.
        lifecycle: starts the run and compares its machines, set by :meth:`attach`.
        report: the printer of the run's startup message and final report, set by :meth:`attach`.
        backend: adapts DDP, FSDP or DeepSpeed, set by :meth:`attach`.
        stock_files: reads and writes that library's checkpoint files, set by :meth:`attach`.

    Raises:
        SettingsError: an unknown setting, or an invalid value.
    """

    # attach() sets these attributes.
    backend: NodeBackend
    lifecycle: RunLifecycle
    report: Report
    stock_files: StockFiles
    _handler: SyncHandler
    _preemption: AccelerateLoopSignalHandler

    def __init__(self, topology: str | Topology | None = None, **settings: Unpack[SettingsKwargs]) -> None:
        self._topology_object = topology if isinstance(topology, Topology) else None
        self.settings: Settings = resolve_settings(
            {"topology": None if self._topology_object else topology, **settings}
        )
        if self._topology_object and self.settings.method:
            # The object overrides or refines a method, as the name of any gossip topology does.
            self.settings = resolve_settings({"topology": Settings.topology, **settings})
        algorithm = self.settings.build_algorithm()
        if self._topology_object and algorithm and algorithm.topology != "{topology}":
            raise SettingsError(
                f"algorithm={self.settings.algorithm!r} was given with a Topology object",
                "expected the name of a topology, from which this algorithm builds its schedule",
                "build the schedule yourself, as every(4, topology), and pass order and averaging with it",
            )
        self._accelerator: Accelerator | None = None
        self.axis: DeviceMesh | None = None
        self.auto: Any = None
        self.method_switch: Any = None
        self._gossip_handler: SyncHandler | None = None
        self.progress = CompletedStepCounter()

    # ---- attaching to an Accelerator ----

    def attach(
        self, accelerator: Accelerator, *models: nn.Module, output_dir: str | None = None
    ) -> DecentralizedPlugin:
        """Attach the plugin to an Accelerator, and return the plugin. Call it right after ``Accelerator()``.

        Args:
            models: those that FSDP or ZeRO will shard. ``method="auto"`` needs them to tell whether they fit
                one node, and otherwise runs the stock job.
            output_dir: the folder with that job's checkpoints, whose sharding it keeps on a similar link.
                By default it is the Accelerator's ``project_dir``.

        Raises:
            LaunchError: it is attached twice or after ``prepare``; or the Accelerator shards other than by
                FSDP or ZeRO inside equal nodes, or sees only one of several processes.
            SettingsError: ``hosts`` does not match the number of workers.
        """
        # Settings hold only text, so a Topology object is represented there by its name.
        settings = replace(self.settings, topology=self.topology)

        # 1. Check the Accelerator.
        self._check_can_attach(accelerator)
        announce_worker()

        # 2. Choose the backend: DDP, FSDP or DeepSpeed.
        output_dir = output_dir or accelerator.project_dir
        self.backend = choose_backend(accelerator, settings, self.check_agreement, models, output_dir)
        if self.backend.obstacle:
            settings = self.settings = make_stock_settings(self.settings)
        self.backend.check_settings(settings)
        self.axis = self.backend.axis

        # 3. Make the run's lifecycle. It holds the report, and the handler that synchronizes the workers.
        self.lifecycle = self._make_handler_and_lifecycle(accelerator, settings)
        self._handler = self.lifecycle.handler
        self.report = self.lifecycle.report
        self._handler.state.link = self.backend.link
        if self.backend.obstacle:
            self._handler.state.record_stock_job(self.backend.obstacle)
        if not self._handler.uses_stock_all_reduce:
            launch.check_device_type_supported(accelerator)

        # 4. Install the wrappers through which the Accelerator calls the handler.
        self._patch_accelerator(accelerator)
        return self

    def _check_can_attach(self, accelerator: Accelerator) -> None:
        launch.check_is_accelerator(accelerator)
        if self._accelerator is not None or hasattr(accelerator, _PLUGIN):
            raise LaunchError(
                f"this {'Accelerator' if self._accelerator is None else 'plugin'} is attached already",
                "one plugin for one Accelerator, attached once",
                "make a new DecentralizedPlugin for a new Accelerator",
            )
        check_patched_names()
        check_accelerator_attributes(accelerator)
        launch.check_nothing_is_prepared(accelerator)
        launch.check_world_size(accelerator)

    def _make_handler_and_lifecycle(self, accelerator: Accelerator, settings: Settings) -> RunLifecycle:
        """Make the run's handler, and return the lifecycle that holds it and will start the run."""
        config = build_sync_config(self.settings, accelerator.num_processes, self.backend.workers, self.axis)
        if settings.lighthouse:
            return features.make_elastic_lifecycle(
                accelerator, settings, config, self._topology_object is not None
            )
        return RunLifecycle(self._make_handler(config), settings, accelerator)

    def _make_handler(self, config: SyncConfig) -> SyncHandler:
        """Return the handler of a run that is not fault-tolerant. Only its engine is imported."""
        strategy = self._strategy
        if not strategy.uses_gossip:
            from hf_decentral.sync.handlers.all_reduce import AllReduceHandler

            return AllReduceHandler(config)

        if gossips_between_nodes(self.settings, self._topology_object is not None, config):
            return features.NodeGossipHandler(
                config, self._get_gossip_options, bool(self.settings.gossip_between)
            )

        if strategy.switch_step is not None:
            from hf_decentral.sync.handlers.switch import GossipThenAllReduceHandler

            return GossipThenAllReduceHandler(config, self._get_gossip_options, strategy.switch_step)

        from hf_decentral.sync.handlers.gossip import GossipHandler

        return GossipHandler(config, self._get_gossip_options)

    def _patch_accelerator(self, accelerator: Accelerator) -> None:
        """Wrap the Accelerator's methods. ``AcceleratorLayer`` decides how the wrappers nest."""
        self.stock_files = self.backend.files_class(accelerator, self._handler)
        self._accelerator = accelerator
        setattr(accelerator, _PLUGIN, self)

        if self.settings.has_auto_topology:
            self._install_topology_chooser()
        if self._handler.may_average_gradients or self.settings.same_batch:
            from hf_decentral.plugin.gradient_sync import DDPSynchronizerPatches

            self._synchronizers = DDPSynchronizerPatches(
                accelerator, self._handler, self.settings, self.backend
            )
            self._synchronizers.install()
        model_saver.attach(accelerator)
        # Step listeners run in the order in which they are added. Under FSDP, connect() adds one that gives
        # an unprepared optimizer the sharded parameters. It must run before the listener of
        # PrepareAndSavePatches, which makes that optimizer gossip.
        self.backend.connect(self._handler, self.settings)
        BackwardAndReportPatches(accelerator, self.lifecycle).install()
        self._patches = PrepareAndSavePatches(
            accelerator,
            self.lifecycle,
            self.average_parameters,
            self.check_agreement,
            self.auto,
            self.backend,
        )
        self._patches.install()
        if self.settings.chooses_method:
            self.method_switch = features.MethodSwitch(self)
            self.method_switch.install()
        if self.backend.stock_sharding:
            install_wrappers(accelerator, self._save_stock_sharded_state, self._load_stock_sharded_state)
        else:
            install_wrappers(accelerator, self._save_loop_state, self._load_loop_state)
            install_wrappers(accelerator, partial(clip_and_record_norm, accelerator, self.lifecycle))
        self._preemption = AccelerateLoopSignalHandler(accelerator)

        if accelerator.is_main_process and self._handler.replicas_differ:
            launch.warn_of_ineffective_settings(
                accelerator, self.topology if self._is_topology_set_by_user else None
            )

    def _install_topology_chooser(self) -> None:
        self.auto = features.TopologyChooser(self.settings, self._handler, self.accelerator.is_main_process)
        self._handler.full_average_context = self.auto.avoid_slow_mean

    def turn_to_gossip(self, model: nn.Module) -> Any:
        """Make the run one of ``topology="auto"``, before :meth:`follow_handler`. Return its chooser."""
        sources = dict(self.settings.sources) | {"averaging": "default"}
        self.settings = replace(self.settings, topology=AUTO, averaging=PLAIN, sources=tuple(sources.items()))
        if self._gossip_handler is None:
            self._gossip_handler = self._make_handler(replace(self._handler.config, averaging=PLAIN))
        self._take_handler(self._gossip_handler)
        self._handler.group_node_processes_into_one_worker(model)
        self._install_topology_chooser()
        return self.auto

    def turn_to_all_reduce(self, handler: SyncHandler) -> None:
        """Undo :meth:`turn_to_gossip`, once all workers are equal. Then call :meth:`follow_handler`."""
        self.settings = replace(self.settings, topology=ALLREDUCE, averaging=AUTO_FORMAT)
        self.auto = None
        self._take_handler(handler)
        handler.state.nodes = ()
        handler.tally.discard_trial_steps()  # the other engine has counted other bytes

    def _take_handler(self, handler: SyncHandler) -> None:
        handler.continue_from(self._handler)
        self._handler = handler
        self.report.follow_handler(handler)

    def follow_handler(self, models: Sequence[nn.Module]) -> None:
        """Prepare these models and their optimizers again, for the run's new engine. Collective."""
        if self.gossips:
            self._synchronizers.follow_gossip()
        else:
            self._synchronizers.follow_all_reduce(models)
        self.backend.follow_handler(self.settings)
        self._patches.follow_handler(self.auto, models)
        self.report.follow_method(self.settings)

    def follow_checkpoint(self, folder: Path, model: nn.Module) -> None:
        """Take up the gossip of a checkpoint of ``method="auto"``, before it is loaded. Collective."""
        if self.method_switch is not None and self.settings.chooses_method:
            manifests = self.handler.gather(read_manifest(folder))  # a new machine has no copy yet
            self.method_switch.follow_checkpoint(next(filter(None, manifests), {}), model)

    @property
    def is_choosing(self) -> bool:
        """Whether ``auto`` chooses the topology or the gradient format."""
        return self.auto is not None or self.settings.averaging == AUTO_FORMAT

    @property
    def _strategy(self) -> SyncStrategy:
        if self._topology_object:
            return SyncStrategy(self._topology_object.name, self.settings.averaging)
        return self.settings.strategy

    @property
    def _is_topology_set_by_user(self) -> bool:
        """Whether the user has chosen the topology, so that it is not the default."""
        return self._topology_object is not None or self.settings.is_explicitly_set("topology")

    def check_agreement(self) -> None:
        """Raise a MismatchError on all workers unless they synchronize in the same way. Collective."""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return
        config = replace(build_sync_config(self.settings, dist.get_world_size()), averaging=self.averaging)
        gather = messages.gather if self._accelerator is None else self.handler.gather
        check_workers_agree(
            config,
            self.topology,
            gather,
            self.settings.balance,
            self.settings.same_batch,
            self.settings.gossip_between,
            self.settings.method,
        )

    def _configure_calibration_run(self, path: str) -> None:
        """Make this run only measure the cluster and write the result to ``path``. Call before ``attach``."""
        forced: dict[str, Any] = {"topology": AUTO, "averaging": PLAIN, "order": "awc", "write_cluster": path}
        sources = dict(self.settings.sources) | dict.fromkeys(forced, "calibrate")
        forced |= dict.fromkeys(("method", "algorithm", "period", "delay", "cluster", "look_ahead"))
        self.settings = replace(self.settings, sources=tuple(sources.items()), **forced)
        self._topology_object = None

    def _get_gossip_options(self) -> dict[str, Any]:
        options: dict[str, Any] = {
            "topology": self._topology_object or self.settings.strategy.gossip_topology,
            "order": self.settings.order,
            "delay": self.settings.delay,
        }
        if self.auto is not None:
            options.update(self.auto.get_decentralize_kwargs())
        return options

    # ---- the run's handler, method and workers ----

    @property
    def handler(self) -> SyncHandler:
        """The gradient-sync handler, which syncs workers by gossip, All-Reduce, or one after the other."""
        _ = self.accelerator  # reading this property raises an error if the plugin is not attached
        return self._handler

    @property
    def accelerator(self) -> Accelerator:
        """The Accelerator to which the plugin is attached.

        Raises:
            LaunchError: not attached yet.
        """
        if self._accelerator is None:
            raise LaunchError(
                "DecentralizedPlugin was used before attach()",
                "expected a plugin that is attached to an Accelerator",
                "call plugin.attach(accelerator) right after Accelerator(...)",
            )
        return self._accelerator

    @property
    def topology(self) -> str:
        """The name of the topology, ``"allreduce"``, or ``"auto"`` until the choice is made."""
        if self.auto is not None and self.auto.chosen is not None:
            return str(self.auto.chosen.topology)
        return self._topology_object.name if self._topology_object else self.settings.topology

    @property
    def averaging(self) -> str:
        """The averaging method or gradient format; ``"plain"`` until ``"auto"`` has chosen."""
        chosen = self.auto.chosen if self.auto is not None else None
        return self.settings.averaging if chosen is None else chosen.averaging

    def accepts_topology(self, topology: str) -> bool:
        """Return whether this run can resume from a checkpoint that was saved with this topology."""
        if self.auto is not None:
            return bool(self.auto.accepts_topology(topology))
        if topology == self.topology:
            return True
        # The default topology is "auto" on several machines but not on one. The same command must still
        # resume on one machine, so a run with the default topology accepts such a checkpoint.
        is_one_machine = not has_several_machines(self.settings.hosts)
        return is_one_machine and topology in (AUTO, "complete") and not self._is_topology_set_by_user

    def restore_auto_topology(self, optimizers: Sequence[dict[str, Any]], same: bool) -> None:
        """Restore the topology that ``"auto"`` chose, before optimizer states are loaded. Collective.

        Args:
            optimizers: the saved optimizer states, in the order of ``prepare``.
            same: whether the checkpoint has the same number of workers.
        """
        if self.auto is not None:
            prepared_optimizers = [prepared.optimizer for prepared in self.accelerator._optimizers]
            gossip_states = [state.get(STATE_KEY, {}) for state in optimizers]
            self.auto.restore_auto_topology(prepared_optimizers, gossip_states, same)

    @property
    def gossips(self) -> bool:
        """Whether the workers gossip, at least in their first steps."""
        return self._strategy.uses_gossip

    @property
    def processes(self) -> int:
        """The number of processes, one for each device."""
        return int(self.accelerator.num_processes)

    @property
    def workers(self) -> int:
        """The number of replicas of the model. Under DDP each process has one, also if nodes gossip."""
        return self.handler.config.workers

    @property
    def handles(self) -> list[Gossip]:
        """The ``Gossip`` objects that control each decentralized optimizer's communication, oldest first."""
        return self.handler.handles

    # ---- the optimizer factory ----

    @property
    def default_optimizer(self) -> str:
        """The optimizer that ``algorithm`` or ``method`` implies; ``"accumadamw"`` without those settings."""
        if self.settings.method not in (None, GOSSIP):
            return "adamw"
        algorithm = self.settings.build_algorithm()
        return "accumadamw" if algorithm is None else algorithm.optimizer

    def optimizer(
        self, model_or_params: nn.Module | Iterable[Any], name: str | None = None, **settings: Any
    ) -> Optimizer:
        """Build an optimizer by a name that means what it means as a Trainer's ``--optim``. Collective.

        AccumAdam gets this run's ``accum`` and ``horizon`` settings. The weight decay of ``"adam"`` and
        ``"accumadam"`` is decoupled, unless you pass ``decoupled_weight_decay=False``.

        Args:
            model_or_params: a model (its norms and biases then get no weight decay), or parameters or groups.
            name: one of ``hf_decentral.optimizers.table.names()``; by default :attr:`default_optimizer`.
            settings: ``lr``, ``weight_decay``, ``betas`` and other arguments of that optimizer.

        Raises:
            SettingsError: an unknown name, or a setting that this optimizer does not have.
        """
        from hf_decentral.plugin.optimizer import choose_optimizer_defaults  # It imports AccumAdam.

        name = table.resolve_optimizer_name(name or self.default_optimizer)
        given = {argument: value for argument, value in settings.items() if value is not None}
        algorithm = self.settings.build_algorithm()
        if algorithm is not None and name == algorithm.optimizer:
            given = {"lr": algorithm.lr, **algorithm.settings, **given}
        workers = 1
        if name in ACCUMADAM_NAMES and self._accelerator is not None:
            workers = count_gossiping_workers(self.handler, self.settings)
        defaults = choose_optimizer_defaults(name, self.settings, given, workers)
        return table.build(name, model_or_params, **defaults | given)

    # ---- the mean of the workers' models ----

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[nn.Module]:
        """Return a context in which ``model`` holds the mean of all workers. Collective.

        Trainable parameters and floating-point buffers are averaged. On exit each worker's own values are
        restored exactly, except where the script has written others. Under All-Reduce it does nothing.

        Evaluating and saving get the mean without it. It serves code that reads the parameters directly.

        Raises:
            ParameterError: this model was not prepared.
        """
        is_known = model in (*self.accelerator._models, *self.handler.models)
        is_prepared = is_known or self.exchanges_parameters(model)
        if self.handler.replicas_differ and self.workers > 1 and not is_prepared:
            raise ParameterError(
                "this model was not prepared",
                "only prepared models can be averaged over the workers",
                "call accelerator.prepare(model, optimizer) first",
            )
        with self.handler.averaged(model):
            yield model

    def average_parameters(self) -> None:
        """Replace the prepared models' parameters and buffers by the mean of all workers. Collective.

        Unlike :meth:`averaged`, this is permanent: call it before you save or use one worker's model.
        Models that are already equal on all workers are left unchanged.
        """
        self.handler.average_parameters(nn.ModuleList(self.accelerator._models))

    def find_diverged(self, model: nn.Module) -> list[Tensor]:
        """Return the model's tensors that differ between workers and that gossip never averages. Collective.

        An example is the weights of an EMA teacher.
        """
        return self.handler.find_diverged_tensors(model)

    def exchanges_parameters(self, model: nn.Module) -> bool:
        """Return whether a prepared optimizer exchanges parameters of this model by gossip."""
        return self.handler.exchanges_parameters(model)

    def distance(self) -> float:
        """Return the root mean square distance of the workers' weights from their mean. Collective."""
        if not self.handler.measures_distance:
            return float("nan")
        return float(sum(handle.distance() ** 2 for handle in self.handles) ** 0.5)

    # ---- traffic ----

    @property
    def sent_bytes(self) -> float:
        """The bytes that this process has sent.

        An All-Reduce on n workers counts as ``2 (n-1)/n`` times its size.
        """
        return self.handler.traffic.sent_bytes

    @property
    def waited_seconds(self) -> float:
        """The seconds that this worker has waited for others; not measured under plain or bf16 All-Reduce."""
        return self.handler.traffic.waited_seconds

    # ---- machine failures and signals ----

    @property
    def elastic(self) -> ElasticHandler | None:
        """The synchronization handler of a fault-tolerant (lighthouse) run; None in any other run."""
        handler = self.handler
        return cast("ElasticHandler", handler) if self.settings.lighthouse else None

    @property
    def publishes(self) -> bool:
        """Whether this process saves and logs: the main one, on the first live host of an elastic run."""
        return bool(self.accelerator.is_main_process) and self.handler.writes_final_outputs

    def exit_if_preempted(self, save: str | os.PathLike[str] | Callable[[], object] | None = None) -> None:
        """Save and exit on all workers if one has received SIGTERM or Ctrl-C. Call it after every step.

        Signals are deferred from the first call until ``accelerator.end_training()``. Only the first call
        waits for the other workers.

        Args:
            save: the folder for ``accelerator.save_state``, or a function that saves; None uses Accelerate's
                automatic checkpoint naming.

        Raises:
            Preempted: a SystemExit with status 143 (130 after Ctrl-C), once the checkpoint is complete.
        """
        with self.translate_errors():
            self._preemption.exit_if_preempted(save)
        self.handler.save_on_signal = self._preemption.make_save_function(save)

    # ---- collectives for the script ----

    def gather(self, value: Any) -> list[Any]:
        """Return the value of every process, by pickle; tensors arrive on the CPU. Collective.

        Raises:
            MismatchError: a value that cannot be pickled.
            PeerLost: a worker did not answer within the deadline.
        """
        return gather_objects(value, self.handler.gather)

    def mean(self, value: float) -> float:
        """Return the mean of a number over all processes, bitwise equal on all. Collective.

        With a lighthouse it includes the other live hosts only inside :meth:`steps`.
        """
        return self.handler.mean(float(value))

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context that turns errors of torch.distributed into a PeerLost that names the worker."""
        return self.handler.translate_errors()
