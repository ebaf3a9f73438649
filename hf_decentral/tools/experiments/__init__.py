"""Recipes, run folders and comparisons, shared by the scripts, `demo`, `report` and `reproduce`.

The two training scripts import their building blocks from here, also those that the core defines, so a copy
of a script does not depend on where they are. Each is imported on first use.

The main modules::

    catalog.py      the tasks, model sizes and compared methods
    experiment.py   turns them into training runs and their flags
    runner.py       trains the unfinished runs (launchers.py, slurm.py)
    report.py       compares finished runs (verdict.py, tables.py, plots.py)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.job.config.options import option
    from hf_decentral.optimizers.table import resolve_optimizer_name
    from hf_decentral.tools.experiments.pretraining_flags import PretrainingFlags
    from hf_decentral.tools.experiments.pretraining_harness import PretrainingHarness
    from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
    from hf_decentral.tools.experiments.translation_data import read_pairs
    from hf_decentral.tools.experiments.translation_flags import TranslationFlags
    from hf_decentral.tools.experiments.translation_harness import TranslationHarness
    from hf_decentral.tools.experiments.translation_trainer import BaseTranslationTrainer
    from hf_decentral.tools.text.batches import MixedLengthBatchSampler

__all__ = [
    "BaseTranslationTrainer",
    "MixedLengthBatchSampler",
    "PretrainingFlags",
    "PretrainingHarness",
    "TranslationFlags",
    "TranslationHarness",
    "option",
    "parse_flags_and_recipe",
    "read_pairs",
    "resolve_optimizer_name",
]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "BaseTranslationTrainer": "translation_trainer",
        "MixedLengthBatchSampler": "hf_decentral.tools.text.batches",
        "PretrainingFlags": "pretraining_flags",
        "PretrainingHarness": "pretraining_harness",
        "TranslationFlags": "translation_flags",
        "TranslationHarness": "translation_harness",
        "option": "hf_decentral.job.config.options",
        "parse_flags_and_recipe": "recipe",
        "read_pairs": "translation_data",
        "resolve_optimizer_name": "hf_decentral.optimizers.table",
    },
)
