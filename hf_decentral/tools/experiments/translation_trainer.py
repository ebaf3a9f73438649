"""The Trainer of finetune_translation.py, whose flags it takes as its arguments."""

from __future__ import annotations

import logging
from functools import cached_property
from itertools import islice
from typing import Any

from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.tools.experiments.translation_scores import TranslationScorer
from hf_decentral.tools.text import TokenBudgetBatchSampler, get_token_counts, paper_protocol
from hf_decentral.tools.text.batches import MixedLengthBatchSampler
from hf_decentral.trainer import DecentralizedSeq2SeqTrainer

logger = logging.getLogger(__name__)


class Loader(DataLoader[Any]):
    """A loader that tells its sampler the epoch, as the Trainer expects."""

    def set_epoch(self, epoch: int) -> None:
        """Start the sampler's epoch."""
        self.batch_sampler.set_epoch(epoch)  # type: ignore[union-attr]


class TranslationTrainer(DecentralizedSeq2SeqTrainer):
    """A Trainer that batches by token count, and by default validates without label smoothing.

    Attributes:
        uses_torch_reducer: whether DDP keeps torch's reducer, which runs no Python for each gradient.
    """

    train_dataset: Any
    processing_class: Any
    scorer: TranslationScorer | None = None
    uses_torch_reducer = False

    @property
    def _batch_tokens(self) -> int:
        """The most tokens in one batch of a worker."""
        s = self.args
        return int(max(1, s.max_tokens // (s.world_size * s.gradient_accumulation_steps)))

    def _state_global_batch(self, loader: Any) -> None:
        tokens, accumulation = self._batch_tokens, self.args.gradient_accumulation_steps
        workers = self.args.world_size
        factors = f"{tokens:,} a batch x gradient accumulation {accumulation:,}"
        if workers > 1:
            factors += f" x {workers} processes"
        total = tokens * accumulation * workers
        self.plugin.report.state_batch(f"Global batch: up to {total:,} tokens ({factors}).")

    def build_sampler(self) -> TokenBudgetBatchSampler:
        """Return the sampler of this worker's batches."""
        s = self.args
        seed = s.data_seed or s.seed
        sides = get_token_counts(self.train_dataset)
        kind = MixedLengthBatchSampler if s.mixed_lengths else TokenBudgetBatchSampler
        return kind(sides, self._batch_tokens, worker=s.process_index, workers=s.world_size, seed=seed)

    def get_train_dataloader(self) -> Loader:
        """Return a loader of this worker's batches, which Accelerate does not deal again."""
        return Loader(
            self.train_dataset,
            batch_sampler=self.build_sampler(),
            collate_fn=self.data_collator,
            num_workers=self.args.dataloader_num_workers,
            prefetch_factor=self.args.dataloader_prefetch_factor,
            pin_memory=self.args.dataloader_pin_memory and self.args.device.type == "cuda",
        )

    def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
        """Create the scheduler, and warn if the run ends within its warm-up."""
        if self.args.warmup_steps > num_training_steps and self.is_world_process_zero():
            logger.warning(
                "the run ends after %d steps, within the warm-up of %d; --warmup_steps 0.06 is a share of it",
                num_training_steps,
                self.args.warmup_steps,
            )
        return super().create_scheduler(num_training_steps, optimizer)

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        prepared = super()._prepare_for_training(*args, **kwargs)
        if self.uses_torch_reducer:
            restore_torch_reducer(self.model_wrapped)
        return prepared

    # ---- a step: a fast GPU waits for the host, so it does no work that has no effect ----

    def compute_loss(
        self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        """Compute the loss. Torch smooths labels with fewer passes over the logits than the Trainer does."""
        smoother = self.label_smoother
        if smoother is None or return_outputs or num_items_in_batch is not None or self.compute_loss_func:
            return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)
        logits = model(**{name: value for name, value in inputs.items() if name != "labels"})["logits"]
        labels = inputs["labels"].flatten()
        return cross_entropy(logits.flatten(0, 1).float(), labels, label_smoothing=smoother.epsilon)

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> Any:
        """Return the gradient's norm. If nothing is clipped by it, compute it only for a line of the log."""
        s, step = self.args, self.state.global_step + 1
        is_due = s.logging_strategy == "steps" and step % self.state.logging_steps == 0
        is_logged = is_due or s.logging_strategy == "epoch" or (step == 1 and s.logging_first_step)
        return super()._get_grad_norm(model, grad_norm) if is_logged or grad_norm is not None else None  # type: ignore[no-untyped-call]

    @cached_property
    def _multiplied_parameters(self) -> int:
        return int(self.model.num_parameters(exclude_embeddings=True))

    def floating_point_ops(self, inputs: Any) -> int:
        """Estimate a batch's operations as the Trainer does, without counting the parameters again."""
        return int(6 * inputs["input_ids"].numel() * self._multiplied_parameters)

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Log as usual. A loss that is not finite shows in its own line, and not in all that follow."""
        if "loss" in logs and self.is_in_train:
            self._tr_loss.nan_to_num_()  # the Trainer resets its sum by subtracting it from itself
        super().log(logs, start_time)

    # ---- validation ----

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Validate; during training, also score the test pairs if the flags ask for that."""
        metrics = super().evaluate(*args, **kwargs)
        if self.scorer and self.args.score_during_training and self.is_in_train:
            self.scorer.log_scores()  # the clock stands during a validation
        return metrics

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, with label smoothing only under the paper's protocol."""
        smoother = self.label_smoother
        self.label_smoother = smoother if self.args.paper_protocol else None
        try:
            return super().evaluation_loop(*args, **kwargs)
        finally:
            self.label_smoother = smoother

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Predict a batch; under the paper's protocol, with the authors' search."""
        s, eos = self.args, self.processing_class.eos_token_id
        if s.paper_protocol and s.predict_with_generate:
            kwargs["max_length"] = s.generation_max_length
            kwargs |= paper_protocol.build_search_arguments(
                inputs["attention_mask"], eos, s.generation_num_beams, s.length_penalty
            )
        return super().prediction_step(model, inputs, *args, **kwargs)

    def count_target_tokens(self) -> int:
        """Return the target tokens that all workers have trained on since step 0. Collective."""
        batches, targets, total = self.build_sampler(), get_token_counts(self.train_dataset)[:, 1], 0
        left, epoch = self.state.global_step * self.args.gradient_accumulation_steps, 0
        while left > 0:
            batches.set_epoch(epoch)
            total += sum(int(targets[rows].sum()) for rows in islice(batches, left))
            left, epoch = left - len(batches), epoch + 1
        return sum(self.plugin.handler.gather(total))
