"""Regroup each step's samples by length in a Trainer that has no other worker.

The Trainer loads and counts its own micro-batches, and ``training_step`` computes a group in place of each.
The groups depend only on the lengths, so a run stays repeatable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from transformers import Trainer

from hf_decentral.features.balance.known_loss import TrainerLoss
from hf_decentral.features.balance.lengths.inputs import PaddingRule, build_inputs, count_tokens, read_lengths
from hf_decentral.features.balance.lengths.plan import BatchLengths, SampleGroup, group_without_more_passes
from hf_decentral.features.balance.order import CannotBalanceError
from hf_decentral.features.balance.padding import PaddingWatch
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.features.trl import samples, table
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import find_custom_callback
from hf_decentral.utils.log import PREFIX, print_status
from hf_decentral.utils.patching import temporarily_set_attributes


def create_regrouping(trainer: PluginTrainer) -> OneWorkerRegrouping | None:
    """Return the regrouping of a ``train()``, or None if the script may depend on its micro-batches."""
    if trainer.args.n_gpu > 1 or trainer.plugin.backend.sharding:
        return None
    if find_custom_callback(trainer, "on_substep_end"):
        return None
    try:
        loss = TrainerLoss(cast(Trainer, trainer), trainer.model, trainer.plugin.settings.balance_loss)
    except CannotBalanceError:
        return None
    return OneWorkerRegrouping(trainer, loss)


class OneWorkerRegrouping:
    """Replaces the micro-batches of a step by at most as many groups with less padding."""

    def __init__(self, trainer: PluginTrainer, loss: TrainerLoss) -> None:
        self._trainer = trainer
        self._reduction = loss.rule.limits.reduction
        self._watch = PaddingWatch(trainer, loss)
        self._rule = PaddingRule()
        self._is_planned = True
        self._collated: Sequence[Any] = ()
        self._batches: list[BatchLengths] = []
        self._queue: deque[SampleGroup | None] = deque()
        self._sums: samples.MetricSums | None = None
        self._passes = self._stock_tokens = self._saved_tokens = 0

    def begin_step(self, collated: Sequence[Any]) -> None:
        """Take the micro-batches that the Trainer has loaded. A callback may still add a hook."""
        self._collated = collated
        self._is_planned = False
        self._queue.clear()

    def _plan_step(self) -> None:
        collated = self._collated
        self._rule = self._watch.find_rule()
        self._is_planned = True
        tokens = list(map(count_tokens, collated))
        self._stock_tokens += sum(tokens)
        if self._rule.obstacle and len(set(tokens[:-1])) > 1:  # an epoch's last one may be short
            self._rule.announce_obstacle()
        if not (self._rule.can_mix and all(tokens) and all("input_ids" in inputs for inputs in collated)):
            return
        read = [read_lengths(x, len(x["input_ids"]), self._rule, self._reduction) for x in collated]
        # A micro-batch with a divisor of its own could only be split, which would take a further pass.
        batches = [batch._replace(is_divisible=batch.pool is not None) for batch in filter(None, read)]
        groups = group_without_more_passes(batches)
        if not (saved := sum(tokens) - sum(group.tokens for group in groups)):
            return
        if not self._saved_tokens:
            print_status(
                f"{PREFIX} regrouping each step's samples by length; --balance equal turns that off."
            )
        self._saved_tokens += saved
        self._batches = batches
        self._passes = len(groups)
        self._queue.extend([*[None] * (len(batches) - len(groups)), *groups])  # the last call ends the step
        self._sums = samples.MetricSums() if table.find_known_trainer(self._trainer) else None

    def run_pass(self, training_step: Callable[[object], Tensor], model: nn.Module, inputs: object) -> Tensor:
        """Compute the next group in place of ``inputs``, and return its part of the step's loss."""
        if not self._is_planned:
            self._plan_step()
        if not self._queue or inputs is not self._collated[-len(self._queue)]:
            return training_step(inputs)
        accelerator = self._trainer.accelerator
        group = self._queue.popleft()
        if group is None:
            return torch.zeros((), device=self._trainer.args.device)
        share = group.size / len(self._batches[group.batch].lengths)
        weight = 1.0 if self._reduction is LossReduction.SUM else share
        with ExitStack() as stack:
            backward = partial(_run_weighted_backward, accelerator.backward, weight)
            stack.enter_context(temporarily_set_attributes(accelerator, backward=backward))
            if self._sums is not None:
                stack.enter_context(self._sums.watch_pass(model, group.batch_indices))
            loss = training_step(build_inputs(group, self._collated, self._batches, self._rule))
        if self._sums is not None and not self._queue:
            logged = cast(Any, self._trainer)._metrics["train"]
            means = self._sums.compute_means().values()
            for name in samples.OUTPUTS:
                logged[name][-self._passes :] = [values[name][0] for values in means]
        return weight * loss

    def print_saving(self) -> None:
        """Say how much padding was left out, if any."""
        if self._saved_tokens:
            share = self._saved_tokens / self._stock_tokens
            print_status(f"{PREFIX} regrouping by length saved {share:.0%} of the padded tokens.")


def _run_weighted_backward(
    backward: Callable[..., None], weight: float, loss: Tensor, **kwargs: object
) -> None:
    backward(weight * loss, **kwargs)
