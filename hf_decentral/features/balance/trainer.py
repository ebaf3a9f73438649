"""Adapt one Trainer instance so that its workers share each step's rows by speed.

The Trainer's loop counts ``gradient_accumulation_steps`` batches on every worker. It gets that many
placeholders, and the last one runs all of this worker's micro-batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from statistics import fmean
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader
from transformers import Trainer
from transformers.trainer_utils import TrainOutput

from hf_decentral.errors import ParameterError
from hf_decentral.features.balance.balancer import BatchBalancer, TrainingScript, WeightedMicroBatch
from hf_decentral.features.balance.known_loss import count_weights_outside_model, describe_loss
from hf_decentral.features.balance.losses import SplitRule, count_labels
from hf_decentral.features.balance.one_worker import OneWorkerRegrouping, create_regrouping
from hf_decentral.features.balance.order import CannotBalanceError
from hf_decentral.features.balance.padding import PaddingWatch
from hf_decentral.features.balance.plugin import (
    create_batch_balancer,
    fall_back_to_equal_batch_sizes,
    fall_back_unless_elastic,
    is_training_alone,
)
from hf_decentral.features.balance.reader import GlobalBatch, GlobalBatchReader
from hf_decentral.features.trl.samples import count_missing_tokens
from hf_decentral.plugin.membership import Membership
from hf_decentral.sync.gossip.clipping import shares_estimates
from hf_decentral.sync.transport.interception import PassInterrupted
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import find_custom_callback
from hf_decentral.utils.combinations import ELASTIC, SAME_BATCH
from hf_decentral.utils.log import warn_once_per_terminal
from hf_decentral.utils.patching import (
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

_Samples = tuple[Sequence[object], Tensor | int | None]


class MicroBatchPlaceholder(dict[str, Tensor]):
    """Stands for a micro-batch in the Trainer's loop, which counts tokens and operations from it."""

    step: GlobalBatch | None = None


class BalancedTrainerPatches:
    """Patches a Trainer so that fast workers compute more of each step's rows."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = cast(PluginTrainer, trainer)
        self._averages_tokens = trainer.args.average_tokens_across_devices  # a gossiping step turns it off
        self._gather = self._trainer._make_desync_detecting_gather("the next batches of the data")
        self._membership = Membership.from_settings(self._trainer.plugin.settings)
        self._launches = self._membership.launches
        self._is_same_batch = self._trainer.plugin.settings.same_batch
        self._loader: object = None
        self._started: tuple[BatchBalancer, GlobalBatchReader] | None = None
        self._steps: Iterator[GlobalBatch] | None = None
        self._alone: OneWorkerRegrouping | None = None

    def install(self) -> None:
        """Wrap the methods that read a step's batches and compute them."""
        install_wrappers(self._trainer, self._run_epoch, self._get_batch_samples)
        install_wrappers(self._trainer, self._training_step, self._finalize_training)

    @wraps_method(TrainerLayer.BALANCE, "_run_epoch")
    def _run_epoch(self, run_epoch: Callable[..., None], **loop: Any) -> None:
        """Train an epoch, reading whole steps in place of the loader that the Trainer has prepared."""
        args = self._trainer.args
        if loop["train_dataloader"] is not self._loader:
            self._loader = loop["train_dataloader"]
            self._started = self._create_batch_balancer(loop["train_dataloader"])
        resumes = loop["epoch"] == loop["epochs_trained"] and loop["resume_from_checkpoint"] is not None
        skip = loop["steps_trained_in_current_epoch"] if resumes and not args.ignore_data_skip else 0
        if self._started is not None:
            balancer, reader = self._started
            accumulation = args.gradient_accumulation_steps
            self._steps = reader.iterate_global_batches(
                loop["epoch"], skip, accumulation, balancer.list_ranges_to_load
            )
        try:
            run_epoch(**loop)
        finally:
            self._steps = None  # ends the loader's processes

    def _create_batch_balancer(
        self, loader: DataLoader[object]
    ) -> tuple[BatchBalancer, GlobalBatchReader] | None:
        trainer = self._trainer
        if is_training_alone(trainer.plugin):
            self._alone = create_regrouping(trainer)
            return None
        self._check_can_share_steps(loader)
        try:
            self._loss = loss = describe_loss(trainer)
            rule = loss.rule
            accumulation = trainer.args.gradient_accumulation_steps
            if accumulation > 1:
                self._check_no_callback_between_passes()
            self._check_no_weights_outside_model()
            if trainer._train_batch_size == accumulation == 1 and not rule.reason:
                rule = SplitRule(rule.limits, "a worker has only one sample in a step")
            find_rule = PaddingWatch(trainer, loss).find_rule
            script = TrainingScript(
                rule,
                loss.count_labels,
                self._warn_of_equal_passes,
                is_interruptible=True,
                find_padding_rule=find_rule,
            )
            started = create_batch_balancer(trainer.plugin, loader, self._gather, script, accumulation)
        except CannotBalanceError as reason:
            fall_back_to_equal_batch_sizes(trainer.plugin, reason)
            return None
        self._warn_of_limits(loader, rule)
        return started

    def _check_can_share_steps(self, loader: DataLoader[object]) -> None:
        """Raise if the run cannot do without shared steps, and cannot have them. This one falls back."""

    def _warn_of_limits(self, loader: DataLoader[object], rule: SplitRule) -> None:
        """Warn of what limits the shares of a step, beyond what the balancer says."""

    def _warn_of_equal_passes(self, reason: str) -> None:
        self._trainer.plugin.handler.state.warn_of_equal_shares(reason)

    def _check_no_weights_outside_model(self) -> None:
        """Keep DDP's rows if weights are trained whose gradients nobody averages. Collective."""
        trainer = self._trainer
        # Gossip and same_batch average all optimized weights, and survivors must take a lost host's rows.
        if trainer.plugin.handler.replicas_differ or self._is_same_batch or self._membership.can_change:
            return
        count = count_weights_outside_model(trainer)
        if count := max(self._gather(count)):
            raise CannotBalanceError(
                f"the optimizer has {count:,} parameters outside the model, which each worker trains on its "
                "own samples, as under DDP. To average them, make them part of the model, or give "
                + SAME_BATCH
            )

    def _check_no_callback_between_passes(self) -> None:
        """Keep DDP's passes for ``on_substep_end``, which would come before any pass has run. Collective."""
        trainer = self._trainer
        # A script may add its callback on one worker only.
        if not (callback := max(self._gather(find_custom_callback(trainer, "on_substep_end")))):
            return
        advice = "move that code to on_pre_optimizer_step() or on_step_end()"
        reason = f"{callback} may read each micro-batch's gradients. To balance, {advice}"
        if not self._is_same_batch:
            fall_back_unless_elastic(self._membership, reason)
        flag = SAME_BATCH if self._is_same_batch else ELASTIC
        warn_once_per_terminal(
            f"balance: {callback} sees no gradients with {flag}. If it reads them, {advice}."
        )

    @wraps_method(TrainerLayer.BALANCE, "get_batch_samples")
    def _get_batch_samples(
        self, original: Callable[..., _Samples], iterator: Iterator[object], number: int, device: torch.device
    ) -> _Samples:
        """Return ``number`` placeholders for the next step, or none at the end of an iterable dataset."""
        try:
            step = None if self._steps is None else next(self._steps, None)
        except CannotBalanceError as reason:
            fall_back_to_equal_batch_sizes(self._trainer.plugin, reason)
            self._started = self._steps = None
        if self._steps is None:
            loaded = original(iterator, number, device)
            if self._alone is not None:
                self._alone.begin_step(loaded[0])
            return loaded
        if step is None:
            return [], None
        if self._is_same_batch and self._started is not None:
            # An iterable dataset may end with fewer. The Trainer treats those as one worker's last batches.
            number = len(step.batches) // self._started[1].workers
        batches = [
            MicroBatchPlaceholder(dict.fromkeys(self._list_counted_columns(), torch.empty(0)))
            for _ in range(number)
        ]
        batches[-1].step = step
        return batches, None

    def _list_counted_columns(self) -> tuple[str, str]:
        return getattr(self._trainer.model, "main_input_name", "input_ids"), "attention_mask"

    @wraps_method(TrainerLayer.BALANCE, "training_step")
    def _training_step(
        self,
        original: Callable[..., Tensor],
        model: nn.Module,
        inputs: object,
        *args: object,
        **kwargs: object,
    ) -> Tensor:
        """Run this worker's micro-batches at a step's last placeholder, and return their weighted loss."""
        if self._alone is not None:
            return self._alone.run_pass(lambda group: original(model, group, *args, **kwargs), model, inputs)
        if not isinstance(inputs, MicroBatchPlaceholder) or self._started is None:
            return original(model, inputs, *args, **kwargs)
        trainer = self._trainer
        (balancer, reader) = self._started
        total = zero = torch.zeros((), device=trainer.args.device)
        if inputs.step is None:
            return zero
        trainer.current_gradient_accumulation_steps = len(inputs.step.batches) // reader.workers
        computed: list[Mapping[str, Tensor]] = []
        correction = 1.0
        for batch in balancer.iterate_batches(reader, inputs.step, [model]):
            if batch.is_first:
                total = zero
                computed = []
                correction = self._estimate_label_correction(batch)
            items = self._compute_num_items_in_batch(batch, reader, correction)
            with (
                suppress(PassInterrupted),
                self._attribute_metrics(model, batch),
                self._compute_loss_as_alone(),
            ):
                with explain_call_of_sharded_layer():
                    loss = original(model, batch.inputs, items)
                if batch.weight:
                    total = total + batch.weight * correction * loss  # the log shows a true mean
                computed += batch.counted
        if computed:
            del inputs["attention_mask"]  # if the script has none, the Trainer counts in another way
        inputs.update(_concatenate_inputs(computed, self._list_counted_columns()))
        if not trainer.plugin.handler.replicas_differ and self._launches == 1:
            trainer._worker_metrics.record_token_shares(balancer.labels_by_worker)
        return total

    def _compute_loss_as_alone(self) -> AbstractContextManager[None]:
        """Return a context in which, under ``same_batch``, no loss is multiplied by the processes."""
        if not self._is_same_batch:
            return nullcontext()
        return temporarily_set_attributes(self._trainer.args, average_tokens_across_devices=False)

    def _attribute_metrics(self, model: nn.Module, batch: WeightedMicroBatch) -> AbstractContextManager[None]:
        """Return a context in which TRL's metrics count for the round that these rows have under DDP."""
        if (metrics := self._trainer._deferred_metrics) is None:
            return nullcontext()
        if batch.is_first:
            metrics.forget_step()
        if len(set(batch.rounds)) > 1:
            return metrics.attribute_samples_to(batch.rounds, model)
        labels = count_labels(batch.inputs, skip_first_label=True) or 0.0
        missing = count_missing_tokens(batch.inputs, batch.counted)
        return metrics.attribute_to(
            batch.rounds[0], rank=0, keep=bool(batch.weight), labels=labels, missing_tokens=missing
        )

    @wraps_method(TrainerLayer.BALANCE, "_finalize_training")
    def _finalize_training(
        self, original: Callable[..., TrainOutput], *args: object, **kwargs: object
    ) -> TrainOutput:
        """Finish training; ``train_loss`` needs the workers' mean, as each loss is weighted by its share."""
        trainer = self._trainer
        if self._started is not None and not trainer.plugin.handler.replicas_differ:
            gathered = trainer._make_desync_detecting_gather("the end of training")(trainer._tr_loss.item())
            trainer._tr_loss.fill_(fmean(gathered))
        if self._alone is not None:
            self._alone.print_saving()
        return original(*args, **kwargs)

    def _estimate_label_correction(self, batch: WeightedMicroBatch) -> float:
        """Return a gossiping worker's usual label count over this step's, so that all tokens weigh alike."""
        trainer = self._trainer
        handle = next(filter(shares_estimates, trainer.plugin.handles), None)
        if handle is None or not (
            self._averages_tokens and self._loss.uses_num_items and batch.worker_labels
        ):
            return 1.0
        samples = trainer.current_gradient_accumulation_steps * trainer._train_batch_size
        count = torch.tensor(batch.worker_labels, device="cpu")
        return float(handle.recent_steps.estimate_label_count(count, samples) / count)

    def _compute_num_items_in_batch(
        self, batch: WeightedMicroBatch, reader: GlobalBatchReader, correction: float
    ) -> Tensor | None:
        """Return the ``num_items_in_batch`` that these rows would get under DDP, or on one worker alone."""
        # The Trainer multiplies the loss only by the processes of its own launch, or not at all.
        args = self._trainer.args
        parts = reader.workers if self._is_same_batch else self._launches
        count = batch.total_labels / parts if args.average_tokens_across_devices else batch.worker_labels
        return (
            torch.full((), correction * count or 1.0, device=args.device)
            if self._loss.uses_num_items
            else None
        )


def _concatenate_inputs(batches: list[Mapping[str, Tensor]], names: tuple[str, ...]) -> dict[str, Tensor]:
    first = batches[0] if batches and isinstance(batches[0], Mapping) else {}
    names = tuple(name for name in names if isinstance(first.get(name), Tensor))
    return {name: torch.cat([batch[name].flatten() for batch in batches]) for name in names}


@contextmanager
def explain_call_of_sharded_layer() -> Iterator[None]:
    """Return a context that explains torch's error for a layer whose weights FSDP2 has not gathered."""
    try:
        yield
    except RuntimeError as error:
        if "mixed torch.Tensor and DTensor" not in str(error):  # it has no class of its own
            raise
        raise ParameterError(
            "the script used a layer or weight of the model while it was sharded",
            "FSDP2 gathers weights only during the model's forward()",
            "move that code into forward(), or train without FSDP2",
        ) from error
