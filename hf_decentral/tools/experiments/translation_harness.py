"""The bookkeeping around finetune_translation.py, which makes its runs resumable and comparable."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, cast

import datasets
from transformers import IntervalStrategy

from hf_decentral.features.report import RunReport
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import lacks_averaged_weights
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.experiments import identity, kept_flags, script_process, step_timing, tables
from hf_decentral.tools.experiments.preparing import wait_for_data_preparation
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.experiments.records import write_record
from hf_decentral.tools.experiments.trainer_log import MetricsLogCallback
from hf_decentral.tools.experiments.translation_data import (
    describe_scores,
    describe_splits,
    find_scored_split,
)
from hf_decentral.tools.experiments.translation_flags import (
    check_checkpoints_are_kept,
    check_settings,
    restore_settings,
)
from hf_decentral.tools.experiments.translation_scores import SCORES, TranslationScorer
from hf_decentral.tools.experiments.translation_trainer import BaseTranslationTrainer
from hf_decentral.tools.text import average_checkpoints
from hf_decentral.trainer.arguments import resolve_training_settings
from hf_decentral.utils.files import make_console
from hf_decentral.utils.log import warn_once

logger = logging.getLogger(__name__)


class TranslationHarness:
    """The bookkeeping of a translation run: its timing, metrics.jsonl, summary.json and resumed flags.

    It also gives the All-Reduce baseline DDP's fastest settings. Every worker calls the methods in the order
    in which they are listed here.

    Attributes:
        settings: the script's flags, which are also the Trainer's arguments.
        trainer: the Trainer that was given to ``attach``.
    """

    trainer: BaseTranslationTrainer
    timer: MetricsLogCallback

    def __init__(self, settings: Any) -> None:
        self.settings = settings
        self._pairs: Mapping[str, Any] = {}

    @classmethod
    def from_command_line(cls, settings_class: type, arguments: Sequence[str]) -> TranslationHarness:
        """Parse and check the flags, and restore those that a resumed run keeps from its start. Collective.

        Args:
            settings_class: the script's dataclass, a subclass of :class:`TranslationFlags`.
            arguments: the command line, which overrides the ``--recipe``.
        """
        description = "Train a translation model, with gossip or with All-Reduce."
        settings: Any = parse_flags_and_recipe(settings_class, arguments, description)
        check_settings(settings)
        script_process.show_package_messages()
        if settings.process_index > 0:
            script_process.hide_data_messages()
            datasets.disable_progress_bars()
        settings = restore_settings(settings, arguments)
        if settings.average_last and not (settings.eval_only or settings.time_only):
            check_checkpoints_are_kept(settings)
        return cls(settings)

    def allow_slow_hosts(self) -> AbstractContextManager[None]:
        """Return a context for downloading and tokenizing, which hosts may finish hours apart.

        At its end, each worker waits for the others without a timeout. The block must not communicate.
        """
        return wait_for_data_preparation(resolve_training_settings(self.settings).comm_timeout)

    def print_preparation(self, pairs: Mapping[str, Any]) -> None:
        """Print what ``--prepare_only`` has put into the cache."""
        script_process.print_preparation(describe_splits(pairs), self.settings.dataset_revision)

    def prepare(self, model: Any, tokenized: dict[str, Any]) -> None:
        """Adapt the run to its model and data. Call it before the Trainer is built.

        It turns validation off if there are no validation pairs. With ``--time_only``, it enlarges the
        model's vocabulary and ``tokenized["train"]`` in place, to the size of a real run.
        """
        settings = self.settings
        if settings.model is None:
            settings.inner_dropout = getattr(model.config, "attention_dropout", None)
        if settings.time_only:
            tokenized["train"] = step_timing.enlarge_workload(model, tokenized["train"], settings)
        validates = settings.eval_strategy != "no"
        if validates and "validation" not in tokenized and not settings.load_best_model_at_end:
            settings.eval_strategy = IntervalStrategy.NO
        if settings.score_during_training and settings.eval_strategy == "no" and not settings.eval_only:
            warn_once("--score_during_training is not used: it needs validations; see --eval_strategy.")

    def attach(
        self, trainer: BaseTranslationTrainer, pairs: Mapping[str, Any], tokenized: Mapping[str, Any]
    ) -> None:
        """Make the Trainer time its steps, write metrics.jsonl, and store the kept flags in its checkpoints.

        Args:
            pairs: the splits as text.
            tokenized: the same splits as tokens.
        """
        self.trainer = trainer
        self._pairs = pairs
        cast(RunReport, trainer.plugin.report).record.advises_auto = False
        # The loss is the mean over a batch's tokens. Given their count, the stock Trainer would multiply it
        # by the number of workers.
        trainer.model_accepts_loss_kwargs = False
        if "test" in pairs:
            trainer.scorer = TranslationScorer(trainer, pairs["test"], tokenized["test"])
        if not trainer.plugin.gossips:
            tune_all_reduce(trainer)
        self.timer = MetricsLogCallback(trainer.plugin)
        trainer.add_callback(kept_flags.KeptFlags)
        trainer.add_callback(self.timer)
        if self.settings.eval_only:  # no train() will start metrics.jsonl
            self.timer.begin(self.settings, trainer.state)

    def summarize_training(self) -> dict[str, Any]:
        """Return the training's steps, tokens, seconds, bytes and flags, for summary.json. Collective."""
        trainer = self.trainer
        meter = self.timer.meter
        args = trainer.args
        plugin = trainer.plugin
        steps = trainer.state.global_step
        tokens = trainer.count_target_tokens() if steps else 0
        totals: dict[str, Any] = dict(meter.get_time_and_byte_totals())
        if not plugin.gossips and not totals["waited_seconds"]:
            totals["waited_seconds"] = None  # torch's own All-Reduce does not measure waiting
        model = identity.describe_model(trainer.model)
        if args.inner_dropout and not args.model:
            model += f", inner dropout {args.inner_dropout:g}"
        return {
            "task": "translation",
            "topology": plugin.topology,
            "averaging": script_process.describe_averaging(plugin, args.powersgd_rank),
            "optim": script_process.describe_optimizer(plugin, str(getattr(args.optim, "value", args.optim))),
            "workers": plugin.workers,
            "device": plugin.handler.state.devices,
            "steps": steps,
            "tokens": tokens,
            "step_seconds": meter.step_seconds or totals["seconds"] / max(1, steps),
            **totals,
            "tokens_per_second": tokens / max(1, steps) * meter.steps_per_second,
            "parameters": sum(parameter.numel() for parameter in trainer.model.parameters()),
            "training_sample": getattr(args, "training_sample", ""),
            "scored_split": find_scored_split(self._pairs),
            "identity": {
                "model": model,
                "tokenizer": identity.describe_tokenizer(trainer.processing_class),
                "data": identity.describe_translation_data(self._pairs),
            },
            "settings": args.to_dict(),  # it hides tokens of the Hub
        }

    def average_last_checkpoints(self, number: int) -> None:
        """Load the mean of the last ``number`` checkpoints' weights into the model."""
        trainer = self.trainer
        saved = CheckpointDir(trainer.args.output_dir, TRAINER_PREFIX).list_complete_checkpoints()
        last = trainer.state.global_step
        steps = [
            step
            for step, folder in saved.items()
            if kept_flags.is_checkpoint_of_run(folder, step, trainer.state)
            and not lacks_averaged_weights(folder)
        ]
        steps = steps[-number:]
        if trainer.is_world_process_zero():
            logger.info(
                "The final model is the mean of the checkpoints of steps %s.", ", ".join(map(str, steps))
            )
        if steps and steps[0] < last / 2:
            warn_once(
                f"--average_last {number} goes back to step {steps[0]:,} of {last:,}, which may lower the "
                "scores. Average fewer checkpoints, or train with a smaller --save_steps."
            )
        trainer.model.load_state_dict(average_checkpoints([saved[step] for step in steps]), strict=False)

    def compute_validation_loss(self) -> float:
        """Return the final model's validation loss, evaluating only if the last step has not. Collective."""
        trainer = self.trainer
        args = trainer.args
        state = trainer.state
        losses = {line["step"]: line["eval_loss"] for line in state.log_history if "eval_loss" in line}
        has_other_weights = args.average_last or args.load_best_model_at_end
        if state.global_step in losses and not has_other_weights:
            return float(losses[state.global_step])
        args.predict_with_generate = False
        return float(trainer.evaluate()["eval_loss"])

    def translate_and_score(self) -> dict[str, Any]:
        """Translate the test pairs, and write sources.txt, predictions.txt and references.txt. Collective.

        Returns:
            On worker 0, the result of the Trainer's ``compute_scores``. On the others, an empty dict.
        """
        trainer = self.trainer
        if trainer.scorer is None:
            return {}
        predictions = trainer.scorer.translate()
        if not trainer.is_world_process_zero():
            return {}
        return trainer.scorer.save_and_score(predictions, Path(trainer.args.output_dir))

    def finish(self, summary: dict[str, Any]) -> None:
        """Write summary.json, print the results, and close the workers' connections. Collective."""
        trainer = self.trainer
        if trainer.args.time_only:
            step_timing.save_summary(trainer, summary)
        elif trainer.is_world_process_zero():
            if "meteor" in summary and summary["meteor"] is None:
                print("METEOR is left out: no WordNet found; give --wordnet, or set NLTK_DATA")  # noqa: T201
            write_record(Path(trainer.args.output_dir) / "summary.json", summary)
            print(describe_scores(trainer.args, self._pairs))  # noqa: T201
            _print_results(summary)
        trainer.accelerator.wait_for_everyone()  # no worker leaves while another needs its connections
        trainer.accelerator.end_training()


def tune_all_reduce(trainer: BaseTranslationTrainer) -> None:
    """Give All-Reduce its fastest settings, except where flags ask for others."""
    args = trainer.args
    plugin = trainer.plugin
    model_type = trainer.model.config.model_type
    is_paper_transformer = not args.model and model_type == "marian"
    may_skip_layers = not is_paper_transformer and model_type != "t5"  # by LayerDrop or a choice of experts
    find_unused = args.ddp_find_unused_parameters
    if find_unused is None and may_skip_layers:
        find_unused = trainer.accelerator.ddp_handler.find_unused_parameters
    # The baselines are torch's own DDP, unless the run needs what this package's reducer adds.
    shares_batches = plugin.settings.same_batch or plugin.settings.balance != "equal"
    trainer.uses_torch_reducer = not (may_skip_layers or shares_batches or is_quantized(plugin.averaging))
    tune_ddp(trainer.accelerator, bool(find_unused), bool(args.ddp_broadcast_buffers))
    if args.powersgd_rank:
        script_process.use_powersgd(plugin, args.powersgd_rank)
    if args.fused and args.optim in ("adam", "adamw") and not args.optim_args:
        args.optim_args = "fused=True"


def _print_results(about: Mapping[str, Any]) -> None:
    """Print a summary's scores, its validation loss and, after a training, its size and speed."""
    names = [*SCORES, "val_loss"]
    if about["steps"]:
        names += ["steps", "tokens", "step_seconds"]
    rows = []
    for name in names:
        if about.get(name) is not None:
            row = tables.ROWS[name]
            rows.append((row.heading, format(about[name] * row.scale, row.format)))
    make_console(width=0).print(tables.build_table(("", "result"), rows))
    if "bleu_signature" in about:
        print(f"BLEU's signature: {about['bleu_signature']}")  # noqa: T201
