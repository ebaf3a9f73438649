"""Give a Trainer the parts that its run needs.

Most of them wrap methods of the Trainer instance. ``TrainerLayer`` in ``utils/patching.py`` says which
wrapper surrounds which.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from hf_decentral import features
from hf_decentral.job.config.values import EQUAL
from hf_decentral.trainer import averaged_weights, reporting
from hf_decentral.trainer.batches import BatchLockstep
from hf_decentral.trainer.checkpoints.read.loader import CheckpointLoader
from hf_decentral.trainer.checkpoints.read.resumed_step import ResumedStep
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.evaluation import run_evaluation_loop
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.lockstep import SyncedCallbackHandler
from hf_decentral.trainer.losses import install_for_gossip
from hf_decentral.trainer.plugin_setup import install_plugin_fallback
from hf_decentral.trainer.step_end import StepEnd
from hf_decentral.trainer.stream import StreamedGossipPatches
from hf_decentral.trainer.upstream import is_trl_trainer
from hf_decentral.utils.patching import install_wrappers

if TYPE_CHECKING:
    from hf_decentral.features.trl.interface import TrlTrainer


class TrainerParts(NamedTuple):
    """The parts that the Trainer's overrides call."""

    batches: BatchLockstep
    saver: TrainerCheckpoints
    loader: CheckpointLoader
    save_triggers: SaveTriggers
    resumed_step: ResumedStep


def install_before_init(trainer: PluginTrainer) -> None:
    """Wrap the methods that the constructors of the Trainer's base classes call."""
    if is_trl_trainer(trainer):
        features.patch_trl_before_init(cast("TrlTrainer", trainer))
    install_plugin_fallback(trainer)


def install_parts(trainer: PluginTrainer, batches: BatchLockstep, saver: TrainerCheckpoints) -> TrainerParts:
    """Install each part that this run needs, once the Trainer has its Accelerator and its plugin."""
    plugin = trainer.plugin
    settings = plugin.settings
    replaces_ddp = not trainer._is_plain_ddp
    may_gossip = replaces_ddp and (plugin.handler.replicas_differ or settings.chooses_method)

    # Every run has these.
    reporting.remove_printers_on_ssh_machine(trainer.callback_handler.callbacks)
    batches.wrap_get_batch_samples()
    install_wrappers(trainer, partial(run_evaluation_loop, trainer))
    loader = CheckpointLoader(trainer, saver)
    save_triggers = SaveTriggers(trainer, saver)
    step_end = StepEnd(trainer, save_triggers)
    step_end.install()
    resumed_step = ResumedStep(trainer, saver, save_triggers, step_end)
    install_wrappers(trainer, saver.save_model, loader.load_any_weights, loader.load_best_weights)

    # The next ones serve runs that replace DDP's All-Reduce. Those for gossip wait until a run gossips.
    # The look-ahead is for runs that reduce gradients, which includes an elastic run with plain DDP.
    before_step: Callable[[], None] | None = None
    if may_gossip:
        install_for_gossip(trainer)
        streamed_gossip = StreamedGossipPatches(trainer)
        streamed_gossip.wrap_step_start()
        before_step = streamed_gossip.receive_fragments_and_postpone_send
    if replaces_ddp and plugin.backend.steps_in_backward:
        # DeepSpeed steps before any callback, so these patches call before_step instead.
        features.ZeroTrainerPatches(trainer, before_step).install(loader)
        before_step = None
    if replaces_ddp:
        _install_synced_callbacks(trainer, before_step, may_gossip)
        averaged_weights.install_for_evaluation_and_saving(trainer)
    if may_gossip:
        # A subclass's _save_checkpoint must see the averaged weights, also if the script calls it.
        install_wrappers(trainer, save_triggers.run_inside_save)
    if replaces_ddp or (plugin.elastic and plugin.handler.reduces_gradients):
        averaged_weights.install_for_training(trainer)

    # The Trainer's class or a setting asks for these features.
    if is_trl_trainer(trainer):
        trainer._deferred_metrics = features.patch_trl_after_init(cast("TrlTrainer", trainer))
    if settings.same_batch and not settings.has_one_worker(plugin.processes):
        features.SameBatchPatches(trainer).install()
    elif settings.balance != EQUAL:
        features.BalancedTrainerPatches(trainer).install()
    if plugin.elastic is not None:
        features.ElasticTrainerPatches(trainer, plugin.elastic, loader, save_triggers, resumed_step).install()

    reporting.install_timers(trainer)
    return TrainerParts(batches, saver, loader, save_triggers, resumed_step)


def _install_synced_callbacks(
    trainer: PluginTrainer, before_optimizer_step: Callable[[], None] | None, may_gossip: bool
) -> None:
    """Replace the Trainer's callback handler by one under which all workers follow a callback's decision."""
    use_averaged_weights = None
    if may_gossip:
        use_averaged_weights = partial(trainer._use_averaged_weights, "a checkpoint")
    trainer.callback_handler = SyncedCallbackHandler(
        trainer.callback_handler,
        trainer._make_desync_detecting_gather("a decision of a callback"),
        use_averaged_weights,
        before_optimizer_step,
        trainer.plugin if may_gossip else None,
    )
