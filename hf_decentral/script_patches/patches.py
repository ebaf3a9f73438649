"""The patches with which ``hf_decentral.run`` applies the launch settings to an unmodified script."""

from __future__ import annotations

import mmap
import os
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, MutableMapping
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch.distributed as dist
from accelerate import Accelerator, PartialState
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import (
    default_to_all_reduce,
    default_to_auto_topology,
    read_raw_settings_with_sources,
    resolve_settings,
)
from hf_decentral.optimizers import ACCUMADAM_NAMES
from hf_decentral.plugin import launch
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.plugin.global_batch import refuse_same_batch_in_loop
from hf_decentral.plugin.membership import count_gossiping_workers
from hf_decentral.plugin.plugin import _PLUGIN
from hf_decentral.plugin.report import finish_reports
from hf_decentral.script_patches.ddp import DDPPatches
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.script_patches.optimizer import convert_to_accumadam
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from hf_decentral.script_patches.zero import EarlyZeroGroups, keep_accumadam
from hf_decentral.startup import mark_as_training_process
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.combinations import make_loop_not_fault_tolerant_error
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patch_list import is_trainer_supported
from hf_decentral.utils.progress_file import ProgressFile

_Converter = Callable[..., None]  # makes an optimizer AccumAdam


class ScriptPatches:
    """Patches Accelerate and DistributedDataParallel so that an unmodified script trains with the launch
    settings.

    The plugin is attached at the first ``prepare`` of a model or optimizer rather than in ``Accelerator()``,
    so a script or Trainer that attaches its own keeps it.
    """

    def __init__(self, flags: DecentralFlagExtractor) -> None:
        self._flags = flags
        self._seen: weakref.WeakSet[Accelerator] = weakref.WeakSet()
        self._converting: MutableMapping[Accelerator, _Converter] = weakref.WeakKeyDictionary()
        self._plugins: list[weakref.ref[UnmodifiedScriptPlugin]] = []
        self._latest: UnmodifiedScriptPlugin | None = None
        self._checked = False
        self._has_training_args = False
        self._trained_in: int | None = None  # a process id
        self._child_finished = mmap.mmap(-1, 1)  # a flag that forks share
        read_raw_settings_with_sources()  # a bad launch file fails before the script loads its data
        if is_trainer_supported():
            from hf_decentral.trainer.arguments import DecentralizedArguments

            replace_method(DecentralizedArguments, "__post_init__", self._init_training_args)
        EarlyZeroGroups(self._resolve_launch_settings, lambda: self._has_training_args)
        replace_method(PartialState, "__init__", _init_partial_state)
        for name in ("prepare", "prepare_model", "prepare_optimizer"):
            replace_method(Accelerator, name, self._attach_plugin_and_prepare)
        for loader in (DataLoaderShard, DataLoaderDispatcher):
            replace_method(loader, "__iter__", self._iterate_loader)
        replace_method(BaseProcess, "run", self._run_forked_process)
        self._ddp = DDPPatches(flags)
        self._hub_variables = _read_hub_env_variables()
        self._has_stepped_alone = False
        self._progress = ProgressFile()
        self._steps = Counter[int]()  # by the id of an optimizer
        register_optimizer_step_pre_hook(self._refuse_same_batch_without_trainer)
        register_optimizer_step_post_hook(self._on_optimizer_step)

    def finish_run(self, must_use_settings: bool = True) -> None:
        """Print the run report at the script's end; warn about unused settings and weights that were never
        averaged.
        """
        finish_reports()
        if must_use_settings and not self._child_finished[0]:
            self._warn_if_settings_unused()
        for plugin in self._list_live_plugins():
            plugin.warn_if_never_averaged()

    def fail_if_workers_trained_apart(self) -> None:
        """Raise at the end of a script that has created no process group, if several workers have trained.

        The first step only warns, since a script may fit something small before its real training.
        """
        if self._has_stepped_alone:
            raise LaunchError(
                "each worker has trained a separate model, since the script created no process group",
                "workers train together under a Trainer, an Accelerator or DistributedDataParallel",
                "pass the model, optimizer and loader through accelerator.prepare(), or use one worker",
            )

    def _run_forked_process(self, original: Method, process: BaseProcess) -> None:
        """Run a forked process, and call :meth:`finish_run` in it if it trained.

        A forked worker, as of ``notebook_launcher``, never reaches the end of the script.
        """
        original(process)
        if self._trained_in == os.getpid():  # not in a DataLoader's worker
            self.finish_run()
            self._child_finished[0] = True

    def _list_live_plugins(self) -> list[UnmodifiedScriptPlugin]:
        return [plugin for ref in self._plugins if (plugin := ref()) is not None]

    def _init_training_args(self, original: Method, args: Any) -> None:
        self._has_training_args = True
        flags = self._flags.export_flags()
        args.optim = flags.get("optim", args.optim)
        args.algorithm = args.algorithm or flags.get("algorithm")  # it selects the default optimizer
        original(args)

    def _resolve_launch_settings(self) -> Settings:
        converts = self._flags.export_flags().get("optim", "").lower() in ACCUMADAM_NAMES
        choose_default = default_to_auto_topology if converts else default_to_all_reduce
        return choose_default(resolve_settings({}))

    def _attach_plugin_and_prepare(
        self, original: Method, accelerator: Accelerator, *args: Any, **kwargs: Any
    ) -> Any:
        trains = any(isinstance(item, nn.Module | Optimizer) for item in (*args, *kwargs.values()))
        if trains and accelerator not in self._seen:
            self._seen.add(accelerator)
            mark_as_training_process(True)  # a single worker has no process group
            self._checked = True
            self._trained_in = os.getpid()
            self._warn_of_hub_env_set_after_import()
            if hasattr(accelerator, _PLUGIN):
                self._warn_if_optim_flag_unused(self._flags.applied)
                self._flags.warn_of_unused_flags()
            elif self._attach_plugin(accelerator):
                # Attaching has wrapped the method. A script's patch of it is running, and must not run again.
                rest = partial(self._attach_plugin_and_prepare, original, accelerator)
                return getattr(accelerator, original.__name__).apply_to(rest)(*args, **kwargs)
        if accelerator not in self._converting:
            return original(accelerator, *args, **kwargs)
        items = (*args, *kwargs.values())
        convert = self._converting[accelerator]
        for item in items:
            if isinstance(item, Optimizer) and not isinstance(item, AcceleratedOptimizer):
                convert(item)
        with keep_accumadam(items, convert):
            return original(accelerator, *args, **kwargs)

    def _attach_plugin(self, accelerator: Accelerator) -> bool:
        flags = self._flags.export_flags()
        if list_gossip_handles() and not self._plugins and not self._has_training_args:
            self._warn_if_optim_flag_unused(flags)
            self._checked = False  # the script has called decentralize() itself
            return False
        plugin = UnmodifiedScriptPlugin()
        if converts := flags.get("optim", "").lower() in ACCUMADAM_NAMES:
            plugin.settings = default_to_auto_topology(plugin.settings)
            self._converting[accelerator] = partial(convert_to_accumadam, settings=plugin.settings)
        else:
            self._warn_if_optim_flag_unused(flags)
            plugin.settings = default_to_all_reduce(plugin.settings)
        run = plugin.settings
        if run.lighthouse:
            raise make_loop_not_fault_tolerant_error()
        if not plugin.gossips and plugin.averaging == PLAIN:
            launch.check_world_size(accelerator)
            plugin.check_agreement()
            accelerator.register_load_state_pre_hook(_refuse_decentralized_checkpoint)
            PlainDDPLoopPatches(accelerator, run)
            return True
        if run.algorithm:
            warn_once(
                f"algorithm={run.algorithm} runs with the script's own optimizer, and its state (such as "
                "outer momentum) restarts whenever all replicas are averaged. To run it as published, "
                "attach DecentralizedPlugin in the script and use plugin.optimizer()."
            )
        if not converts and (run.is_explicitly_set("accum") or run.is_explicitly_set("horizon")):
            warn_once("accum and horizon have no effect: the script builds its own optimizer.")
        plugin.attach(accelerator)
        if converts:
            state = plugin.handler.state
            replicas = plugin.workers  # the nodes are found later
            handler = weakref.proxy(plugin.handler)  # it must not outlive its Accelerator
            self._converting[accelerator] = partial(
                self._converting[accelerator],
                workers=lambda: len(state.nodes) or replicas,
                count_gossiping=lambda: count_gossiping_workers(handler, run),
            )
        if not self._plugins:
            replace_method(nn.Module, "eval", self._set_eval_mode)
            for name in ("state_dict", "__getstate__"):
                replace_method(nn.Module, name, self._get_state_dict_warn_if_unaveraged)
        for earlier in self._list_live_plugins():
            earlier.mark_accelerator_superseded()
        self._plugins.append(weakref.ref(plugin))  # a sweep must be able to free its earlier models
        self._latest = plugin
        return True

    def _iterate_loader(self, original: Method, loader: Any) -> Iterator[Any]:
        batches: Iterator[Any] = original(loader)
        # A prefetching thread runs ahead of the optimizer and must not touch the weights.
        if self._latest is None or threading.current_thread() is not threading.main_thread():
            return batches
        # skip_first_batches() returns a loader that no Accelerator lists.
        owners = (
            p
            for p in self._list_live_plugins()
            if any(loader is prepared for prepared in p.accelerator._dataloaders)
        )
        owner = next(owners, self._latest)
        return owner.iterate_loader_with_averaging(
            batches, [ref for ref in self._plugins if ref() is not owner]
        )

    def _set_eval_mode(self, original: Method, model: nn.Module) -> Any:
        for plugin in self._list_live_plugins():
            plugin.record_eval_call(model)
        return original(model)

    def _get_state_dict_warn_if_unaveraged(
        self, original: Method, module: nn.Module, *args: Any, **kwargs: Any
    ) -> Any:
        if "destination" not in kwargs:  # state_dict() passes it to submodules
            for plugin in self._list_live_plugins():
                plugin.warn_if_state_dict_unaveraged(module)
        return original(module, *args, **kwargs)

    def _warn_if_optim_flag_unused(self, flags: dict[str, str]) -> None:
        if "optim" in flags and not self._has_training_args:
            warn_once(
                f"--optim {flags['optim']} has no effect: the script builds its own optimizer. Only "
                "accumadam and accumadamw replace it, in an unmodified Accelerate loop."
            )

    def _warn_of_hub_env_set_after_import(self) -> None:
        if late := sorted(name for name, _ in _read_hub_env_variables() - self._hub_variables):
            warn_once(
                f"The script set {', '.join(late)} after hf_decentral had imported transformers, which may "
                "ignore that. Set it in the shell, or before the script's first import of a library."
            )

    @_disable_dynamo
    def _refuse_same_batch_without_trainer(self, optimizer: Optimizer, *_: Any) -> None:
        """Stop a plain PyTorch loop before its first step, whose workers would all compute the same."""
        if self._checked or self._has_training_args or dist.is_initialized():
            return
        # Anything but a model of transformers may be a small fit that comes before the Trainer.
        if any(hasattr(p, "_is_hf_initialized") for p in get_params(optimizer)):
            refuse_same_batch_in_loop(resolve_settings({}), int(os.environ.get("WORLD_SIZE") or 1))

    @_disable_dynamo
    def _on_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._has_training_args:  # a Trainer reports more
            self._steps[id(optimizer)] += 1
            self._progress.write(max(self._steps.values()))
        self._trained_in = os.getpid()
        for plugin in self._list_live_plugins():
            plugin.search_for_weight_copies()
        if self._checked:
            return
        self._warn_if_settings_unused()
        workers = int(os.environ.get("WORLD_SIZE") or 1)
        if workers > 1 and not dist.is_initialized():
            self._has_stepped_alone = True
            warn_once(
                f"The {workers} workers do not train together: the script has created no process group, so "
                "each trains a model of its own."
            )

    def _warn_if_settings_unused(self) -> None:
        """Warn if hf_decentral's settings have had no effect because no Accelerator has picked them up.

        It is called at the first optimizer step, and at the script's end.
        """
        if self._checked:
            return
        self._checked = True
        self._warn_if_optim_flag_unused(self._flags.applied)
        self._flags.warn_of_unused_flags()
        named = {} if self._ddp.has_wrapped_model else read_raw_settings_with_sources()
        shown = [
            f"{name}={value} ({source})"
            for name, (value, source) in named.items()
            if name in ("topology", "algorithm", "averaging", "lighthouse", "look_ahead", "same_batch")
        ]
        if shown:
            warn_once(
                f"{', '.join(shown)} was not used: it applies to models that a Trainer trains, that go "
                "through accelerator.prepare(), or that are wrapped in DistributedDataParallel."
                + " same_batch needs a Trainer."
                * ("same_batch" in named)
            )


def _read_hub_env_variables() -> set[tuple[str, str]]:
    """Return the Hub's environment variables that are set, such as ``HF_HOME``, as ``(name, value)`` pairs.

    These are the ones that huggingface_hub and datasets read on import.
    """
    names = ("HF_HOME", "HF_ENDPOINT", "HF_HUB_CACHE", "HF_HUB_OFFLINE", "HF_DATASETS_CACHE")
    return {(name, os.environ[name]) for name in names if name in os.environ}


def _refuse_decentralized_checkpoint(models: list[nn.Module], folder: str) -> None:
    if manifest := read_manifest(Path(folder)):
        saved = f"--topology {manifest.get('topology')} --averaging {manifest.get('averaging')}"
        raise CheckpointError(
            f"{folder} was saved with {saved}",
            "plain All-Reduce of an unmodified loop reads only Accelerate's own format",
            f"resume with those settings, or convert it with: hf-decentral export {folder} NEW_FOLDER",
        )


def _init_partial_state(original: Method, state: PartialState, cpu: bool = False, **kwargs: Any) -> None:
    """Run ``PartialState.__init__``, in CPU mode if the workers are to train on CPUs.

    The choice is made this late because the script may set CUDA_VISIBLE_DEVICES first.
    """
    if not cpu and not PartialState._shared_state and should_use_cpu(kwargs.get("backend")):
        cpu = True
        kwargs.pop("backend", None)
    original(state, cpu, **kwargs)
