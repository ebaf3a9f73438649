"""Every patch of another library or of Python's own, and the check that what it relies on still exists.

Many of these names are private. If one were renamed, its replacement might never run, and nothing would fail.
The same check covers the libraries' private names that the package only reads.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, NamedTuple

from hf_decentral.errors import LaunchError
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import DECLARATIONS, TrainerLayer, temporarily_set_attributes


class Patch(NamedTuple):
    """One patch of another library.

    Attributes:
        home: our module or package that makes the patch.
        names: the library's names that it replaces or calls, with spaces between them.
        until: the condition under which the patch can be removed.
        if_missing: what happens if the library lacks a name: "warn" or "raise". It is "ignore" if the patch
            itself looks for the name or the version.
    """

    home: str
    names: str
    until: str
    if_missing: str = "warn"


# These are the values of `until` that several patches share.
_PLUGINS = "the library takes a plugin for synchronization"
_SCRIPTS = "unmodified scripts are no longer supported"
_LATENCY = "these collectives take one round trip together"
_DISKS = "the library saves atomically on every disk"
_UNEVEN = "the library lets ranks take unequal batches"
_EQUAL = "the library skips weights that are equal"
_ANY_GRADIENT = "DDP averages gradients however they were computed"
_OUTPUTS = "the libraries report where they save"
_NODE_GROUP = "Accelerate and transformers give DeepSpeed a data-parallel group"
_FSDP1 = "Accelerate drops FSDP1"
_GLOBAL_HOOKS = "the library has global hooks for these, which torch.compile does not trace"
_TUNNEL = "torch connects through forwarded ports"

# A key is the patched module, or module:Class. Wrappers of a Trainer or Accelerator are declared where they
# are defined (utils/patching.py), and list_patches() adds them.
PATCHES = {
    "torch.distributed": [
        # And every other collective that ProcessGroup has.
        Patch(
            "sync.transport.interception", "ProcessGroup.allreduce", "torch has a hook for all collectives"
        ),
        Patch("sync.gossip.reads.rounds", "ProcessGroup.shutdown", _GLOBAL_HOOKS),
        Patch("sync.transport.small_collectives", "all_gather_object", _LATENCY),
        Patch("sync.allreduce.ddp_messages", "Reducer._update_process_group", _LATENCY),
        Patch("script_patches.process_groups", "ProcessGroup.barrier", "torch 2.15 is the oldest supported"),
        Patch(
            "script_patches.process_groups", "ProcessGroupGloo.__init__ ProcessGroupGloo._Options", _TUNNEL
        ),
        Patch("script_patches.process_groups", "distributed_c10d._new_process_group_helper", _TUNNEL),
        Patch("features.same_batch.single_gpu", "distributed_c10d._new_process_group_helper", _SCRIPTS),
        Patch("script_patches", "distributed_c10d._update_default_pg distributed_c10d.rendezvous", _SCRIPTS),
    ],
    "torch.distributed.algorithms.join:Join": [
        Patch("sync.transport.small_collectives", "__enter__", _LATENCY)
    ],
    "torch._dynamo.variables.functions": [
        Patch("sync.transport.small_collectives", "CollectiveFunctionRewriteVariable.__init__", _LATENCY)
    ],
    "torch.nn.parallel.distributed": [Patch("sync.replicas.initial_weights", "_sync_module_states", _EQUAL)],
    "torch.nn.parallel:DistributedDataParallel": [
        Patch("sync.replicas.ddp", "_pre_forward", "DDP's own collectives have a hook"),
        Patch("sync.allreduce.ddp_messages", "_distributed_broadcast_coalesced", _LATENCY),
        Patch("sync.allreduce.reducer.wrapper", "__init__ __reduce_ex__", _PLUGINS),
        Patch("plugin.wrapping", "forward no_sync", _PLUGINS),  # on the model that stands in for DDP
        Patch(
            "sync.allreduce.reducer.wrapper",
            "_post_forward _ddp_init_helper __getattr__ __setattr__",
            _ANY_GRADIENT,
        ),
        Patch(
            "sync.allreduce.reducer.wrapper",
            "will_sync_module_buffers join_hook",
            _ANY_GRADIENT,
        ),
        Patch(
            "sync.allreduce.reducer.wrapper", "_set_static_graph _register_builtin_comm_hook", _ANY_GRADIENT
        ),
        Patch(
            "sync.allreduce.reducer.wrapper",
            "_register_fused_optim _register_buffer_comm_hook",
            _ANY_GRADIENT,
        ),
        Patch("sync.allreduce.reducer.wrapper", "_update_process_group", _ANY_GRADIENT),
        Patch("script_patches.ddp", "__init__ register_comm_hook", _SCRIPTS),
    ],
    "torch.distributed.fsdp:FullyShardedDataParallel": [
        Patch("features.sharded.fsdp", "set_state_dict_type summon_full_params", _FSDP1),
        Patch(
            "features.sharded.fsdp", "optim_state_dict full_optim_state_dict sharded_optim_state_dict", _FSDP1
        ),
        # These on the model that stands in.
        Patch("features.sharded.fsdp", "state_dict no_sync clip_grad_norm_", _FSDP1),
    ],
    "torch.amp:GradScaler": [Patch("sync.replicas.listeners", "_unscale_grads_", _ANY_GRADIENT)],
    "torch.autograd": [
        Patch("sync.replicas.listeners", "backward", "torch has a hook for the outermost pass")
    ],
    "torch.nn:Module": [
        Patch("sync.gossip.reads.patches", "__call__ state_dict __getstate__ train", _GLOBAL_HOOKS),
    ],
    "torch.nn.utils.clip_grad": [
        Patch("sync.gossip.clipping", "_clip_grads_with_norm_", "clipping has a hook for its norm")
    ],
    "torch.optim:Optimizer": [
        Patch("sync.allreduce.look_ahead", "register_step_pre_hook", "step hooks can be ordered"),
        Patch("plugin.optimizer", "__class__ step", _SCRIPTS),
    ],
    "torch.utils.data._utils.worker": [
        Patch("job.checkpoint.signals", "_worker_loop", "it can ignore signals")
    ],
    "accelerate:Accelerator": [
        Patch("script_patches", "__init__ prepare prepare_model prepare_optimizer", _SCRIPTS),
        Patch("features.sharded.fsdp", "_prepare_fsdp2", _FSDP1),
        Patch("job.checkpoint.model_saves", "save", _DISKS),
        Patch("features.balance.plugin", "clip_grad_norm_ clip_grad_value_", _UNEVEN),
        Patch("features.balance.balancer", "_do_sync", _UNEVEN),
        Patch("trainer", "gather gather_for_metrics reduce pad_across_processes", _LATENCY),
    ],
    "accelerate": [
        Patch(
            "features.sharded.fsdp", "ParallelismConfig.fsdp_dim_names", "HSDP's All-Reduce can be replaced"
        ),
        Patch("plugin.ddp_backend", "local_sgd.LocalSGD.__enter__", _PLUGINS),
        Patch("plugin.arrivals", "data_loader.DataLoaderShard.__iter__", _PLUGINS),
        Patch("plugin.arrivals", "data_loader.DataLoaderDispatcher.__iter__", _PLUGINS),
        Patch("plugin.arrivals", "scheduler.AcceleratedScheduler.step", _PLUGINS),
        Patch("features.sharded.start", "accelerator.fsdp2_prepare_model", _EQUAL),
        Patch("features.sharded.start", "utils.fsdp_utils.fsdp2_load_full_state_dict", _EQUAL),
        Patch("script_patches.patches", "PartialState.__init__", _SCRIPTS),
    ],
    "transformers.trainer:Trainer": [
        Patch("trainer", "train _run_epoch log", _PLUGINS, "raise"),
        Patch("trainer", "_init_training_state _prepare_for_training _finalize_training", _PLUGINS, "raise"),
        Patch("trainer", "get_optimizer_cls_and_kwargs create_optimizer _evaluate", _PLUGINS, "raise"),
        Patch("trainer", "set_initial_training_values _get_dataloader", _UNEVEN, "raise"),
        Patch("trainer", "_get_num_items_in_batch prediction_step", _LATENCY, "raise"),
        Patch("features.evaluation", "_prepare_input", _LATENCY, "raise"),
        Patch("trainer", "_save _save_checkpoint _save_optimizer_and_scheduler", _DISKS, "raise"),
        Patch("trainer", "_load_from_checkpoint _load_optimizer_and_scheduler _load_scaler", _DISKS, "raise"),
        Patch("trainer", "_save_rng_state _load_rng_state", _DISKS, "raise"),
        Patch("trainer", "_push_from_checkpoint _get_output_dir", _DISKS, "raise"),
        Patch("trainer.search", "hyperparameter_search _report_to_hp_search", "all ranks prune a trial"),
    ],
    "transformers.trainer": [
        Patch("features.same_batch.single_gpu.gpu_indices", "set_rng_state_for_device", _SCRIPTS),
        Patch("script_patches", "Trainer TrainingArguments", _SCRIPTS),  # and their Seq2Seq versions
        Patch("features.sharded.deepspeed.trainer", "deepspeed_load_checkpoint", _NODE_GROUP, "raise"),
        Patch("trainer.losses", "nested_gather distributed_broadcast_scalars", _LATENCY),
        Patch("trainer.checkpoints", "TrainingArguments.should_save TrainerControl.state", _DISKS),
        Patch("trainer.checkpoints", "TrainerState.save_to_json", "an evaluation marks the best checkpoint"),
        Patch("job.checkpoint.model_saves", "PreTrainedModel.save_pretrained", _DISKS),
        Patch("script_patches.outputs", "PreTrainedModel.save_pretrained", _OUTPUTS, "ignore"),
        Patch("script_patches.outputs", "PreTrainedTokenizerBase.save_pretrained", _OUTPUTS, "ignore"),
        Patch("script_patches.outputs", "ProcessorMixin.save_pretrained", _OUTPUTS, "ignore"),
        Patch("job.checkpoint.model_saves", "PreTrainedModel.should_save_on_this_rank", _DISKS, "ignore"),
        Patch("trainer.reporting", "PrinterCallback.on_log ProgressCallback.on_log", "logs can hide keys"),
    ],
    "transformers.trainer:CallbackHandler": [
        Patch("trainer.search", "on_train_end", "all ranks prune a trial"),
        Patch("trainer", "call_event", "all ranks follow a callback's decision"),
        Patch("features.trl.metrics", "on_pre_optimizer_step", _LATENCY),
    ],
    "transformers.utils": [
        Patch("features.same_batch.single_gpu.services", "PushToHubMixin.push_to_hub", _SCRIPTS)
    ],
    # And that of its other kinds of data sets.
    "datasets": [Patch("features.same_batch.single_gpu.services", "Dataset.push_to_hub", _SCRIPTS, "ignore")],
    "huggingface_hub.utils._http": [
        Patch("tools.bench.harmless", "set_client_factory", "the client can be read-only")
    ],
    "huggingface_hub._login": [
        Patch(
            "features.same_batch.single_gpu.services",
            "login notebook_login interpreter_login",
            _SCRIPTS,
            "ignore",
        )
    ],
    "huggingface_hub.hf_api:HfApi": [
        Patch(
            "features.same_batch.single_gpu.services",
            "create_repo create_branch create_tag create_commit",
            _SCRIPTS,
        ),
        Patch("features.same_batch.single_gpu.services", "upload_file upload_folder", _SCRIPTS),
    ],
    "transformers.modeling_utils": [
        Patch("features.same_batch.single_gpu.gpu_indices", "check_and_set_device_map", _SCRIPTS)
    ],
    "numpy.random": [Patch("features.same_batch.single_gpu.seeds", "default_rng", _SCRIPTS)],
    "torch": [
        Patch("features.same_batch.single_gpu.files", "save", _SCRIPTS),
        Patch("features.same_batch.single_gpu.gpu_indices", "cuda._get_device_index", _SCRIPTS),
        Patch("script_patches.outputs", "save", _OUTPUTS),
    ],
    "safetensors.torch": [Patch("script_patches.outputs", "save_file", _OUTPUTS)],
    "diffusers": [
        Patch(
            "script_patches.outputs",
            "ModelMixin.save_pretrained DiffusionPipeline.save_pretrained",
            _OUTPUTS,
            "ignore",
        )
    ],
    "peft.tuners.tuners_utils:BaseTuner": [
        Patch("sync.gossip.reads.patches", "_check_merge_allowed", _GLOBAL_HOOKS)
    ],
    "peft": [
        Patch("job.checkpoint.model_saves", "PeftModel.save_pretrained", _DISKS),
        Patch("script_patches.outputs", "PeftModel.save_pretrained", _OUTPUTS, "ignore"),
    ],
    "deepspeed": [
        # script_patches also wraps the first two.
        Patch("features.sharded.deepspeed", "initialize zero.Init.__init__", _NODE_GROUP),
        Patch(
            "features.sharded.deepspeed",
            "zero.GatheredParameters.__enter__ zero.GatheredParameters.__exit__",
            _NODE_GROUP,
        ),
        # These on instances. Stage 3 has a step of its own.
        Patch(
            "features.sharded.deepspeed",
            "DeepSpeedEngine.save_checkpoint DeepSpeedEngine.load_checkpoint",
            _NODE_GROUP,
        ),
        Patch(
            "features.sharded.deepspeed", "DeepSpeedEngine._zero3_consolidated_16bit_state_dict", _NODE_GROUP
        ),
        Patch(
            "features.sharded.deepspeed",
            "runtime.zero.stage_1_and_2.DeepSpeedZeroOptimizer.step",
            "ZeRO has step hooks",
        ),
    ],
    "trl": [
        Patch("features.trl.reference", "trainer.dpo_trainer.prepare_fsdp", "TRL shards by layer", "ignore"),
        Patch("features.trl.table", "SFTTrainer.compute_loss RewardTrainer.compute_loss", _LATENCY, "ignore"),
        Patch("features.trl.table", "DPOTrainer._compute_loss KTOTrainer._compute_loss", _LATENCY, "ignore"),
        Patch("features.trl.table", "GRPOTrainer._compute_loss GRPOTrainer._generate", _LATENCY, "ignore"),
        Patch("features.trl.patches", "GRPOTrainer._generate_and_score_completions", _LATENCY, "ignore"),
        Patch("features.trl.patches", "GRPOTrainer._calculate_rewards", _LATENCY, "ignore"),
        Patch("features.trl.patches", "trainer.grpo_trainer.gather_object", _LATENCY, "ignore"),
        # And watches the attributes _metrics and _total_train_tokens, which only instances have.
        Patch("features.trl.metrics", "DPOTrainer.compute_loss GRPOTrainer.compute_loss", _LATENCY, "ignore"),
        Patch("features.trl.patches", "DPOTrainer._precompute_ref_logps", _DISKS, "ignore"),
    ],
    "argparse:ArgumentParser": [Patch("script_patches", "parse_args parse_known_args", _SCRIPTS)],
    "builtins": [Patch("features.same_batch.single_gpu.files", "open", _SCRIPTS)],
    "io": [Patch("features.same_batch.single_gpu.files", "open", _SCRIPTS)],
    "multiprocessing.context": [Patch("script_patches", "_default_context", _SCRIPTS)],
    "multiprocessing.process:BaseProcess": [Patch("script_patches.patches", "run", _SCRIPTS)],
    "os": [
        Patch(
            "features.same_batch.single_gpu.files",
            "stat listdir scandir mkdir remove unlink rmdir rename replace",
            _SCRIPTS,
        )
    ],
    "fcntl": [Patch("features.same_batch.single_gpu.files", "flock lockf", _SCRIPTS)],
    "tempfile": [Patch("features.same_batch.single_gpu.files", "mkdtemp", _SCRIPTS)],
    "random": [Patch("features.same_batch.single_gpu.resuming", "seed", _SCRIPTS)],
    "shutil": [Patch("features.same_batch.single_gpu.files", "rmtree move", _SCRIPTS)],
}

_PUBLIC = "the library has a public name for it"

# We use these private members of each class without patching them.
PRIVATE_NAMES = {
    "huggingface_hub.utils._http": [Patch("tools.bench.harmless", "default_client_factory", _PUBLIC)],
    "torch.nn.parallel:DistributedDataParallel": [Patch("sync.allreduce.reducer", "_sync_buffers", _PUBLIC)],
    "accelerate.state:AcceleratorState": [Patch("plugin", "_shared_state", _PUBLIC)],
    "accelerate.state:PartialState": [Patch("script_patches", "_shared_state", _SCRIPTS)],
    "accelerate.state:GradientState": [Patch("features.balance", "_set_sync_gradients", _UNEVEN)],
    "transformers.trainer:Trainer": [
        Patch("trainer", "_get_train_sampler _get_grad_norm", _PUBLIC),
        Patch("trainer.checkpoints", "_finish_current_push _save_scaler", _DISKS),
    ],
    "transformers.modeling_utils:PreTrainedModel": [
        Patch("features.sharded.fsdp", "_keys_to_ignore_on_save _no_split_modules", _PUBLIC)
    ],
}
# The following attributes exist only on instances, so they are checked once there is one.
ACCELERATOR_ATTRIBUTES = (
    Patch("plugin", "_models _optimizers _schedulers _dataloaders", _PUBLIC, "raise"),
    Patch("job.checkpoint", "_custom_objects _save_model_state_pre_hook _load_model_state_pre_hook", _PUBLIC),
)
TRAINER_ATTRIBUTES = Patch("trainer", "_train_batch_size", _PUBLIC, "raise")
# Missing these gives only a warning, since a subclass with its own loop may run without them.
TRAINING_LOOP_ATTRIBUTES = Patch("trainer", "_tr_loss _globalstep_last_logged", _PUBLIC)


def list_patches() -> Iterator[tuple[str, Patch]]:
    """Yield each patch with its module or class: those above, and the wrappers of loaded modules."""
    for owner, patches in PATCHES.items():
        yield from ((owner, patch) for patch in patches)
    for layer, names, package in DECLARATIONS.values():
        patch = Patch(package, " ".join(names), _PLUGINS)
        if not isinstance(layer, TrainerLayer):
            yield "accelerate:Accelerator", patch
        elif layer is not TrainerLayer.TRL_METHODS:  # Only some of TRL's classes have those methods.
            yield "transformers.trainer:Trainer", patch._replace(if_missing="raise")


def is_trainer_supported() -> bool:
    """Return whether transformers is new enough for our Trainer. A loop also runs with an older one."""
    import transformers

    version = tuple(int(number) for number in transformers.__version__.split(".")[:2])
    return version >= (5, 3)  # pyproject.toml has the same bound.


def check_trainer_version() -> None:
    """Raise a LaunchError if transformers is too old for our Trainer."""
    if not is_trainer_supported():
        raise LaunchError(
            f"transformers {sys.modules['transformers'].__version__} is installed",
            "a Trainer needs 5.3 or newer to use hf-decentral, although an Accelerate loop does not",
            "run `pip install 'transformers>=5.3'`, and check that it still takes the script's arguments",
        )


def check_patched_names() -> None:
    """Warn of each name that an imported library lacks; raise if our Trainer is loaded and needs it."""
    private = [(owner, row) for owner, rows in PRIVATE_NAMES.items() for row in rows]
    for owner, patch in (*list_patches(), *private):
        module, _, class_name = owner.partition(":")
        if patch.if_missing == "ignore" or sys.modules.get(module) is None:
            continue
        if module.startswith("transformers.") and not is_trainer_supported():
            continue  # Our Trainer refuses this version, and a loop needs none of these names.
        for name in patch.names.split():
            try:
                attrgetter(f"{class_name}.{name}" if class_name else name)(sys.modules[module])
            except AttributeError:
                _report_missing_name(owner, name, patch)


def check_accelerator_attributes(accelerator: Any) -> None:
    """Raise or warn if an Accelerator lacks a private attribute that we use."""
    owner = "accelerate:Accelerator"
    for row in ACCELERATOR_ATTRIBUTES:
        _check_attributes(accelerator, owner, row)

    # We clear _is_accelerate_prepared to make Accelerate wrap a model in DDP. No object has that attribute
    # yet, so check on a dummy scheduler that Accelerate still reads it.
    scheduler = SimpleNamespace(_is_accelerate_prepared=True, optimizer=None)
    with temporarily_set_attributes(accelerator, _schedulers=[]):
        prepared = type(accelerator).prepare_scheduler(accelerator, scheduler)
    if prepared is not scheduler:
        _report_missing_name(owner, "_is_accelerate_prepared", Patch("plugin", "", _PUBLIC))


def check_trainer_attributes(trainer: object, row: Patch) -> None:
    """Raise or warn if a Trainer lacks a private attribute of this row."""
    _check_attributes(trainer, "transformers:Trainer", row)


def _check_attributes(instance: object, owner: str, row: Patch) -> None:
    for name in row.names.split():
        if not hasattr(instance, name):
            _report_missing_name(owner, name, row)


def _report_missing_name(owner: str, name: str, patch: Patch) -> None:
    module, _, class_name = owner.partition(":")
    home = f"hf_decentral.{patch.home}"
    library = module.partition(".")[0]
    given = f"{class_name or module} of {library} {sys.modules[library].__version__} has no {name}"
    advice = f"install a newer hf-decentral, or the {library} of its constraints.txt"
    if patch.if_missing == "raise" and home in sys.modules:
        raise LaunchError(given, f"{home} relies on it", advice) from None
    warn_once(f"{given}, so {home} may fail or have no effect; {advice}.")
