"""Give the Trainer's optimizer arguments AdamW's meaning in our optimizers, or say what differs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from accelerate.optimizer import AcceleratedOptimizer

from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.migrations import has_accumadam_replaced_optimizer
from hf_decentral.optimizers import PAPERS_RULE, describe_rule, describe_window, table
from hf_decentral.optimizers.accum_adam import AccumAdam, warn_if_checkpoint_overrides_settings
from hf_decentral.plugin.membership import count_gossiping_workers
from hf_decentral.plugin.optimizer import convert_to_accumadam
from hf_decentral.sync.replicas.parameters import (
    get_optimizer_class_name,
    has_pretrained_weights,
    list_nested_optimizers,
)
from hf_decentral.trainer import arguments
from hf_decentral.trainer.checkpoints.read import states
from hf_decentral.utils.log import join_lines, warn_once
from hf_decentral.utils.patching import temporarily_set_attributes

if TYPE_CHECKING:
    from hf_decentral.trainer.interface import PluginTrainer


@contextmanager
def configure_and_announce_optimizer(trainer: PluginTrainer, checkpoint: str | None) -> Iterator[None]:
    """Convert the optimizer that is built in this context if the run asks for AccumAdam, and announce it.

    Only the built optimizer tells: a script may pass its own, or override any method that builds it.
    While it is built, the arguments also hold the steps, batch and workers, which choose AccumAdam's window.
    """
    plugin = trainer.plugin
    report = plugin.report
    create_optimizer = trainer.create_optimizer
    built_windows: list[dict[str, Any]] = []
    accumadam = arguments.get_requested_accumadam(trainer.args)
    if accumadam and trainer.args.optim != accumadam and checkpoint:
        folder = Path(checkpoint)
        replaced = has_accumadam_replaced_optimizer(read_manifest(folder), states.read_param_groups(folder))
        if any(plugin.handler.gather(replaced)):
            trainer.args.optim = accumadam

    def create_and_announce(*args: Any, **kwargs: Any) -> Any:
        if not accumadam and not arguments.is_our_optimizer(trainer.args.optim):
            optimizer = create_optimizer(*args, **kwargs)
            # Under DeepSpeed, a script's override may return the optimizer without storing it.
            if trainer.optimizer is not None:
                report.announce_optimizer(get_optimizer_class_name(trainer.optimizer))
            return optimizer

        fine_tuning_batch = 0
        if has_pretrained_weights(trainer.model):
            fine_tuning_batch = trainer.get_total_train_batch_size(trainer.args)
        with temporarily_set_attributes(
            trainer.args,
            _declared_steps=trainer.state.max_steps,
            _fine_tuning_batch=fine_tuning_batch,
            _gossiping_workers=count_gossiping_workers(plugin.handler, plugin.settings),
        ):
            optimizer = create_optimizer(*args, **kwargs)
            if accumadam:
                built = optimizer if trainer.optimizer is None else trainer.optimizer
                _convert_scripts_optimizer(trainer, built, accumadam, checkpoint)
        _warn_if_optimizer_ignores_settings(trainer)
        report.announce_optimizer(describe_optimizer(trainer, checkpoint is not None))
        built_windows[:] = _list_accumadam_window_settings(trainer.optimizer)
        return optimizer

    with temporarily_set_attributes(trainer, create_optimizer=create_and_announce):
        yield

    # By now the Trainer has loaded any checkpoint. Its AccumAdam settings, such as `accum`, replace those
    # that the optimizer was built with, so the user is warned if they differ.
    for built, loaded in zip(built_windows, _list_accumadam_window_settings(trainer.optimizer), strict=False):
        warn_if_checkpoint_overrides_settings(built, loaded)
    report.warn_if_slower_to_converge_than_ddp(trainer.state.max_steps)


def _convert_scripts_optimizer(
    trainer: PluginTrainer, optimizer: Any, accumadam: str, checkpoint: str | None
) -> None:
    """Convert an Adam or AdamW that the script has built, unless it resumes gossip with that. Collective."""
    plugin = trainer.plugin
    is_from_earlier_call = isinstance(optimizer, AcceleratedOptimizer)
    if is_from_earlier_call or isinstance(list_nested_optimizers(optimizer)[-1], AccumAdam):
        return
    if checkpoint and any(plugin.handler.gather(states.must_keep_adam(Path(checkpoint), accumadam))):
        return
    choose_window = partial(arguments.choose_window, trainer.args)
    convert_to_accumadam(optimizer, plugin.settings, plugin.workers, choose_window)
    if isinstance(optimizer, AccumAdam):
        trainer.args.optim = accumadam


def tell_accumadam_total_steps(optimizer: Any, steps: int) -> None:
    """Tell the run's length to an AccumAdam, however it is wrapped."""
    inner = list_nested_optimizers(optimizer)[-1]
    if isinstance(inner, AccumAdam):
        inner.declare_steps(steps)


def _list_accumadam_window_settings(optimizer: Any) -> list[dict[str, Any]]:
    """Return the window's settings of each param group; nothing unless the optimizer is an AccumAdam."""
    inner = list_nested_optimizers(optimizer)[-1]
    groups = inner.param_groups if isinstance(inner, AccumAdam) else []
    names = (*table.WINDOW, *PAPERS_RULE)
    return [{name: group[name] for name in names if name in group} for group in groups if "accum" in group]


def _get_custom_optimizer_name(trainer: PluginTrainer) -> str | None:
    """Return the class name of the Trainer's optimizer, unless it is of the kind that ``--optim`` names."""
    wrapped = list_nested_optimizers(trainer.optimizer)
    if arguments.is_our_optimizer(trainer.args.optim):
        entry = table.get_optimizer_entry(arguments.parse_optimizer_name(trainer.args.optim))
        expected_class: Any = entry.make
        if entry.factory_taking_whole_model:
            from hf_decentral.optimizers.muon_adamw import MuonAdamW

            expected_class = MuonAdamW
        if any(isinstance(optimizer, expected_class) for optimizer in wrapped):
            return None
    return type(wrapped[-1]).__name__


def _warn_if_optimizer_ignores_settings(trainer: PluginTrainer) -> None:
    """Warn if the script's own AccumAdam is not what ``--accum`` or ``--horizon`` ask for."""
    settings = trainer.plugin.settings
    for window in _list_accumadam_window_settings(trainer.optimizer):
        for name, used in window.items():
            if settings.is_explicitly_set(name) and used != getattr(settings, name):
                given = f"{name}={getattr(settings, name)}"
                warn_once(f"{given} is not used: the optimizer was built with {used}.")


def describe_optimizer(trainer: PluginTrainer, resumes: bool = False) -> str:
    """Return the optimizer's name for the startup message, and each argument that acts unlike AdamW's."""
    args = trainer.args
    name = arguments.parse_optimizer_name(args.optim)
    custom_name = _get_custom_optimizer_name(trainer)
    lines = [f"the script's own {custom_name}" if custom_name else name]

    windows = _list_accumadam_window_settings(trainer.optimizer)
    if windows:
        if trainer.plugin.workers > 1:
            descriptions = sorted({describe_window(window) for window in windows})
            lines[0] += f" with the window {' or '.join(descriptions)}"
        rule = " or ".join(sorted({describe_rule(window) for window in windows}))
        if resumes:  # The Trainer reads the checkpoint only after the startup message.
            rule += " unless the checkpoint differs"
        lines.append(f"Rule: {rule}")

    if not custom_name:
        differences = _list_differences_from_adamw(args, name)
        if differences:
            lines.append(f"Unlike in AdamW, {'; '.join(differences)}")
    if trainer.gossips:
        differences = _list_differences_from_ddp(trainer)
        if differences:
            lines.append(f"Unlike in DDP, {'; '.join(differences)}")

    # Users expect gossip from --optim accumadam or dsgd, but not from adam, adamw or muon. So for those, the
    # startup message says that gossip is on.
    is_gossip_implied = trainer.gossips and not trainer.plugin.settings.is_explicitly_set("topology")
    is_gossip_expected = arguments.get_requested_accumadam(args) is not None
    if is_gossip_implied and not is_gossip_expected and (custom_name or name in ("adam", "adamw", "muon")):
        uses_muon = name.endswith("muon") and not custom_name
        advice = "add --topology allreduce --averaging auto" if uses_muon else "use --optim adamw_torch"
        lines.append(f"--optim {name} turns gossip on; for All-Reduce, {advice}")
    return join_lines(*(f"{line}." for line in lines)).removesuffix(".")


def _list_differences_from_ddp(trainer: PluginTrainer) -> list[str]:
    """Return a note for each quantity that gossip computes for each worker, and DDP for all."""
    notes = []
    if trainer.args.max_grad_norm:
        notes.append("--max_grad_norm clips by a worker's recent norms")
    if trainer.model_accepts_loss_kwargs or trainer.compute_loss_func:
        counts = "recent" if trainer.args.average_tokens_across_devices else "own"
        notes.append(f"losses use a worker's {counts} token counts")
    return notes


def _list_differences_from_adamw(args: Any, name: str) -> list[str]:
    """Return a note for each training argument that acts otherwise in the optimizer ``name``."""
    _, kwargs = arguments.get_optimizer_cls_and_kwargs(args)
    notes = []
    is_muon = name.endswith("muon")
    changed = arguments.format_changed_adam_flags(args)
    if changed and "betas" not in kwargs:
        subject = "its hidden matrices ignore" if is_muon else "it ignores"
        notes.append(f"{subject} {changed}")
    if is_muon and kwargs["weight_decay"]:
        notes.append("--weight_decay acts on all matrices and no vectors")
    if not is_muon and kwargs["weight_decay"] != args.weight_decay:
        notes.append("--weight_decay overrides that of --optim_args")
    if name == "dsgd" and kwargs.get("momentum") and args.weight_decay:
        notes.append("--weight_decay is an L2 penalty, which the momentum amplifies")
    return notes
