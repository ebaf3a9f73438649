"""Adapt one Trainer instance so that its workers share each step's rows by speed. Loaded on demand.

The Trainer's loop counts ``gradient_accumulation_steps`` batches on every worker. It gets that many
placeholders, and the last one runs all of this worker's micro-batches.
"""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from transformers import Trainer

from hf_decentral.balance import losses
from hf_decentral.balance.balancer import Balancer, LossDescription, WeightedBatch, replace_methods
from hf_decentral.balance.reader import CannotBalanceError, GlobalBatch, GlobalBatchReader
from hf_decentral.balance.shares import LossReduction, SplitRule
from hf_decentral.log import warn_once
from hf_decentral.plugin.balance import start_balancing

Method = Callable[..., Any]
_COMMUNICATION = re.compile(r"gather|all_reduce|\.reduce\(|broadcast|barrier|wait_for_everyone|self\.log\(")
# Its compute_loss gathers only scalars, which workers with unequal micro-batches can do.
_GATHERS_SCALARS = "trl.trainer.sft_trainer"


class StepPlaceholder(dict[str, Tensor]):
    """Stands for a micro-batch in the Trainer's loop, which counts tokens and operations from it."""

    step: GlobalBatch | None = None


class BalancedTrainerPatches:
    """Patches a Trainer so that fast workers compute more of each step's rows.

    Each wrapper is named after the method that it wraps, and takes that method as its first argument.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loader: Any = None
        self._started: tuple[Balancer, GlobalBatchReader] | None = None
        self._steps: Iterator[GlobalBatch] | None = None
        self._passes_count = False
        for name in ("_run_epoch", "get_batch_samples", "training_step"):
            setattr(trainer, name, partial(getattr(self, f"_{name.lstrip('_')}"), getattr(trainer, name)))

    def _run_epoch(self, run_epoch: Method, **loop: Any) -> None:
        """Train an epoch, reading whole steps in place of the loader that the Trainer has prepared."""
        args = self._trainer.args
        if loop["train_dataloader"] is not self._loader:
            self._loader = loop["train_dataloader"]
            self._started = self._start_balancing()
        resumes = loop["epoch"] == loop["epochs_trained"] and loop["resume_from_checkpoint"] is not None
        skip = loop["steps_trained_in_current_epoch"] if resumes and not args.ignore_data_skip else 0
        if self._started is not None:
            balancer, reader = self._started
            accumulation = args.gradient_accumulation_steps
            self._steps = reader.iterate_steps(loop["epoch"], skip, accumulation, balancer.predict_ranges)
        try:
            run_epoch(**loop)
        finally:
            self._steps = None  # ends the loader's processes

    def _start_balancing(self) -> tuple[Balancer, GlobalBatchReader] | None:
        trainer = self._trainer
        if trainer.plugin.processes * (trainer.plugin.settings.slots or 1) == 1:
            return None
        try:
            _check_steps_are_stock(trainer)
            gather = trainer._make_checked_gather("the next batches of the data")
            loss = LossDescription(self._count_labels, self._find_rule)
            return start_balancing(trainer.plugin, self._loader, gather, loss)
        except CannotBalanceError as reason:
            trainer.plugin.report.warn_of_equal_shares(str(reason))
            return None

    def _get_batch_samples(self, original: Method, iterator: Any, number: int, device: Any) -> Any:
        """Return ``number`` placeholders for the next step, or none at the end of a stream."""
        try:
            step = None if self._steps is None else next(self._steps, None)
        except CannotBalanceError as reason:
            self._trainer.plugin.report.warn_of_equal_shares(str(reason))
            self._started = self._steps = None
            self._trainer.plugin.handler.tally.worker_hosts = ()
        if self._steps is None:
            return original(iterator, number, device)
        if step is None:
            return [], None
        batches = [StepPlaceholder({self._get_input_name(): torch.empty(0)}) for _ in range(number)]
        batches[-1].step = step
        return batches, None

    def _get_input_name(self) -> str:
        return getattr(self._trainer.model, "main_input_name", "input_ids")

    def _training_step(self, original: Method, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Run this worker's micro-batches at a step's last placeholder, and return their weighted loss."""
        if not isinstance(inputs, StepPlaceholder) or self._started is None:
            return original(model, inputs, *args, **kwargs)
        trainer, (balancer, reader) = self._trainer, self._started
        total = zero = torch.zeros((), device=trainer.args.device)
        if inputs.step is None:
            return zero
        trainer.current_gradient_accumulation_steps = len(inputs.step.batches) // balancer.workers
        computed: list[Any] = []
        for batch in balancer.iterate_batches(reader, inputs.step, [model]):
            if batch.is_first:
                total, computed = zero, []
            loss = original(model, batch.inputs, self._make_num_items(batch))
            if batch.weight:
                total = total + batch.weight * loss
                computed.append(batch.inputs)
        inputs.update(_concatenate_inputs(computed, (self._get_input_name(), "attention_mask")))
        if not trainer.plugin.handler.replicas_differ and not trainer.plugin.settings.slots:
            trainer._worker_metrics.record_tokens(balancer.labels_by_worker)
        return total

    def _count_labels(self, inputs: Any) -> float | None:
        """Count labels as the Trainer does for ``num_items_in_batch``, but on this worker and its CPU."""
        trainer = self._trainer
        with replace_methods(trainer.args, average_tokens_across_devices=False):
            count = trainer._get_num_items_in_batch([inputs], torch.device("cpu"))
        self._passes_count = count is not None
        if count is None:
            return losses.count_labels(inputs, getattr(trainer, "_loss_shifts_labels", False))
        return float(count)

    def _make_num_items(self, batch: WeightedBatch) -> Tensor | None:
        """Return the ``num_items_in_batch`` that these rows would get under DDP."""
        args, slots = self._trainer.args, self._trainer.plugin.settings.slots or 1
        # The Trainer multiplies the loss only by the processes of its own launch.
        count = batch.total_labels / slots if args.average_tokens_across_devices else batch.worker_labels
        return torch.full((), count, device=args.device) if self._passes_count else None

    def _find_rule(self, reader: GlobalBatchReader, step: GlobalBatch) -> SplitRule:
        """Find out how micro-batches may be split, from the losses of one and of its two parts."""
        trainer, model = self._trainer, self._trainer.model_wrapped
        min_rows, overrides = losses.find_min_rows([model]), _list_overrides(trainer, "compute_loss")
        with losses.preserve_training_state(model, trainer.args.device):
            whole, *parts = losses.load_split_batch(reader, step, min_rows)
            compute_loss = self._make_trial_loss(whole)
            model.train()
            communicates = losses.starts_collectives(partial(compute_loss, whole))
            overrides += _list_overrides(trainer, "training_step")
            suspects = [method for method in overrides if _COMMUNICATION.search(_read_source(method))]
            has_safe_gathers = {method.__module__ for method in suspects} == {_GATHERS_SCALARS}
            reduction = LossReduction.INDIVISIBLE
            model.eval()
            if parts and (has_safe_gathers or not communicates):
                with suppress(Exception):  # a model may need batches of one size
                    values = [compute_loss(inputs) for inputs in (whole, *parts)]
                    rows = min_rows, max(step.sizes) - min_rows
                    labels = [self._count_labels(part) for part in parts]
                    reduction = losses.find_reduction(values, labels, rows, _choose_tolerance(trainer))
        rule = SplitRule(reduction, min_rows, communicates or bool(suspects))
        self._explain_rule(rule, can_split=bool(parts))
        return rule

    def _make_trial_loss(self, whole: Any) -> Callable[[Any], float]:
        """Return a function that computes a loss on a copy of the Trainer, whose metrics are discarded."""
        trainer, count = self._trainer, self._count_labels(whole)
        items = torch.full((), count or 1.0, device=trainer.args.device) if self._passes_count else None
        trial = copy.copy(trainer)
        for name, value in vars(trainer).items():
            if isinstance(value, dict | list) and not name.endswith("dataset"):
                vars(trial)[name] = tree_map(lambda leaf: leaf, value)

        def compute_loss(inputs: Any) -> float:
            with trainer.compute_loss_context_manager():
                inputs = trainer._prepare_inputs(inputs)
                return float(trial.compute_loss(trainer.model_wrapped, inputs, num_items_in_batch=items))

        return compute_loss

    def _explain_rule(self, rule: SplitRule, can_split: bool) -> None:
        if rule.reduction is not LossReduction.INDIVISIBLE:
            return
        why = (
            "the loss is not a sum or mean over rows" if can_split else "a micro-batch is too small to split"
        )
        if rule.lockstep:
            self._trainer.plugin.report.warn_of_equal_shares("the loss communicates with the other workers")
        elif self._trainer.args.gradient_accumulation_steps == 1:
            self._trainer.plugin.report.warn_of_equal_shares(f"{why}, and a worker has only one in a step")
        elif can_split:
            warn_once(f"balance: only whole micro-batches are shared out, because {why}.")


def _check_steps_are_stock(trainer: Any) -> None:
    """Raise CannotBalanceError if a subclass, such as TRL's GRPOTrainer, builds or runs steps itself."""
    for name in ("_run_epoch", "get_batch_samples", "_prepare_inputs", "training_step"):
        for method in _list_overrides(trainer, name):
            source = _read_source(method)
            if name != "training_step" or ".training_step(" not in source or "backward(" in source:
                raise CannotBalanceError(f"{method.__qualname__} may depend on the rows of a micro-batch")


def _list_overrides(trainer: Any, name: str) -> list[Method]:
    """Return the definitions of a Trainer's method in classes outside transformers and this package."""
    methods = [
        vars(kind)[name] for kind in type(trainer).__mro__ if name in vars(kind) and kind is not Trainer
    ]
    return [method for method in methods if not method.__module__.startswith("hf_decentral.")]


def _read_source(method: Method) -> str:
    try:
        return inspect.getsource(method)
    except (OSError, TypeError):
        return ""


def _choose_tolerance(trainer: Any) -> float:
    """Return the relative difference that rounding can cause between a loss and that of its parts."""
    model: nn.Module = trainer.model
    if trainer.accelerator.mixed_precision != "no" or any(p.itemsize < 4 for p in model.parameters()):
        return 1e-2
    return 1e-5 if trainer.args.device.type == "cpu" else 1e-3  # GPUs may multiply in TF32


def _concatenate_inputs(batches: list[Any], names: tuple[str, ...]) -> dict[str, Tensor]:
    first = batches[0] if batches and isinstance(batches[0], Mapping) else {}
    names = tuple(name for name in names if isinstance(first.get(name), Tensor))
    return {name: torch.cat([batch[name].flatten() for batch in batches]) for name in names}
