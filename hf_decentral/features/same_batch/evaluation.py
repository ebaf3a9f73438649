"""Evaluate as a single process does, for ``same_batch``.

Every worker runs the Trainer's loop over all batches, and gathers nothing. So no batch is padded, and no loss
or metric mixes batches. Where a pass has no side effects, ``shared_passes.py`` computes it only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from accelerate import Accelerator
from accelerate.utils import recursively_apply

from hf_decentral.features.evaluation import limits
from hf_decentral.features.evaluation.rounds import Pacer, agree_on_metrics
from hf_decentral.features.same_batch.shared_passes import SharedPasses, announce_repeated_passes
from hf_decentral.features.same_batch.unsharded import UnshardedLoader, unshard_loader
from hf_decentral.features.trl import table as trl_table
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import find_fsdp_modules, reshard_fsdp_modules
from hf_decentral.sync.transport.interception import watch_collectives
from hf_decentral.trainer import data
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_method_defined_in
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.log import print_notice_once_per_terminal, warn_once_per_terminal
from hf_decentral.utils.patching import Overlay, temporarily_set_attributes

_NOT_COMBINING = ("barrier", "monitored_barrier", "broadcast", "scatter")


def find_unsharded_loader(
    trainer: PluginTrainer, loader: object, has_stock_gather: bool
) -> UnshardedLoader | None:
    """Return the loader of a single process; or warn and return None, if the evaluation must stay DDP's."""
    if not has_stock_gather:
        cause = "the script sets gather_function"
    elif trl_table.find_known_trainer(trainer) is trl_table.GRPO:
        cause = "GRPO spreads a prompt's completions over the workers"
    elif (unsharded := unshard_loader(loader, trainer.args.device)) is None:
        cause = "its custom loader may hold only one worker's samples"
    else:
        return unsharded
    warn_once_per_terminal(
        f"{SAME_BATCH}: an evaluation has DDP's results, not one worker's, because {cause}."
    )
    return None


def evaluate_as_one_process(
    trainer: PluginTrainer, loop: Callable[[Any], Any], loader: UnshardedLoader
) -> Any:
    """Return the output of ``loop``. It communicates only if DDP would, since one worker may run it alone."""
    is_declared = getattr(trainer, "has_stateless_evaluation", False)
    is_stock_step = is_method_defined_in(trainer, "prediction_step", ("trl.",))
    passes = None
    if not is_method_defined_in(trainer, "evaluation_loop", ()):
        announce_repeated_passes("the trainer has a custom evaluation_loop()")
    elif is_stock_step or is_declared:
        passes = _agree_on_shared_passes(trainer, loader, is_declared)
    else:
        announce_repeated_passes(limits.explain_side_effects(trainer, is_declared))
    local = _LocalCollectives(trainer.accelerator, Pacer(trainer) if passes is None else None)
    with _hide_other_workers(trainer, local):
        output = loop(loader) if passes is None else passes.run(loop)
    if trainer.is_in_train:  # without a backward pass, FSDP2's root keeps gathered parameters
        reshard_fsdp_modules(find_fsdp_modules(trainer.model))
    if local.was_called:
        agree_on_metrics(trainer, output.metrics or {})
    return output


def evaluate_own_copy(trainer: PluginTrainer, loop: Callable[[Any], Any], loader: object) -> Any:
    """Return the output of ``loop`` on all of this worker's data, with worker 0's metrics. Collective.

    It returns None if the loader cannot yield all samples.
    """
    unsharded = unshard_loader(loader, trainer.args.device)
    if unsharded is None:
        return None
    print_notice_once_per_terminal(
        "evaluation: the machines have different copies of the data, so every worker evaluates all of its "
        "own, and the metrics are the first machine's. To share the work, seed every shuffle and split."
    )
    batches = trainer._make_desync_detecting_gather("an evaluation")(len(unsharded))
    pacer = Pacer(trainer) if len(set(batches)) == 1 else None
    with _hide_other_workers(trainer, _LocalCollectives(trainer.accelerator, pacer)):
        output = loop(unsharded)
    agree_on_metrics(trainer, output.metrics or {})
    return output


def _agree_on_shared_passes(
    trainer: PluginTrainer, loader: UnshardedLoader, is_declared: bool
) -> SharedPasses | None:
    """Return None if every worker must compute every batch. Collective."""
    cause = limits.explain_side_effects(trainer, is_declared)
    report = get_machine(), cause, None if cause else limits.describe_replica(trainer)
    machines, causes, replicas = zip(*data.gather_and_compare_eval_data(trainer, loader, report), strict=True)
    if cause := max(causes) or limits.explain_different_replicas(replicas):
        announce_repeated_passes(cause)
        return None
    hosts = trainer.plugin.handler.config.hosts or machines
    return SharedPasses(trainer, loader, hosts.count(hosts[trainer.accelerator.process_index]))


class _LocalCollectives:
    """Answers an Accelerator's collectives as it does in a single process."""

    def __init__(self, accelerator: Accelerator, pacer: Pacer | None) -> None:
        self._state = accelerator.gradient_state
        self._pacer = pacer
        self.was_called = False

    def gather(self, tensor: Any, *_: object, **__: object) -> Any:
        """Return the argument."""
        self.was_called = True
        if self._pacer is not None:
            self._pacer.advance()
        return tensor

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Return the argument, trimmed to the size of a loader's last batch."""
        input_data = self.gather(input_data)
        size = self._state.remainder
        if not self._state.end_of_dataloader or size <= 0:
            return input_data
        return recursively_apply(lambda tensor: tensor[:size] if tensor.ndim else tensor, input_data)


@contextmanager
def _hide_other_workers(trainer: PluginTrainer, local: _LocalCollectives) -> Iterator[None]:
    accelerator = trainer.accelerator
    is_trimmed = trainer.gather_function != accelerator.gather  # Seq2SeqTrainer's is not
    unchanged = dict.fromkeys(("gather", "reduce", "pad_across_processes"), local.gather)
    step = partial(_predict_as_one_process, trainer, trainer.prediction_step)
    with (
        temporarily_set_attributes(accelerator, gather_for_metrics=local.gather_for_metrics, **unchanged),
        temporarily_set_attributes(trainer.args, average_tokens_across_devices=False),
        temporarily_set_attributes(
            trainer,
            gather_function=local.gather_for_metrics if is_trimmed else local.gather,
            prediction_step=step,
        ),
        ExitStack() as stack,
    ):
        if trainer._deferred_metrics is not None:
            stack.enter_context(trainer._deferred_metrics.keep_local())
        if not trainer.plugin.backend.sharding:
            watch = watch_collectives(_warn_of_collective)
            if _has_loop_of_sentence_transformers(trainer):
                watch = temporarily_set_attributes(trainer, prediction_step=watch(step))
            stack.enter_context(watch)
        yield


def _has_loop_of_sentence_transformers(trainer: PluginTrainer) -> bool:
    """Return whether the loop ends with that library's evaluator, which shares out its samples itself."""
    is_stock = is_method_defined_in(trainer, "evaluation_loop", ())
    return not is_stock and is_method_defined_in(trainer, "evaluation_loop", ("sentence_transformers.",))


def _predict_as_one_process(
    trainer: PluginTrainer, step: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    # A loss may look for its samples in what it has gathered.
    state = Overlay(trainer.accelerator.state, num_processes=1, process_index=0)
    with temporarily_set_attributes(trainer.accelerator, state=state):
        return step(*args, **kwargs)


def _warn_of_collective(name: str) -> None:
    if not name.startswith(_NOT_COMBINING):
        warn_once_per_terminal(
            f"{SAME_BATCH}: an evaluation calls torch.distributed, but every worker has all of its samples. "
            "If it sums or lists their results over the workers, each counts several times. The "
            "Accelerator's gather() and reduce() avoid that."
        )
