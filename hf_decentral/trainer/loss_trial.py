"""Find out how a Trainer's micro-batches may be split, from the losses of one and of its two parts."""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_map

from hf_decentral.balance import losses
from hf_decentral.balance.balancer import temporarily_set_attributes
from hf_decentral.balance.order import CannotBalanceError
from hf_decentral.balance.reader import GlobalBatch, GlobalBatchReader
from hf_decentral.balance.shares import LossReduction, MicroBatchSplitLimits
from hf_decentral.log import warn_once

_COMMUNICATION = re.compile(
    r"accelerator\.(gather|reduce|wait_for)|all_gather|all_reduce|gather_object|nested_gather|"
    r"broadcast\(|barrier\("
)
# Its compute_loss gathers only scalars, which workers with unequal micro-batches can do.
_GATHERS_SCALARS = "trl.trainer.sft_trainer"


class TrainerLossInspector:
    """Counts a Trainer's labels, and tries its loss on parts of a micro-batch.

    Attributes:
        uses_num_items: whether the Trainer passes ``num_items_in_batch`` for the inputs last counted.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self.uses_num_items = trainer, False
        self._reduction = LossReduction.INDIVISIBLE  # of the last trial that could tell

    def count_labels(self, inputs: Any) -> float | None:
        """Count labels as the Trainer does for ``num_items_in_batch``, but on this worker and its CPU."""
        trainer = self._trainer
        with temporarily_set_attributes(trainer.args, average_tokens_across_devices=False):
            count = trainer._get_num_items_in_batch([inputs], torch.device("cpu"))
        self.uses_num_items = count is not None
        if count is None:
            return losses.count_labels(inputs, getattr(trainer, "_loss_shifts_labels", False))
        return float(count)

    def find_split_rule(self, reader: GlobalBatchReader, step: GlobalBatch) -> MicroBatchSplitLimits:
        """Return how micro-batches may be split, and warn if that limits the shares. Collective."""
        trainer = self._trainer
        try:
            with losses.preserve_training_state(trainer.model_wrapped, trainer.args.device):
                rule = self._probe_loss_on_split_batch(reader, step)
        except Exception as error:  # such as a loss that needs autograd, or a collator that needs pairs
            trainer.plugin.report.warn_of_balancing_fallback(
                f"a trial of the loss without gradients raised {error!r}"
            )
            return MicroBatchSplitLimits(LossReduction.INDIVISIBLE, lockstep=True)
        if rule.reduction is LossReduction.INDIVISIBLE:
            self._warn_of_indivisible_batches(rule, is_small=max(step.micro_batch_sizes) < 2 * rule.min_rows)
        return rule

    def _probe_loss_on_split_batch(
        self, reader: GlobalBatchReader, step: GlobalBatch
    ) -> MicroBatchSplitLimits:
        trainer, model = self._trainer, self._trainer.model_wrapped
        min_rows = losses.find_min_trainable_batch_size([model])
        whole, *parts = losses.load_loss_probe_batches(reader, step, min_rows)
        compute_loss = self._make_trial_loss_function(whole)
        model.train()
        with losses.ClassWeightedLossDetector() as detector:
            communicates = losses.calls_any_collective(partial(compute_loss, whole))
        overrides = [
            *_list_method_overrides(trainer, "compute_loss"),
            *_list_method_overrides(trainer, "training_step"),
        ]
        suspects = [method for method in overrides if _COMMUNICATION.search(_read_source(method))]
        communicates |= bool(suspects)  # perhaps only in other steps
        has_safe_gathers = {method.__module__ for method in suspects} == {_GATHERS_SCALARS}
        reduction = LossReduction.INDIVISIBLE
        model.eval()
        if parts and not detector.found and (has_safe_gathers or not communicates):
            with suppress(Exception):  # a model may need batches of one size
                values = [compute_loss(inputs) for inputs in (whole, *parts)]
                rows, labels = (
                    (min_rows, losses.get_loss_probe_batch_size(step, min_rows) - min_rows),
                    list(map(self.count_labels, parts)),
                )
                found = losses.infer_loss_reduction(values, labels, rows, _choose_loss_tolerance(trainer))
                reduction = self._reduction = self._reduction if found is None else found
        return MicroBatchSplitLimits(reduction, min_rows, communicates)

    def _make_trial_loss_function(self, whole: Any) -> Callable[[Any], float]:
        """Return a function that computes a loss on a copy of the Trainer, whose metrics are discarded."""
        trainer, count = self._trainer, self.count_labels(whole)
        items = torch.full((), count or 1.0, device=trainer.args.device) if self.uses_num_items else None
        trial = copy.copy(trainer)
        for name, value in vars(trainer).items():
            if isinstance(value, dict | list) and not name.endswith("dataset"):
                vars(trial)[name] = tree_map(lambda leaf: leaf, value)

        def compute_loss(inputs: Any) -> float:
            with trainer.compute_loss_context_manager():
                inputs = trainer._prepare_inputs(inputs)
                return float(trial.compute_loss(trainer.model_wrapped, inputs, num_items_in_batch=items))

        return compute_loss

    def _warn_of_indivisible_batches(self, rule: MicroBatchSplitLimits, is_small: bool) -> None:
        why = "a micro-batch is too small to split" if is_small else "the loss is not a sum or mean over rows"
        report = self._trainer.plugin.report
        if rule.lockstep:
            report.warn_of_balancing_fallback(
                f"the loss communicates with other workers{f', and {why}' * is_small}"
            )
        elif self._trainer.args.gradient_accumulation_steps == 1:
            report.warn_of_balancing_fallback(f"{why}, and a worker has only one micro-batch in a step")
        elif not is_small:
            warn_once(f"balance: only whole micro-batches are shared out, because {why}.")


def check_training_step_not_overridden(trainer: Any) -> None:
    """Raise CannotBalanceError if the script or a subclass, such as GRPOTrainer, builds steps itself."""
    for name in ("_run_epoch", "get_batch_samples", "_prepare_inputs", "training_step"):
        for method in _list_method_overrides(trainer, name):
            source = _read_source(method)
            calls_base = name == "training_step" and ".training_step(" in source and "backward(" not in source
            if not calls_base or method is vars(trainer).get(name):
                raise CannotBalanceError(
                    f"the Trainer has its own {name}(), which may depend on the batch size"
                )


def _list_method_overrides(trainer: Any, name: str) -> list[Any]:
    """Return the definitions of a Trainer's method that come from neither transformers nor this package."""
    # By its module, since under an unmodified script the name transformers.Trainer stands for ours.
    owners = [trainer, *(kind for kind in type(trainer).__mro__ if kind.__module__ != "transformers.trainer")]
    methods = [vars(owner)[name] for owner in owners if name in vars(owner)]
    return [m for m in methods if not str(getattr(m, "func", m).__module__).startswith("hf_decentral.")]


def _read_source(method: Any) -> str:
    try:
        return inspect.getsource(method)
    except (OSError, TypeError):
        return ""


def _choose_loss_tolerance(trainer: Any) -> float:
    """Return by how much rounding can change a loss, relatively, when its micro-batch is split in two."""
    if trainer.accelerator.mixed_precision != "no" or any(p.itemsize < 4 for p in trainer.model.parameters()):
        return 1e-2
    return 1e-5 if trainer.args.device.type == "cpu" else 1e-3  # GPUs may multiply in TF32
