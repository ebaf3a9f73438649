"""What a translation run reports at its end: the entries of summary.json, and a printed table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_decentral.plugin.meter import ThroughputMeter
from hf_decentral.tools.experiments import identity, script_process, tables
from hf_decentral.tools.experiments.translation_data import find_scored_split
from hf_decentral.tools.experiments.translation_scores import SCORES
from hf_decentral.tools.experiments.translation_trainer import BaseTranslationTrainer
from hf_decentral.utils.files import make_console


def summarize_training(
    trainer: BaseTranslationTrainer, pairs: Mapping[str, Any], meter: ThroughputMeter
) -> dict[str, Any]:
    """Return the training's entries for summary.json. Collective."""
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
        "optim": str(getattr(args.optim, "value", args.optim)),
        "workers": plugin.workers,
        "device": plugin.handler.state.devices,
        "steps": steps,
        "tokens": tokens,
        "step_seconds": meter.step_seconds or totals["seconds"] / max(1, steps),
        **totals,
        "tokens_per_second": tokens / max(1, steps) * meter.steps_per_second,
        "parameters": sum(parameter.numel() for parameter in trainer.model.parameters()),
        "training_sample": getattr(args, "training_sample", ""),
        "scored_split": find_scored_split(pairs),
        "identity": {
            "model": model,
            "tokenizer": identity.describe_tokenizer(trainer.processing_class),
            "data": identity.describe_translation_data(pairs),
        },
        "settings": args.to_dict(),  # it hides tokens of the Hub
    }


def print_results(about: Mapping[str, Any]) -> None:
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
