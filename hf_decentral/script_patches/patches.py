"""The patches with which ``hf_decentral.run`` applies the launch settings to an unmodified script."""

from __future__ import annotations

import mmap
import os
import sys
import weakref
from collections import Counter
from collections.abc import Callable, MutableMapping
from contextlib import nullcontext
from functools import cached_property, partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from accelerate import Accelerator, PartialState
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hf_decentral import features
from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.hook.marker import mark_as_training_process
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.config.settings import Settings, get_settings_from_flags
from hf_decentral.job.config.sources import (
    default_to_all_reduce,
    default_to_auto_topology,
    read_raw_settings_with_sources,
    resolve_settings,
)
from hf_decentral.optimizers import ACCUMADAM_NAMES
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.optimizers.conversion import convert_state_loaded_into_adam
from hf_decentral.plugin import launch
from hf_decentral.plugin.backend import make_stock_settings
from hf_decentral.plugin.backend_choice import find_deepspeed_plugin
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.plugin.global_batch import refuse_same_batch_in_loop
from hf_decentral.plugin.membership import count_gossiping_workers
from hf_decentral.plugin.optimizer import convert_to_accumadam
from hf_decentral.plugin.plugin import _PLUGIN
from hf_decentral.plugin.wrapping import CHECKPOINT_METHODS, is_patched
from hf_decentral.script_patches.ddp import DDPPatches
from hf_decentral.script_patches.deferred import call_after_import, call_when_imports_settle
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.combinations import make_loop_not_fault_tolerant_error
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patch_list import is_trainer_supported
from hf_decentral.utils.progress_file import ProgressFile

if TYPE_CHECKING:
    from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin

# A function that turns a script's optimizer into AccumAdam, in place.
_Converter = Callable[..., None]
_MAJOR_SETTINGS = ("method", "topology", "algorithm", "averaging", "lighthouse", "look_ahead", "same_batch")


class ScriptPatches:
    """Patches Accelerate and DDP so that an unmodified script trains with the launch settings.

    The plugin is attached at the first ``prepare`` of a model or optimizer rather than in ``Accelerator()``,
    so a script or Trainer that attaches its own keeps it.
    """

    def __init__(self, flags: DecentralFlagExtractor) -> None:
        self._flags = flags
        self._seen_accelerators: weakref.WeakSet[Accelerator] = weakref.WeakSet()
        self._optimizer_converters: MutableMapping[Accelerator, _Converter] = weakref.WeakKeyDictionary()
        self._plugins: list[weakref.ref[UnmodifiedScriptPlugin]] = []
        self._latest_plugin: UnmodifiedScriptPlugin | None = None
        # This becomes True once the settings are in use, or once a warning has said that they are not.
        self._is_settings_use_checked = False
        self._has_training_args = False
        self._training_pid: int | None = None
        # This flag is a byte of shared memory, so that a forked worker can set it for its parent.
        self._has_forked_worker_finished = mmap.mmap(-1, 1)

        # Reading the settings now makes a bad launch file fail before the script loads its data.
        read_raw_settings_with_sources()

        call_when_imports_settle("transformers.training_args", self._patch_training_args)
        call_after_import("deepspeed", self._patch_zero_init)
        replace_method(Accelerator, "__init__", self._init_accelerator)
        replace_method(PartialState, "__init__", _init_partial_state_on_cpu_if_needed)
        for name in ("prepare", "prepare_model", "prepare_optimizer"):
            replace_method(Accelerator, name, self._attach_plugin_and_prepare)
        replace_method(BaseProcess, "run", self._run_forked_process_and_report)
        self._ddp_patches = DDPPatches(flags)

        self._has_stepped_without_process_group = False
        self._progress_file = ProgressFile()
        self._steps_by_optimizer_id = Counter[int]()
        register_optimizer_step_pre_hook(self._check_optimizer_before_step)
        register_optimizer_step_post_hook(self._count_step_and_warn_if_unsynced)

    def report_and_warn_at_script_end(self, must_use_settings: bool = True) -> None:
        """Print the report at the script's end, and warn of unused settings."""
        if features.is_installed("report"):
            features.finish_reports()
        if must_use_settings and not self._has_forked_worker_finished[0]:
            self._warn_if_settings_unused()

    def fail_if_workers_trained_apart(self) -> None:
        """Raise at the end of a script that has created no process group, if several workers have trained.

        The first step only warns, since a script may fit something small before its real training.
        """
        if self._has_stepped_without_process_group:
            raise LaunchError(
                "each worker has trained a separate model, since the script created no process group",
                "workers train together under a Trainer, an Accelerator or DistributedDataParallel",
                "pass the model, optimizer and loader through accelerator.prepare(), or use one worker",
            )

    def _run_forked_process_and_report(self, original: Method, process: BaseProcess) -> None:
        """Run a forked process, and call :meth:`report_and_warn_at_script_end` in it if it trained.

        A forked worker, such as one of ``notebook_launcher``, never reaches the end of the script.
        """
        original(process)
        if self._training_pid == os.getpid():  # A DataLoader's worker is a fork too, but does not train.
            self.report_and_warn_at_script_end()
            self._has_forked_worker_finished[0] = True

    def _list_live_plugins(self) -> list[UnmodifiedScriptPlugin]:
        plugins = [reference() for reference in self._plugins]
        return [plugin for plugin in plugins if plugin is not None]

    @cached_property
    def _early_zero_groups(self) -> features.EarlyZeroGroups:
        return features.EarlyZeroGroups(self._resolve_launch_settings, lambda: self._has_training_args)

    def _init_accelerator(self, original: Method, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if find_deepspeed_plugin():
            self._early_zero_groups.choose_for_accelerator()

    def _patch_zero_init(self) -> None:
        def init(original: Method, *args: Any, **kwargs: Any) -> None:
            self._early_zero_groups.run_zero_init(original, *args, **kwargs)

        replace_method(sys.modules["deepspeed"].zero.Init, "__init__", init)

    def _patch_training_args(self) -> None:
        if is_trainer_supported():
            from hf_decentral.trainer.arguments import DecentralizedArguments

            replace_method(DecentralizedArguments, "__post_init__", self._init_training_args_with_flags)

    def _init_training_args_with_flags(self, original: Method, args: Any) -> None:
        from hf_decentral.trainer.arguments import apply_launch_optim

        self._has_training_args = True
        flags = self._flags.export_flags_to_environment(get_settings_from_flags(args))
        script_optim = args.optim
        if "optim" in flags:
            apply_launch_optim(args, flags["optim"], self._flags.is_optim_a_flag)
        # --algorithm is set before the arguments are initialized, since it selects their default optimizer.
        args.algorithm = args.algorithm or flags.get("algorithm")
        original(args)
        # Only now is DeepSpeed's config loaded, whose optimizer overrides the script's.
        uses_deepspeed = getattr(args, "deepspeed_plugin", None) is not None
        if uses_deepspeed and _asks_for_accumadam(flags) and not self._flags.is_optim_a_flag:
            features.follow_config_optimizer(args, flags["optim"].lower(), script_optim)

    def _resolve_launch_settings(self) -> Settings:
        flags = self._flags.export_flags_to_environment()
        settings = resolve_settings({})
        if _asks_for_accumadam(flags):
            return default_to_auto_topology(settings)
        return default_to_all_reduce(settings)

    def _attach_plugin_and_prepare(
        self, original: Method, accelerator: Accelerator, *args: Any, **kwargs: Any
    ) -> Any:
        objects = (*args, *kwargs.values())
        has_model_or_optimizer = any(isinstance(item, nn.Module | Optimizer) for item in objects)
        if has_model_or_optimizer and accelerator not in self._seen_accelerators:
            self._seen_accelerators.add(accelerator)
            # Creating the process group usually marks the process as training, but a single worker has none.
            mark_as_training_process(True)
            self._is_settings_use_checked = True
            self._training_pid = os.getpid()
            if hasattr(accelerator, _PLUGIN):
                self._flags.warn_of_unused_flags()
            elif self._apply_launch_settings_to_loop(accelerator, objects):
                # Attaching has wrapped this method, and the current call needs those wrappers too. Calling
                # the method again would run a script's own patch of it twice.
                resume_call = partial(self._attach_plugin_and_prepare, original, accelerator)
                wrapped_method = getattr(accelerator, original.__name__)
                return wrapped_method.apply_same_wrappers_to(resume_call)(*args, **kwargs)

        if accelerator not in self._optimizer_converters:
            optimizers = [item for item in objects if isinstance(item, Optimizer)]
            is_ours = all(isinstance(item, AccumAdam) for item in optimizers)
            if optimizers and not (is_ours and _asks_for_accumadam(self._flags.applied)):
                self._warn_if_optim_flag_unused(self._flags.applied)
            return original(accelerator, *args, **kwargs)
        convert = self._optimizer_converters[accelerator]
        for item in objects:
            if isinstance(item, Optimizer) and not isinstance(item, AcceleratedOptimizer):
                convert(item)
        with features.keep_accumadam(objects, convert) if find_deepspeed_plugin() else nullcontext():
            return original(accelerator, *args, **kwargs)

    def _apply_launch_settings_to_loop(self, accelerator: Accelerator, objects: tuple[Any, ...]) -> bool:
        """Apply the launch settings to a loop's Accelerator, and return whether its methods were wrapped."""
        # A Trainer's script loads neither of these.
        from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
        from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches

        flags = self._flags.export_flags_to_environment()
        has_called_decentralize = list_gossip_handles() and not self._plugins and not self._has_training_args
        if has_called_decentralize:
            self._is_settings_use_checked = False
            return False

        plugin = UnmodifiedScriptPlugin()
        algorithm = plugin.settings.build_algorithm()
        is_algorithms_optimizer = algorithm is not None and algorithm.optimizer in ACCUMADAM_NAMES
        uses_accumadam = _asks_for_accumadam(flags) or is_algorithms_optimizer
        if uses_accumadam:
            plugin.settings = default_to_auto_topology(plugin.settings)
            self._optimizer_converters[accelerator] = partial(convert_to_accumadam, settings=plugin.settings)
        else:
            plugin.settings = default_to_all_reduce(plugin.settings)
        settings = plugin.settings
        if settings.lighthouse:
            raise make_loop_not_fault_tolerant_error()

        obstacle = ""
        if settings.chooses_method and any(is_patched(accelerator, name) for name in CHECKPOINT_METHODS):
            obstacle = "the script's own save_state() or load_state()"
            settings = plugin.settings = make_stock_settings(settings)
        is_plain_ddp = not plugin.gossips and plugin.averaging == PLAIN
        if is_plain_ddp:
            launch.check_world_size(accelerator)
            plugin.check_agreement()
            accelerator.register_load_state_pre_hook(_refuse_decentralized_checkpoint)
            PlainDDPLoopPatches(accelerator, settings, obstacle)
            return True

        _warn_of_settings_that_need_the_plugin(settings, uses_accumadam)
        plugin.attach(accelerator, *(item for item in objects if isinstance(item, nn.Module)))
        if uses_accumadam:
            state = plugin.handler.state
            workers = plugin.workers
            handler = weakref.proxy(plugin.handler)  # The handler must not outlive its Accelerator.
            # The worker counts are passed as functions to call later, since the nodes are not known yet.
            self._optimizer_converters[accelerator] = partial(
                self._optimizer_converters[accelerator],
                workers=lambda: len(state.nodes) or workers,
                choose_window=lambda: settings.choose_accum_and_horizon(
                    count_gossiping_workers(handler, settings)
                ),
            )
        self._register_plugin(plugin)
        return True

    def _register_plugin(self, plugin: UnmodifiedScriptPlugin) -> None:
        """Make this the script's current plugin."""
        # The reference is weak, so that a script that trains several models can free the earlier ones.
        self._plugins.append(weakref.ref(plugin))
        self._latest_plugin = plugin  # the script may have dropped its Accelerator

    def _warn_if_optim_flag_unused(self, flags: dict[str, str]) -> None:
        if "optim" in flags and not self._has_training_args:
            warn_once(
                f"--optim {flags['optim']} has no effect: the script builds its own optimizer. Only "
                "accumadam and accumadamw replace it, in an unmodified Accelerate loop."
            )

    @_disable_dynamo
    def _check_optimizer_before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Convert a loaded state, and stop a plain PyTorch loop whose workers would all compute the same."""
        convert_state_loaded_into_adam(optimizer)
        if self._is_settings_use_checked or self._has_training_args or dist.is_initialized():
            return
        # Only a step on a transformers model is refused, since a script may fit some other small model before
        # it creates its Trainer.
        if any(hasattr(param, "_is_hf_initialized") for param in get_params(optimizer)):
            refuse_same_batch_in_loop(resolve_settings({}), int(os.environ.get("WORLD_SIZE") or 1))

    @_disable_dynamo
    def _count_step_and_warn_if_unsynced(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._has_training_args:  # A Trainer writes the progress file itself, with the loss.
            self._steps_by_optimizer_id[id(optimizer)] += 1
            self._progress_file.write(max(self._steps_by_optimizer_id.values()))
        self._training_pid = os.getpid()
        for plugin in self._list_live_plugins():
            plugin.search_for_weight_copies()
        if self._is_settings_use_checked:
            return
        self._warn_if_settings_unused()
        workers = int(os.environ.get("WORLD_SIZE") or 1)
        if workers > 1 and not dist.is_initialized():
            self._has_stepped_without_process_group = True
            warn_once(
                f"The {workers} workers do not train together: the script has created no process group, so "
                "each trains a model of its own."
            )

    def _warn_if_settings_unused(self) -> None:
        """Warn if hf_decentral's settings have had no effect because no Accelerator has picked them up.

        It is called at the first optimizer step, and at the script's end.
        """
        if self._is_settings_use_checked:
            return
        self._is_settings_use_checked = True
        self._warn_if_optim_flag_unused(self._flags.applied)
        self._flags.warn_of_unused_flags()
        if self._ddp_patches.has_wrapped_model:
            return

        given_settings = read_raw_settings_with_sources()
        unused = [
            f"{name}={value} ({source})"
            for name, (value, source) in given_settings.items()
            if name in _MAJOR_SETTINGS
        ]
        if unused:
            message = (
                f"{', '.join(unused)} was not used: it applies to models that a Trainer trains, that go "
                "through accelerator.prepare(), or that are wrapped in DistributedDataParallel."
            )
            if "same_batch" in given_settings:
                message += " same_batch needs a Trainer."
            warn_once(message)


def _asks_for_accumadam(flags: dict[str, str]) -> bool:
    return flags.get("optim", "").lower() in ACCUMADAM_NAMES


def _warn_of_settings_that_need_the_plugin(settings: Settings, uses_accumadam: bool) -> None:
    if settings.algorithm and settings.averaging != PLAIN:
        warn_once(
            f"The state of algorithm={settings.algorithm}, such as outer momentum, restarts whenever all "
            "replicas are averaged. To run it as published, attach DecentralizedPlugin in the script."
        )
    if not uses_accumadam and (settings.is_explicitly_set("accum") or settings.is_explicitly_set("horizon")):
        warn_once("accum and horizon have no effect: the script builds its own optimizer.")


def _refuse_decentralized_checkpoint(models: list[nn.Module], folder: str) -> None:
    manifest = read_manifest(Path(folder))
    if manifest:
        saved = f"--topology {manifest.get('topology')} --averaging {manifest.get('averaging')}"
        raise CheckpointError(
            f"{folder} was saved with {saved}",
            "plain All-Reduce of an unmodified loop reads only Accelerate's own format",
            f"resume with those settings, or convert it with: hf-decentral export {folder} NEW_FOLDER",
        )


def _init_partial_state_on_cpu_if_needed(
    original: Method, state: PartialState, cpu: bool = False, **kwargs: Any
) -> None:
    """Run ``PartialState.__init__``, in CPU mode if the workers are to train on CPUs.

    The choice is made this late because the script may set CUDA_VISIBLE_DEVICES first.
    """
    if not cpu and not PartialState._shared_state and should_use_cpu(kwargs.get("backend")):
        cpu = True
        kwargs.pop("backend", None)
    original(state, cpu, **kwargs)
