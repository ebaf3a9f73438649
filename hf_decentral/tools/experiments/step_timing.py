"""Turn a translation run into a measurement of its step time (``--time_only``).

A step's time depends on the shapes of model and batch, not on the words. So a few hundred pairs serve as well
as WMT, if they are repeated and the embedding has the rows of the full vocabulary.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.tools.experiments.records import write_record
from hf_decentral.tools.text.encoding import get_token_counts
from hf_decentral.utils.log import print_status

_INTERVALS = 6  # of a run; the first one warms up


def adjust_settings(args: Any) -> None:
    """Turn off validation and checkpoints in the script's flags, and log once for each timed interval."""
    if args.eval_only or args.max_steps == 0:
        raise SettingsError(
            "--time_only was given to a run that takes no steps",
            "it times training steps",
            "leave out --eval_only, and give --max_steps 288",
        )
    if args.max_steps < 2:
        raise out_of_range_error(
            "--max_steps", args.max_steps, "2 or more with --time_only, since the first warm up", "give 288"
        )
    args.eval_strategy = args.save_strategy = "no"
    args.logging_strategy = "steps"
    args.logging_first_step = False
    args.logging_steps = max(1, args.max_steps // _INTERVALS)


def enlarge_workload(model: Any, encoded: Any, args: Any) -> Any:
    """Give a model from scratch its full vocabulary, and return enough pairs for a run without epochs."""
    import datasets  # slow to import

    if args.model is None and model.config.vocab_size < args.vocabulary_size:
        model.resize_token_embeddings(args.vocabulary_size, mean_resizing=False)
    tokens = int(get_token_counts(encoded).max(axis=1).sum())
    repeats = math.ceil((args.max_steps + 1) * args.max_tokens / tokens)
    if repeats == 1:
        return encoded
    table = encoded.with_format("arrow")[:].take(np.tile(np.arange(len(encoded)), repeats))
    return datasets.Dataset(table, fingerprint=f"{encoded._fingerprint}x{repeats}")


def save_summary(trainer: Any, summary: dict[str, Any]) -> None:
    """Write summary.json with the run's hardware, in place of a model and its scores. Collective."""
    device = trainer.args.device
    plugin = trainer.plugin
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type.upper()
    # By name, so that emulated hosts count as the one machine that they are.
    names, machines = zip(*plugin.handler.gather((name, get_machine()[0])), strict=True)
    if trainer.is_world_process_zero():
        hardware = {"devices": sorted(set(names)), "machines": len(set(machines))}
        write_record(Path(trainer.args.output_dir, "summary.json"), summary | hardware)
        print_status(f"A step takes {1e3 * summary['step_seconds']:,.1f} ms.")
