"""Tell how a Trainer's loss may be split, from its classes and the user's declaration. Nothing is run."""

from __future__ import annotations

from typing import cast

import torch
from transformers import Trainer

from hf_decentral.features.balance import heads, losses
from hf_decentral.features.balance.order import CannotBalanceError
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.features.trl import table as trl_table
from hf_decentral.sync.replicas.parameters import find_fsdp_modules, reshard_fsdp_modules
from hf_decentral.trainer.heads import Divisor, find_loss_divisor
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_method_defined_in
from hf_decentral.utils.combinations import BALANCE, FALLS_BACK
from hf_decentral.utils.files import get_docs_page_path
from hf_decentral.utils.patching import WrappedMethod, temporarily_set_attributes


class TrainerLoss:
    """Describes the loss of a Trainer, and counts its labels.

    Args:
        declared: the setting ``balance_loss``.

    Attributes:
        uses_num_items: whether the Trainer passes ``num_items_in_batch`` for the inputs last counted.
        has_pairs: whether a sample is a chosen and a rejected answer.

    Raises:
        CannotBalanceError: the script or a subclass, such as GRPOTrainer, builds steps itself.
    """

    def __init__(self, trainer: Trainer, model: torch.nn.Module, declared: str | None) -> None:
        self._trainer = trainer
        self._model = model
        self.uses_num_items = False
        self._custom_label_counter: losses.LabelCounter | None = getattr(
            trainer, "balance_count_labels", None
        )
        self._count_model_labels = losses.make_label_counter(model)

        trl_metrics = getattr(trainer, "_deferred_metrics", None)
        self._trl_entry: trl_table.KnownTrainer = trl_table.SFT
        self.has_pairs = False
        if trl_metrics is not None:
            reason = trl_metrics.explain_untested_pairs()
            if reason:
                raise CannotBalanceError(reason)
            if trl_metrics.is_tested and trl_metrics.row.is_mean_over_rows:
                self._trl_entry = trl_metrics.row
                self.has_pairs = True
        self._check_steps_are_stock(is_declared=bool(declared or self._custom_label_counter))

        # TRL asks for the router's loss in each call, so the model's config does not show it.
        if getattr(trainer, "aux_loss_enabled", False):
            self.rule = losses.ROUTER_RULE
        else:
            self.rule = losses.choose_split_rule(
                [model], declared, self._find_reduction(), self._get_interacting_loss_name()
            )

    @property
    def is_known(self) -> bool:
        """Whether the loss is a library's, and not only declared."""
        is_custom = self._custom_label_counter is not None or self._has_custom_method("training_step")
        return not is_custom and not isinstance(self._find_reduction(), str)

    def count_labels(self, inputs: object) -> float | None:
        """Return the divisor of a mean; for other losses, these inputs' part of ``num_items_in_batch``."""
        with temporarily_set_attributes(self._trainer.args, average_tokens_across_devices=False):
            items = self._trainer._get_num_items_in_batch([inputs], torch.device("cpu"))
        self.uses_num_items = items is not None
        if items is not None and self.rule.limits.reduction is not LossReduction.MEAN_OVER_LABELS:
            return float(items)
        if self._custom_label_counter is not None:
            return self._custom_label_counter(inputs)
        return self._count_model_labels(inputs)

    def _get_interacting_loss_name(self) -> str:
        """Return the name of the loss if its samples are known to interact, or an empty string."""
        entry = trl_table.find_known_trainer(self._trainer)
        if entry is not None and entry.compares_samples(self._trainer):
            return "this loss_type"
        return losses.name_interacting_loss(getattr(self._trainer, "loss", None))

    def _find_reduction(self) -> LossReduction | str:
        """Return the reduction of the loss, or why it is not known."""
        if self._custom_label_counter is not None:
            return LossReduction.MEAN_OVER_LABELS
        if self._has_custom_loss():
            return "the Trainer has its own compute_loss"
        if self._trl_entry.is_mean_over_rows is not None:
            if not self._trl_entry.is_mean_over_rows(self._trainer):
                return "this loss_type is not a mean over samples"
            return self._explain_why_pairs_cannot_be_split() or LossReduction.MEAN_OVER_ROWS
        if self._trainer.label_smoother is not None:
            return "the divisor of label smoothing differs between versions of transformers"
        reason = heads.explain_unknown_loss(self._model)
        if reason:
            return reason
        takes_items = find_loss_divisor(self._model) is Divisor.NUM_ITEMS
        is_sum = takes_items and self._trainer.model_accepts_loss_kwargs
        return LossReduction.SUM if is_sum else LossReduction.MEAN_OVER_LABELS

    def _explain_why_pairs_cannot_be_split(self) -> str:
        """Return why the loss of a pair of answers may depend on its micro-batch, or an empty string."""
        collator = type(self._trainer.data_collator)
        if (collator.__module__, collator.__name__) != (self._trl_entry.module, "DataCollatorForPreference"):
            return "the pairs are not padded by TRL's collator for text"
        reason = heads.explain_unknown_loss(self._model, any_head=True)
        reference_model = getattr(self._trainer, "ref_model", None)
        if not reason and reference_model is not None:
            reason = heads.explain_unknown_loss(reference_model, any_head=True)
        return reason or ""

    def _has_custom_loss(self) -> bool:
        methods = "compute_loss", *self._trl_entry.methods
        return self._trainer.compute_loss_func is not None or any(map(self._has_custom_method, methods))

    def _check_steps_are_stock(self, is_declared: bool) -> None:
        # The search for a batch size restarts only the workers that have run out of memory.
        if self._trainer.args.auto_find_batch_size:
            raise CannotBalanceError(FALLS_BACK[BALANCE]["--auto_find_batch_size"])
        for name in ("_run_epoch", "get_batch_samples", "_prepare_inputs", "training_step"):
            if not self._has_custom_method(name):
                continue
            reason = f"the Trainer has its own {name}(), which may depend on the batch size"
            # If the script has wrapped our training_step(), its wrapper would get placeholders as batches.
            if name != "training_step" or not isinstance(self._trainer.training_step, WrappedMethod):
                raise CannotBalanceError(reason)
            if not is_declared:
                page = get_docs_page_path("rented/balance.md")
                raise CannotBalanceError(f"{reason}. If it does not, give balance_loss ({page})")

    def _has_custom_method(self, name: str) -> bool:
        """Return whether a method is defined outside transformers, this package and the TRL trainer."""
        return not is_method_defined_in(self._trainer, name, (self._trl_entry.module,))


def describe_loss(trainer: PluginTrainer) -> TrainerLoss:
    """Return how a Trainer's loss may be split; raise CannotBalanceError if no pass may move. Collective."""
    metrics = trainer._deferred_metrics
    if metrics is not None and (cause := metrics.explain_equal_shares()):
        raise CannotBalanceError(cause)
    return TrainerLoss(cast(Trainer, trainer), trainer.model, trainer.plugin.settings.balance_loss)


def count_weights_outside_model(trainer: PluginTrainer) -> int:
    """Return how many of the optimizer's trained parameters the model does not hold."""
    reshard_fsdp_modules(find_fsdp_modules(trainer.model))  # a forward pass leaves other parameters in it
    groups = trainer.optimizer.param_groups if trainer.optimizer else []
    outside = {weight for group in groups for weight in group["params"]} - {*trainer.model.parameters()}
    return sum(weight.numel() for weight in outside if weight.requires_grad)
