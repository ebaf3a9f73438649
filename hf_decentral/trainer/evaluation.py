"""Run a Trainer's ``evaluation_loop`` on several workers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from hf_decentral.trainer import data
from hf_decentral.trainer.interface import PluginTrainer


def run_evaluation_loop(
    trainer: PluginTrainer, loop: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Run ``evaluation_loop`` without counting the rows that pad the last batch in the metrics."""
    if not trainer._is_plain_ddp:
        data.check_same_eval_data(
            dataloader, trainer._make_desync_detecting_gather("evaluate() or predict()")
        )
    # Seq2SeqTrainer counts the rows that pad the last batch, so metrics would depend on the world size.
    trainer.gather_function = partial(
        trainer.accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object
    )
    return loop(dataloader, *args, **kwargs)
